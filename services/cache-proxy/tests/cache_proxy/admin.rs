//! Commands that involve several servers. Each server gets its part, and the client gets one reply.

use crate::harness::*;

const KEYS: usize = 60;

fn keys() -> Vec<String> {
    (0..KEYS).map(|number| format!("k{number:02}")).collect()
}

/// Sends a command directly to each server.
fn ask_each(servers: &[Server; 3], words: &str) -> [String; 3] {
    servers.each_ref().map(|server| Client::connect(&server.addr).ask(words))
}

fn fill(client: &mut Client, servers: &[Server; 3]) {
    assert_eq!(client.ask(&format!("MSET {} 1", keys().join(" 1 "))), "OK");
    assert!(!ask_each(servers, "DBSIZE").contains(&"0".into()), "every server has keys");
}

/// Distributes keys the same way in every run, regardless of the ports.
const SPREAD: &str = "distribution = \"modula\"\nhash = \"murmur\"\nadmin = true";

#[test]
fn keys_are_split_by_server_not_one_by_one() {
    let servers = [redis(), redis(), redis()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), SPREAD));
    let mut client = proxy.client();
    let (count, values) = (KEYS.to_string(), format!("[{}]", ["1"; KEYS].join(" ")));
    for (command, expected) in [
        ("mget", &values),
        ("exists", &count),
        ("touch", &count),
        ("unlink", &count),
        ("del", &count),
    ] {
        assert_eq!(ask_each(&servers, "CONFIG RESETSTAT"), ["OK"; 3]);
        fill(&mut client, &servers);
        assert_eq!(&client.ask(&format!("{command} {}", keys().join(" "))), expected);
        for output in ask_each(&servers, "INFO commandstats") {
            let is_once = |command| output.contains(&format!("cmdstat_{command}:calls=1,"));
            assert!(is_once("mset") && is_once(command), "{output}");
        }
    }
}

#[test]
fn admin_commands_reach_every_redis() {
    let servers = [redis(), redis(), redis()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), SPREAD));
    let mut client = proxy.client();
    for flush in ["FLUSHALL", "FLUSHDB"] {
        fill(&mut client, &servers);
        assert_eq!(client.ask("DBSIZE"), KEYS.to_string());
        let output = client.ask("KEYS k*");
        let mut found: Vec<_> = output.trim_matches(['[', ']']).split(' ').collect();
        found.sort_unstable();
        assert_eq!(found, keys());
        assert_eq!(client.ask(flush), "OK");
        assert_eq!(ask_each(&servers, "DBSIZE"), ["0"; 3]);
    }

    let (get, policy) = ("CONFIG GET maxmemory-policy", "[maxmemory-policy allkeys-lru]");
    assert_eq!(client.ask("CONFIG SET maxmemory-policy allkeys-lru"), "OK");
    assert_eq!(ask_each(&servers, get), [policy; 3]);
    assert_eq!(client.ask(get), policy);

    let exists = format!("SCRIPT EXISTS {}", client.ask("SCRIPT LOAD return(7)"));
    assert_eq!(ask_each(&servers, &exists), ["[1]"; 3]);
    assert_eq!(client.ask("SCRIPT FLUSH"), "OK");
    assert_eq!(ask_each(&servers, &exists), ["[0]"; 3]);
}

#[test]
fn scripts_are_loaded_and_found_while_a_shard_is_down() {
    let (up, mut down) = (redis(), redis());
    let proxy = Proxy::start(&pool(&[&down, &up], ""));
    down.process.kill();
    let mut client = proxy.client();
    let exists = format!("SCRIPT EXISTS {}", client.ask("SCRIPT LOAD return(7)"));
    assert_eq!(client.ask(&exists), "[1]");
    assert_eq!(Client::connect(&up.addr).ask(&exists), "[1]");
    assert!(client.ask("SCRIPT LOAD (").starts_with('!'));
}

#[test]
fn script_debug_is_rejected() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "admin = true"));
    let mut client = proxy.client();
    // A server may read a name only up to a NUL.
    for words in ["SCRIPT DEBUG YES", "SCRIPT DEBUG\0x YES"] {
        let answer = client.ask(words);
        assert!(answer.contains("cannot work through a proxy"), "{words:?}: {answer}");
    }
    assert_eq!(client.ask("EVAL return(7) 0"), "7");
}

#[test]
fn a_flush_empties_every_memcached() {
    let servers = [memcached(), memcached(), memcached()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), "protocol = \"memcached\"\nadmin = true"));
    let send_line = |addr: &str, request: &str| {
        let mut client = Client::connect(addr);
        client.send(request.as_bytes());
        client.line()
    };
    for server in &servers {
        assert_eq!(send_line(&server.addr, "set k 0 0 1\r\nx\r\n"), "STORED");
    }
    assert_eq!(send_line(&proxy.addrs[0], "flush_all\r\n"), "OK");
    for server in &servers {
        assert_eq!(send_line(&server.addr, "get k\r\n"), "END");
    }
}
