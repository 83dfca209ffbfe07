//! Moves values between real Redis and a database with `DUMP` and `RESTORE`, in both directions.

use redis_model::{Database, Options};

use crate::differential::{self, Args, Connection, Frame, RedisServer, Server, Version};
use crate::session::Session;

/// `RESTORE` rejects the payloads of a Redis with a newer RDB version, so values move only towards such a server.
const RDB_VERSION_MAX: u16 = 12;
const INTEGERS: &str = "0 127 128 -1 4095 -4096 30000 -8000000 2000000000 -9223372036854775808";

fn run(server: &mut dyn Server, lines: &[String]) -> Vec<Frame> {
    let requests: Vec<Args> = lines.iter().map(|line| differential::words(line)).collect();
    server.pipeline(&requests)
}

/// Returns the commands that create the key `k`, and one that reads it, for each encoding of Redis 7.0.
fn cases() -> Vec<(Vec<String>, &'static str)> {
    let many = |word: fn(usize) -> String| (0..600).map(word).collect::<Vec<_>>().join(" ");
    let texts = format!("a {} {} {}", "b".repeat(64), "c".repeat(200), "d".repeat(20_000));
    let mut stream: Vec<String> = (1..250)
        .map(|n| format!("xadd k {n}-{} f{} {n} g x", 300 - n, n / 90))
        .collect();
    stream.push(format!("xadd k 300-1 {texts}"));
    let groups = [
        "xgroup create k g 0",
        "xgroup create k idle $",
        "xreadgroup group g alice count 5 streams k >",
        "xreadgroup group g bob count 2 streams k >",
        "xgroup createconsumer k g carol",
        "xdel k 2-298 150-150",
    ];
    stream.extend(groups.map(str::to_owned));
    let (zrange, xinfo) = ("zrange k 0 -1 withscores", "xinfo stream k full count 0");
    let single = [
        ("set k -40000".to_owned(), "get k"),
        (format!("set k {}", "abc".repeat(30_000)), "get k"),
        (
            format!("rpush k {INTEGERS} {texts} {}", many(|n| format!("item{n}"))),
            "lrange k 0 -1",
        ),
        (format!("sadd k {INTEGERS}"), "smembers k"),
        (format!("sadd k {}", many(|n| format!("m{n}"))), "smembers k"),
        (format!("hset k {INTEGERS} f v"), "hgetall k"),
        (format!("hset k {}", many(|n| format!("f{n} {n}"))), "hgetall k"),
        ("zadd k 1 a 2.5 7 -inf c".to_owned(), zrange),
        (format!("zadd k {}", many(|n| format!("{n}.1 m{n}"))), zrange),
        ("xgroup create k g $ mkstream".to_owned(), xinfo),
    ];
    let single = single.into_iter().map(|(create, read)| (vec![create], read));
    single.chain([(stream, xinfo)]).collect()
}

fn rdb_version(redis: &mut dyn Server) -> u16 {
    let replies = run(redis, &["set k v", "dump k"].map(str::to_owned));
    let [low, high, ..] = *replies[1]
        .text()
        .last_chunk::<10>()
        .expect("ends with a version and a checksum");
    u16::from_le_bytes([low, high])
}

fn check_move(version: Version, from: &mut dyn Server, to: &mut dyn Server, create: &[String], read: &str) {
    run(from, &["del k".to_owned()]);
    run(from, create);
    let [payload, expected] = <[Frame; 2]>::try_from(run(from, &["dump k".to_owned(), read.to_owned()])).expect("two replies");
    let mut restore = differential::words("restore k 0 PAYLOAD replace");
    restore[3] = payload.text().to_vec();
    let read = differential::words(read);
    let found = to.pipeline(&[restore, read.clone()]);
    assert_eq!(found[0], Frame::Scalar('+', b"OK".to_vec()), "{:.40}", create[0]);
    assert!(
        version.is_equivalent(&read, &expected, &found[1]),
        "{:.40}\nsource: {expected:?}\ncopy: {:?}",
        create[0],
        found[1]
    );
}

#[test]
fn each_server_restores_the_dumps_of_the_other() {
    let Some(server) = RedisServer::start() else { return };
    let database = Database::in_memory(Options::default()).expect("starts its threads");
    let (mut redis, mut ours) = (Connection::open(server.port), Session::new(database.handle()));
    let (version, is_readable) = (Version::of(&mut redis), rdb_version(&mut redis) <= RDB_VERSION_MAX);
    for (create, read) in cases() {
        if is_readable {
            check_move(version, &mut redis, &mut ours, &create, read);
        }
        check_move(version, &mut ours, &mut redis, &create, read);
    }
}
