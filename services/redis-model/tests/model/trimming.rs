//! Compares the approximate trimming of streams with real Redis. The two remove different numbers of entries, so this checks what
//! `~` promises: it keeps the newest entries, obeys `LIMIT`, and does not fall behind Redis.

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use redis_model::{Database, Options};

use crate::differential::{self, Args, Connection, Frame, RedisServer, Server, words};
use crate::session::Session;

/// How many more entries than Redis a pool may keep.
const SURPLUS_MAX: u64 = 99;
const ENTRIES: u64 = 600;

/// A producer that caps its stream. Its entries have the IDs 1, 2 and so on.
#[derive(Debug)]
struct Producer {
    kept: u64,
    limit: Option<u64>,
    is_by_id: bool,
    /// Redis has fewer entries in a node if they are large.
    entry_bytes: usize,
    /// The entries that it adds between two trims.
    burst: u64,
    uses_xtrim: bool,
}

impl Producer {
    fn draw(random: &mut SmallRng) -> Producer {
        let limits = [None, Some(0), Some(1), Some(20), Some(50), Some(100), Some(150), Some(190)];
        let limit = *limits.choose(random).expect("has items");
        Producer {
            kept: random.random_range(0..150),
            limit,
            is_by_id: random.random(),
            entry_bytes: *[1, 300, 300, 5000].choose(random).expect("has items"),
            burst: random.random_range(1..=limit.filter(|limit| *limit > 0).unwrap_or(200)),
            uses_xtrim: random.random(),
        }
    }

    /// Returns the requests that add the burst that ends with `last`, trim, and read the length.
    fn requests(&self, last: u64) -> Vec<Args> {
        let threshold = if self.is_by_id {
            format!("minid ~ {}", (last + 1).saturating_sub(self.kept))
        } else {
            format!("maxlen ~ {}", self.kept)
        };
        let cap = threshold + &self.limit.map(|limit| format!(" limit {limit}")).unwrap_or_default();
        let body = "x".repeat(self.entry_bytes);
        let mut lines = Vec::from_iter((last + 1 - self.burst..last).map(|id| format!("xadd s {id} f {body}")));
        if self.uses_xtrim {
            lines.extend([format!("xadd s {last} f {body}"), format!("xtrim s {cap}")]);
        } else {
            lines.push(format!("xadd s {cap} {last} f {body}"));
        }
        lines.push("xlen s".into());
        lines.iter().map(|line| words(line)).collect()
    }

    /// Runs one burst on a stream of `len` entries. Checks the rules that hold for both servers, and returns the new length.
    fn run(&self, server: &mut dyn Server, last: u64, len: u64) -> u64 {
        let reply = server.pipeline(&self.requests(last)).pop().expect("has a reply");
        let left: u64 = String::from_utf8_lossy(reply.text()).parse().expect("is a length");
        let removed = len + self.burst - left;
        assert!(left >= self.kept.min(last), "{self:?} kept {left} of {last}");
        assert!(
            self.limit.is_none_or(|limit| limit == 0 || removed <= limit),
            "{self:?} removed {removed}"
        );
        let gone = server.pipeline(&[words(&format!("xrange s - {}", last - left))]);
        assert_eq!(gone, [Frame::List('*', Vec::new())], "{self:?} removed newer entries");
        left
    }
}

#[test]
fn approximate_trimming_keeps_up_with_redis() {
    let Some(server) = RedisServer::start() else { return };
    let database = Database::in_memory(Options::default()).expect("starts its threads");
    let (mut redis, mut ours) = (Connection::open(server.port), Session::new(database.handle()));
    for seed in differential::seeds(0..24) {
        let producer = Producer::draw(&mut SmallRng::seed_from_u64(seed));
        redis.pipeline(&[words("del s")]);
        ours.pipeline(&[words("del s")]);
        let (mut in_redis, mut in_ours) = (0, 0);
        for last in (producer.burst..=ENTRIES).step_by(producer.burst as usize) {
            (in_redis, in_ours) = (
                producer.run(&mut redis, last, in_redis),
                producer.run(&mut ours, last, in_ours),
            );
            assert!(
                in_ours <= in_redis + SURPLUS_MAX,
                "seed {seed}: {producer:?} leaves {in_ours} of {last} entries, and {in_redis} in Redis"
            );
        }
    }
}
