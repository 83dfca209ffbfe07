//! Client-side caching with `CLIENT TRACKING`.

use rustix::process::Signal;

use crate::harness::*;

/// The invalidation of all keys.
pub const FLUSH: &str = "[invalidate (nil)]";

/// Connects with RESP3, and sends `CLIENT TRACKING` with these arguments.
pub fn tracking(addr: &str, options: &str) -> Client {
    let mut client = Client::connect(addr);
    assert!(client.ask("HELLO 3").contains("proto 3"));
    assert_eq!(client.ask(&format!("CLIENT TRACKING {options}")), "OK");
    client
}

/// Returns a key of each server.
fn key_of_each<const N: usize>(proxy: &Proxy, servers: &[Server; N]) -> [String; N] {
    let mut client = proxy.client();
    servers.each_ref().map(|server| {
        let mut direct = Client::connect(&server.addr);
        let mut keys = (0..1000).map(|number| format!("{}:key", number * 7919));
        let key = keys.find(|key| client.ask(&format!("SET {key} 1")) == "OK" && direct.ask(&format!("GET {key}")) == "1");
        key.expect("every server has keys")
    })
}

/// Runs comma-separated commands. Those that start with `>` come from a second client. Returns the replies to the first client,
/// and the keys that it got invalidations for.
fn transcript(addr: &str, script: &str) -> (Vec<String>, Vec<String>) {
    let (mut client, mut other) = (tracking(addr, "OFF"), Client::connect(addr));
    let (mut replies, mut invalidated) = (Vec::new(), Vec::new());
    // The final reads reach all servers, and each answers after its invalidations.
    let barrier = format!(
        "EXISTS{}",
        (0..20).map(|number| format!(" {}:none", number * 7919)).collect::<String>()
    );
    for command in script.split(", ").chain([barrier.as_str(), &barrier]) {
        if let Some(command) = command.strip_prefix('>') {
            assert!(!other.ask(command).starts_with('!'), "{command}");
            continue;
        }
        client.command(command);
        loop {
            let frame = client.reply().expect("a reply");
            let text = short(&frame);
            let Some(keys) = text.strip_prefix("[invalidate ").filter(|_| frame[0] == b'>') else {
                break replies.push(text);
            };
            invalidated.extend(keys.trim_matches(['[', ']']).split(' ').map(String::from));
        }
    }
    invalidated.sort();
    invalidated.dedup();
    (replies, invalidated)
}

#[test]
fn every_mode_invalidates_the_same_keys_as_redis() {
    let (servers, direct) = ([redis(), redis(), redis()], redis());
    let proxy = Proxy::start(&pool(&servers.each_ref(), "admin = true\nhash = \"murmur\""));
    let write_all = ">MSET a 2 b 2 c 2 d 2 e 2 f 2";
    for (script, expected) in [
        ("ON, GET a, MGET b c d", "a b c d"),
        (
            "ON, MULTI, GET a, EXEC, WATCH b, GET b, UNWATCH, EVAL return(redis.call('get',KEYS[1])) 1 c",
            "a b c",
        ),
        ("ON, GET a, CLIENT TRACKING OFF, GET b, CLIENT GETREDIR", ""),
        ("ON, GET a, RESET, GET b, CLIENT TRACKINGINFO", ""),
        ("ON, SELECT 1, GET a", "a"),
        (
            "ON NOLOOP, MGET a b c, SET a 1, MULTI, SET b 1, EXEC, CLIENT TRACKINGINFO",
            "c",
        ),
        (
            "ON OPTIN, GET a, CLIENT CACHING YES, CLIENT TRACKINGINFO, MGET b c d e, GET f",
            "b c d e",
        ),
        ("ON OPTIN, CLIENT CACHING YES, PING, GET a, CLIENT CACHING NO, GET b", ""),
        (
            "ON OPTIN, CLIENT CACHING YES, MULTI, PTTL a, GET a, EXEC, MULTI, GET b, EXEC, GET c",
            "a",
        ),
        (
            "ON OPTIN, WATCH a, CLIENT CACHING YES, GET a, UNWATCH, WATCH b, CLIENT CACHING YES, MULTI, GET b, EXEC",
            "a b",
        ),
        (
            "ON OPTOUT, GET a, CLIENT CACHING NO, MGET b c d e, GET f, CLIENT CACHING YES",
            "a f",
        ),
        ("ON BCAST, CLIENT TRACKINGINFO, CLIENT GETREDIR", "a b c d e f"),
        (
            "ON BCAST PREFIX b PREFIX a NOLOOP, SET a:own 1, >SET b:1 1, CLIENT TRACKINGINFO",
            "a b b:1",
        ),
        (
            "ON PREFIX a, CLIENT TRACKING ON OPTIN OPTOUT, CLIENT TRACKING ON BCAST OPTIN, CLIENT TRACKING MAYBE",
            "",
        ),
        (
            "ON OPTIN, CLIENT TRACKING ON OPTOUT, CLIENT TRACKING ON BCAST, CLIENT TRACKING ON PREFIX",
            "",
        ),
        ("ON, GET a, >FLUSHALL", "(nil)"),
    ] {
        let script = format!("CLIENT TRACKING {script}, {write_all}");
        let [ours, theirs] = [&proxy.addrs[0], &direct.addr].map(|addr| {
            assert_eq!(Client::connect(addr).ask("FLUSHALL"), "OK");
            transcript(addr, &script)
        });
        assert_eq!(ours.0, theirs.0, "{script}");
        assert_eq!([ours.1.join(" "), theirs.1.join(" ")], [expected; 2], "{script}");
    }
    let mut client = proxy.client();
    eventually("the connections close with their clients", || {
        client.ask("INFO clients").contains("private_connections:0")
    });
}

#[test]
fn an_invalidation_does_not_overtake_the_stale_reply() {
    let servers = [redis(), redis()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), "timeout-request = \"1m\""));
    let [slow, fast] = key_of_each(&proxy, &servers);
    let mut client = tracking(&proxy.addrs[0], "ON");
    let mut direct = Client::connect(&servers[1].addr);
    for (reads, replies) in [
        (format!("GET {slow}\r\nGET {fast}"), &["1", "1"][..]),
        (format!("MGET {slow} {fast}"), &["[1 1]"]),
    ] {
        assert_eq!(direct.ask(&format!("SET {fast} 1")), "OK");
        servers[0].process.signal(Signal::STOP);
        client.send(format!("{reads}\r\n").as_bytes());
        eventually("the fast server has replied", || {
            direct.ask("INFO stats").contains("tracking_total_keys:1\r")
        });
        assert_eq!([direct.ask(&format!("SET {fast} 2")), direct.ask("PING")], ["OK", "PONG"]);
        servers[0].process.signal(Signal::CONT);
        replies.iter().for_each(|reply| assert_eq!(client.answer(), *reply));
        assert_eq!(client.answer(), format!("[invalidate [{fast}]]"));
    }
}

#[test]
fn invalidations_reach_a_client_that_is_blocked_or_subscribed() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], ""));
    let (mut client, mut other) = (tracking(&proxy.addrs[0], "ON"), proxy.client());
    assert_eq!(
        [client.ask("SUBSCRIBE news"), client.ask("GET a")],
        ["[subscribe news 1]", "(nil)"]
    );
    client.command("BLPOP queue 0");
    let mut direct = Client::connect(&server.addr);
    eventually("it waits", || direct.ask("INFO clients").contains("blocked_clients:1"));
    assert_eq!([other.ask("SET a 1"), client.answer()], ["OK", "[invalidate [a]]"]);
    assert_eq!([other.ask("PUBLISH news 1"), client.answer()], ["1", "[message news 1]"]);
    assert_eq!([other.ask("LPUSH queue item"), client.answer()], ["1", "[queue item]"]);
    // The connection did not return to the pool with the blocking command.
    assert_eq!([client.ask("GET a"), other.ask("BLPOP queue 0.01")], ["1", "(nil)"]);
    assert_eq!([other.ask("SET a 2"), client.answer()], ["OK", "[invalidate [a]]"]);
}

#[test]
fn pipelined_transactions_of_a_tracking_client_keep_their_order() {
    let servers = [redis(), redis()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), ""));
    let keys = key_of_each(&proxy, &servers);
    let mut client = tracking(&proxy.addrs[0], "ON OPTIN NOLOOP");
    let round = |key: &String| format!("INCR {key}\r\nCLIENT CACHING YES\r\nMULTI\r\nGET {key}\r\nEXEC\r\n");
    client.send(keys.iter().map(round).collect::<String>().repeat(200).as_bytes());
    for value in (2..202).flat_map(|value| [value; 2]) {
        assert_eq!(
            [(); 5].map(|()| client.answer()).join(" "),
            format!("{value} OK OK QUEUED [{value}]")
        );
    }
}

#[test]
fn the_cache_is_flushed_whenever_invalidations_may_be_missing() {
    let mut servers = [redis(), redis()];
    let options = "probe-interval = \"50ms\"\ntimeout-connect = \"500ms\"";
    let proxy = Proxy::start(&pool(&[&servers[0]], options));
    let mut client = tracking(&proxy.addrs[0], "ON");
    let read = |client: &mut Client| {
        eventually("the key is read", || {
            client.command("GET a");
            std::iter::repeat_with(|| client.answer()).find(|frame| frame != FLUSH) == Some("(nil)".into())
        });
    };
    read(&mut client);
    assert_ne!(Client::connect(&servers[0].addr).ask("CLIENT KILL TYPE normal"), "0");
    assert_eq!(client.answer(), FLUSH, "the connection was closed");
    read(&mut client);
    servers[0].process.signal(Signal::STOP);
    assert_eq!(client.answer(), FLUSH, "the server hangs");
    servers[0].process.signal(Signal::CONT);
    read(&mut client);
    proxy.reload(&pool(&[&servers[1]], ""));
    assert_eq!(client.answer(), FLUSH, "the keys moved");
    eventually("the reload is applied", || {
        proxy.client().ask("INFO servers").contains(&servers[1].addr)
    });
    read(&mut client);
    servers[1].process.kill();
    assert_eq!(client.answer(), FLUSH, "the server died");
}

#[test]
fn broadcasts_resume_without_a_request_when_a_server_returns() {
    let mut server = redis();
    let proxy = Proxy::start(&pool(&[&server], ""));
    let mut client = tracking(&proxy.addrs[0], "ON BCAST PREFIX user:");
    server.process.kill();
    assert_eq!(client.answer(), FLUSH);
    let back = redis_at(server.port, &[]);
    let mut direct = Client::connect(&back.addr);
    eventually("tracking is on again", || {
        direct.ask("INFO clients").contains("tracking_clients:1")
    });
    assert_eq!([direct.ask("SET user:1 1"), client.answer()], ["OK", "[invalidate [user:1]]"]);
}

#[test]
fn opt_in_clients_share_connections_until_they_cache() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "private-max = 1").replace("threads = 2", "threads = 1"));
    let mut clients = [(); 2].map(|()| tracking(&proxy.addrs[0], "ON OPTIN"));
    for client in &mut clients {
        assert_eq!([client.ask("GET a"), client.ask("CLIENT CACHING YES")], ["(nil)", "OK"]);
    }
    assert_eq!(clients[0].ask("GET a"), "(nil)");
    assert!(clients[1].ask("GET a").contains("private-max"));
}

#[test]
fn tracking_that_cannot_work_gets_an_error() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "[[pools.users]]\nname = \"default\"\nkeys = [\"app:\"]"));
    let mut client = tracking(&proxy.addrs[0], "OFF");
    let many: String = (0..1025).map(|number| format!(" PREFIX app:{number}:")).collect();
    for (options, error) in [
        ("REDIRECT 1", "REDIRECT is not supported"),
        ("BCAST", "NOPERM"),
        ("BCAST PREFIX app", "NOPERM"),
        ("BCAST PREFIX app:a PREFIX app:ab", "must not overlap"),
        (&format!("BCAST{many}"), "at most 1024 prefixes"),
    ] {
        let reply = client.ask(&format!("CLIENT TRACKING ON {options}"));
        assert!(reply.starts_with('!') && reply.contains(error), "{reply}");
    }
    // A read that the server does not track must not succeed, and other clients must not notice.
    assert_eq!(
        Client::connect(&server.addr).ask("ACL SETUSER default -client|tracking"),
        "OK"
    );
    assert_eq!(client.ask("CLIENT TRACKING ON"), "OK");
    assert!(client.ask("HELLO 2").starts_with("!ERR HELLO cannot change"));
    for _ in 0..5 {
        assert!(client.ask("GET app:a").contains("CLIENT TRACKING was rejected: NOPERM"));
        assert_eq!(proxy.client().ask("GET app:a"), "(nil)");
    }
    let mut listener = tracking(&proxy.addrs[0], "OFF");
    listener.command("CLIENT TRACKING ON BCAST PREFIX app:");
    assert!(listener.is_closed());
}

#[test]
fn a_client_that_never_reads_its_invalidations_is_disconnected() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], ""));
    let _stalled = tracking(&proxy.addrs[0], "ON BCAST");
    let (mut direct, set) = (Client::connect(&server.addr), format!("SET {} 1", "k".repeat(1 << 20)));
    eventually("it is disconnected", || {
        (0..8).for_each(|_| assert_eq!(direct.ask(&set), "OK"));
        proxy.log().contains("does not read its replies")
    });
    eventually("its connection is closed", || {
        direct.ask("INFO clients").contains("tracking_clients:0")
    });
}
