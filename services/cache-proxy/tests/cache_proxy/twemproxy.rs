//! Compatibility with twemproxy: the proxy finds every key that twemproxy wrote.

use cache_proxy::config::Config;
use cache_proxy::hash::Hash;
use chassis::Configuration as _;

use crate::harness::*;

/// Returns keys of many shapes, including bytes above 0x7f.
fn keys() -> Vec<Vec<u8>> {
    let mut keys: Vec<Vec<u8>> = (0..150).map(|number| format!("key:{number}").into_bytes()).collect();
    keys.extend((0..30).map(|number| format!("pre{{tag{number}}}post").into_bytes()));
    keys.extend((0..20u8).map(|number| vec![b'x', 0x80 + number, 0xff, number + b'a']));
    // Every length up to three of Jenkins's blocks, with a high byte in every position.
    keys.extend((1..=37u8).map(|len| (0..len).map(|at| 0x80 | (3 * len + at)).collect()));
    keys
}

#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn every_hash_and_distribution_finds_what_twemproxy_wrote() {
    let servers = [redis(), redis(), redis()];
    assert_eq!(Hash::ALL.len(), 12, "twemproxy 0.5.0 has 12 hashes");
    let weights = [1, 3, 2];
    let mut yaml = String::new();
    let mut ports = Vec::new();
    for hash in Hash::ALL {
        for distribution in ["ketama", "modula"] {
            let port = free_port();
            let name = toml::Value::try_from(hash).expect("is a word");
            let name = name.as_str().expect("is a word").to_owned();
            yaml +=
                &format!("{name}_{distribution}:\n  listen: 127.0.0.1:{port}\n  hash: {name}\n  distribution: {distribution}\n");
            yaml += "  hash_tag: \"{}\"\n  redis: true\n  timeout: 15000\n  servers:\n";
            for (at, server) in servers.iter().enumerate() {
                let label = if at == 1 { " one" } else { "" };
                yaml += &format!("   - {}:{}{label}\n", server.addr, weights[at]);
            }
            ports.push(port);
        }
    }
    let peer = nutcracker(&yaml, ports[0]);
    // The proxy runs on the converted twemproxy file, with different ports.
    let converted = cache_proxy::convert::convert(&yaml).expect("converts");
    let mut config: Config = toml::from_str(&converted).expect("reads");
    config.server.threads = 1;
    for pool in &mut config.pools {
        pool.listen = "127.0.0.1:0".into();
        pool.timeout_connect = base::TimeSpan::secs(10);
    }
    let proxy = Proxy::start(&config.to_toml());
    let keys = keys();
    for (at, port) in ports.iter().enumerate() {
        let pool = &config.pools[at].name;
        let mut theirs = Client::connect(&format!("127.0.0.1:{port}"));
        let mut ours = Client::connect(&proxy.addrs[at]);
        for (number, key) in keys.iter().enumerate() {
            let value = format!("{pool}:{number}");
            let mut set = Vec::new();
            cache_proxy::resp::write::request(&mut set, &[b"SET", key, value.as_bytes()]);
            theirs.send(&set);
            assert_eq!(theirs.answer(), "OK");
            let mut get = Vec::new();
            cache_proxy::resp::write::request(&mut get, &[b"GET", key]);
            ours.send(&get);
            assert_eq!(ours.answer(), value, "{pool}: {}", key.escape_ascii());
        }
    }
    drop(peer);
}

/// Starts twemproxy with a Redis pool, and the proxy with the converted file.
fn start_both(settings: &str) -> (Server, Proxy) {
    let port = free_port();
    let yaml = format!("a:\n  listen: 127.0.0.1:{port}\n  redis: true\n  client_connections: 0\n{settings}");
    let peer = nutcracker(&yaml, port);
    let converted = cache_proxy::convert::convert(&yaml.replace(&peer.addr, "localhost:0")).expect("converts");
    (peer, Proxy::start(&converted))
}

#[test]
fn a_converted_file_keeps_its_unix_sockets() {
    let dir = tempfile::tempdir().expect("a directory");
    let sockets = ["a.sock", "b.sock", "c.sock"].map(|name| dir.path().join(name));
    let _servers = sockets.each_ref().map(|path| redis_on_socket(path));
    let mut settings = "  hash: md5\n  servers:\n".to_owned();
    for (path, weight) in sockets.iter().zip(1..) {
        settings += &format!("   - {}:{weight}\n", path.display());
    }
    let (peer, proxy) = start_both(&settings);
    let (mut theirs, mut ours) = (Client::connect(&peer.addr), proxy.client());
    for number in 0..100 {
        assert_eq!(theirs.ask(&format!("SET k{number} {number}")), "OK");
        assert_eq!(ours.ask(&format!("GET k{number}")), number.to_string());
    }
}

#[test]
fn a_converted_file_keeps_its_database() {
    let server = redis();
    let (peer, proxy) = start_both(&format!("  redis_db: 3\n  servers:\n   - {}:1\n", server.addr));
    assert_eq!(Client::connect(&peer.addr).ask("SET k7 7"), "OK");
    let mut ours = proxy.client();
    let replies = ["MULTI", "GET k7", "EXEC", "SELECT 0", "GET k7", "RESET", "GET k7"].map(|command| ours.ask(command));
    assert_eq!(replies, ["OK", "QUEUED", "[7]", "OK", "(nil)", "RESET", "7"]);
}

#[test]
fn a_converted_file_keeps_its_password() {
    let server = redis_with(&["--requirepass", "se#cret"]);
    let (peer, proxy) = start_both(&format!("  redis_auth: \"se#cret\"\n  servers:\n   - {}:1\n", server.addr));
    for (mut client, count) in [(Client::connect(&peer.addr), "1"), (proxy.client(), "2")] {
        assert!(client.ask("INCR a").starts_with("!NOAUTH"));
        assert!(client.ask("AUTH wrong").starts_with('!'));
        assert_eq!([client.ask("AUTH se#cret"), client.ask("INCR a")], ["OK", count]);
    }
}
