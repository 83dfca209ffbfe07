//! Listening addresses: exclusive ports, Unix sockets and host names.

use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use rustix::process::Signal;

use crate::harness::*;

fn listening_on(server: &Server, listen: &str) -> String {
    pool(&[server], "").replace("127.0.0.1:0", listen)
}

/// Starts a proxy that must exit with an error, and returns the error.
fn must_fail_to_start(config: &str) -> String {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, config).expect("writes");
    let mut command = Command::new(env!("CARGO_BIN_EXE_ferrite-cache-proxy"));
    command.args(["serve", "--config"]).arg(file.path());
    let mut proxy = Process(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("starts"));
    eventually("the proxy exits", || proxy.0.try_wait().expect("is a child").is_some());
    assert_eq!(proxy.0.wait().expect("has exited").code(), Some(2));
    std::io::read_to_string(proxy.0.stderr.take().expect("is piped")).expect("reads")
}

#[test]
fn a_second_proxy_cannot_share_a_port() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], ""));
    let error = must_fail_to_start(&listening_on(&server, &proxy.addrs[0]));
    assert!(error.contains(&proxy.addrs[0]) && error.contains("already in use"), "{error}");
    assert_eq!(proxy.client().ask("PING"), "PONG");
}

#[test]
fn clients_are_spread_evenly_over_threads() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "clients-max = 5"));
    let mut clients: Vec<_> = (0..10).map(|_| proxy.client()).collect();
    clients.iter_mut().for_each(|client| assert_eq!(client.ask("PING"), "PONG"));
    assert_eq!(proxy.client().answer(), "!ERR max number of clients reached");
}

#[test]
fn a_renamed_pool_keeps_its_port() {
    let (server, port) = (redis(), free_port());
    let proxy = Proxy::start(&listening_on(&server, &format!("localhost:{port}")));
    assert_eq!(proxy.addrs[0], format!("127.0.0.1:{port}"));
    // One on each thread.
    let mut old = [proxy.client(), proxy.client()];
    old.iter_mut().for_each(|client| assert_eq!(client.ask("PING"), "PONG"));
    let renamed = listening_on(&server, &proxy.addrs[0]).replace("\"main\"", "\"renamed\"");
    std::fs::write(&proxy.file, &renamed).expect("writes");
    assert!(old.iter_mut().all(Client::is_closed));
    for _ in 0..4 {
        assert!(proxy.client().ask("INFO server").contains("pool:renamed"));
    }
    assert!(must_fail_to_start(&renamed).contains("already in use"));
}

/// A reload from loopback to all interfaces needs this. The test uses one address twice, to stay on loopback.
#[test]
fn a_listener_can_replace_one_that_it_overlaps() {
    use cache_proxy::listener::{Listen, Listener};
    let bind = |addr: &str, replaced: &[&Listener]| Listener::bind(&Listen::resolve(addr).expect("resolves"), replaced);
    let old = bind("127.0.0.1:0", &[]).expect("binds");
    let addr = old.address.to_string();
    assert!(bind(&addr, &[]).is_err());
    let new = bind(&addr, &[&old]).expect("binds");
    drop(old);
    assert!(bind(&addr, &[]).is_err(), "the port is exclusive again");
    drop(new);
}

#[test]
fn unix_sockets_work_on_both_sides() {
    let dir = tempfile::tempdir().expect("a directory");
    let (front, back) = (dir.path().join("proxy.sock"), dir.path().join("redis.sock"));
    let server = redis_on_socket(&back);
    let config =
        listening_on(&server, &format!("{} 0600", front.display())).replace(&server.addr, back.to_str().expect("is text"));
    let mode = || std::fs::metadata(&front).expect("exists").permissions().mode() & 0o777;
    let mut proxy = Proxy::start(&config);
    assert_eq!(ask_unix(&front, "SET a 1\r\nGET a"), "+OK\r\n$1\r\n1\r\n");
    assert_eq!(mode(), 0o600);
    assert!(must_fail_to_start(&config).contains("already in use"));
    std::fs::write(&proxy.file, config.replace(" 0600", " 0660")).expect("writes");
    eventually("a reload changes the mode", || mode() == 0o660);
    proxy.reload(&config.replace(" 0600", ""));
    eventually("the default mode is private", || mode() == 0o600);
    // A killed proxy leaves the file behind, and the next one replaces it.
    proxy.process.kill();
    let mut proxy = Proxy::start(&config);
    assert_eq!(ask_unix(&front, "GET a"), "$1\r\n1\r\n");
    proxy.process.signal(Signal::TERM);
    assert!(proxy.process.0.wait().expect("exits").success());
    assert!(!front.exists());
    std::fs::write(&front, "data").expect("writes");
    assert!(must_fail_to_start(&config).contains("already in use"));
    assert_eq!(std::fs::read(&front).expect("is kept"), b"data");
}
