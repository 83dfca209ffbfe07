//! Reads a crate's module tree and the paths that each module names. The source must compile, and must not use `#[path]`.

use proc_macro2::{TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Attribute, Item, UseTree};

/// A path, split at `::`. It starts with `crate` or with the name of another crate.
pub(super) type Segments = Vec<String>;

/// Returns the text of a file below `src`, or `None` if it does not exist.
pub(super) type Read<'a> = &'a dyn Fn(&str) -> Option<String>;

/// One module, without its `#[cfg(test)]` items.
#[derive(Default)]
pub(super) struct Module {
    pub path: Segments,
    pub file: String,
    pub children: Vec<String>,
    /// The names of the types, functions and constants that it defines.
    pub items: Vec<String>,
    /// Each name that a `use` declaration binds, with its origin. A glob binds `*` to the module.
    pub imports: Vec<(String, Segments)>,
    /// The paths in its other code.
    pub uses: Vec<Segments>,
}

/// Collects one module, and the modules below it.
struct Reader<'a> {
    read: Read<'a>,
    module: Module,
    below: Vec<Module>,
}

/// Returns the modules that `lib.rs` reaches.
pub(super) fn parse_crate(read: Read<'_>) -> Vec<Module> {
    let text = read("lib.rs").expect("the crate has a src/lib.rs");
    parse_module(read, vec!["crate".into()], "lib.rs", &parse_file("lib.rs", &text))
}

fn parse_file(file: &str, text: &str) -> Vec<Item> {
    syn::parse_file(text)
        .unwrap_or_else(|error| panic!("parse {file}: {error}"))
        .items
}

fn parse_module(read: Read<'_>, path: Segments, file: &str, items: &[Item]) -> Vec<Module> {
    let module = Module {
        path,
        file: file.into(),
        ..Module::default()
    };
    let below = Vec::new();
    let mut reader = Reader { read, module, below };
    items.iter().for_each(|item| reader.visit_item(item));
    reader.below.push(with_absolute_paths(reader.module));
    reader.below
}

/// Overrides each method so that it passes over a node with `#[cfg(test)]`, and records the name that any other defines.
macro_rules! unless_test {
    ($($method:ident($node:ident $(, $($name:ident).+)?);)*) => {$(
        fn $method(&mut self, node: &syn::$node) {
            if !is_test(&node.attrs) {
                $(self.module.items.push(node$(.$name)+.to_string());)?
                visit::$method(self, node);
            }
        }
    )*};
}

impl Visit<'_> for Reader<'_> {
    unless_test! {
        visit_item_const(ItemConst, ident);
        visit_item_enum(ItemEnum, ident);
        visit_item_fn(ItemFn, sig.ident);
        visit_item_static(ItemStatic, ident);
        visit_item_struct(ItemStruct, ident);
        visit_item_trait(ItemTrait, ident);
        visit_item_type(ItemType, ident);
        visit_item_impl(ItemImpl);
        visit_item_macro(ItemMacro);
        visit_impl_item_fn(ImplItemFn);
        visit_field(Field);
    }

    fn visit_item_mod(&mut self, item: &syn::ItemMod) {
        if is_test(&item.attrs) {
            return;
        }
        let path = [self.module.path.as_slice(), &[item.ident.to_string()]].concat();
        self.module.children.push(item.ident.to_string());
        self.below.extend(if let Some((_, items)) = &item.content {
            parse_module(self.read, path, &self.module.file, items)
        } else {
            let stem = path[1..].join("/");
            let files = [format!("{stem}.rs"), format!("{stem}/mod.rs")];
            let found = files.iter().find_map(|file| Some((file, (self.read)(file)?)));
            let (file, text) = found.unwrap_or_else(|| panic!("neither of {files:?} exists"));
            parse_module(self.read, path, file, &parse_file(file, &text))
        });
    }

    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        if !is_test(&item.attrs) {
            self.import(&Vec::from_iter(item.leading_colon.map(|_| String::new())), &item.tree);
        }
    }

    /// `pub(super)` uses nothing.
    fn visit_visibility(&mut self, _: &syn::Visibility) {}

    fn visit_path(&mut self, path: &syn::Path) {
        if path.leading_colon.is_none() {
            let names = path.segments.iter().map(|segment| segment.ident.to_string());
            self.module.uses.push(names.collect());
        }
        visit::visit_path(self, path);
    }

    fn visit_token_stream(&mut self, tokens: &TokenStream) {
        self.scan(&[], tokens.clone());
    }
}

impl Reader<'_> {
    fn import(&mut self, prefix: &[String], tree: &UseTree) {
        let with = |name: &syn::Ident| match prefix {
            [_, ..] if name == "self" => prefix.to_vec(),
            _ => [prefix, &[name.to_string()]].concat(),
        };
        match tree {
            UseTree::Path(path) => self.import(&with(&path.ident), &path.tree),
            UseTree::Group(group) => group.items.iter().for_each(|tree| self.import(prefix, tree)),
            UseTree::Glob(_) => self.module.imports.push(("*".into(), prefix.to_vec())),
            UseTree::Rename(leaf) => self.module.imports.push((leaf.rename.to_string(), with(&leaf.ident))),
            UseTree::Name(leaf) => {
                let path = with(&leaf.ident);
                self.module.imports.push((path[path.len() - 1].clone(), path));
            }
        }
    }

    /// Records the paths in the arguments of a macro or an attribute, which have no fixed syntax. A string can be one too, as in
    /// `#[serde(with = "crate::hex")]`.
    fn scan(&mut self, prefix: &[String], tokens: TokenStream) {
        let (mut path, mut colons, mut previous) = (Segments::new(), 0, String::new());
        for token in tokens {
            let text = if let TokenTree::Group(_) = token {
                String::new()
            } else {
                token.to_string()
            };
            if text != ":" && (colons != 2 || path.is_empty()) {
                self.module.uses.extend((path.len() > prefix.len()).then_some(path));
                path = prefix.to_vec();
            }
            match token {
                TokenTree::Ident(_) => path.push(text.clone()),
                TokenTree::Group(group) if previous != "pub" => self.scan(&std::mem::take(&mut path), group.stream()),
                _ if text.starts_with("\"crate::") || text.starts_with("\"super::") => {
                    self.scan(&[], text.trim_matches('"').parse().unwrap_or_default());
                }
                _ => {}
            }
            (colons, previous) = (if text == ":" { colons + 1 } else { 0 }, text);
        }
        self.module.uses.extend((path.len() > prefix.len()).then_some(path));
    }
}

fn is_test(attributes: &[Attribute]) -> bool {
    let mut lists = attributes.iter().filter_map(|attribute| attribute.meta.require_list().ok());
    lists.any(|list| list.path.is_ident("cfg") && list.tokens.to_string() == "test")
}

/// Makes the paths of `module` absolute, and drops the words of its code that name neither a module nor an import.
fn with_absolute_paths(mut module: Module) -> Module {
    let absolute = |path: &Segments| match path[0].as_str() {
        "crate" => Some(path.clone()),
        "self" | "super" => {
            let keywords = path
                .iter()
                .take_while(|segment| *segment == "self" || *segment == "super")
                .count();
            let up = path.iter().filter(|segment| *segment == "super").count();
            Some([&module.path[..module.path.len() - up], &path[keywords..]].concat())
        }
        _ if module.children.contains(&path[0]) && path.len() > 1 => Some([module.path.as_slice(), path].concat()),
        _ => None,
    };
    for (_, path) in &mut module.imports {
        *path = absolute(path).unwrap_or_else(|| path.clone());
    }
    let imported = |path: &Segments| {
        let (_, origin) = module.imports.iter().find(|(name, _)| *name == path[0])?;
        Some([origin, &path[1..]].concat())
    };
    let paths = module.uses.iter().filter(|path| **path != ["self"]);
    module.uses = paths.filter_map(|path| absolute(path).or_else(|| imported(path))).collect();
    module
}
