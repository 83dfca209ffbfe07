//! Command-line errors state the cause and the fix, and leave no files behind.

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

fn run(args: &[&str], dir: &Path) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ferrite-build-cache"));
    let output = command.args(args).arg("--data-dir").arg(dir).output().expect("runs");
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn startup_errors_are_reported_and_create_no_files() {
    let dir = tempfile::tempdir().expect("a folder");
    let data = dir.path().join("data");
    let taken = TcpListener::bind("127.0.0.1:0").expect("listens");
    let addr = taken.local_addr().expect("has one").to_string();
    let (code, stderr) = run(&["serve", "--addr", &addr], &data);
    assert_eq!(code, Some(2), "{stderr}");
    assert!(
        stderr.contains(&format!("listen on {addr}: Address already in use")),
        "{stderr}"
    );
    let (code, stderr) = run(&["verify"], &data);
    assert_eq!(code, Some(2), "{stderr}");
    assert!(stderr.contains("no cache found in"), "{stderr}");
    let (code, stderr) = run(&["serve", "--addr", "0.0.0.0:0"], &data);
    assert_eq!(code, Some(2), "{stderr}");
    assert!(
        stderr.contains("anonymous writes") && stderr.contains("--allow-insecure"),
        "{stderr}"
    );
    assert!(!data.exists());
}

#[test]
fn data_dir_in_use_is_rejected() {
    let dir = tempfile::tempdir().expect("a folder");
    let _server = crate::common::start(dir.path(), &[]);
    for args in [&["serve", "--addr", "127.0.0.1:0"][..], &["verify"]] {
        let (code, stderr) = run(args, dir.path());
        assert_eq!(code, Some(2), "{stderr}");
        assert!(stderr.contains("is open in another process"), "{stderr}");
    }
}
