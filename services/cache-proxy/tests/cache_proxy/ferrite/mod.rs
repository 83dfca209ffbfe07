//! Ferrite pools, in front of a real cluster.

mod consistency;
mod differential;
mod rig;

use std::time::Duration;

use base::MonoTime;
use conformance::playground::{self, Playground};

use crate::harness::*;

/// Two pools of one cluster: Redis, then memcached.
fn pools(pd: &str) -> String {
    let pool = |name: &str, options: &str| {
        format!(
            "[[pools]]\nname = \"{name}\"\nlisten = \"127.0.0.1:0\"\nbackend = \"ferrite\"\nservers = [\"{pd}\"]\n\
             ferrite-prefix = \"{name}:\"\ntimeout-request = \"10s\"\n{options}\n"
        )
    };
    pool("redis", "reply-max = \"64KiB\"") + &pool("memcached", "protocol = \"memcached\"")
}

fn says(client: &mut Client, cases: &[(&str, &str)]) {
    for (words, wanted) in cases {
        assert_eq!(client.ask(words), *wanted, "{words}");
    }
}

#[test]
fn strings_and_items_are_kept_through_a_kill() {
    let dir = tempfile::tempdir().expect("a directory");
    let ferrite = playground::ferrite().expect("is built");
    let start = || Playground::start_in(dir.path(), &ferrite, &[]).expect("starts");
    let mut cluster = start();
    let proxy = Proxy::start(&pools(cluster.pd()));
    strings(&proxy);
    expiry(&proxy);
    two_clients_count_together(&proxy);
    walk(&proxy);
    items(&proxy);
    // Killed and started again at other ports: everything that was answered is there.
    let mut client = proxy.client();
    assert_eq!(client.ask("SET kept 1"), "OK");
    cluster.kill();
    assert!(client.ask("GET kept").starts_with("!ERR the Ferrite cluster"));
    let back = start();
    std::fs::write(&proxy.file, pools(back.pd())).expect("writes");
    proxy.process.signal(rustix::process::Signal::HUP);
    eventually("the cluster answers again", || client.ask("GET kept") == "1");
    assert_eq!(client.ask("GET counter"), "200");
    a_reload_holds_for_who_is_busy(&proxy, back.pd());
}

/// What is sent after it goes by the new configuration, though earlier requests are under way.
fn a_reload_holds_for_who_is_busy(proxy: &Proxy, pd: &str) {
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

/// Every string command that is served.
fn strings(proxy: &Proxy) {
    let mut client = proxy.client();
    says(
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
            ("LPUSH l x", "!ERR command 'lpush' is not supported on a Ferrite pool"),
            ("PING", "PONG"),
        ],
    );
    assert_eq!(client.ask(&format!("SET wide {}", "x".repeat(40_000))), "OK");
    assert!(client.ask("MGET wide none").ends_with("xx (nil)]"));
    let refused = "!ERR the reply would be larger than reply-max = 64KiB";
    says(&mut client, &[("MGET wide wide", refused), ("EXISTS wide wide", "2")]);
    // A pipeline keeps the order of what touches one key.
    for number in 0..20 {
        client.command(&format!("SET p {number}"));
        client.command("GET p");
    }
    for number in 0..20 {
        assert_eq!([client.answer(), client.answer()], ["OK".to_owned(), number.to_string()]);
    }
}

/// `e` was given so many seconds after `began`: it has them still, less those that have passed. `TTL` rounds to the nearest.
fn must_live(client: &mut Client, seconds: u64, began: MonoTime) {
    let left: u64 = client.ask("TTL e").parse().expect("a time");
    let passed = (MonoTime::now().since(began) + Duration::from_millis(510)).as_secs();
    assert!((left..=left + passed).contains(&seconds), "{left} of {seconds}");
}

#[allow(clippy::disallowed_methods)] // lets a time to live pass, which nobody tells
fn expiry(proxy: &Proxy) {
    let mut client = proxy.client();
    let began = MonoTime::now();
    for words in ["SET e x EX 100", "SET e y KEEPTTL"] {
        says(&mut client, &[(words, "OK")]);
        must_live(&mut client, 100, began);
    }
    says(&mut client, &[("PERSIST e", "1"), ("TTL e", "-1")]);
    let began = MonoTime::now();
    says(&mut client, &[("EXPIRE e 50", "1"), ("EXPIRE e 60 NX", "0")]);
    must_live(&mut client, 50, began);
    let began = MonoTime::now();
    says(&mut client, &[("GETEX e PX 90000", "y")]);
    must_live(&mut client, 90, began);
    says(
        &mut client,
        &[
            ("TTL none", "-2"),
            ("SET e x PX 60", "OK"),
            ("SETEX f 100 v", "OK"),
            ("PSETEX g 60 v", "OK"),
            ("PEXPIRE f 60", "1"),
        ],
    );
    std::thread::sleep(Duration::from_millis(80));
    says(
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

/// `SCAN` gives every key once, on whichever connection it goes on, and none of another pool.
fn walk(proxy: &Proxy) {
    let mut client = proxy.client();
    let pairs: Vec<_> = (0..250).map(|number| format!("walk{number:03} 1")).collect();
    client.ask(&format!("MSET {}", pairs.join(" ")));
    client.ask("SET walk-gone 1 PX 1");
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
    let wanted: Vec<_> = (0..250).map(|number| format!("walk{number:03}")).collect();
    assert_eq!(found, wanted);
    assert!(client.ask("SCAN 77").starts_with("!ERR invalid cursor"));
    assert!(client.ask("SCAN 0 COUNT 0").starts_with("!ERR"));
    assert_eq!(client.ask("SCAN 0 COUNT 1000 TYPE list"), "[0 []]");
}

fn items(proxy: &Proxy) {
    let mut client = Client::connect(&proxy.addrs[1]);
    let mut says = |request: &str, wanted: &[&str]| {
        client.send(format!("{request}\r\n").as_bytes());
        wanted
            .iter()
            .for_each(|wanted| assert_eq!(client.line(), *wanted, "{request}"));
    };
    says("set k 7 0 3\r\nabc", &["STORED"]);
    says("get k none", &["VALUE k 7 3", "abc", "END"]);
    says("add k 0 0 1\r\nx", &["NOT_STORED"]);
    says("replace k 1 0 1\r\n5", &["STORED"]);
    says("incr k 10", &["15"]);
    says("decr k 100", &["0"]);
    says("append k 0 0 1\r\n1", &["STORED"]);
    says("prepend k 0 0 1\r\n2", &["STORED"]);
    says("get k", &["VALUE k 1 3", "201", "END"]);
    says("touch k 100", &["TOUCHED"]);
    says("touch none 100", &["NOT_FOUND"]);
    says("set q 0 0 1 noreply\r\nx\r\nget q", &["VALUE q 0 1", "x", "END"]);
    says("set q 0 -1 1\r\nx", &["STORED"]);
    says("get q", &["END"]);
    client.send(b"gets k\r\n");
    let head = client.line();
    let unique = head.rsplit(' ').next().expect("has words").to_owned();
    assert_eq!([client.line(), client.line()], ["201", "END"]);
    for (unique, wanted) in [(unique.as_str(), "STORED"), (unique.as_str(), "EXISTS")] {
        client.send(format!("cas k 0 0 1 {unique}\r\nz\r\n").as_bytes());
        assert_eq!(client.line(), wanted);
    }
    for (request, wanted) in [("delete k", "DELETED"), ("delete k", "NOT_FOUND")] {
        client.send(format!("{request}\r\n").as_bytes());
        assert_eq!(client.line(), wanted);
    }
}
