//! What the data model requires of a cluster. All calls block, so only the executor's threads make them.

pub(crate) mod cluster;
mod gather;
pub(crate) mod memory;
pub(crate) mod stalls;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use client::{Isolation, KeyRange};

use crate::clock::Clock;
use crate::error::Abort;
use crate::layout::{Direction, Span};

/// A key and its value.
pub(crate) type Pair = (Bytes, Bytes);

/// Records by key. `None` is a record that does not exist, or is to be deleted.
pub(crate) type RecordMap = BTreeMap<Bytes, Option<Bytes>>;

/// Transactional records, and the raw records that [`migrate`](crate::migrate) converts.
pub(crate) trait Storage: Send + Sync {
    /// Begins a transaction. It is optimistic if `locks` is empty. Otherwise it waits for those keys and locks them.
    /// The clock is set afterwards. It may read the records of `first_keys` ahead, in the request that takes its snapshot.
    fn begin(&self, locks: &BTreeSet<Bytes>, isolation: Isolation, first_keys: &[Bytes]) -> Result<Box<dyn Transaction>, Abort>;

    fn clock(&self) -> &Clock;

    /// Compares the clock with the cluster's, and corrects it.
    fn set_clock(&self) -> Result<(), Abort>;

    /// Reads the latest version of each record that exists. The records need not be consistent with each other.
    fn latest(&self, keys: Vec<Bytes>) -> Result<Vec<Pair>, Abort>;

    /// Returns the first raw records of `range`, like [`Transaction::scan`].
    fn raw_scan(&self, range: KeyRange, limit: usize) -> Result<(Vec<Pair>, bool), Abort>;

    /// Deletes each raw record that still has the given value.
    fn raw_remove(&self, records: Vec<Pair>) -> Result<(), Abort>;
}

/// A snapshot that can commit writes. Dropping it rolls it back.
pub(crate) trait Transaction {
    /// Returns a number that no other transaction has.
    fn id(&self) -> u64;

    /// Returns true if it began with [`Isolation::Serializable`].
    fn is_serializable(&self) -> bool;

    /// Returns the records that exist, in any order.
    fn get(&mut self, keys: Vec<Bytes>) -> Result<Vec<Pair>, Abort>;

    /// Returns the first `limit` records of `span`, or fewer if they are large. The flag is true if no more follow.
    fn scan(&mut self, span: &Span, direction: Direction, limit: usize) -> Result<(Vec<Pair>, bool), Abort>;

    /// Runs a forward [`Transaction::scan`] of each span with its limit, all at once.
    fn scan_each(&mut self, spans: &[(Span, usize)]) -> Result<Vec<(Vec<Pair>, bool)>, Abort>;

    /// Like a forward [`Transaction::scan`], but leaves the values empty.
    fn scan_keys(&mut self, span: &Span, limit: usize) -> Result<(Vec<Pair>, bool), Abort>;

    /// Makes the commit conflict if a scan of one of `spans` would then find other records. They are disjoint and in order. The
    /// transaction must be serializable, and validates no other read.
    fn validate(&mut self, spans: Vec<Span>) -> Result<(), Abort>;

    /// Lets the commit use the space that a store keeps in reserve for removing data.
    fn allow_almost_full(&mut self);

    /// Applies `writes` atomically, provided that the records in `reads` still have the values that this transaction read.
    fn commit(self: Box<Self>, reads: RecordMap, writes: RecordMap) -> Result<(), Abort>;
}
