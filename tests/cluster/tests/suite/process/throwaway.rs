//! Tests `ferrite playground --throwaway`, and the Rust client's fixture on top of it.

use std::io::{BufRead, BufReader, Read};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use client::testing::ThrowawayServer;
use client::{ClientOptions, RawClient};
use testkit::Process;

use super::{TIMEOUT, must, run, stderr};

#[test]
fn a_throwaway_server_rejects_data_that_is_kept() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data = dir.path().join("data");
    for flag in [format!("--data-dir={}", data.display()), "--keep".to_owned()] {
        let output = run(&["playground", "--throwaway", &flag]);
        assert_eq!(output.status.code(), Some(2));
        assert!(stderr(&output).contains("cannot be used with"), "{}", stderr(&output));
    }
    assert!(!data.exists());
}

#[test]
fn a_throwaway_server_deletes_its_data_and_exits_when_its_parent_is_killed() {
    let (output, stdout) = std::io::pipe().expect("a pipe");
    let mut shell = Command::new("sh");
    shell.args(["-c", r#""$0" playground --throwaway --json & wait"#, test_cluster::ferrite()]);
    let mut parent = Process::spawn("the parent", shell.stdout(stdout)).expect("the shell runs");
    // The command holds the pipe open.
    drop(shell);
    let (mut output, mut line) = (BufReader::new(output), String::new());
    output.read_line(&mut line).expect("it prints its addresses");
    let reported: serde_json::Value = serde_json::from_str(&line).expect("JSON");
    assert_eq!(reported["stores"].as_array().map(Vec::len), Some(1));
    let dir = Path::new(reported["data_dir"].as_str().expect("a path"));
    let pid = std::fs::read_to_string(dir.join("LOCK")).expect("the lock file has the process ID");
    let status = std::fs::read_to_string(format!("/proc/{}/status", pid.trim())).expect("the server runs");
    assert!(status.contains("Seccomp:\t2"), "no filter skips the syncs: {status}");

    parent.kill();
    must("the data is deleted", || (!dir.exists()).then_some(()));
    output.read_to_string(&mut line).expect("the output ends with the server");
}

#[tokio::test]
async fn fixtures_have_separate_databases_and_stop_while_clients_are_connected() {
    // A server outlives the thread that started it.
    let start = || ThrowawayServer::start_binary(test_cluster::ferrite(), &[]).expect("the server starts");
    let servers = std::thread::scope(|scope| [scope.spawn(start), scope.spawn(start)].map(|thread| thread.join().unwrap()));
    let mut clients = Vec::new();
    for server in &servers {
        let options = ClientOptions {
            deadline: TIMEOUT,
            ..ClientOptions::default()
        };
        let raw = RawClient::connect(&[server.endpoint()], options).await.expect("connect");
        assert_eq!(raw.get("greeting").await.expect("get"), None);
        raw.put("greeting", "hello").await.expect("put");
        clients.push(raw);
    }
    for server in servers {
        let endpoint = server.endpoint().to_owned();
        drop(server);
        assert!(TcpStream::connect(endpoint).is_err());
    }
}

#[test]
fn a_fixture_reports_why_its_server_did_not_start() {
    let error = |binary, flags| {
        ThrowawayServer::start_binary(binary, flags)
            .expect_err("no server")
            .to_string()
    };
    assert!(error("/no/such/ferrite", &[][..]).contains("set FERRITE_BIN"));
    assert!(error(test_cluster::ferrite(), &["--keep"][..]).contains("the server reported no address"));
}

#[test]
fn fixtures_share_a_running_server_and_leave_it_running() {
    if let Ok(endpoint) = std::env::var("FERRITE_TEST_ENDPOINT") {
        let [first, second] = [(); 2].map(|()| ThrowawayServer::start(&[]).expect("it needs no binary"));
        assert_eq!([first.endpoint(), second.endpoint()], [&endpoint; 2]);
        assert_ne!(first.prefix(), second.prefix());
        return;
    }
    // The environment belongs to the whole process, so another one runs the part above.
    let server = ThrowawayServer::start_binary(test_cluster::ferrite(), &[]).expect("the server starts");
    let mut test = Command::new(std::env::current_exe().unwrap());
    test.args(["--exact", std::thread::current().name().unwrap()]);
    test.envs([
        ("FERRITE_TEST_ENDPOINT", server.endpoint()),
        ("FERRITE_BIN", "/no/such/ferrite"),
    ]);
    let printed = String::from_utf8(test.output().unwrap().stdout).unwrap();
    assert!(printed.contains("ok. 1 passed"), "{printed}");
    TcpStream::connect(server.endpoint()).expect("the server still runs");
}
