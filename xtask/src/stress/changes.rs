//! Finds the functions of test code that a change adds or edits. It relies on the layout that rustfmt gives a file.
//!
//! A function counts if its text is new, or if it names such a function of its own file, which is usually a helper. A function that has
//! only moved does not count. The caller compares the names with those of the tests, so a test that a macro names after a function is
//! found too.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, Result};

use crate::workspace;

/// The file and the name of each function.
pub type Functions = BTreeSet<(String, String)>;

struct Function<'a> {
    name: &'a str,
    /// Its attributes and its lines, without their indentation. Marking a test as slow is no edit, so `#[ignore]` is omitted.
    text: String,
}

/// Compares the work tree with `revision`, which defaults to the merge base with `main`.
pub fn since(revision: Option<&str>) -> Result<Functions> {
    let base = match revision {
        Some(revision) => revision.to_owned(),
        None => workspace::git(&["merge-base", "HEAD", "main"]).context("find the merge base with main; use --since")?,
    };
    let base = base.trim();
    let differing = |filter| workspace::git(&["diff", "--name-only", "--no-renames", "-z", filter, base, "--", "*.rs"]);
    let untracked = workspace::git(&["ls-files", "-z", "--others", "--exclude-standard", "--", "*.rs"])?;
    let (mut old, mut new) = (Vec::new(), Vec::new());
    for path in differing("--diff-filter=a")?.split_terminator('\0') {
        old.push(workspace::git(&["show", &format!("{base}:{path}")])?);
    }
    for path in (differing("--diff-filter=d")? + &untracked).split_terminator('\0') {
        let text = fs::read_to_string(workspace::root().join(path)).with_context(|| format!("read {path}"))?;
        new.push((path.to_owned(), text));
    }
    Ok(changed(&old, &new))
}

/// `old` has the earlier texts of the files that differ, and `new` their paths and texts.
fn changed(old: &[String], new: &[(String, String)]) -> Functions {
    let known = BTreeSet::from_iter(old.iter().flat_map(|text| functions(text)).map(|function| function.text));
    let mut found = Functions::new();
    for (path, text) in new {
        let (mut unchanged, mut pending): (Vec<_>, Vec<_>) = functions(test_code(path, text))
            .into_iter()
            .partition(|function| known.contains(&function.text));
        while let Some(Function { name, .. }) = pending.pop() {
            found.insert((path.clone(), name.to_owned()));
            pending.extend(unchanged.extract_if(.., |other| other.text.split(is_separator).any(|word| word == name)));
        }
    }
    found
}

/// Returns all of a file of tests, and the end of any other, where its unit tests are.
fn test_code<'a>(path: &str, text: &'a str) -> &'a str {
    if path.ends_with("tests.rs") || path.split('/').any(|name| name == "tests") {
        return text;
    }
    let marks = ["#[cfg(test)]", "#[cfg(all(test", "#[test]", "#[tokio::test"];
    &text[marks.iter().filter_map(|mark| text.find(mark)).min().unwrap_or(text.len())..]
}

fn functions(source: &str) -> Vec<Function<'_>> {
    let lines: Vec<&str> = source.lines().collect();
    let function = |(start, line): (usize, &&'_ str)| {
        let code = line.trim_start();
        let (qualifiers, rest) = code.split_once("fn ")?;
        let is_qualifier = |word: &str| word.starts_with("pub") || ["async", "const", "unsafe"].contains(&word);
        qualifiers.split_whitespace().all(is_qualifier).then_some(())?;
        let closing = format!("{}}}", &line[..line.len() - code.len()]);
        let length = if code.ends_with(['}', ';']) {
            0
        } else {
            lines[start..].iter().position(|line| line.starts_with(&closing))?
        };
        let attributes = lines[..start]
            .iter()
            .rev()
            .take_while(|line| line.trim_start().starts_with("#["));
        let own = attributes.chain(&lines[start..=start + length]).map(|line| line.trim());
        let at = line.len() - rest.len();
        Some(Function {
            name: lines[start][at..]
                .split(is_separator)
                .next()
                .filter(|name| !name.is_empty())?,
            text: Vec::from_iter(own.filter(|line| !line.starts_with("#[ignore"))).join("\n"),
        })
    };
    lines.iter().enumerate().filter_map(function).collect()
}

fn is_separator(c: char) -> bool {
    !c.is_alphanumeric() && c != '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "\
fn product() {
    1
}
#[cfg(test)]
mod tests {
    fn helper() {
        2
    }
    fn outer() { helper() }
    #[test]
    fn first() {
        outer();
        product();
    }
    #[tokio::test]
    async fn second() {
        if true {
        }
        3
    }
}
";

    fn after(from: &str, to: &str) -> Vec<String> {
        let new = [("crates/a/src/lib.rs".into(), OLD.replace(from, to))];
        changed(&[OLD.into()], &new).into_iter().map(|(_, name)| name).collect()
    }

    #[test]
    fn added_and_edited_tests_are_found() {
        assert_eq!(after("3", "4"), ["second"]);
        assert_eq!(after("tokio::test", "tokio::test(start_paused = true)"), ["second"]);
        assert_eq!(after("    #[test]", "    #[test]\n    fn added() {}\n    #[test]"), ["added"]);
    }

    #[test]
    fn an_edited_helper_selects_its_callers() {
        assert_eq!(after("2", "4"), ["first", "helper", "outer"]);
    }

    #[test]
    fn moves_marks_and_product_code_select_nothing() {
        assert_eq!(after("1", "4"), [""; 0]);
        assert_eq!(after("#[test]", "#[test]\n    #[ignore = \"slow: why\"]"), [""; 0]);
        let moved = [("crates/b/tests/suite/c.rs".into(), OLD.replace("\n    ", "\n"))];
        assert_eq!(changed(&[OLD.into()], &moved), Functions::new());
    }
}
