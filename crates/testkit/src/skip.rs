//! Reports tests that cannot run, so that a skip is never mistaken for a pass.
//!
//! Each skip is printed and appended to the file that [`SKIP_LOG`] names. `cargo xtask test` lists that file in its summary.

use std::io::Write;

use anyhow::{Result, ensure};

use crate::Capability;

/// The environment variable that names the file in which skips are recorded, one per line.
pub const SKIP_LOG: &str = "FERRITE_SKIP_LOG";

/// The environment variable that lists, between commas, the capabilities that may be absent and the stages of `xtask` that may be
/// skipped. If it is set, even to nothing, every other skip fails.
pub const EXPECTED_SKIPS: &str = "FERRITE_EXPECTED_SKIPS";

/// The skips that a run allows. The default allows all.
#[derive(Clone, Debug, Default)]
pub struct ExpectedSkips(Option<String>);

impl ExpectedSkips {
    pub fn from_env() -> ExpectedSkips {
        ExpectedSkips(std::env::var(EXPECTED_SKIPS).ok())
    }

    /// Allows only the names in `list`, which has the form of [`EXPECTED_SKIPS`].
    pub fn only(list: &str) -> ExpectedSkips {
        ExpectedSkips(Some(list.to_owned()))
    }

    /// Fails unless the skip called `name` is allowed.
    pub fn check(&self, name: &str, reason: &str) -> Result<()> {
        let is_listed = |list: &str| list.split(',').any(|listed| listed.trim() == name);
        ensure!(
            self.0.as_deref().is_none_or(is_listed),
            "unexpected skip: {reason}; provide what is missing, or add `{name}` to {EXPECTED_SKIPS}"
        );
        Ok(())
    }
}

/// Returns whether this machine has `capability`. If not, it records a skip, and the caller leaves out what requires it.
///
/// # Panics
/// If [`EXPECTED_SKIPS`] does not allow the skip.
#[must_use]
pub fn has_or_skip(capability: Capability) -> bool {
    let skip = |error: &anyhow::Error| record(capability.name(), &format!("{error:#}"));
    capability.check().inspect_err(skip).is_ok()
}

/// Skips the calling test because the third-party package `prerequisite` is not installed. The caller returns afterwards.
///
/// # Panics
/// In CI, which must install everything that can be installed, and if [`EXPECTED_SKIPS`] does not allow the skip.
pub fn skip_missing(prerequisite: &str) {
    let is_ci = std::env::var("CI").is_ok_and(|value| value == "true" || value == "1");
    assert!(
        !is_ci,
        "{prerequisite} is not installed; `cargo xtask test` must install it before this test runs"
    );
    record(prerequisite, &format!("{prerequisite} is not installed"));
}

fn record(name: &str, reason: &str) {
    if let Err(error) = ExpectedSkips::from_env().check(name, reason) {
        panic!("{error}");
    }
    let thread = std::thread::current();
    let line = format!("{}: {}\n", thread.name().unwrap_or("unnamed test"), reason.replace('\n', " "));
    // Writing to the handle bypasses the test harness, which hides the output of tests that pass.
    let _ = write!(std::io::stderr(), "skipped {line}");
    if let Some(path) = std::env::var_os(SKIP_LOG) {
        let file = std::fs::OpenOptions::new().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .expect("the skip log is writable");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_allows_only_its_names() {
        let allows = |expected: ExpectedSkips| expected.check("io-uring", "it is forbidden").is_ok();
        assert!(allows(ExpectedSkips::default()));
        assert!(allows(ExpectedSkips::only("advisories, io-uring")));
        assert!(!allows(ExpectedSkips::only("")));
        assert!(!allows(ExpectedSkips::only("io,io-uring-2")));
    }
}
