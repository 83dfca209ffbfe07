//! Startups that must fail, each with exit code 2 and one line that says what to do.

use std::net::TcpListener;

use crate::process::{Server, assert_rejected, run, run_in};

#[test]
fn unknown_config_key() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, "[raft]\nelection-tick = 7\n").expect("write the file");
    let path = file.path().to_str().expect("a plain path");
    let output = run(&["server", "--config", path]);
    assert_rejected(
        &output,
        &format!("{path}:2: unknown key raft.election-tick; did you mean raft.election-ticks?"),
    );
}

#[test]
fn config_file_missing() {
    assert_rejected(
        &run(&["server", "--config", "/no/such/file.toml"]),
        "read configuration /no/such/file.toml: No such file",
    );
}

#[test]
fn port_taken() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data_dir = dir.path().join("data");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let addr = taken.local_addr().expect("it has an address").to_string();
    for flag in ["--addr", "--pd-addr", "--status-addr"] {
        assert_rejected(
            &run_in(&data_dir, &[flag, &addr]),
            &format!("{addr} is in use by another process; choose another address with {flag}"),
        );
    }
    assert!(!data_dir.exists(), "a failure to bind leaves no files behind");
}

#[test]
fn directory_in_use() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut first = Server::start(dir.path(), &[]);
    first.status_url();
    let pid = first.child.id();
    assert_rejected(
        &run_in(dir.path(), &[]),
        &format!(
            "data directory {} is in use by another process (pid {pid})",
            dir.path().display()
        ),
    );
}

#[test]
fn lease_longer_than_another_stores_election_timeout() {
    let [dir, other] = [(); 2].map(|()| tempfile::tempdir().expect("a temporary directory"));
    let mut first = Server::start(other.path(), &[]);
    let pd = first.logged("placement driver started", "address");
    first.logged("store started", "address");
    let file = dir.path().join("ferrite.toml");
    std::fs::write(&file, "[raft]\nelection-ticks = 50\nlease = \"4s\"\n").expect("write the file");
    let args = ["--join", &pd, "--config", file.to_str().expect("a plain path")];
    let output = run_in(&dir.path().join("data"), &args);
    let message = crate::process::stderr(&output);
    assert_eq!(output.status.code(), Some(2), "{message}");
    assert!(
        message.contains("raft.lease = 4000ms, but the election timeout of store 1 allows only 800ms"),
        "{message}"
    );
}

#[test]
fn directory_that_cannot_be_made() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    assert_rejected(&run_in(&file.path().join("data"), &[]), "create directory");
}

#[test]
fn disk_full() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("ferrite.toml");
    std::fs::write(&file, "[server]\ndisk-reserve = \"1000000TiB\"\n").expect("write the file");
    let config = ["--config", file.to_str().expect("a plain path")];
    assert_rejected(&run_in(&dir.path().join("data"), &config), "is full: ");
}

#[test]
fn non_loopback_address_without_tls() {
    let output = run(&["server", "--addr", "0.0.0.0:20160"]);
    assert_rejected(&output, "server.addr = \"0.0.0.0:20160\": expected a loopback address");
    let reported = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        reported.contains("unencrypted, unauthenticated") && reported.contains("--allow-insecure"),
        "{reported}"
    );
}
