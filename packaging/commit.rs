//! Shared by the build scripts of the server and the build cache, which report the commit that they were built from.

use std::process::Command;

/// Sets `FERRITE_COMMIT` for the compiler.
///
/// The environment variable of that name takes precedence. Otherwise a release build asks git. A debug build reports
/// `debug`, so that a commit does not recompile the binary and its tests.
pub fn set_variable() {
    println!("cargo::rerun-if-env-changed=FERRITE_COMMIT");
    let commit = match std::env::var("FERRITE_COMMIT") {
        Ok(commit) if !commit.is_empty() => commit,
        _ if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") => "debug".to_owned(),
        _ => head_commit().unwrap_or_else(|| "unknown".to_owned()),
    };
    println!("cargo::rustc-env=FERRITE_COMMIT={commit}");
}

/// Returns the checked-out commit, and makes cargo rerun the build script when it changes.
fn head_commit() -> Option<String> {
    // HEAD names the branch, and the branch's file names the commit.
    let branch = git(&["symbolic-ref", "-q", "HEAD"]);
    for name in std::iter::once("HEAD").chain(branch.as_deref()) {
        if let Some(path) = git(&["rev-parse", "--path-format=absolute", "--git-path", name]) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=12", "HEAD"])
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok().filter(|o| o.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned()).filter(|text| !text.is_empty())
}
