//! Every path by which format 1 data reaches a store must classify it alike.

use base::RegionId;
use engine::MemEngine;
use proto::metapb::Region;

use super::*;
use crate::data::records;
use crate::log::LogPosition;
use crate::snapshot::{self, Part};

type Pair = (Cf, Bytes, Bytes);

fn versioned(key: &str, ts: u64) -> Bytes {
    let mut bytes = codec::encode_bytes(key.as_bytes());
    codec::encode_ts_desc(Ts(ts), &mut bytes);
    bytes.into()
}

/// Pairs with the column family in which they must end up.
fn pairs() -> Vec<Pair> {
    let encoded = |key: &str| Bytes::from(codec::encode_bytes(key.as_bytes()));
    let bytes = Bytes::from_static;
    let mut pairs = vec![
        (Cf::Write, versioned("a", 6), bytes(b"P\0\0\0\0\0\0\0\x05")),
        (Cf::Default, versioned("a", 5), bytes(b"committed")),
        (Cf::Write, versioned("a", 9), bytes(b"P\0\0\0\0\0\0\0\x08ov\x01v")),
        (Cf::Write, versioned("b", 7), bytes(b"R\0\0\0\0\0\0\0\x07p")),
        (
            Cf::Lock,
            encoded("c"),
            bytes(b"P\0\0\0\0\0\0\0\x05\xb8\x17\x01ca\x01\x01dg\x02s\x02w"),
        ),
        (Cf::Default, versioned("c", 5), bytes(b"prewritten")),
        (Cf::RawDefault, bytes(b""), bytes(b"the empty key")),
        (Cf::RawDefault, bytes(b"plain"), bytes(b"1")),
        (Cf::RawDefault, encoded("r\0\0\x01api-v2"), bytes(b"2\0")),
        (Cf::RawDefault, versioned("a", 4), bytes(b"looks like a version")),
        (Cf::RawDefault, versioned("c", 4), bytes(b"so does this")),
        (Cf::RawLock, bytes(b"plain"), bytes(b"P\0\0\0\0\0\0\0\x05\0\0")),
        (Cf::RawLock, encoded("a"), bytes(b"Plausible at first sight")),
        (Cf::RawWrite, bytes(b"plain"), bytes(b"P\0\0\0\0\0\0\0\x05")),
        (Cf::RawWrite, versioned("a", 7), bytes(b"P\0\0\0\0\0\0\0\x04?")),
    ];
    pairs.sort();
    pairs
}

fn format_1_engine() -> MemEngine {
    let (engine, mut batch) = (MemEngine::new(), Batch::new());
    for (cf, key, value) in pairs() {
        batch.put(cf.shared(), keys::data_key(&key), value);
    }
    let ident = StoreIdent {
        cluster_id: 1,
        store_id: 2,
        format: FORMAT,
    };
    batch.put(Cf::Local, keys::STORE_IDENT, ident.encode_to_vec());
    engine.write(batch).unwrap();
    engine
}

fn contents(engine: &dyn Engine) -> Vec<Pair> {
    let mut found = Vec::new();
    for cf in Cf::DATA {
        let mut cursor = engine.snapshot().cursor(cf, b"", b"").unwrap();
        while let Some((key, value)) = cursor.next().unwrap() {
            found.push((cf, keys::region_key(&key), value));
        }
    }
    found
}

#[test]
fn migration_moves_exactly_the_raw_pairs_once() {
    let engine = format_1_engine();
    assert!(needs_migration(&engine).unwrap() && records::read_ident(&engine).is_err());
    assert!(migration_bytes(&engine).unwrap() > 0);
    assert_eq!(migrate(&engine).unwrap(), 9);
    assert_eq!(contents(&engine), pairs());
    assert_eq!(records::read_ident(&engine).unwrap().unwrap().store_id, 2);
    assert_eq!(migrate(&engine).unwrap(), 0);
}

#[test]
fn an_interrupted_migration_resumes() {
    let engine = format_1_engine();
    separate_range(&engine, &keys::data_key(b""), &keys::data_key(b"b")).unwrap();
    assert!((1..9).contains(&migrate(&engine).unwrap()));
    assert_eq!(contents(&engine), pairs());
}

#[test]
fn raft_entries_are_classified_like_stored_pairs() {
    let put = |(cf, key, value): Pair| Modify::Put { cf, key, value };
    let shared = pairs().into_iter().map(|(cf, key, value)| put((cf.shared(), key, value)));
    let expected: Vec<Modify> = pairs().into_iter().map(put).collect();
    assert_eq!(separate_changes(&shared.collect::<Vec<_>>()), expected);
}

#[test]
fn ambiguous_deletes_apply_to_both_kinds() {
    let delete = |cf, key: &Bytes| Modify::Delete { cf, key: key.clone() };
    let (plain, version) = (Bytes::from("plain"), versioned("a", 5));
    assert_eq!(
        separate_changes(&[delete(Cf::Default, &plain), delete(Cf::Default, &version)]),
        [
            delete(Cf::RawDefault, &plain),
            delete(Cf::Default, &version),
            delete(Cf::RawDefault, &version)
        ]
    );
}

/// Loads the snapshot of `source` into a new engine. A format 1 sender has no chunks of raw column families.
fn transfer(source: &dyn Engine, as_format_1: bool) -> MemEngine {
    let (region, mut parts, mut omitted) = (Region::default(), Vec::new(), 0);
    let mut collect = |part: Part| {
        match part {
            Part::Chunk { cf, .. } if as_format_1 && cf.is_raw() => omitted += 1,
            Part::Tail { chunks, bytes } => parts.push(Part::Tail {
                chunks: chunks - omitted,
                bytes,
            }),
            chunk => parts.push(Part::from_wire(chunk.into_wire()).unwrap()),
        }
        Ok(())
    };
    snapshot::write_parts(&*source.snapshot(), &region, &mut collect).unwrap();
    let key = snapshot::Key {
        region: RegionId(1),
        position: LogPosition::default(),
    };
    let (target, mut parts) = (MemEngine::new(), parts.into_iter());
    snapshot::load_parts(key, &region, &target, &mut || Ok(parts.next().unwrap())).unwrap();
    target
}

#[test]
fn snapshots_of_either_format_arrive_separated() {
    let source = format_1_engine();
    assert_eq!(contents(&transfer(&source, true)), pairs());
    assert_eq!(
        contents(&transfer(&source, false)),
        contents(&source),
        "a current snapshot is never reclassified"
    );
    migrate(&source).unwrap();
    assert_eq!(contents(&transfer(&source, false)), pairs());
}
