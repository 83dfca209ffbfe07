//! Ordering, atomicity and contention on a Ferrite pool.

use std::sync::Barrier;

use super::rig::{self, PREFIX, Rig, concurrently, pipeline};
use crate::harness::*;
use crate::items::text;

/// Calls `check` repeatedly, and at least once, while `write` runs on another thread.
fn while_writing(write: impl FnOnce() + Send, mut check: impl FnMut()) {
    std::thread::scope(|scope| {
        let writer = scope.spawn(write);
        loop {
            check();
            if writer.is_finished() {
                break;
            }
        }
    });
}

fn number(reply: &str) -> u64 {
    reply.parse().unwrap_or_else(|_error| panic!("not a number: {reply}"))
}

/// `data` and `ready` are in different regions, and the reader uses a different proxy.
#[test]
fn pipelined_commands_take_effect_in_order() {
    rig::LAYOUTS.into_iter().for_each(check_pipeline_order);
}

fn check_pipeline_order(layout: &str) {
    let rig = Rig::start();
    let proxies = [rig.proxy_with(layout), rig.proxy_with(layout)];
    let (mut writer, mut reader) = (proxies[0].client(), proxies[1].client());
    assert_eq!(writer.ask("MSET data 0 ready 0"), "OK");
    let write = || {
        for round in 1..=150 {
            pipeline(&mut writer, &["INCR data".to_owned(), format!("SET ready {round}")]);
        }
    };
    while_writing(write, || {
        let seen = pipeline(&mut reader, &["GET ready", "GET data", "GET ready", "GET data"]);
        let seen: Vec<_> = seen.iter().map(|reply| number(reply)).collect();
        assert!(seen[0] <= seen[1] && seen[1] <= seen[2] + 1 && seen[2] <= seen[3], "{seen:?}");
    });
    assert_eq!(reader.ask("MGET data ready"), "[150 150]");

    let [mut writer, mut reader] = proxies.each_ref().map(|proxy| Client::connect(&proxy.addrs[1]));
    let write = || {
        for round in 151..=300 {
            text(
                &mut writer,
                &format!("incr data 1 noreply\r\nset ready 0 0 3 noreply\r\n{round}"),
            );
        }
    };
    while_writing(write, || {
        let seen = text(&mut reader, "mg ready v\r\nmg data v");
        assert!(number(&seen[1]) <= number(&seen[3]), "{seen:?}");
    });
    assert_eq!(proxies[1].client().ask("MGET data ready"), "[300 300]");
}

/// Enough clients read at once for their reads to share requests. The keys are in two regions.
#[test]
fn concurrent_reads_see_the_last_write_of_their_own_key() {
    let rig = Rig::start();
    let proxies = [rig.proxy(), rig.proxy()];
    let (mut writer, mut readers) = (proxies[0].client(), Vec::from_iter((0..50).map(|_| proxies[1].client())));
    let keys = Vec::from_iter((0..readers.len()).map(|n| format!("{}{n}", ["a", "z"][n % 2])));
    for round in 0..10 {
        let values = Vec::from_iter((0..keys.len()).map(|n| ((n + round) % 3 > 0).then(|| format!("{round}.{n}"))));
        let write = |(key, value): (&String, &Option<String>)| match value {
            Some(value) => format!("SET {key} {value}"),
            None => format!("DEL {key}"),
        };
        pipeline(&mut writer, &Vec::from_iter(keys.iter().zip(&values).map(write)));
        for (reader, key) in readers.iter_mut().zip(&keys) {
            reader.send(format!("GET {key}\r\n").as_bytes());
        }
        for (reader, value) in readers.iter_mut().zip(&values) {
            assert_eq!(short(&reader.reply().expect("a reply")), value.as_deref().unwrap_or("(nil)"));
        }
    }
}

/// The clients use two proxies and both protocols.
#[test]
fn fifty_clients_share_one_counter() {
    rig::LAYOUTS.into_iter().for_each(check_shared_counter);
}

fn check_shared_counter(layout: &str) {
    let rig = Rig::start();
    let proxies = [rig.proxy_with(layout), rig.proxy_with(layout)];
    assert_eq!(proxies[0].client().ask("SET hits 0"), "OK");
    let mut counts = concurrently(50, |index| {
        let is_memcached = index >= 40;
        let mut client = Client::connect(&proxies[index % 2].addrs[usize::from(is_memcached)]);
        let mut increment = || {
            if is_memcached {
                text(&mut client, "incr hits 1").concat()
            } else {
                client.ask("INCR hits")
            }
        };
        (0..20).map(|_| number(&increment())).collect()
    });
    counts.sort_unstable();
    assert_eq!(counts, Vec::from_iter(1..=1000));
    assert_eq!(proxies[1].client().ask("GET hits"), "1000");
}

#[test]
fn an_oversized_raw_update_does_not_fail_concurrent_updates() {
    let rig = Rig::start();
    let proxy = rig.proxy_with(rig::RAW);
    concurrently(8, |index| {
        let mut client = proxy.client();
        for _ in 0..if index == 0 { 3 } else { 30 } {
            if index == 0 {
                let reply = client.ask("SETRANGE hits 8388607 x");
                assert!(reply.starts_with("!ERR the Ferrite cluster rejected the request"), "{reply}");
            } else {
                number(&client.ask("INCR hits"));
            }
        }
        Vec::<()>::new()
    });
    assert_eq!(proxy.client().ask("GET hits"), "210");
}

/// A batch within one region is atomic, so a reader that sees part of one has caught a command running key by key.
#[test]
fn multi_key_commands_are_batched() {
    let rig = Rig::start();
    let proxies = [rig.proxy(), rig.proxy()];
    let (mut writer, mut reader) = (proxies[0].client(), proxies[1].client());
    let keys = Vec::from_iter((0..100).map(|index| format!("k{index}"))).join(" ");
    let commands = [format!("MSET {} 1", keys.replace(' ', " 1 ")), format!("DEL {keys}")];
    let write = || (0..20).for_each(|_| assert_eq!(pipeline(&mut writer, &commands), ["OK", "100"]));
    while_writing(write, || {
        let count = number(&reader.ask(&format!("EXISTS {keys}")));
        assert!(count == 0 || count == 100, "{count} keys exist");
    });
}

#[test]
fn concurrent_deletes_count_each_key_once() {
    let rig = Rig::start();
    let proxy = rig.proxy();
    for _ in 0..10 {
        assert_eq!(proxy.client().ask("MSET a 1 b 1 z 1"), "OK");
        let start = Barrier::new(6);
        let counts = concurrently(6, |index| {
            let mut client = proxy.client();
            start.wait();
            vec![number(&client.ask(["DEL a b z", "DEL z b a", "DEL b"][index % 3]))]
        });
        assert_eq!(counts.iter().sum::<u64>(), 3, "{counts:?}");
    }
}

#[test]
fn batches_may_exceed_the_response_limit_of_the_cluster() {
    let rig = Rig::start();
    let proxy = rig.proxy();
    let mut client = proxy.client();
    let keys = Vec::from_iter((0..17).map(|index| format!("k{index}")));
    for key in &keys {
        assert_eq!(client.ask(&format!("SETRANGE {key} 3999999 x")), "4000000");
    }
    let lengths = Vec::from_iter(keys.iter().map(|key| format!("STRLEN {key}")));
    assert_eq!(pipeline(&mut client, &lengths), ["4000000"; 17]);
    assert_eq!(client.ask(&format!("DEL {}", keys.join(" "))), "17");
}

#[test]
fn an_outage_fails_the_rest_of_the_pipeline_at_once() {
    let proxy = rig::proxy(&format!("127.0.0.1:{}", free_port()), "timeout-request = \"1s\"");
    for command in ["SET k v", "GET k"] {
        let replies = pipeline(&mut proxy.client(), &[command; 50]);
        assert!(
            replies[0].starts_with("!ERR the Ferrite cluster is unavailable"),
            "{replies:?}"
        );
        let is_skipped = |reply: &String| reply.starts_with("!ERR the command was not run");
        assert!(replies[1..].iter().all(is_skipped), "{replies:?}");
    }
}

/// The byte strings are what the first release stores.
#[test]
fn the_format_of_raw_records_is_unchanged() {
    let rig = Rig::start();
    let proxy = rig.proxy_with(rig::RAW);
    let put = |key: &str, value: &'static [u8]| rig.runtime.block_on(rig.raw.put(format!("{PREFIX}{key}"), value));
    let get = |key: &str| rig.runtime.block_on(rig.raw.get(format!("{PREFIX}{key}"))).expect("reads");
    put("item", b"\x01\0\0\0\x07\0\0\x04\0\0\0\0\x0041").expect("writes");
    put("expired", b"\x01\0\0\0\0\0\0\0\0\0\0\0\x01old").expect("writes");
    put("foreign", b"not written by the proxy").expect("writes");
    let commands = [
        "MGET item expired foreign",
        "PEXPIRETIME item",
        "INCR item",
        "DEL expired foreign",
        "DEL foreign",
    ];
    let replies = pipeline(&mut proxy.client(), &commands);
    assert_eq!(replies, ["[41 (nil) (nil)]", "4398046511104", "42", "0", "0"]);
    let mut memcached = Client::connect(&proxy.addrs[1]);
    assert_eq!(text(&mut memcached, "get item"), ["VALUE item 7 2", "42", "END"]);
    assert_eq!(get("item").as_deref(), Some(&b"\x01\0\0\0\x07\0\0\x04\0\0\0\0\x0042"[..]));
    assert_eq!(get("expired"), None);
    assert!(get("foreign").is_some());
}
