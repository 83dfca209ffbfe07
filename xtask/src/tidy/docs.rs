//! Rules for all text files: no machine-specific paths or hosts, no dead links, and clean line endings.

mod links;

use super::{Fault, File, Rule};

pub fn rules() -> Vec<Rule> {
    vec![
        Rule {
            name: "machine-path",
            reason: "paths must work on every machine; use a relative path, HOME or a temporary directory",
            find: machine_path,
        },
        Rule {
            name: "private-host",
            reason: "private host names do not resolve elsewhere and disclose internal details",
            find: private_host,
        },
        Rule {
            name: "registry",
            reason: "every crate comes from the standard registry, so that the lock file works on every machine",
            find: registry,
        },
        Rule {
            name: "dead-link",
            reason: "links, and paths of the manual in source files, must lead to a page and its heading",
            find: links::dead_link,
        },
        Rule {
            name: "line-end",
            reason: "trailing whitespace, tab indentation and missing final newlines add noise to diffs",
            find: line_end,
        },
    ]
}

/// Finds home directories. The patterns are split, so that this file passes its own rule.
fn machine_path(file: &File) -> Vec<Fault> {
    let homes = [concat!("/ro", "ot/"), concat!("/ho", "me/"), concat!("/Us", "ers/")];
    file.lines()
        .filter_map(|(line, text)| homes.iter().find(|home| text.contains(**home)).map(|home| (line, home)))
        .map(|(line, home)| Fault {
            line,
            what: format!("path under {home}"),
        })
        .collect()
}

fn private_host(file: &File) -> Vec<Fault> {
    let endings = [".internal", ".corp", ".lan", ".intranet"];
    let mut found = vec![];
    for (line, text) in file.lines() {
        for rest in text.split("://").skip(1) {
            let host: &str = rest
                .split(|c: char| !(c.is_ascii_alphanumeric() || c == '.' || c == '-'))
                .next()
                .unwrap_or_default();
            if endings.iter().any(|ending| host.ends_with(ending)) {
                found.push(Fault {
                    line,
                    what: format!("host {host}"),
                });
            }
        }
    }
    found
}

fn registry(file: &File) -> Vec<Fault> {
    if !file.path.ends_with("Cargo.lock") && !file.path.ends_with("config.toml") {
        return vec![];
    }
    let standard = "registry+https://github.com/rust-lang/crates.io-index";
    file.lines()
        .filter(|(_, text)| (text.contains("registry+") || text.contains("replace-with")) && !text.contains(standard))
        .map(|(line, text)| Fault {
            line,
            what: text.trim().to_owned(),
        })
        .collect()
}

fn line_end(file: &File) -> Vec<Fault> {
    let ours = [".rs", ".md", ".toml", ".proto", "run"]
        .iter()
        .any(|ending| file.path.ends_with(ending));
    if !ours || file.text.is_empty() {
        return vec![];
    }
    let mut found: Vec<Fault> = file
        .lines()
        .filter(|(_, text)| text.ends_with([' ', '\t']) || text.starts_with('\t'))
        .map(|(line, _)| Fault {
            line,
            what: "blank at the end or a tab at the start".into(),
        })
        .collect();
    if !file.text.ends_with('\n') {
        found.push(Fault {
            line: file.text.lines().count(),
            what: "no newline at the end".into(),
        });
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::tests::must_find;

    #[test]
    fn home_directories_are_found() {
        let text = format!("fine\nsee {}ann/x\n", concat!("/ho", "me/"));
        assert_eq!(must_find(rules(), "machine-path", "README.md", &text), [2]);
    }

    #[test]
    fn private_hosts_are_found_and_public_ones_are_not() {
        let text = format!(
            "https://example.com/\nhttps://box{}/x\nhttp://127.0.0.1:20180/\n",
            concat!(".inter", "nal")
        );
        assert_eq!(must_find(rules(), "private-host", "README.md", &text), [2]);
    }

    #[test]
    fn other_registries_are_found() {
        let lock = "source = \"registry+https://github.com/rust-lang/crates.io-index\"\nsource = \"registry+https://example.com/index\"\n";
        assert_eq!(must_find(rules(), "registry", "Cargo.lock", lock), [2]);
    }

    #[test]
    fn untidy_ends_of_lines_are_found() {
        assert_eq!(must_find(rules(), "line-end", "a.md", "a \nb"), [1, 2]);
    }
}
