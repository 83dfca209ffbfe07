//! A real build tool; the others take long to install and run by `cargo xtask test --clients`.

use std::process::Command;

#[test]
fn ccache_gets_hits_and_survives_cache_faults() {
    let dir = tempfile::tempdir().expect("a folder");
    let found = Command::new("ccache").arg("--version").output();
    if found.is_err() {
        return testkit::skip_missing("ccache");
    }
    // Tests run in their package's folder. Where that was when this was compiled may be another checkout, whose target directory this is too.
    let mut command = Command::new("tests/clients.sh");
    command
        .arg(env!("CARGO_BIN_EXE_ferrite-build-cache"))
        .arg(dir.path())
        .arg("ccache");
    let told = String::from_utf8(command.output().expect("runs").stdout).expect("text");
    assert!(told.contains("7 passed, 0 failed, 0 skipped"), "{told}");
}
