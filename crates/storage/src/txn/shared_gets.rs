//! [`SharedGets`]: serves several gets of one region from one snapshot.
//!
//! # Problem
//!
//! A get cannot use just any recent snapshot. An async commit or 1PC removes its in-memory lock once its write is applied. A get
//! that checks for locks after that, and reads a snapshot from before it, would see neither the lock nor the write.
//!
//! ```text
//! prewrite k by 1PC    locks k in memory, and will commit at 31
//! snapshot for get a   does not show k
//! the write applies    the lock is removed
//! get k at 40          finds no lock, and misses the commit at 31 in that snapshot
//! ```
//!
//! # Rule
//!
//! All gets of a group raise `max_ts` and check the in-memory locks first. The snapshot is taken after the last check, and no get
//! can join the group later.
//!
//! # Why it is safe
//!
//! Each get takes the three steps of a [read](super::read) in their order. The argument in [`txn::concurrency`] needs only that
//! order, and allows any delay between the steps. So the steps of other gets may come in between:
//!
//! - A lock that entered the table after a get's check commits above the get's timestamp, which was already in `max_ts`.
//! - A lock that was in the table at the check was seen.
//! - A lock that had left the table was applied before the check, and thus before the snapshot.
//!
//! Every get arrived before the snapshot, so that has all writes that were acknowledged before any of them was sent. Flashbacks,
//! safe points, breaks and claims are checked after the snapshot, for each get's own key and timestamp.
//!
//! A group neither waits nor reports errors. A get that would do either gets no result, and runs again through [`Txn::get`]. Its
//! attempt has at most raised `max_ts`, as that does too.

use base::runtime;
use engine::kv::{self, ReadMark, SnapshotRef};
use limits::ResponseQuota;
use txn::Key;
use txn::mvcc::{Found, ReadOptions, ReadStats};

use super::Txn;
use super::expiry::may_have_expired;
use super::read::{range_of, read_key};
use crate::call::Call;
use crate::offload::Attempts;

/// A snapshot, and the gets that may read it.
pub struct SharedGets<'a> {
    txn: &'a Txn,
    ctx: kv::Context,
    mark: ReadMark,
    snapshot: SnapshotRef,
    /// `None` for a get that must run alone.
    gets: Vec<Option<(Key, ReadOptions)>>,
    attempts: Attempts,
}

impl Txn {
    /// Takes one snapshot for `gets`, each given by its key and options. Returns `None` unless that is possible without a wait.
    pub fn share_snapshot<'k>(&self, call: &Call, gets: impl Iterator<Item = (&'k [u8], ReadOptions)>) -> Option<SharedGets<'_>> {
        let keys = self
            .keys(call)
            .ok()
            .filter(|_| !call.stale && !self.shell.is_deleting_range())?;
        let check = |(key, mut options): (&'k [u8], ReadOptions)| {
            let key = keys.key(key).ok()?;
            let may_read = self.try_record_read(options.ts) && self.concurrency.check_key(&key, &options).is_ok();
            options.cutoff = self.cutoff(options.ts, call.now);
            may_read.then_some((key, options))
        };
        let (gets, mark) = (gets.map(check).collect(), self.mark_read());
        let snapshot = self.kv.local_snapshot(&call.ctx, runtime::now())?;
        Some(SharedGets {
            txn: self,
            ctx: call.ctx.clone(),
            mark,
            snapshot,
            gets,
            attempts: Attempts::default(),
        })
    }
}

impl SharedGets<'_> {
    /// Returns the result of the get at `index` and what it has read, or `None` if it must run alone.
    pub fn get(&mut self, index: usize) -> Option<(Option<Found>, ReadStats)> {
        let ((key, options), snapshot) = (self.gets[index].as_ref()?, &*self.snapshot);
        self.txn.check_view(snapshot, options.ts, || vec![range_of(key)]).ok()?;
        self.txn
            .check_open(&self.ctx, self.mark, options.ts, || vec![range_of(key)])
            .ok()?;
        if self.txn.may_prevent_read(options.ts) {
            return None;
        }
        let (found, stats) = self.attempts.run(|| read_key(snapshot, key, options))?.ok()?;
        if may_have_expired(found.as_ref(), options) {
            return None;
        }
        let bytes = found.as_ref().map_or(0, |found| found.value.len());
        ResponseQuota::default().take(bytes).ok()?;
        Some((found, stats))
    }
}

#[cfg(test)]
mod tests;
