//! Checks that the modules of a crate form layers, so that a cycle fails a test.
//!
//! The check follows every `crate::` and `super::` path outside comments and `#[cfg(test)]` items. A name that an enclosing module
//! imports or re-exports counts as a use of the module that it comes from.

mod source;
#[cfg(test)]
mod tests;

use std::path::Path;

use source::{Module, Segments};

/// Asserts that each child of the module `parent` uses only itself and the layers before its own.
///
/// `crate_dir` is the directory of the manifest. `parent` is `"crate"` or a path such as `"crate::service"`. `layers` lists every
/// child module, and every item of the parent's own file that a child uses. That file may re-export its children, but its code may
/// not use them, because that could hide a cycle.
///
/// # Panics
/// With a list of all violations, including modules that are not listed and listed names that do not exist.
#[track_caller]
pub fn assert_layers(crate_dir: impl AsRef<Path>, parent: &str, layers: &[&[&str]]) {
    let src = crate_dir.as_ref().join("src");
    let modules = source::parse_crate(&|file| std::fs::read_to_string(src.join(file)).ok());
    let found = violations(&modules, parent, layers);
    assert!(
        found.is_empty(),
        "the layers of `{parent}` do not hold:\n{}",
        found.join("\n")
    );
}

fn violations(modules: &[Module], parent: &str, layers: &[&[&str]]) -> Vec<String> {
    let parent: Segments = parent.split("::").map(String::from).collect();
    let Some(root) = modules.iter().find(|module| module.path == parent) else {
        return vec![format!("the module `{}` does not exist", parent.join("::"))];
    };
    let layer = |name: &str| layers.iter().position(|layer| layer.contains(&name));
    let mut found = Vec::new();
    for child in root.children.iter().filter(|child| layer(child).is_none()) {
        found.push(format!("the module `{child}` is in no layer"));
    }
    for name in layers.concat() {
        if !root.children.iter().chain(&root.items).any(|known| known == name) {
            found.push(format!("`{name}` is listed, but {} does not define it", root.file));
        }
    }
    for module in modules.iter().filter(|module| module.path.starts_with(&parent)) {
        let own = module.path.get(parent.len());
        let imports = module.imports.iter().map(|(_, path)| path).filter(|_| own.is_some());
        for path in imports.chain(&module.uses) {
            let path = resolve(modules, &parent, path);
            let used = path.get(parent.len()).filter(|_| path.starts_with(&parent));
            let problem = match (own, used) {
                (None, Some(used)) if root.children.contains(used) => {
                    format!("uses its child `{used}`; move that code to a module")
                }
                (None, _) => continue,
                (Some(_), None) if parent.starts_with(&path) => {
                    format!("imports all of `{}`; name what it uses", path.join("::"))
                }
                (Some(own), Some(used)) if own != used => match (layer(own), layer(used)) {
                    (Some(own), Some(used)) if used < own => continue,
                    (None, _) => continue,
                    (_, None) => format!("uses `{used}`, which is in no layer"),
                    _ => format!("uses `{used}`, which is not in an earlier layer than `{own}`"),
                },
                (Some(_), _) => continue,
            };
            found.push(format!("{} {problem}", module.file));
        }
    }
    found.sort();
    found.dedup();
    found
}

/// Follows the imports of `parent` and of the modules that enclose it.
fn resolve(modules: &[Module], parent: &[String], path: &[String]) -> Segments {
    let enclosing = modules.iter().filter(|module| parent.starts_with(&module.path));
    for module in enclosing {
        let Some([name, rest @ ..]) = path.strip_prefix(module.path.as_slice()) else {
            continue;
        };
        // A module and a re-exported function can have the same name.
        if !module.children.contains(name)
            && let Some((_, origin)) = module.imports.iter().find(|(alias, _)| alias == name)
        {
            return resolve(modules, parent, &[origin, rest].concat());
        }
    }
    path.to_vec()
}
