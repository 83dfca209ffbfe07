//! Gives a test a process of its own. `cargo test` runs the tests of a binary as threads, which share metrics, limits and hooks.

use std::process::{Command, Output};

/// Is set in the child process.
const IS_ALONE: &str = "FERRITE_TEST_IS_ALONE";

/// Runs the calling test again, alone in a child process, and returns true. The caller then returns. In the child, it returns false.
///
/// # Panics
/// If the test fails in the child.
#[must_use]
pub fn passed_alone() -> bool {
    let Some(output) = rerun_alone() else { return false };
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    // A name that matches no test also exits with 0.
    let has_passed = output.status.success() && stdout.contains("ok. 1 passed");
    assert!(
        has_passed,
        "the test's process ended with {}:\n{stdout}{stderr}",
        output.status
    );
    true
}

/// Like [`passed_alone`], but returns the child's output for the caller to check, and `None` in the child.
pub fn rerun_alone() -> Option<Output> {
    if std::env::var_os(IS_ALONE).is_some() {
        return None;
    }
    let thread = std::thread::current();
    let name = thread.name().expect("the harness names a thread after its test");
    let mut child = Command::new(std::env::current_exe().expect("the test binary has a path"));
    child.args(["--exact", name, "--include-ignored", "--nocapture"]);
    Some(child.env(IS_ALONE, "1").output().expect("the test binary starts"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_body_runs_only_in_the_child() {
        assert!(passed_alone() || std::env::args().any(|word| word.ends_with("the_body_runs_only_in_the_child")));
    }

    #[test]
    fn a_failure_in_the_child_fails_the_parent() {
        let failure = std::panic::catch_unwind(passed_alone).expect_err("the child fails here");
        assert!(failure.downcast_ref::<String>().unwrap().contains("the child fails here"));
    }
}
