//! The conversion of raw records.

use super::*;
use crate::Item;
use crate::migrate::{Conversion, FOREIGN_RECORDS_MAX, Finding, Left, Ownership, Prefer, check_in, convert_in};

/// Records as releases 0.1.0 and 0.2.0 wrote them: a string that expires in 2096, a counter, an expired string, and a memcached
/// item.
const RELEASED: [(&str, &[u8]); 4] = [
    ("p:session", b"\x01\0\0\0\0\0\0\x03\xa3\x52\x94\x40\0alice"),
    ("p:counter", b"\x01\0\0\0\0\0\0\0\0\0\0\0\x0041"),
    ("p:stale", b"\x01\0\0\0\0\0\0\0\0\0\0\0\x01x"),
    ("p:item", b"\x01\0\0\0\x07\0\0\0\0\0\0\0\0flagged"),
];
/// The raw records that are not the pool's.
const OTHERS: [&str; 2] = ["p:foreign", "q:other"];

fn released() -> Memory {
    let memory = Memory::default();
    let others: [(&str, &[u8]); 2] = [(OTHERS[0], b"not an item"), (OTHERS[1], RELEASED[2].1)];
    let records = RELEASED.into_iter().chain(others);
    memory
        .state()
        .raw
        .extend(records.map(|(key, value)| (key.into(), value.into())));
    memory
}

fn raw_keys(memory: &Memory) -> Vec<Bytes> {
    memory.state().raw.keys().cloned().collect()
}

fn prefixes(prefixes: &[&'static str]) -> Vec<Bytes> {
    prefixes.iter().copied().map(Bytes::from).collect()
}

fn check(memory: &Memory, foreign: &[&'static str]) -> Finding {
    check_in(memory, &PREFIX.into(), &prefixes(foreign)).expect("the storage works")
}

fn convert(proxy: &Handle, prefer: Option<Prefer>) -> Result<Conversion, Error> {
    convert_in(proxy.database().shared(), &Ownership::default(), prefer)
}

fn done(converted: u64, expired: u64) -> Conversion {
    Conversion {
        converted,
        expired,
        ..Conversion::default()
    }
}

fn left(count: u64, first: &'static str) -> Left {
    let first = first.into();
    Left { count, first }
}

async fn must_be_converted(memory: &Memory, proxy: &Handle) {
    assert_eq!(raw_keys(memory), OTHERS);
    assert_eq!(check(memory, &[]), Finding::NoRecords);
    let reads = ["keys *", "mget session counter", "pexpiretime session", "pexpiretime counter"];
    let replies = ["[counter item session]", "[alice 41]", "4000000000000", "-1"];
    assert_eq!(proxy.pipeline(&reads).await, replies);
    let flagged = Item {
        flags: 7,
        ..Item::new("flagged")
    };
    assert_eq!(proxy.read_items(vec!["item".into()]).await, Ok(vec![Some(flagged)]));
}

#[tokio::test]
async fn a_conversion_keeps_values_expiries_and_flags() {
    let memory = released();
    assert_eq!(check(&memory, &[]), Finding::Records);
    let proxy = open_quiet(&memory);
    assert_eq!(convert(&proxy, None), Ok(done(3, 1)));
    must_be_converted(&memory, &proxy).await;
    // The sweeper must find the key that expires.
    assert_eq!(memory.tags(), "kkkt");
    assert_eq!(convert(&proxy, None), Ok(done(0, 0)));
}

#[tokio::test]
async fn a_conversion_spans_pages_and_takes_long_names_and_values() {
    let memory = Memory::default();
    let (long_name, long_value) = ("n".repeat(8000), "v".repeat(3 << 20));
    let pairs = (0..2500).map(|number| (format!("key{number}"), number.to_string()));
    for (name, value) in pairs.chain([(long_name.clone(), long_value.clone()), (String::new(), String::new())]) {
        let key = format!("{PREFIX}{name}").into();
        memory.state().raw.insert(key, Item::new(value).encode());
    }
    let proxy = open_quiet(&memory);
    assert_eq!(convert(&proxy, None), Ok(done(2502, 0)));
    let reads = ["dbsize", "get key2499", "exists ", &format!("get {long_name}")];
    assert!(proxy.pipeline(&reads).await == ["2502", "2499", "1", &long_value]);
    assert!(raw_keys(&memory).is_empty());
}

#[tokio::test]
async fn a_conversion_that_stops_at_any_deletion_is_completed_by_its_repetition() {
    for removals in 0..RELEASED.len() {
        let memory = released();
        memory.state().raw_removals_left = Some(removals);
        assert!(convert(&open_quiet(&memory), None).is_err());
        assert_eq!(check(&memory, &[]), Finding::Records);
        memory.state().raw_removals_left = None;
        let (proxy, written) = (open_quiet(&memory), memory.state().records_written);
        let rest = convert(&proxy, None).expect("converts");
        assert_eq!((rest.converted + rest.expired) as usize, RELEASED.len() - removals);
        assert_eq!(memory.state().records_written, written);
        must_be_converted(&memory, &proxy).await;
    }
}

#[tokio::test]
async fn a_record_stays_until_its_copy_is_read_back() {
    let memory = released();
    let (proxy, before) = (open_quiet(&memory), raw_keys(&memory));
    let outage = Error::Unavailable("no leader".into());
    memory.state().commit_error = Some(outage.clone());
    assert_eq!(convert(&proxy, None), Err(outage));
    memory.state().loses_commit = true;
    let error = convert(&proxy, None).expect_err("finds no copy").to_string();
    assert!(error.contains("the key \"counter\" differs"), "{error}");
    assert_eq!(raw_keys(&memory), before);

    memory.state().commit_error = Some(Error::Undetermined);
    assert_eq!(convert(&proxy, None), Ok(done(3, 1)));
    must_be_converted(&memory, &proxy).await;
}

/// Releases 0.3.0 to 0.6.0 deleted the record of a key before they changed the key. A crash could leave it beside an equal copy.
#[tokio::test]
async fn a_partly_converted_pool_keeps_its_changes() {
    let memory = released();
    let proxy = open_quiet(&memory);
    memory.state().raw.retain(|key, _| key != "p:counter" && key != "p:item");
    let writes = [
        "set counter 42",
        "set item 1",
        "del item",
        "set session alice pxat 4000000000000",
    ];
    proxy.pipeline(&writes).await;
    assert_eq!(convert(&proxy, None), Ok(done(1, 1)));
    assert_eq!(proxy.run("mget counter item session").await, "[42 nil alice]");
    assert_eq!(raw_keys(&memory), OTHERS);
}

#[tokio::test]
async fn a_record_that_differs_from_its_key_needs_a_choice() {
    let reads = ["get counter", "type item", "pexpiretime session", "get stale"];
    let written = ["42", "list", "-1", "new"];
    let superseded = Conversion {
        superseded: 4,
        ..done(0, 0)
    };
    for (prefer, conversion, replies) in [
        (Prefer::Raw, done(3, 1), ["41", "string", "4000000000000", "nil"]),
        (Prefer::Converted, superseded, written),
    ] {
        let memory = released();
        let (proxy, before) = (open_quiet(&memory), raw_keys(&memory));
        proxy
            .pipeline(&["mset counter 42 session alice stale new", "rpush item a"])
            .await;
        let undecided = Conversion {
            conflicting: left(4, "p:counter"),
            ..done(0, 0)
        };
        assert_eq!(convert(&proxy, None), Ok(undecided));
        assert_eq!(raw_keys(&memory), before);
        assert_eq!(proxy.pipeline(&reads).await, written);

        assert_eq!(convert(&proxy, Some(prefer)), Ok(conversion));
        assert_eq!(raw_keys(&memory), OTHERS);
        assert_eq!(proxy.pipeline(&reads).await, replies);
    }
}

#[tokio::test]
async fn a_record_that_is_written_during_the_conversion_stays() {
    let memory = released();
    let proxy = open_quiet(&memory);
    let later = Item::new("100").encode();
    memory.state().late_raw_write = Some(("p:counter".into(), later.clone()));
    let unfinished = Conversion {
        changed: left(1, "p:counter"),
        ..done(3, 1)
    };
    assert_eq!(convert(&proxy, None), Ok(unfinished));
    assert_eq!(memory.state().raw.get(&b"p:counter"[..]), Some(&later));
}

#[tokio::test]
async fn records_that_another_pool_may_own_are_left() {
    for (other, ambiguous, converted) in [("p:s", left(2, "p:session"), 2), ("p", left(4, "p:counter"), 0)] {
        let memory = released();
        let ownership = Ownership {
            ambiguous: prefixes(&[other]),
            ..Ownership::default()
        };
        let proxy = open_quiet(&memory);
        let conversion = convert_in(proxy.database().shared(), &ownership, None).expect("converts");
        assert_eq!(raw_keys(&memory).len(), OTHERS.len() + ambiguous.count as usize);
        assert_eq!((conversion.ambiguous, conversion.converted), (ambiguous, converted));
        assert_eq!(check(&memory, &[]), Finding::Records);
    }
}

#[tokio::test]
async fn records_under_foreign_prefixes_are_ignored() {
    for (foreign, keys) in [
        (&["p:s", "p:c", "p:se", "p:s"][..], "[item]"),
        (&["a", "p:i", "z"], "[counter session]"),
        (&["p:", "p:i"], "[]"),
        (&[""], "[]"),
    ] {
        let memory = released();
        let ownership = Ownership {
            foreign: prefixes(foreign),
            ..Ownership::default()
        };
        let proxy = open_quiet(&memory);
        convert_in(proxy.database().shared(), &ownership, None).expect("converts");
        assert_eq!(proxy.run("keys *").await, keys);
        assert_eq!(check(&memory, foreign), Finding::NoRecords);
        assert_eq!(check(&memory, &[]), Finding::Records);
    }
}

#[test]
fn the_check_passes_a_limited_number_of_foreign_records() {
    let memory = Memory::default();
    let records = (0..FOREIGN_RECORDS_MAX).map(|number| (format!("p:metrics/{number}").into(), "0.5".into()));
    memory.state().raw.extend(records);
    assert_eq!(check(&memory, &[]), Finding::NoRecords);
    memory.state().raw.insert("p:z".into(), Item::new("last").encode());
    assert_eq!(check(&memory, &[]), Finding::Records);
    memory.state().raw.insert("p:metrics/more".into(), "0.5".into());
    assert_eq!(check(&memory, &[]), Finding::TooManyForeign);
    assert_eq!(check(&memory, &["p:metrics/"]), Finding::Records);
}

#[tokio::test]
async fn a_database_neither_reads_nor_deletes_raw_records() {
    let memory = released();
    let (proxy, before) = (open(&memory), raw_keys(&memory));
    assert_eq!(
        proxy.pipeline(&["get session", "incr counter", "dbsize"]).await,
        ["nil", "1", "1"]
    );
    assert_eq!(proxy.run("flushall").await, "OK");
    proxy.sweep().await;
    assert_eq!(raw_keys(&memory), before);
}
