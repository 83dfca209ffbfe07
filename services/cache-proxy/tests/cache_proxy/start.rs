//! The first minutes with the proxy: the quick start, passwords, and what holds where nothing is said.

use std::io::Write as _;
use std::process::{Command, Stdio};

use rustix::process::Signal;

use crate::harness::*;

fn binary() -> Command {
    Command::new(env!("CARGO_BIN_EXE_ferrite-cache-proxy"))
}

#[test]
fn it_serves_without_a_file_and_gives_up_a_silent_server() {
    let (server, port) = (redis(), free_port());
    let mut command = binary();
    command.args(["serve", "--listen", &format!("127.0.0.1:{port}"), "--server", &server.addr]);
    let proxy = serve(&mut command, port, tempfile::tempdir().expect("a directory"));
    let mut client = Client::connect(&proxy.addr);
    assert_eq!(client.ask("SET greeting hello"), "OK");
    server.process.signal(Signal::STOP);
    assert!(client.ask("GET greeting").starts_with('!'));
}

/// The request is larger than what the system holds for a server that reads nothing, so that it is never written whole.
#[test]
fn a_write_that_a_server_does_not_take_is_given_up() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "").replace("timeout-request", "# timeout-request"));
    let mut client = proxy.client();
    assert_eq!(client.ask("SET small 1"), "OK");
    server.process.signal(Signal::STOP);
    let value = "v".repeat(30 << 20);
    client.send(format!("*3\r\n$3\r\nSET\r\n$5\r\nlarge\r\n${}\r\n{value}\r\n", value.len()).as_bytes());
    let told = client.answer();
    assert!(told.contains("no reply within 2000ms"), "{told}");
}

/// The system takes the connection for a server that stands still; its handshake never ends.
#[test]
fn a_server_that_does_not_let_in_is_given_up_sooner_than_a_request() {
    let server = redis_with(&["--requirepass", "inner"]);
    server.process.signal(Signal::STOP);
    let options = "server-password = \"inner\"\ntimeout-request = \"10m\"";
    // By the proxy's own default, not that of the tests.
    let config = pool(&[&server], options).replace("timeout-connect", "# timeout-connect");
    assert!(Proxy::start(&config).client().ask("GET a").starts_with('!'));
}

#[test]
fn clients_and_servers_have_passwords_of_their_own() {
    let mut hash = binary();
    hash.arg("hash-password").stdin(Stdio::piped()).stdout(Stdio::piped());
    let hash = hash.spawn().expect("starts");
    hash.stdin.as_ref().expect("is piped").write_all(b"outer").expect("writes");
    let hash = String::from_utf8(hash.wait_with_output().expect("ends").stdout).expect("is text");
    let users = "--user default off --user proxy on >inner ~* +@all";
    let server = redis_with(&users.split(' ').collect::<Vec<_>>());
    let options = format!(
        "server-user = \"proxy\"\nserver-password = \"inner\"\n[[pools.users]]\nname = \"app\"\npassword = {:?}",
        hash.trim()
    );
    let proxy = Proxy::start(&pool(&[&server], &options));
    let mut client = proxy.client();
    assert!(client.ask("AUTH proxy inner").starts_with("!WRONGPASS"));
    assert_eq!(client.ask("AUTH app outer"), "OK");
    assert_eq!(client.ask("SET a 1"), "OK");
}

#[test]
fn the_admin_listener_keeps_to_loopback_unless_told() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let check = |option: &str| {
        let pool = "[[pools]]\nname = \"a\"\nlisten = \"127.0.0.1:1\"\nservers = [\"127.0.0.1:2\"]";
        std::fs::write(&file, format!("[server]\nadmin-addr = \"0.0.0.0:3\"\n{option}\n{pool}")).expect("writes");
        let ran = binary()
            .args(["serve", "--check-config", "--config"])
            .arg(file.path())
            .output();
        ran.expect("runs")
    };
    let refused = check("");
    let told = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && told.contains("server.admin-open"), "{told}");
    assert!(check("admin-open = true").status.success());
}

#[test]
fn what_is_fixed_at_start_is_not_taken_in_silence() {
    let server = redis();
    let config = pool(&[&server], "");
    let proxy = Proxy::start(&config);
    std::fs::write(&proxy.file, config.replace("threads = 2", "threads = 3")).expect("writes");
    eventually("it is refused", || proxy.log().contains("server.threads: fixed at start"));
}

#[test]
fn the_io_uring_key_is_accepted_and_ignored() {
    let server = redis();
    let config = |value: bool| pool(&[&server], "").replace("[server]", &format!("[server]\nio-uring = {value}"));
    let proxy = Proxy::start(&config(true));
    assert_eq!(proxy.client().ask("SET a 1"), "OK");
    let files = std::fs::read_dir(format!("/proc/{}/fd", proxy.process.0.id())).expect("lists");
    let mut targets = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
    assert!(!targets.any(|target| target.to_string_lossy().contains("io_uring")));
    std::fs::write(&proxy.file, config(false)).expect("writes");
    eventually("the file is reloaded", || proxy.log().contains("configuration reloaded"));
}
