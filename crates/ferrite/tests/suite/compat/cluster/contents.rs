//! The keys and values in the fixtures of clusters. Stored fixtures depend on these functions, so they never change.
//!
//! Each prefix has the same raw and transactional keys, with different values. Round 0 puts all of them, and each later round
//! overwrites or deletes half.

use bytes::Bytes;
use client::{KeyRange, Pair, ScanOptions, TxnOptions};
use futures::TryStreamExt;

use super::*;

/// The lagging follower gets the later round of these keys from the Raft log.
pub const ENTRIES: &str = "entries/";
/// The unfinished restore has written the transactional keys of round 0, and its increment has round 1.
pub const RESTORED: &str = "restored/";
/// The lagging follower needs a Raft snapshot of these keys.
pub const SNAPSHOT: &str = "snapshot/";
/// The standby has reached round 1, and its source round 2.
pub const STANDBY: &str = "standby/";
/// These rounds truncate the Raft log of `small.toml`.
pub const SNAPSHOT_ROUNDS: usize = 40;
/// A transactional key that expires in the year 2128, from release 0.4.0 on.
pub const EXPIRING: (&str, &str, u64) = ("entries/expiring", "in a century", 5_000_000_000);

const KEYS: usize = 12;

/// What a cluster should hold.
#[derive(Default)]
pub struct Contents {
    pub raw: BTreeMap<Bytes, Bytes>,
    pub txn: BTreeMap<Bytes, Bytes>,
}

impl Contents {
    pub fn add(&mut self, prefix: &str, rounds: impl IntoIterator<Item = usize>) {
        for round in rounds {
            for (kind, pairs) in [("raw", &mut self.raw), ("txn", &mut self.txn)] {
                for (key, value) in changes(kind, prefix, round) {
                    match value {
                        Some(value) => pairs.insert(key, value),
                        None => pairs.remove(&key),
                    };
                }
            }
        }
    }

    /// Compares the contents with all keys of `cluster` that start with `prefix`.
    pub async fn must_be_in(&self, cluster: &Cluster, prefix: &str) {
        let (raw, txn) = connect(cluster, Api::V1).await;
        let snapshot = txn.snapshot(txn.timestamp().await.unwrap());
        let range = || KeyRange::prefix(prefix.to_owned());
        for (kind, scan, expected) in [
            ("raw", raw.scan(range(), ScanOptions::default()), &self.raw),
            ("txn", snapshot.scan(range(), ScanOptions::default()), &self.txn),
        ] {
            let pairs: Vec<Pair> = scan.try_collect().await.unwrap();
            let found = BTreeMap::from_iter(pairs);
            let mut keys = expected.keys().chain(found.keys());
            let differing = keys.find(|key| key.starts_with(prefix.as_bytes()) && found.get(*key) != expected.get(*key));
            assert_eq!(differing, None, "a {kind} key differs");
        }
    }
}

/// Writes one round: each raw key by itself, and the others in one transaction.
pub async fn write((raw, txn): &(RawClient, TxnClient), prefix: &str, round: usize) {
    for (key, value) in changes("raw", prefix, round) {
        match value {
            Some(value) => raw.put(key, value).await.unwrap(),
            None => raw.delete(key).await.unwrap(),
        }
    }
    let options = TxnOptions {
        pessimistic: round % 2 == 1,
        ..TxnOptions::default()
    };
    txn.write(changes("txn", prefix, round).collect(), options).await.unwrap();
    txn.settled().await;
}

/// Short values are stored in commit records, and the longest make a Raft entry large enough to be compressed.
fn changes(kind: &str, prefix: &str, round: usize) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
    let change = move |n: usize| {
        let value = format!("{kind} {prefix}{n} {round};").repeat([1, 20, 130][n % 3]);
        let is_deleted = round > 0 && (n + round).is_multiple_of(5);
        (format!("{prefix}{n:02}").into(), (!is_deleted).then(|| value.into()))
    };
    (0..KEYS)
        .filter(move |n| round == 0 || (n + round).is_multiple_of(2))
        .map(change)
}
