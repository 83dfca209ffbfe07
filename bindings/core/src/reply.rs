//! The results of calls.

use std::sync::Arc;

use bytes::Bytes;
use client::{Applied, ChangeBatch, Checksum, Entry, Pair, Swap, Ttl};

use crate::{CommitOutcome, Failure, Lease, Raw, Txn, Txns, Watch};

pub type Outcome = Result<Reply, Failure>;

/// A successful result. Each method documents which variant it returns.
pub enum Reply {
    /// Success without a value.
    Done,
    /// The value, if the key exists.
    Value(Option<Bytes>),
    /// Pairs in key order.
    Pairs(Vec<Pair>),
    /// The next pairs of a scan. An empty page ends the scan.
    Page(Vec<Pair>),
    /// Entries in key order, or the next entries of a scan. An empty page ends the scan.
    Entries(Vec<Entry>),
    Applied(Applied),
    /// The outcome of a commit that was undetermined.
    Settled(CommitOutcome),
    Swap(Swap),
    /// The remaining TTL, if the key exists.
    Ttl(Option<Ttl>),
    Checksum(Checksum),
    /// A timestamp or a time. `None` for the commit of a transaction that wrote nothing, and for the stale time of a primary.
    Ts(Option<u64>),
    Count(u64),
    Flag(bool),
    Lease(Lease),
    Raw(Raw),
    Txns(Txns),
    Txn(Txn),
    Watch(Watch),
    /// The next changes of a watch.
    Batch(Arc<ChangeBatch>),
}

/// Returns the remaining seconds, or `None` if the key never expires.
pub fn ttl_seconds(ttl: Ttl) -> Option<u64> {
    match ttl {
        Ttl::Forever => None,
        Ttl::Left(left) => Some(left.as_secs()),
    }
}
