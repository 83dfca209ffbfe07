//! What a command covers: everything, or only what CI has time for.
//!
//! [`LIST`] names the Rust tests and the pages that CI leaves out. Its rules are resolved against the source files, so `tidy` finds
//! a stale one without a build.

use anyhow::{Context, Result, bail, ensure};

use crate::test::docs;
use crate::tidy::{self, Fault, File, Rule};

pub const LIST: &str = ".ci/left-out.txt";

/// The default leaves out nothing.
#[derive(Default)]
pub struct Scope {
    pub is_ci: bool,
    left_out: Vec<Item>,
}

/// A Rust test with its full name, or a page with an API version.
struct Item {
    path: String,
    name: String,
    /// The line of the rule that leaves it out.
    left_out_by: Option<usize>,
}

impl Scope {
    pub fn new(is_ci: bool) -> Result<Scope> {
        if !is_ci {
            return Ok(Scope::default());
        }
        let files = tidy::files()?;
        let list = files.iter().find(|file| file.path == LIST);
        let (left_out, faults) = resolve(list.with_context(|| format!("read {LIST}"))?, &files);
        if let Some(Fault { line, what }) = faults.first() {
            bail!("{LIST}:{line}: {what}");
        }
        Ok(Scope { is_ci, left_out })
    }

    /// Returns the arguments with which a test harness skips the tests that are left out.
    pub fn skips(&self) -> Vec<&str> {
        let tests = self.left_out.iter().filter(|item| item.is_test());
        tests.flat_map(|test| ["--skip", &test.name]).collect()
    }

    pub fn has_page(&self, path: &str, api_version: &str) -> bool {
        !self.left_out().any(|item| item == (path, api_version))
    }

    /// Returns the file and the name of everything that is left out.
    pub fn left_out(&self) -> impl Iterator<Item = (&str, &str)> {
        self.left_out.iter().map(|item| (item.path.as_str(), item.name.as_str()))
    }
}

impl Item {
    fn is_test(&self) -> bool {
        self.path.ends_with(".rs")
    }
}

pub fn tidy_rule() -> Rule {
    Rule {
        name: "left-out",
        reason: "after a rename, a stale rule would silently add a long test to CI, or remove a feature's only one",
        find: |file| match (file.path == LIST).then(tidy::files) {
            None => Vec::new(),
            Some(Ok(files)) => resolve(file, &files).1,
            Some(Err(error)) => vec![Fault {
                line: 1,
                what: format!("{error:#}"),
            }],
        },
    }
}

/// Returns what `list` leaves out of `files`, and its invalid rules.
fn resolve(list: &File, files: &[File]) -> (Vec<Item>, Vec<Fault>) {
    let mut items: Vec<Item> = files.iter().flat_map(items_of).collect();
    let mut faults = Vec::new();
    for (line, rule) in list.lines().filter(|(_, rule)| !rule.is_empty() && !rule.starts_with('#')) {
        if let Err(error) = apply(line, rule, &mut items) {
            let what = error.to_string();
            faults.push(Fault { line, what });
        }
    }
    let (left_out, kept): (Vec<_>, Vec<_>) = items.into_iter().partition(|item| item.left_out_by.is_some());
    // `--skip` matches any part of a name, in every package.
    for test in left_out.iter().filter(|item| item.is_test()) {
        faults.extend(kept.iter().find(|other| other.name.contains(&test.name)).map(|other| Fault {
            line: test.left_out_by.expect("it is left out"),
            what: format!(
                "skipping {} would also skip {} in {}; rename one",
                test.name, other.name, other.path
            ),
        }));
    }
    (left_out, faults)
}

fn apply(line: usize, rule: &str, items: &mut [Item]) -> Result<()> {
    let words: Vec<&str> = rule.split_whitespace().collect();
    let [sign @ ("-" | "+"), path, ref names @ ..] = words[..] else {
        bail!("expected `- PATH [NAME...]` or `+ PATH [NAME...]`, but got {rule:?}");
    };
    let left_out_by = (sign == "-").then_some(line);
    for name in if names.is_empty() { &[""] } else { names } {
        let mut has_effect = false;
        for item in items
            .iter_mut()
            .filter(|item| item.path.starts_with(path) && item.name.contains(name))
        {
            has_effect |= item.left_out_by.is_some() != left_out_by.is_some();
            item.left_out_by = left_out_by;
        }
        ensure!(
            has_effect,
            "`{sign} {path} {name}` changes no test or page; update or delete it"
        );
    }
    Ok(())
}

fn items_of(file: &File) -> Vec<Item> {
    let names = match module_of(&file.path) {
        Some(module) => Vec::from_iter(tests_in(&file.text).map(|test| format!("{module}{test}"))),
        None => Vec::from_iter(docs::api_versions(file).into_iter().map(str::to_owned)),
    };
    let item = |name| Item {
        path: file.path.clone(),
        name,
        left_out_by: None,
    };
    names.into_iter().map(item).collect()
}

/// Returns the start of the names of a file's tests, such as `chaos::bank::`.
fn module_of(path: &str) -> Option<String> {
    let path = path.strip_suffix(".rs")?;
    let (_, inside) = path
        .split_once("/src/")
        .or_else(|| path.split_once("/tests/")?.1.split_once('/'))?;
    let modules = inside.split('/').filter(|name| !["lib", "main", "mod"].contains(name));
    Some(modules.flat_map(|name| [name, "::"]).collect())
}

/// Returns the test functions outside of macros and inline modules.
fn tests_in(source: &str) -> impl Iterator<Item = &str> {
    let mut is_test = false;
    source.lines().filter_map(move |line| {
        is_test |= line.starts_with("#[test]") || line.starts_with("#[tokio::test");
        let (name, _) = line.trim_start_matches("async ").strip_prefix("fn ")?.split_once('(')?;
        std::mem::take(&mut is_test).then_some(name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the names that `list` leaves out, and the lines of its faults.
    fn resolved(list: &str) -> (Vec<String>, Vec<usize>) {
        let [list, files @ ..] = [
            (LIST, list),
            (
                "tests/a/tests/suite/chaos/mod.rs",
                "#[test]\nfn kill() {}\nfn helper() {}\n#[tokio::test]\nasync fn cut() {}",
            ),
            (
                "crates/b/src/log/tests/model.rs",
                "#[test]\nfn long() {}\n#[test]\nfn longer() {}",
            ),
            ("docs/README.md", "<!-- test-api: v1 v2 -->\n```sh\ntrue\n```\n"),
        ]
        .map(|(path, text)| File {
            path: path.into(),
            text: text.into(),
        });
        let (items, faults) = resolve(&list, &files);
        (
            items.into_iter().map(|item| item.name).collect(),
            faults.iter().map(|fault| fault.line).collect(),
        )
    }

    #[test]
    fn the_last_matching_rule_decides() {
        let (names, faults) = resolved("# why\n- tests/a/\n+ tests/a/ kill\n\n- crates/b/ longer\n- docs/\n+ docs/README.md v2");
        assert_eq!(names, ["chaos::cut", "log::tests::model::longer", "v1"]);
        assert!(faults.is_empty());
    }

    #[test]
    fn a_rule_without_an_effect_is_a_fault() {
        for rule in [
            "- tests/gone.rs",
            "- tests/a/ kill renamed",
            "- tests/a/ helper",
            "+ docs/",
            "docs/",
            "-",
        ] {
            assert_eq!(resolved(rule).1, [1], "{rule}");
        }
    }

    #[test]
    fn a_skip_must_not_match_a_test_that_stays() {
        assert_eq!(resolved("- crates/b/\n+ crates/b/ longer").1, [1]);
    }
}
