//! The test binaries that cargo builds, and the tests in them.
//!
//! The names and marks of the tests come from the binaries, so they include the tests that macros generate.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::{stage, workspace};

/// How the reason of a slow test's `#[ignore]` starts.
const SLOW: &str = "slow:";
/// The module of the ignored tests that require root or other programs.
pub const EXTERNAL: &str = "external::";

pub struct Binary {
    /// The directory of its package.
    pub dir: PathBuf,
    /// Its root source file.
    pub source: PathBuf,
    pub path: PathBuf,
}

#[derive(Debug, PartialEq)]
pub struct Test {
    pub name: String,
    /// The reason of its `#[ignore]`, which can be empty.
    pub ignored: Option<String>,
}

/// Builds the test binaries that the `arguments` of `cargo test` select.
pub fn build(arguments: &[impl AsRef<str>]) -> Result<Vec<Binary>> {
    let mut cargo = workspace::cargo(&["test", "--locked", "--no-run", "--message-format=json-render-diagnostics"]);
    cargo.args(arguments.iter().map(AsRef::as_ref)).stderr(Stdio::inherit());
    let binary = |line: &str| {
        let message: Value = serde_json::from_str(line).ok()?;
        let binary = Binary {
            dir: Path::new(message["manifest_path"].as_str()?).parent()?.into(),
            source: message["target"]["src_path"].as_str()?.into(),
            path: message["executable"].as_str()?.into(),
        };
        (message["profile"]["test"] == true).then_some(binary)
    };
    let mut binaries = Vec::from_iter(stage::output(&mut cargo)?.lines().filter_map(binary));
    // Cargo reports them in the order in which they finish.
    binaries.sort_by(|a, b| a.source.cmp(&b.source));
    Ok(binaries)
}

pub fn tests(binaries: &[Binary]) -> Result<Vec<Test>> {
    let lists: Result<Vec<_>> = binaries.iter().map(Binary::tests).collect();
    Ok(lists?.into_iter().flatten().collect())
}

impl Binary {
    pub fn command(&self) -> Command {
        self.configure(Command::new(&self.path))
    }

    /// Gives `command` the directory and the environment that `cargo test` gives this binary.
    pub fn configure(&self, mut command: Command) -> Command {
        workspace::configure(&mut command);
        command.current_dir(&self.dir).env("CARGO_MANIFEST_DIR", &self.dir);
        command
    }

    pub fn tests(&self) -> Result<Vec<Test>> {
        let list = |filter: &[&str]| {
            let listed = stage::output(self.command().arg("--list").args(filter))?;
            let names = listed.lines().filter_map(|line| line.strip_suffix(": test"));
            anyhow::Ok(Vec::from_iter(names.map(str::to_owned)))
        };
        let ignored = list(&["--ignored"])?;
        // The harness prints a reason only when it passes over the test. The empty name keeps an empty list from selecting all.
        let printed = stage::output(self.command().args(["--color=never", "--exact", ""]).args(&ignored))?;
        let reasons: BTreeMap<&str, &str> = printed.lines().filter_map(reason_in).collect();
        let test = |name: String| {
            let reason = || {
                reasons
                    .get(name.as_str())
                    .with_context(|| format!("read why {name} is ignored"))
            };
            let ignored = ignored.contains(&name).then(reason).transpose()?.map(|text| text.to_string());
            Ok(Test { name, ignored })
        };
        list(&[])?.into_iter().map(test).collect()
    }
}

impl Test {
    pub fn is_slow(&self) -> bool {
        self.ignored.as_ref().is_some_and(|reason| reason.starts_with(SLOW))
    }

    /// Whether it runs with the other tests of its package outside CI. Any other test is started by its name.
    pub fn is_regular(&self) -> bool {
        self.ignored.is_none() || self.is_slow() && !self.name.starts_with(EXTERNAL)
    }
}

/// Returns the arguments with which a test harness adds the slow tests to those that are not ignored.
pub fn with_slow(tests: &[Test]) -> Result<Vec<String>> {
    Ok([vec!["--include-ignored".into()], skips(tests, |test| !test.is_regular())?].concat())
}

/// Returns the arguments with which a test harness skips some of `tests`, and no others.
pub fn skips(tests: &[Test], is_skipped: impl Fn(&Test) -> bool) -> Result<Vec<String>> {
    let (skipped, kept): (Vec<&Test>, Vec<&Test>) = tests.iter().partition(|test| is_skipped(test));
    let mut arguments = Vec::new();
    for Test { name, .. } in skipped {
        // `--skip` matches any part of a name, in every binary.
        if let Some(other) = kept.iter().find(|other| other.name.contains(name)) {
            anyhow::bail!("skipping the test {name} would also skip {}; rename one", other.name);
        }
        arguments.extend(["--skip".into(), name.clone()]);
    }
    Ok(arguments)
}

/// Returns the name and the reason in a line such as `test a::b ... ignored, why`.
fn reason_in(line: &str) -> Option<(&str, &str)> {
    let (test, reason) = line.strip_prefix("test ")?.split_once(" ... ignored")?;
    Some((test.split(' ').next()?, reason.trim_start_matches(", ")))
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Compiles `source` into a test binary in `dir`.
    pub fn compile(dir: &Path, source: &str) -> Binary {
        let binary = Binary {
            dir: dir.into(),
            source: dir.join("suite.rs"),
            path: dir.join("suite"),
        };
        std::fs::write(&binary.source, source).unwrap();
        let mut rustc = Command::new("rustc");
        stage::output(rustc.args(["--test", "--edition=2024", "suite.rs"]).current_dir(dir)).unwrap();
        binary
    }

    #[test]
    fn only_the_slow_tests_are_added() {
        let source = r#"
            macro_rules! slow { ($name:ident) => { #[test] #[ignore = "slow: many seeds"] #[should_panic] fn $name() { panic!() } } }
            slow!(generated);
            #[test] fn quick() {}
            #[test] #[ignore] fn child() {}
            #[test] #[ignore = "rewrites the fixtures"] fn write() {}
            mod external { #[test] #[ignore = "slow: requires root"] fn cut() {} }
        "#;
        let dir = tempfile::tempdir().unwrap();
        let binary = compile(dir.path(), source);
        let tests = binary.tests().unwrap();
        let ran = stage::output(binary.command().args(with_slow(&tests).unwrap())).unwrap();
        assert!(ran.contains("test generated") && ran.contains("test quick"), "{ran}");
        assert!(ran.contains("2 passed; 0 failed; 0 ignored"), "{ran}");
        let slow = skips(&tests, Test::is_slow).unwrap();
        assert_eq!(slow, ["--skip", "external::cut", "--skip", "generated"]);
    }

    #[test]
    fn listing_runs_no_test() {
        let dir = tempfile::tempdir().unwrap();
        let tests = compile(dir.path(), "#[test] fn fails() { panic!() }").tests().unwrap();
        let (name, ignored) = ("fails".into(), None);
        assert_eq!(tests, [Test { name, ignored }]);
    }

    #[test]
    fn a_skip_must_not_match_a_test_that_stays() {
        let tests = [("a::child", Some("")), ("a::child_exits", None)].map(|(name, ignored)| Test {
            name: name.into(),
            ignored: ignored.map(str::to_owned),
        });
        let error = with_slow(&tests).unwrap_err().to_string();
        assert!(error.contains("would also skip a::child_exits"), "{error}");
    }
}
