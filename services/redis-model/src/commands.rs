//! The commands, as functions from a [`Context`] and the arguments to a reply. `table` lists them.
//!
//! `args[0]` is the command's name, and the arity is already checked. Each function validates its arguments in the same order as
//! Redis 7.0, so that a command with several faults gets the same error. It writes nothing before that.

mod args;
mod bitfield;
mod bits;
mod hash;
mod hyperloglog;
mod keys;
mod lcs;
mod list;
mod long_double;
pub(crate) mod members;
mod misc;
mod object;
mod random;
mod rdb;
mod scan;
mod set;
mod sort;
mod stream;
mod string;
pub(crate) mod table;
mod zset;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

pub(crate) use self::args::is;
pub use self::args::parse_integer;
pub(crate) use self::keys::flushed_databases;
pub use self::rdb::fuzz_payload;
pub(crate) use self::stream::id::StreamId;
pub(crate) use self::stream::{block_option, stream_options};
use crate::command::{Command, Keys};
use crate::context::Context;
use crate::layout::{Direction, Stamp};
use crate::value::{Kind, Value};

/// The element records that the jobs of a batch are likely to read. They are read in one round trip before the jobs run.
#[derive(Default)]
pub(crate) struct Prefetch {
    pub records: Vec<Bytes>,
    /// The number of pops so far from the left (true) or right of each list.
    pops: BTreeMap<(Stamp, bool), u64>,
}

impl Prefetch {
    /// Adds the records of a common command whose key is a large collection.
    pub fn add(&mut self, cx: &Context<'_>, command: &Command) {
        let (name, args) = (command.spec().name, command.args());
        if let Some((value, members)) = looked_up_members(cx, command) {
            if !name.ends_with("score") {
                self.records
                    .extend(value.record_keys(cx, value.rank_root().into_iter().chain(value.page_directory())));
            }
            return self
                .records
                .extend(value.record_keys(cx, members.map(|member| members::subkey(member))));
        }
        if !matches!(
            name,
            "lpop" | "rpop" | "blpop" | "brpop" | "rpoplpush" | "brpoplpush" | "lmove" | "blmove"
        ) {
            return;
        }
        let Some((value, id)) = large_collection(cx, command, Kind::List) else {
            return;
        };
        let is_left = if name.ends_with("move") {
            is(&args[3], "left")
        } else {
            name.ends_with("lpop")
        };
        let pops = self.pops.entry((id, is_left)).or_default();
        if *pops < value.len {
            let direction = if is_left { Direction::Forward } else { Direction::Backward };
            self.records
                .extend(value.record_keys(cx, [list::subkey_from(value, direction, *pops)]));
            *pops += 1;
        }
    }
}

/// Returns the large collection in which `command` looks up members, if its head is cached, and the names of those members.
pub(crate) fn looked_up_members<'v, 'c>(
    cx: &'v Context<'_>,
    command: &'c Command,
) -> Option<(&'v Value, impl Iterator<Item = &'c Bytes> + use<'c>)> {
    let args = command.args();
    // The type, and the position and spacing of the members among the arguments.
    let (kind, start, step) = match command.spec().name {
        "hset" | "hmset" | "hsetnx" | "hincrby" | "hincrbyfloat" => (Kind::Hash, 2, 2),
        "hget" | "hmget" | "hdel" | "hexists" | "hstrlen" => (Kind::Hash, 2, 1),
        "sadd" | "srem" | "sismember" | "smismember" => (Kind::Set, 2, 1),
        "zadd" | "zincrby" => (Kind::SortedSet, 3 + args.len() % 2, 2),
        "zrem" | "zscore" | "zmscore" | "zrank" | "zrevrank" | "geopos" | "geohash" | "geodist" => (Kind::SortedSet, 2, 1),
        "geoadd" => (Kind::SortedSet, 4 + (args.len() - 2) % 3, 3),
        _ => return None,
    };
    Some((large_collection(cx, command, kind)?.0, args.iter().skip(start).step_by(step)))
}

/// Returns the cached value of a command's first key, and its ID, if it has element records and the type `kind`.
fn large_collection<'v>(cx: &'v Context<'_>, command: &Command, kind: Kind) -> Option<(&'v Value, Stamp)> {
    let value = cx.cached(&cx.layout().head(command.db, &command.args()[1]))?;
    Some((value, value.external_id().filter(|_| value.kind == kind)?))
}

/// Returns how long a blocking command waits, or `None` if it has no limit. An invalid timeout fails when the command runs.
pub(crate) fn blocking_timeout(command: &Command) -> Option<Duration> {
    let args = command.args();
    let millis = match command.spec().keys {
        Keys::Streams => parse_integer(block_option(args)?)?,
        Keys::Counted(_) => args::timeout_ms(&args[1]).ok()?,
        _ => args::timeout_ms(args.last()?).ok()?,
    };
    (millis > 0).then(|| Duration::from_millis(millis as u64))
}
