//! Compares HyperLogLog with real Redis where random commands do not reach: large sketches, their strings, and corrupt ones.

use std::ops::Range;

use redis_model::{Database, Options};

use crate::differential::{Args, Connection, Frame, RedisServer, Server, words};
use crate::session::Session;

fn pfadd(key: &str, numbers: Range<usize>) -> Args {
    let mut args = words(&format!("pfadd {key}"));
    args.extend(numbers.map(|n| format!("{}{n}", "e".repeat(n % 20)).into_bytes()));
    args
}

fn set(key: &str, value: &[u8]) -> Args {
    vec![b"set".to_vec(), key.as_bytes().to_vec(), value.to_vec()]
}

fn get(server: &mut dyn Server, key: &str) -> Frame {
    server.pipeline(&[words(&format!("get {key}"))]).remove(0)
}

#[test]
fn each_server_continues_the_sketches_of_the_other() {
    let Some(server) = RedisServer::start() else { return };
    let database = Database::in_memory(Options::default()).expect("starts its threads");
    let (mut redis, mut ours) = (Connection::open(server.port), Session::new(database.handle()));
    // A sketch becomes dense at about 1,700 elements.
    for count in [0, 1, 100, 1000, 3000, 50_000] {
        let create = [
            words("del a b"),
            pfadd("a", 0..count),
            words("pexpireat a 4000000000000"),
            words("pfcount a"),
        ];
        assert_eq!(ours.pipeline(&create), redis.pipeline(&create), "{count} elements");
        let (from_redis, from_ours) = (get(&mut redis, "a"), get(&mut ours, "a"));
        redis.pipeline(&[set("b", from_ours.text())]);
        ours.pipeline(&[set("b", from_redis.text())]);
        let extend = [
            words("pfcount b"),
            pfadd("b", 0..count),
            pfadd("b", count..count + 50),
            words("pfcount a b missing"),
            words("pfmerge a b missing"),
            words("pfcount a"),
            words("pexpiretime a"),
        ];
        assert_eq!(ours.pipeline(&extend), redis.pipeline(&extend), "{count} elements");
    }
}

#[test]
fn invalid_sketches_get_the_errors_of_redis() {
    let Some(server) = RedisServer::start() else { return };
    let database = Database::in_memory(Options::default()).expect("starts its threads");
    let (mut redis, mut ours) = (Connection::open(server.port), Session::new(database.handle()));
    let sketch = |encoding: u8, body: &[u8]| [&b"HYLL"[..], &[encoding][..], &[0; 10][..], &[0x80][..], body].concat();
    for value in [
        b"HYLL".to_vec(),
        sketch(0, b"short"),
        sketch(2, b"\x7f\xff"),
        sketch(1, b""),
        sketch(1, b"\x7f\xfe"),
        sketch(1, b"\x7f\xff\x00"),
    ] {
        let requests = [set("a", &value), words("pfcount a"), words("pfmerge b a"), words("exists b")];
        assert_eq!(
            ours.pipeline(&requests),
            redis.pipeline(&requests),
            "{}",
            value.escape_ascii()
        );
    }
}
