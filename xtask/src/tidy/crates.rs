//! Rules for manifests: the layering of crates, and versions that are declared once.

use super::{Fault, File, Rule};

/// Each crate with the workspace crates that it may depend on. A commit that adds an edge explains why.
#[rustfmt::skip]
const EDGES: &[(&str, &str)] = &[
    ("base", ""),
    ("proto", ""),
    ("http-guard", ""),
    ("sync", ""),
    ("platform", ""),
    ("testkit", "platform"),
    ("test-cluster", "platform testkit tls"),
    ("config-file", "base"),
    ("tls", "base"),
    ("issuer", "base tls"),
    ("crypto", "base platform"),
    ("engine", "base platform crypto proto sync"),
    ("raftstore", "base platform crypto proto sync engine"),
    ("txn", "base proto sync engine"),
    ("feed", "base proto engine txn"),
    ("pd", "base crypto proto engine raftstore"),
    ("client", "base proto tls"),
    ("limits", "base proto"),
    ("net", "base platform crypto proto tls http-guard limits"),
    ("entry", "base proto tls net"),
    ("http-api", "base proto tls client net"),
    ("storage", "base platform proto tls engine raftstore txn feed pd client limits"),
    ("copr-expr", ""),
    ("copr", "base copr-expr"),
    ("rocksdb-table", ""),
    ("backup", "base platform crypto proto tls engine txn pd client storage rocksdb-table"),
    ("recovery", "base platform crypto config-file proto tls engine raftstore txn pd client storage backup"),
    ("kv-server", "base platform proto tls http-guard engine raftstore txn feed pd client net storage copr backup"),
    ("pd-server", "base proto tls http-guard engine raftstore txn pd client net storage"),
    ("dashboard", "base crypto proto tls raftstore pd net storage kv-server pd-server"),
    ("test-pd", "base proto pd pd-server testkit"),
    ("ctl", "base platform crypto config-file proto tls issuer engine raftstore txn pd client net storage backup recovery kv-server pd-server dashboard"),
    ("ferrite", "base platform crypto config-file proto tls issuer http-guard engine raftstore txn pd client net storage backup recovery kv-server pd-server entry http-api dashboard ctl"),
    ("history", "base"),
    ("sim", "base crypto proto limits engine raftstore txn feed pd client storage history"),
    ("recovery-sim", "base crypto proto tls limits engine raftstore txn feed pd client net storage backup recovery kv-server pd-server history"),
    ("blob-store", "base"),
    ("chassis", "base config-file tls http-guard client"),
    ("build-cache", "base tls http-guard client blob-store chassis"),
    ("netstack", "base"),
    ("dpdk", "netstack"),
    ("redis-model", "base client"),
    ("cache-proxy", "base tls http-guard client chassis redis-model netstack dpdk"),
    ("resample", ""),
    ("thumbnails", "base tls http-guard client limits blob-store chassis resample"),
];

/// Returns true if `dependency` names a workspace crate. `server` is the library of `crates/ferrite`.
fn is_ours(dependency: &str) -> bool {
    dependency == "server" || EDGES.iter().any(|(name, _)| *name == dependency)
}

pub fn rules() -> Vec<Rule> {
    vec![
        Rule {
            name: "crate-order",
            reason: "a crate may depend only on the lower layers that xtask/src/tidy/crates.rs lists for it",
            find: crate_order,
        },
        Rule {
            name: "one-version",
            reason: "declare versions in the workspace's Cargo.toml, so that all packages share one build of a dependency",
            find: one_version,
        },
    ]
}

fn crate_order(file: &File) -> Vec<Fault> {
    let Some(name) = file
        .path
        .strip_prefix("crates/")
        .or_else(|| file.path.strip_prefix("services/"))
        .and_then(|path| path.strip_suffix("/Cargo.toml"))
    else {
        return vec![];
    };
    let Some((_, allowed)) = EDGES.iter().find(|(known, _)| *known == name) else {
        return vec![Fault {
            line: 1,
            what: format!("crate `{name}` has no place in the order yet (xtask/src/tidy/crates.rs)"),
        }];
    };
    dependencies(file, &["dependencies"])
        .filter(|(_, used, _)| is_ours(used) && !allowed.split(' ').any(|edge| edge == *used))
        .map(|(line, used, _)| Fault {
            line,
            what: format!("`{name}` may not use `{used}`"),
        })
        .collect()
}

fn one_version(file: &File) -> Vec<Fault> {
    // The fuzz targets are outside the workspace, and the manifest of `ferrite-features` is generated.
    if !file.path.ends_with("/Cargo.toml") || file.path.starts_with("fuzz/") || file.path.starts_with("xtask/features/") {
        return vec![];
    }
    dependencies(file, &["dependencies", "dev-dependencies", "build-dependencies"])
        // An entry with a path has no version.
        .filter(|(_, _, entry)| !entry.contains("workspace = true") && !entry.contains("path = "))
        .map(|(line, used, _)| Fault {
            line,
            what: format!("`{used}` does not take its version from the workspace"),
        })
        .collect()
}

/// Returns the line number, name and text of each entry in `tables`.
fn dependencies<'a>(file: &'a File, tables: &'a [&str]) -> impl Iterator<Item = (usize, &'a str, &'a str)> {
    let mut inside = false;
    file.lines().filter_map(move |(line, text)| {
        if text.starts_with('[') {
            let table = text.trim_matches(['[', ']']);
            inside = tables
                .iter()
                .any(|name| table == *name || (table.starts_with("target.") && table.ends_with(&format!(".{name}"))));
            return None;
        }
        let name = text.split(['.', '=', ' ']).next().unwrap_or_default();
        let entry = inside && !name.is_empty() && !name.starts_with('#');
        entry.then_some((line, name, text))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::tests::must_find;

    #[test]
    fn the_engine_may_not_know_the_server() {
        let text = "[package]\nname = \"x\"\n[dependencies]\nbase.workspace = true\nserver.workspace = true\n[dev-dependencies]\nserver.workspace = true\n";
        assert_eq!(must_find(rules(), "crate-order", "crates/engine/Cargo.toml", text), [5]);
    }

    #[test]
    fn a_service_has_no_back_door() {
        let text = "[dependencies]\nclient.workspace = true\nengine.workspace = true\n";
        assert_eq!(
            must_find(rules(), "crate-order", "services/build-cache/Cargo.toml", text),
            [3]
        );
    }

    #[test]
    fn a_new_crate_must_be_given_its_place() {
        assert_eq!(
            must_find(rules(), "crate-order", "crates/novel/Cargo.toml", "[dependencies]\n"),
            [1]
        );
    }

    #[test]
    fn versions_outside_the_workspace_are_found() {
        let text = "[dependencies]\nbase.workspace = true\nbytes = \"1\"\nprost = { workspace = true, features = [] }\n";
        assert_eq!(must_find(rules(), "one-version", "crates/engine/Cargo.toml", text), [3]);
    }
}
