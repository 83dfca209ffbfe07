//! Enforces the order of the module groups that the crate documentation lists.

use std::fs;
use std::path::{Path, PathBuf};

/// A top-level module may use itself and the layers before its own. `Error` and `MemberId` come from the crate root.
const LAYERS: [&[&str]; 9] = [
    &["etcd", "tokens", "upgrade", "metrics", "injected_bugs", "MemberId"],
    &["error", "Error"],
    &["cluster", "tso"],
    &["gc", "schedule"],
    &["request", "wire"],
    &["state"],
    &["machine"],
    &["raft"],
    &["shell"],
];

fn layer(name: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| layer.contains(&name))
}

/// Returns the first segment of each `crate::` path outside comments.
fn crate_paths(source: &str) -> Vec<&str> {
    let code = source.lines().filter(|line| !line.trim_start().starts_with("//"));
    code.flat_map(|line| line.split("crate::").skip(1))
        .flat_map(|path| match path.strip_prefix('{') {
            Some(list) => list.split(',').collect::<Vec<_>>(),
            None => vec![path],
        })
        .filter_map(|path| path.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_').next())
        .collect()
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths
        .flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] })
        .collect()
}

#[test]
fn modules_use_only_earlier_layers() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut checked = 0;
    for path in files_below(&src) {
        let name = path.strip_prefix(&src).unwrap().to_str().unwrap();
        if !name.ends_with(".rs") || name == "lib.rs" || name.contains("tests") {
            continue;
        }
        let module = name.split(['/', '.']).next().unwrap();
        let own = layer(module).unwrap_or_else(|| panic!("add the module `{module}` to LAYERS"));
        for used in crate_paths(&fs::read_to_string(&path).unwrap()) {
            assert!(
                used == module || layer(used).is_some_and(|other| other < own),
                "{name} uses `crate::{used}`, which is not a module of an earlier layer"
            );
            checked += 1;
        }
    }
    assert!(checked > 0, "no imports were found in {}", src.display());
}
