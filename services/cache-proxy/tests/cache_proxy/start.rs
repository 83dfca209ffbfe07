//! Getting started with the proxy: the quick start, passwords and defaults.

use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use chassis::Configuration as _;
use rustix::process::Signal;

use crate::harness::*;

fn binary() -> Command {
    Command::new(env!("CARGO_BIN_EXE_ferrite-cache-proxy"))
}

#[test]
fn it_serves_without_a_file_and_times_out_a_hung_server() {
    let (server, port) = (redis(), free_port());
    let mut command = binary();
    command.args(["serve", "--listen", &format!("127.0.0.1:{port}"), "--server", &server.addr]);
    let proxy = serve(&mut command, port, tempfile::tempdir().expect("a directory"));
    let mut client = Client::connect(&proxy.addr);
    assert_eq!(client.ask("SET greeting hello"), "OK");
    server.process.signal(Signal::STOP);
    assert!(client.ask("GET greeting").starts_with('!'));
}

/// The request is larger than the socket buffer of a server that reads nothing, so it is never written completely.
#[test]
fn a_blocked_write_to_a_server_times_out() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "").replace("timeout-request", "# timeout-request"));
    let mut client = proxy.client();
    assert_eq!(client.ask("SET small 1"), "OK");
    server.process.signal(Signal::STOP);
    let value = "v".repeat(30 << 20);
    client.send(format!("*3\r\n$3\r\nSET\r\n$5\r\nlarge\r\n${}\r\n{value}\r\n", value.len()).as_bytes());
    let output = client.answer();
    assert!(output.contains("no reply within 2000ms"), "{output}");
}

/// The kernel accepts the connection for a stopped server, but the handshake never finishes.
#[test]
fn a_hung_handshake_fails_before_the_request_timeout() {
    let server = redis_with(&["--requirepass", "inner"]);
    server.process.signal(Signal::STOP);
    let options = "server-password = \"inner\"\ntimeout-request = \"10m\"";
    // Use the proxy's own default, not that of the tests.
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
fn the_admin_listener_requires_loopback_by_default() {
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
    let rejected = check("");
    let output = String::from_utf8_lossy(&rejected.stderr);
    assert!(!rejected.status.success() && output.contains("server.admin-open"), "{output}");
    assert!(check("admin-open = true").status.success());
}

#[test]
fn reloading_a_fixed_option_logs_an_error() {
    let server = redis();
    let config = pool(&[&server], "");
    let proxy = Proxy::start(&config);
    std::fs::write(&proxy.file, config.replace("threads = 2", "threads = 3")).expect("writes");
    eventually("the change is rejected", || {
        proxy.log().contains("server.threads: fixed at start")
    });
    std::fs::write(&proxy.file, config.replace("[server]", "[server]\nadmin-open = true")).expect("writes");
    eventually("the change is rejected", || {
        proxy.log().contains("server.admin-open: fixed at start")
    });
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

#[test]
fn the_command_line_checks_and_converts() {
    let dir = tempfile::tempdir().expect("a directory");
    let run = |args: &[&str]| {
        let ran = std::process::Command::new(env!("CARGO_BIN_EXE_ferrite-cache-proxy"))
            .args(args)
            .output();
        let ran = ran.expect("runs");
        let text = |bytes| String::from_utf8(bytes).expect("is text");
        (ran.status.code(), text(ran.stdout), text(ran.stderr))
    };
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).expect("writes");
        path.to_str().expect("is text").to_owned()
    };
    let bad = file("bad.toml", "[[pools]]\nname = \"a\"\nlisten = \"x\"\nhash-tag = \"{\"\n");
    let (code, _, output) = run(&["serve", "--config", &bad, "--check-config"]);
    assert_eq!(code, Some(1));
    for key in ["listen", "hash-tag", "servers"] {
        assert!(output.contains(key), "{key} not in {output}");
    }
    let yaml = file(
        "nutcracker.yml",
        "alpha:\n  listen: 127.0.0.1:22121\n  hash: crc32a\n  distribution: modula\n  redis: true\n  timeout: 400\n  servers:\n   - 10.0.0.1:6379:1 one\n",
    );
    let (code, made, _) = run(&["convert", &yaml]);
    assert_eq!(code, Some(0));
    let made = file("made.toml", &made);
    let (code, _, output) = run(&["serve", "--config", &made, "--check-config"]);
    assert_eq!(code, Some(0), "{output}");
    let config = cache_proxy::config::Config::load(std::path::Path::new(&made)).expect("reads");
    assert_eq!(config.pools[0].servers, ["10.0.0.1:6379:1 one"]);
    assert_eq!(config.pools[0].hash, cache_proxy::hash::Hash::Crc32a);
}

#[test]
fn a_converted_file_with_a_password_is_not_readable_by_others() {
    let dir = tempfile::tempdir().expect("a directory");
    let (input, output) = (dir.path().join("nutcracker.yml"), dir.path().join("proxy.toml"));
    for (password, mode) in [("", 0o644), ("  redis_auth: sesame\n", 0o640)] {
        let yaml = format!("a:\n  listen: 127.0.0.1:1\n  redis: true\n  servers: [a:1:1]\n{password}");
        std::fs::write(&input, yaml).expect("writes");
        let file = std::fs::File::create(&output).expect("creates");
        file.set_permissions(std::fs::Permissions::from_mode(0o644))
            .expect("changes the mode");
        let converted = binary().arg("convert").arg(&input).stdout(file).output().expect("runs");
        assert!(converted.status.success(), "{converted:?}");
        assert_eq!(std::fs::metadata(&output).expect("exists").permissions().mode() & 0o777, mode);
    }
}
