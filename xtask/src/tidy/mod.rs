//! The project's own lint rules. Add one when a review comment comes up twice.
//!
//! Rules match text, not syntax, so they are fast and know nothing of types. Several accept an exception that a comment explains.
//! Checks that need types belong to clippy.

mod benchmarks;
mod crates;
mod docs;
mod gates;
mod source;

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::workspace;

/// Check the project's own rules: file sizes, crate layering, required comments and links.
///
/// Reads every file that git does not ignore, and prints `path:line: rule: message` for each violation.
#[derive(clap::Args)]
pub struct Args {
    /// Print every rule with its reason.
    #[arg(long)]
    list: bool,
}

pub struct Rule {
    pub name: &'static str,
    pub reason: &'static str,
    /// Returns the violations in one file.
    pub find: fn(&File) -> Vec<Fault>,
}

/// A text file of the checkout.
pub struct File {
    /// Relative to the root, with `/`.
    pub path: String,
    pub text: String,
}

/// A violation, with its one-based line number.
pub struct Fault {
    pub line: usize,
    pub what: String,
}

impl File {
    pub fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }

    /// Returns whether a tool generates the file.
    pub fn is_generated(&self) -> bool {
        self.path.contains("/generated/")
    }

    /// Returns the lines with their one-based numbers.
    pub fn lines(&self) -> impl Iterator<Item = (usize, &str)> {
        self.text.lines().enumerate().map(|(index, line)| (index + 1, line))
    }
}

pub fn run(args: &Args) -> Result<bool> {
    if args.list {
        for rule in rules() {
            println!("{:<16} {}", rule.name, rule.reason);
        }
        return Ok(true);
    }
    check()
}

/// Applies every rule to every file, and returns true if none is violated.
pub fn check() -> Result<bool> {
    let files = files()?;
    let mut clean = true;
    for rule in rules() {
        let mut broken = false;
        for file in files.iter().filter(|file| !file.is_generated()) {
            for fault in (rule.find)(file) {
                eprintln!("{}:{}: {}: {}", file.path, fault.line, rule.name, fault.what);
                broken = true;
            }
        }
        if broken {
            eprintln!("  why {}: {}", rule.name, rule.reason);
            clean = false;
        }
    }
    Ok(clean)
}

fn rules() -> Vec<Rule> {
    [
        source::rules(),
        gates::rules(),
        benchmarks::rules(),
        crates::rules(),
        docs::rules(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// Returns every text file that git tracks or would track.
pub fn files() -> Result<Vec<File>> {
    let mut list = Command::new("git");
    list.args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"])
        .current_dir(workspace::root());
    let output = list.output().context("run git to list the files")?;
    let mut paths: Vec<String> = if output.status.success() {
        String::from_utf8_lossy(&output.stdout)
            .split('\0')
            .filter(|path| !path.is_empty())
            .map(Into::into)
            .collect()
    } else {
        // An exported tree has no .git, so list everything except build output.
        walk(workspace::root(), "")?
    };
    paths.sort();
    paths.dedup();
    let mut files = Vec::new();
    for path in paths {
        // Skip binary files, and tracked files that were deleted.
        if let Ok(text) = std::fs::read_to_string(workspace::root().join(&path)) {
            files.push(File { path, text });
        }
    }
    Ok(files)
}

fn walk(dir: &Path, prefix: &str) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name == "target" || name == ".git" {
            continue;
        }
        let path = format!("{prefix}{name}");
        if entry.file_type()?.is_dir() {
            found.extend(walk(&entry.path(), &format!("{path}/"))?)
        } else {
            found.push(path)
        }
    }
    Ok(found)
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Returns the lines at which `rule` finds a violation.
    pub fn must_find(rules: Vec<Rule>, rule: &str, path: &str, text: &str) -> Vec<usize> {
        let rule = rules
            .into_iter()
            .find(|candidate| candidate.name == rule)
            .expect("rule exists");
        let file = File {
            path: path.to_owned(),
            text: text.to_owned(),
        };
        (rule.find)(&file).into_iter().map(|fault| fault.line).collect()
    }

    #[test]
    fn names_are_unique_and_reasons_are_sentences() {
        let mut names: Vec<_> = rules().iter().map(|rule| rule.name).collect();
        names.sort_unstable();
        let count = names.len();
        names.dedup();
        assert_eq!(names.len(), count, "two rules share a name");
        for rule in rules() {
            assert!(rule.reason.len() > 30, "{} has no reason worth reading", rule.name);
        }
    }

    #[test]
    fn the_files_of_the_checkout_are_found_and_read() {
        let files = files().expect("the checkout can be read");
        assert!(
            files
                .iter()
                .any(|file| file.path == "xtask/src/tidy/mod.rs" && file.text.contains("fn the_files_of"))
        );
        assert!(!files.iter().any(|file| file.path.starts_with("target/")));
    }
}
