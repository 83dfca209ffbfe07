//! Validates the reads of a serializable transaction, and the guards of any, at the commit timestamp.
//!
//! **Problem.** A prewrite protects only the keys that it locks. Locks on keys that are only read would need a write grant, would
//! block other readers' commits, and could not cover the gaps of a range.
//!
//! **Rule.** The client prewrites, takes the commit timestamp, and reads again at that timestamp, bypassing its own locks. A range
//! is unchanged if it has as many pairs as before, and none is newer than the snapshot. If a reader pushes the commit to a later
//! timestamp, the client validates again.
//!
//! **Why it is safe.** A read at a timestamp is final: it waits for the transactions that may commit below, and later ones commit
//! above. A pair that is older than the snapshot and still visible was visible in the snapshot, because an expired value never
//! returns. So the pairs are a subset of the earlier ones, and equal counts make them the same.
//!
//! Two validators would push each other for ever, and could wait for each other for ever. So a validator never pushes, waits only
//! for younger transactions, and aborts when an older one blocks it. A prewrite waits in the same direction.
//!
//! **Example.** Transactions 10 and 11 both read `a` and `b`. Then 10 prewrites `a`, and 11 prewrites `b`. Each validation meets
//! the other's lock: 10 waits, 11 aborts, and 10 commits. Under snapshot isolation, both would commit.

use std::sync::Arc;

use base::apply::Condition;
use base::{Ts, runtime};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};

use super::reads::{Seen, Validation, find};
use super::{Core, Snapshot};
use crate::call::Call;
use crate::keys::KeyRange;
use crate::scan::{Cursor, ScanOptions};
use crate::{Error, ErrorCode};

/// The ranges that are read at the same time.
const AT_ONCE: usize = 16;
/// Keys are read one page at a time, because their values come with them.
const PAGE_KEYS: usize = 1024;

struct Validator<'a> {
    core: &'a Core,
    validation: &'a Validation,
    start_ts: Ts,
    /// At the commit timestamp.
    snapshot: Snapshot,
}

impl Validation {
    /// Returns true if it can take several pages, and so outlast the deadline of the commit.
    pub fn is_paged(&self) -> bool {
        !self.ranges.is_empty() || self.keys.len() > PAGE_KEYS
    }
}

impl Core {
    /// Fails unless `validation` holds at `commit_ts`, apart from the locks of the transaction `start_ts`.
    /// Each page has its own deadline.
    pub(super) async fn validate(
        self: &Arc<Self>,
        call: &Call,
        validation: &Validation,
        start_ts: Ts,
        commit_ts: Ts,
    ) -> Result<(), Error> {
        let validator = Validator {
            core: self,
            validation,
            start_ts,
            snapshot: Snapshot::new(self.clone(), commit_ts, call.left()).validating(start_ts),
        };
        let starts = validation.ranges.iter().map(|(range, _)| &range.start).collect();
        self.router.load_keys(call, starts).await?;
        let part = || call.part(&self.router.jitter);
        let ranges = stream::iter(validation.ranges.clone()).map(|(range, pairs)| validator.check_range(part(), range, pairs));
        let ranges = ranges.buffer_unordered(AT_ONCE).try_collect::<()>();
        futures::future::try_join(validator.check_keys(part()), ranges)
            .await
            .map(drop)
    }

    /// Returns the error for a wire key whose value was replaced, was deleted or had expired at `ts`.
    pub(super) fn stale_read(&self, start_ts: Ts, key: &Bytes, ts: Ts) -> Error {
        Error::WriteConflict {
            start_ts,
            conflict_ts: Ts(0),
            conflict_commit_ts: ts,
            key: self.router.form.user(key).unwrap_or_default(),
        }
    }
}

impl Validator<'_> {
    async fn check_keys(&self, mut call: Call) -> Result<(), Error> {
        let mut pages = self.validation.keys.chunks(PAGE_KEYS);
        let first = pages.next().unwrap_or_default();
        self.check_page(&mut call, first, &self.validation.guards).await?;
        for page in pages {
            call.renew();
            self.check_page(&mut call, page, &[]).await?;
        }
        Ok(())
    }

    async fn check_page(&self, call: &mut Call, keys: &[(Bytes, Seen)], guards: &[(Bytes, Condition)]) -> Result<(), Error> {
        let read_ts = self.validation.read_ts;
        let all = keys
            .iter()
            .map(|(key, _)| key)
            .chain(guards.iter().map(|(key, _)| key))
            .cloned()
            .collect();
        let pairs = self.snapshot.batch_get_wire(call, all).await?;
        for (index, (key, condition)) in guards.iter().enumerate() {
            if !condition.holds(find(&pairs, key).map(|pair| (&pair.value[..], Ts(pair.commit_ts)))) {
                runtime::reach("guard_failed");
                let message = format!("guard {index} does not hold at the commit, so nothing was written");
                return Err(Error::refused(ErrorCode::GuardFailed, message));
            }
        }
        for (key, seen) in keys {
            let is_unchanged = match (seen, find(&pairs, key)) {
                (Seen::Absent, found) => found.is_none(),
                (Seen::Exists, found) => found.is_some(),
                (Seen::Value | Seen::LargeValue, found) => found.is_some_and(|pair| pair.commit_ts <= read_ts.0),
            };
            if !is_unchanged {
                return Err(self.conflict(key));
            }
        }
        Ok(())
    }

    async fn check_range(&self, mut call: Call, range: KeyRange, expected: usize) -> Result<(), Error> {
        let options = ScanOptions {
            keys_only: true,
            ..ScanOptions::default()
        };
        let (mut cursor, mut pairs) = (Cursor::new(range.clone(), options), 0);
        while !cursor.is_done() {
            call.renew();
            let page = self.snapshot.page_wire(&mut call, &mut cursor).await?;
            if let Some(newer) = page.iter().find(|pair| pair.commit_ts > self.validation.read_ts.0) {
                return Err(self.conflict(&newer.key));
            }
            pairs += page.len();
        }
        // The missing key is not known.
        if pairs == expected {
            Ok(())
        } else {
            Err(self.conflict(&range.start))
        }
    }

    fn conflict(&self, key: &Bytes) -> Error {
        runtime::reach("read_invalidated");
        self.core.stale_read(self.start_ts, key, self.snapshot.ts())
    }
}
