//! Tests with a real ccache. The other tools are slow to install, and run with `cargo xtask test --clients`.

use std::process::Command;

#[test]
fn ccache_gets_hits_and_survives_cache_faults() {
    let dir = tempfile::tempdir().expect("a folder");
    let found = Command::new("ccache").arg("--version").output();
    if found.is_err() {
        return testkit::skip_missing("ccache");
    }
    // Use a relative path. Tests run in their package's directory, and the compile-time path may belong to another checkout that
    // shares the target directory.
    let mut command = Command::new("tests/clients.sh");
    command
        .arg(env!("CARGO_BIN_EXE_ferrite-build-cache"))
        .arg(dir.path())
        .arg("ccache");
    let stdout = String::from_utf8(command.output().expect("runs").stdout).expect("text");
    assert!(stdout.contains("7 passed, 0 failed, 0 skipped"), "{stdout}");
}
