//! Ferrite pools, in front of a real cluster.

mod clients;
mod consistency;
mod conversion;
mod differential;
#[allow(dead_code, unused_imports)] // The data model's own tests use the rest.
#[path = "../../../../redis-model/tests/model/differential/mod.rs"]
mod generated;
mod histories;
mod import;
mod layouts;
mod rig;
mod scripts;
mod sessions;

use std::time::Duration;

use base::MonoTime;
use test_cluster::Playground;

use crate::harness::*;

/// Configures a Redis pool and a memcached pool on one cluster.
fn pools(pd: &str) -> String {
    let pool = |name: &str, options: &str| {
        format!(
            "[[pools]]\nname = \"{name}\"\nlisten = \"127.0.0.1:0\"\nbackend = \"ferrite\"\nservers = [\"{pd}\"]\n\
             ferrite-prefix = \"{name}:\"\ntimeout-request = \"10s\"\n{options}\n"
        )
    };
    pool("redis", "reply-max = \"64KiB\"") + &pool("memcached", "protocol = \"memcached\"")
}

fn assert_replies(client: &mut Client, cases: &[(&str, &str)]) {
    for (words, expected) in cases {
        assert_eq!(client.ask(words), *expected, "{words}");
    }
}

#[test]
fn strings_and_items_survive_a_kill() {
    let dir = tempfile::tempdir().expect("a directory");
    let ferrite = test_cluster::binary().expect("is built");
    let start = || Playground::start_in(dir.path(), &ferrite, &[]).expect("starts");
    let mut cluster = start();
    let proxy = Proxy::start(&pools(cluster.pd()));
    strings(&proxy);
    expiry(&proxy);
    two_clients_count_together(&proxy);
    scan(&proxy);
    nothing_stays_cached(&proxy);
    items(&proxy);
    // Kill the cluster and restart it on other ports. Every acknowledged write must survive.
    let mut client = proxy.client();
    assert_eq!(client.ask("SET kept 1"), "OK");
    cluster.kill();
    assert!(client.ask("GET kept").starts_with("!ERR the Ferrite cluster"));
    let back = start();
    std::fs::write(&proxy.file, pools(back.pd())).expect("writes");
    proxy.process.signal(rustix::process::Signal::HUP);
    eventually("the cluster answers again", || client.ask("GET kept") == "1");
    assert_eq!(client.ask("GET counter"), "200");
    a_reload_applies_to_a_busy_client(&proxy, back.pd());
}

#[test]
fn a_proxy_that_loses_its_cluster_logs_that_and_is_not_ready() {
    let mut cluster = Playground::start(&test_cluster::binary().expect("is built"), &[]).expect("starts");
    let proxies = rig::LAYOUTS.map(|layout| rig::proxy(cluster.pd(), &format!("timeout-request = \"1s\"\n{layout}")));
    let answers = |path: &str, status: &str| {
        let mut admins = proxies.iter().filter_map(|proxy| proxy.addrs.last());
        admins.all(|admin| http(admin, path).starts_with(status))
    };
    eventually("the proxies are ready", || answers("/readyz", "200"));
    cluster.kill();
    eventually("the proxies log the loss", || {
        proxies.iter().all(|proxy| proxy.log().contains("lost the Ferrite cluster"))
    });
    eventually("the proxies are not ready", || answers("/readyz", "503"));
    assert!(answers("/healthz", "200"));
}

/// Requests after a reload use the new configuration, even while earlier ones are in flight.
fn a_reload_applies_to_a_busy_client(proxy: &Proxy, pd: &str) {
    let mut client = proxy.client();
    assert_eq!(client.ask("SET marker 1"), "OK");
    (0..500).for_each(|_| client.command("INCR busy"));
    let config = pools(pd).replace("ferrite-prefix = \"redis:", "ferrite-prefix = \"elsewhere:");
    std::fs::write(&proxy.file, config).expect("writes");
    proxy.process.signal(rustix::process::Signal::HUP);
    eventually("all threads use the new prefix", || {
        (0..10).all(|_| proxy.client().ask("GET marker") == "(nil)")
    });
    client.command("SET late 1");
    (1..=500).for_each(|count| assert_eq!(client.answer(), count.to_string()));
    assert_eq!(client.answer(), "OK");
    assert_eq!(proxy.client().ask("GET late"), "1");
}

/// Runs every supported string command.
fn nothing_stays_cached(proxy: &Proxy) {
    let mut client = crate::tracking::tracking(&proxy.addrs[0], "ON OPTIN");
    assert_replies(
        &mut client,
        &[("GET cached", "(nil)"), ("CLIENT CACHING YES", "OK"), ("GET cached", "(nil)")],
    );
    assert_eq!(client.answer(), "[invalidate [cached]]");
    assert_eq!(client.ask("CLIENT TRACKING OFF"), "OK");
    assert!(
        client
            .ask("CLIENT TRACKING ON BCAST")
            .contains("not supported on a Ferrite pool")
    );
}

fn strings(proxy: &Proxy) {
    let mut client = proxy.client();
    assert_replies(
        &mut client,
        &[
            ("SET a 1", "OK"),
            ("GET a", "1"),
            ("GET none", "(nil)"),
            ("SET a 2 NX", "(nil)"),
            ("SET none 2 XX", "(nil)"),
            ("SET a 3 XX GET", "1"),
            ("MSET b 1 c 2 b 3", "OK"),
            ("MGET a b none c", "[3 3 (nil) 2]"),
            ("EXISTS a b none a", "3"),
            ("TOUCH a none", "1"),
            ("INCR n", "1"),
            ("INCRBY n 9", "10"),
            ("DECR n", "9"),
            ("DECRBY n 4", "5"),
            ("INCRBYFLOAT n 0.5", "5.5"),
            ("INCR n", "!ERR value is not an integer or out of range"),
            ("APPEND s Hello", "5"),
            ("APPEND s !", "6"),
            ("STRLEN s", "6"),
            ("GETRANGE s 1 -2", "ello"),
            ("SETRANGE s 5 ?!", "7"),
            ("GETSET s new", "Hello?!"),
            ("GETDEL s", "new"),
            ("SETNX s 1", "1"),
            ("SETNX s 2", "0"),
            ("TYPE s", "string"),
            ("DEL a b none", "2"),
            ("UNLINK c", "1"),
            (
                "LPUSH s x",
                "!WRONGTYPE Operation against a key holding the wrong kind of value",
            ),
            ("PING", "PONG"),
        ],
    );
    assert_eq!(client.ask(&format!("SET wide {}", "x".repeat(40_000))), "OK");
    assert!(client.ask("MGET wide none").ends_with("xx (nil)]"));
    let rejected = "!ERR the reply would be larger than reply-max = 64KiB";
    assert_replies(&mut client, &[("MGET wide wide", rejected), ("EXISTS wide wide", "2")]);
    // A pipeline keeps the order of commands on one key.
    for number in 0..20 {
        client.command(&format!("SET p {number}"));
        client.command("GET p");
    }
    for number in 0..20 {
        assert_eq!([client.answer(), client.answer()], ["OK".to_owned(), number.to_string()]);
    }
}

/// Asserts that the TTL of `e`, set to `seconds` after `began`, has only decreased by the elapsed time. `TTL` rounds to the
/// nearest second.
fn assert_ttl(client: &mut Client, seconds: u64, began: MonoTime) {
    let left: u64 = client.ask("TTL e").parse().expect("a time");
    let passed = (MonoTime::now().since(began) + Duration::from_millis(510)).as_secs();
    assert!((left..=left + passed).contains(&seconds), "{left} of {seconds}");
}

fn expiry(proxy: &Proxy) {
    let mut client = proxy.client();
    let began = MonoTime::now();
    for words in ["SET e x EX 100", "SET e y KEEPTTL"] {
        assert_replies(&mut client, &[(words, "OK")]);
        assert_ttl(&mut client, 100, began);
    }
    assert_replies(&mut client, &[("PERSIST e", "1"), ("TTL e", "-1")]);
    let began = MonoTime::now();
    assert_replies(&mut client, &[("EXPIRE e 50", "1"), ("EXPIRE e 60 NX", "0")]);
    assert_ttl(&mut client, 50, began);
    let began = MonoTime::now();
    assert_replies(&mut client, &[("GETEX e PX 90000", "y")]);
    assert_ttl(&mut client, 90, began);
    assert_replies(
        &mut client,
        &[
            ("TTL none", "-2"),
            ("SET e x PX 60", "OK"),
            ("SETEX f 100 v", "OK"),
            ("PSETEX g 60 v", "OK"),
            ("PEXPIRE f 60", "1"),
        ],
    );
    eventually("the keys expire", || client.ask("EXISTS e f g") == "0");
    assert_replies(
        &mut client,
        &[("MGET e f g", "[(nil) (nil) (nil)]"), ("SET e z NX", "OK"), ("PTTL e", "-1")],
    );
}

fn two_clients_count_together(proxy: &Proxy) {
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let mut client = proxy.client();
                (0..100).for_each(|_| assert!(!client.ask("INCR counter").starts_with('!')));
            });
        }
    });
    assert_eq!(proxy.client().ask("GET counter"), "200");
}

/// `SCAN` returns every key once, on any connection, and no keys of another pool.
fn scan(proxy: &Proxy) {
    let mut client = proxy.client();
    let pairs: Vec<_> = (0..250).map(|number| format!("walk{number:03} 1")).collect();
    client.ask(&format!("MSET {}", pairs.join(" ")));
    client.ask("SET walk-gone 1 PX 1");
    eventually("the key expires", || client.ask("EXISTS walk-gone") == "0");
    let mut found = Vec::new();
    let mut cursor = "0".to_owned();
    loop {
        let page = proxy.client().ask(&format!("SCAN {cursor} MATCH walk* COUNT 40"));
        let (next, keys) = page
            .trim_matches(['[', ']'])
            .split_once(" [")
            .unwrap_or_else(|| panic!("{page}"));
        found.extend(keys.split(' ').filter(|key| !key.is_empty()).map(str::to_owned));
        if next == "0" {
            break;
        }
        cursor = next.to_owned();
    }
    let expected: Vec<_> = (0..250).map(|number| format!("walk{number:03}")).collect();
    assert_eq!(found, expected);
    assert!(client.ask("SCAN 77").starts_with("!ERR invalid cursor"));
    assert!(client.ask("SCAN 0 COUNT 0").starts_with("!ERR"));
    assert_eq!(client.ask("SCAN 0 COUNT 1000 TYPE list"), "[0 []]");
}

fn items(proxy: &Proxy) {
    let mut client = Client::connect(&proxy.addrs[1]);
    let mut assert_replies = |request: &str, expected: &[&str]| {
        client.send(format!("{request}\r\n").as_bytes());
        expected
            .iter()
            .for_each(|expected| assert_eq!(client.line(), *expected, "{request}"));
    };
    assert_replies("set k 7 0 3\r\nabc", &["STORED"]);
    assert_replies("get k none", &["VALUE k 7 3", "abc", "END"]);
    assert_replies("add k 0 0 1\r\nx", &["NOT_STORED"]);
    assert_replies("replace k 1 0 1\r\n5", &["STORED"]);
    assert_replies("incr k 10", &["15"]);
    assert_replies("decr k 100", &["0"]);
    assert_replies("append k 0 0 1\r\n1", &["STORED"]);
    assert_replies("prepend k 0 0 1\r\n2", &["STORED"]);
    assert_replies("get k", &["VALUE k 1 3", "201", "END"]);
    assert_replies("touch k 100", &["TOUCHED"]);
    assert_replies("touch none 100", &["NOT_FOUND"]);
    assert_replies("set q 0 0 1 noreply\r\nx\r\nget q", &["VALUE q 0 1", "x", "END"]);
    assert_replies("set q 0 -1 1\r\nx", &["STORED"]);
    assert_replies("get q", &["END"]);
    client.send(b"gets k\r\n");
    let head = client.line();
    let cas_token = head.rsplit(' ').next().expect("has words").to_owned();
    assert_eq!([client.line(), client.line()], ["201", "END"]);
    for (cas_token, expected) in [(cas_token.as_str(), "STORED"), (cas_token.as_str(), "EXISTS")] {
        client.send(format!("cas k 0 0 1 {cas_token}\r\nz\r\n").as_bytes());
        assert_eq!(client.line(), expected);
    }
    for (request, expected) in [("delete k", "DELETED"), ("delete k", "NOT_FOUND")] {
        client.send(format!("{request}\r\n").as_bytes());
        assert_eq!(client.line(), expected);
    }
}
