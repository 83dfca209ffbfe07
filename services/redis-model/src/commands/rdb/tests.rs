//! Encodings that Redis 7.0 does not write, and malformed payloads. The comparison with Redis covers the others.

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::context::Failure;

const ZIPLIST: &[u8] = b"\x0a\x1b\x1b\0\0\0\x18\0\0\0\x05\0\0\x02ab\x04\xf6\x02\xfe\x80\x03\xf0\xff\xff\xff\x05\0\xff";
const SET_LISTPACK: &[u8] = b"\x14\x0d\x0d\0\0\0\x02\0\x81a\x02\xdf\xff\x02\xff";
const COMPRESSED: &[u8] = b"\0\xc3\x06\x0c\x01ab\xe0\x01\x01";

fn decode(body: &[u8]) -> Outcome<Object> {
    Object::decode(&seal(body.to_vec()))
}

fn strings(body: &[u8]) -> Vec<Bytes> {
    match decode(body) {
        Ok(Object::String(string)) => vec![string],
        Ok(Object::List(items) | Object::Set(items)) => items,
        _ => panic!("expected strings"),
    }
}

fn stream() -> Vec<u8> {
    let id = |ms| StreamId::new(ms, 200 - ms);
    let entry = |ms: u64| {
        (
            id(ms),
            vec![Bytes::from(format!("f{}", ms % 2)), Bytes::from("v".repeat(ms as usize))],
        )
    };
    let group = StreamGroup {
        name: "g".into(),
        last_id: id(70),
        entries_read: None,
        consumers: vec![("idle".into(), 5), ("worker".into(), 6)],
        pending: vec![Pending {
            id: id(70),
            consumer: "worker".into(),
            delivered_ms: 6,
            deliveries: 2,
        }],
    };
    write::object(&Object::Stream(Stream {
        entries: [1, 70, 131].map(entry).into(),
        last_id: id(150),
        max_deleted_id: id(2),
        entries_added: 9,
        groups: vec![group],
    }))
}

#[test]
fn the_encodings_of_other_releases_are_read() {
    assert_eq!(strings(ZIPLIST), ["ab", "5", "-128", "-1", ""]);
    assert_eq!(strings(SET_LISTPACK), ["a", "-1"]);
    assert_eq!(strings(COMPRESSED), ["abababababab"]);
    let stream = stream();
    assert_eq!(write::object(&decode(&stream).expect("is valid")), stream);
}

#[test]
fn values_that_no_command_builds_are_rejected() {
    let empty_list = &b"\x01\0"[..];
    let (repeated_member, nan_score) = (&b"\x02\x02\x01a\x01a"[..], &b"\x05\x01\x01a\0\0\0\0\0\0\xf8\x7f"[..]);
    for body in [empty_list, repeated_member, nan_score] {
        assert_eq!(decode(body).err(), Some(Failure::from("ERR Bad data format")));
    }
    let huge = decode(b"\0\xc3\x01\x80\xff\xff\xff\xff\0").err();
    assert!(matches!(huge, Some(Failure::Reply(text)) if text.starts_with(b"ERR the payload expands")));
}

#[test]
fn a_damaged_payload_never_panics() {
    let mut random = SmallRng::seed_from_u64(1);
    let files = std::fs::read_dir("../../fuzz/seeds/redis_restore").expect("the seeds exist");
    let read = |file: std::io::Result<std::fs::DirEntry>| std::fs::read(file.expect("lists").path()).expect("reads");
    let mut seeds: Vec<Vec<u8>> = files.map(read).chain([stream()]).collect();
    seeds.sort();
    for body in seeds {
        assert!(decode(&body).is_ok(), "{body:?}");
        for _ in 0..500 {
            let mut body = body.clone();
            for _ in 0..random.random_range(1..4) {
                let at = random.random_range(0..body.len());
                body[at] = random.random();
            }
            fuzz_payload(&body);
        }
    }
}
