//! The strings that release 0.2.0 stored.

use super::*;
use crate::{Change, Item, Migration};

/// Records as that release wrote them: a string that expires in 2096, a counter, an expired string, and a memcached item.
const RELEASED: [(&str, &[u8]); 4] = [
    ("p:session", b"\x01\0\0\0\0\0\0\x03\xa3\x52\x94\x40\0alice"),
    ("p:counter", b"\x01\0\0\0\0\0\0\0\0\0\0\0\x0041"),
    ("p:stale", b"\x01\0\0\0\0\0\0\0\0\0\0\0\x01x"),
    ("p:item", b"\x01\0\0\0\x07\0\0\0\0\0\0\0\0flagged"),
];

fn released() -> Memory {
    let memory = Memory::default();
    let foreign: [(&str, &[u8]); 2] = [("p:foreign", b"not an item"), ("q:other", RELEASED[2].1)];
    memory.state().raw.extend(
        RELEASED
            .into_iter()
            .chain(foreign)
            .map(|(key, value)| (key.into(), value.into())),
    );
    memory
}

fn raw_keys(memory: &Memory) -> Vec<Bytes> {
    memory.state().raw.keys().cloned().collect()
}

#[tokio::test]
async fn reads_find_released_strings_in_place() {
    let memory = released();
    let proxy = open(&memory);
    let replies = proxy
        .pipeline(&["mget session stale foreign", "pexpiretime session", "type counter", "dbsize"])
        .await;
    assert_eq!(replies, ["[alice nil nil]", "4000000000000", "string", "3"]);
    assert_eq!(memory.tags(), "");
    proxy.run("mset a 1 d 1 z 1").await;
    assert_eq!(
        proxy.scan(&proxy, "scan", "count 1").await,
        ["a", "counter", "d", "item", "session", "z"]
    );
}

#[tokio::test]
async fn a_write_moves_a_string_with_its_expiry_and_flags() {
    let memory = released();
    let proxy = open(&memory);
    let watches = proxy.watch(0, vec!["counter".into()]).await.expect("watches");
    let replies = proxy
        .exec(
            watches,
            &["incr counter", "append session !", "pexpiretime session", "setnx stale y"],
        )
        .await;
    assert_eq!(replies, "[42 6 4000000000000 1]");
    let touch = |item: Option<&Item>, _| (item.map(|item| item.flags), Change::Put(item.expect("exists").with("new")));
    assert_eq!(proxy.update_item("item".into(), touch).await, Ok(Some(7)));
    assert_eq!(raw_keys(&memory), ["p:foreign", "q:other"]);
    assert_eq!(
        open(&memory).pipeline(&["del counter", "get counter", "get session"]).await,
        ["1", "nil", "alice!"]
    );
}

#[tokio::test]
async fn a_later_write_of_an_old_proxy_wins() {
    let memory = released();
    let proxy = open(&memory);
    assert_eq!(proxy.run("incr counter").await, "42");
    memory.state().raw.insert("p:counter".into(), Item::new("100").encode());
    assert_eq!(proxy.run("incr counter").await, "101");
}

#[tokio::test]
async fn an_interrupted_move_is_repeated_without_repeating_the_command() {
    let memory = released();
    memory.state().raw.remove(&b"p:stale"[..]);
    let listed = vec![(0, Some(Bytes::from_static(&[1])))];
    memory.state().records.insert("\0pp:".into(), listed);
    memory.state().commit_error = Some(Error::Undetermined);
    assert_eq!(open(&memory).pipeline(&["incr counter", "get counter"]).await, ["42", "42"]);
}

#[tokio::test]
async fn sweeping_and_migration_touch_only_the_pools_items() {
    let memory = released();
    let proxy = open(&memory);
    proxy.sweep().await;
    assert_eq!(
        raw_keys(&memory),
        ["p:counter", "p:foreign", "p:item", "p:session", "q:other"]
    );
    assert_eq!(proxy.database().migrate().await, Ok(Migration { moved: 3, ambiguous: 0 }));
    assert_eq!(raw_keys(&memory), ["p:foreign", "q:other"]);
    assert_eq!(
        proxy.pipeline(&["keys *", "pexpiretime session"]).await,
        ["[counter item session]", "4000000000000"]
    );
}

#[tokio::test]
async fn a_flush_deletes_released_strings_unless_there_is_no_prefix() {
    let memory = released();
    let unprefixed = Database::start(Options::default(), Box::new(memory.clone()), None)
        .expect("starts")
        .handle();
    assert!(unprefixed.run("flushall").await.contains("set ferrite-prefix"));
    unprefixed.sweep().await;
    assert!(raw_keys(&memory).contains(&"q:other".into()));
    let proxy = open(&memory);
    assert_eq!([proxy.run("flushdb").await, proxy.run("dbsize").await], ["OK", "0"]);
    assert_eq!(raw_keys(&memory), ["q:other"]);
}

#[tokio::test]
async fn records_that_another_pool_may_own_are_not_swept_migrated_or_flushed() {
    for (other, migration, left) in [
        ("p:s", Migration { moved: 2, ambiguous: 2 }, 4),
        ("p", Migration { moved: 0, ambiguous: 4 }, 6),
    ] {
        let memory = released();
        let options = Options {
            overlapping_prefixes: vec![other.into()],
            ..Options::default()
        };
        let proxy = open_with(&memory, options);
        proxy.sweep().await;
        assert_eq!(proxy.database().migrate().await, Ok(migration));
        assert!(proxy.run("flushdb").await.contains("may own"));
        assert_eq!(raw_keys(&memory).len(), left);
        assert_eq!(proxy.run("get session").await, "alice");
    }
}

#[tokio::test]
async fn only_the_removal_of_a_live_record_is_recorded_as_a_move() {
    for write in ["incr counter", "del counter", "flushdb"] {
        let memory = released();
        let proxy = open_quiet(&memory);
        proxy.sweep().await;
        proxy.pipeline(&["get counter", "dbsize"]).await;
        proxy.run("set new 1").await;
        assert!(!memory.tags().contains('m'));
        proxy.run(write).await;
        assert!(memory.tags().contains('m'), "{write}");
        assert!(memory.state().records.contains_key(&b"\0pp:"[..]));
    }
}
