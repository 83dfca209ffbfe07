//! Validates the reads of a serializable transaction, and the guards of any, at the commit timestamp.
//!
//! **Problem.** A prewrite protects only the keys that it locks. Locks on keys that are only read would need a write grant, would
//! block other readers' commits, and could not cover the gaps of a range.
//!
//! **Rule.** The client prewrites, takes the commit timestamp, and reads again at that timestamp, bypassing its own locks. A range
//! is unchanged if it has as many pairs as before, and none is newer than the snapshot. If a reader pushes the commit to a later
//! timestamp, the client validates again. It then only asks each region whether its part of a range has changed in between.
//! The renewal of a lease is no change, and a break in history since the snapshot fails the reads.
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

use std::collections::BTreeSet;
use std::sync::Arc;

use base::apply::Condition;
use base::lease::is_renewal;
use base::{Ts, runtime};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use proto::kvrpcpb::KvPair;

use super::reads::{Seen, Validation, find};
use super::{Core, Snapshot};
use crate::call::Call;
use crate::keys::{KeyRange, min_end};
use crate::scan::{Cursor, ScanOptions};
use crate::{Error, ErrorCode};

/// The parts of ranges that are read at the same time.
const AT_ONCE: usize = 64;
/// Keys are read one page at a time, because their values come with them.
const PAGE_KEYS: usize = 1024;
/// Keys that may be leases are read in small pages, because they may have large values instead.
const RENEWALS_AT_ONCE: usize = 16;

/// What a successful validation has found in its ranges.
#[derive(Default)]
pub(super) struct Validated {
    /// Zero before the first validation.
    ts: Ts,
    parts: Vec<Part>,
}

/// The part of a range in one region.
struct Part {
    /// The position in [`Validation::ranges`].
    index: usize,
    range: KeyRange,
    pairs: usize,
    /// No pair expires at a timestamp with an earlier physical time. Zero until the part is read.
    stable_until_ms: u64,
}

struct Validator<'a> {
    core: &'a Arc<Core>,
    validation: &'a Validation,
    start_ts: Ts,
    /// At the commit timestamp.
    snapshot: Snapshot,
    /// The timestamp of the previous validation, if the stores can look for changes since then.
    previous_ts: Option<Ts>,
}

impl Validation {
    /// Returns true if it can take several pages, and so outlast the deadline of the commit.
    pub fn is_paged(&self) -> bool {
        !self.ranges.is_empty() || self.keys.len() > PAGE_KEYS
    }
}

impl Part {
    fn cursor(&self) -> Cursor {
        let options = ScanOptions {
            keys_only: true,
            ..ScanOptions::default()
        };
        Cursor::new(self.range.clone(), options)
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
        self.validate_after(call, validation, &mut Validated::default(), start_ts, commit_ts)
            .await
    }

    /// Like [`Core::validate`], but builds on what the `previous` validation has found, and replaces that.
    pub(super) async fn validate_after(
        self: &Arc<Self>,
        call: &Call,
        validation: &Validation,
        previous: &mut Validated,
        start_ts: Ts,
        commit_ts: Ts,
    ) -> Result<(), Error> {
        let fork = || call.part(&self.router.jitter);
        let Validated { ts, mut parts } = std::mem::take(previous);
        let mut previous_ts = None;
        if parts.is_empty() {
            parts = self.split_ranges(fork(), validation).await?;
        } else {
            previous_ts = Some(ts);
        }
        let snapshot = Snapshot::new(self.clone(), commit_ts, call.left()).validating(start_ts);
        let validator = Validator {
            core: self,
            validation,
            start_ts,
            snapshot: snapshot.with_history_since(validation.read_ts),
            previous_ts,
        };
        let parts = stream::iter(parts).map(|part| validator.check_part(fork(), part));
        let parts = parts.buffer_unordered(AT_ONCE).try_collect::<Vec<Part>>();
        let ((), parts) = futures::future::try_join(validator.check_keys(fork()), parts).await?;
        validator.check_counts(&parts)?;
        *previous = Validated { ts: commit_ts, parts };
        Ok(())
    }

    /// Cuts the ranges at the known region boundaries. An outdated one costs only a request.
    async fn split_ranges(&self, mut call: Call, validation: &Validation) -> Result<Vec<Part>, Error> {
        let (router, mut parts) = (&self.router, Vec::new());
        let starts = validation.ranges.iter().map(|(range, _)| &range.start).collect();
        router.load_keys(&call, starts).await?;
        for (index, (range, _)) in validation.ranges.iter().enumerate() {
            let mut rest = range.clone();
            while !rest.is_empty() {
                call.renew();
                let region = router.first_region(&mut call, &router.form.boundaries(&rest)).await?;
                let end = min_end(&rest.end, &router.wire_of_boundary(region.end())?);
                parts.push(Part {
                    index,
                    range: KeyRange::new(&rest.start, &end),
                    pairs: 0,
                    stable_until_ms: 0,
                });
                if end == rest.end {
                    break;
                }
                rest.start = end;
            }
        }
        Ok(parts)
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
        let mut newer = BTreeSet::new();
        for (key, seen) in keys {
            match (seen, find(&pairs, key)) {
                (Seen::Absent, None) | (Seen::Exists, Some(_)) => {}
                (Seen::Value | Seen::LargeValue, Some(pair)) => self.check_version(pair, &mut newer)?,
                (Seen::Absent, Some(_)) | (_, None) => return Err(self.conflict(key)),
            }
        }
        self.check_renewals(call, newer).await
    }

    /// Fails if `pair` is newer than the snapshot. If it may be a lease, adds it to `newer` instead.
    fn check_version(&self, pair: &KvPair, newer: &mut BTreeSet<Bytes>) -> Result<(), Error> {
        if pair.commit_ts > self.validation.read_ts.0 {
            if pair.ferrite_expires_at == 0 {
                return Err(self.conflict(&pair.key));
            }
            newer.insert(pair.key.clone());
        }
        Ok(())
    }

    /// Fails unless all keys that are `newer` than the snapshot are leases that were renewed.
    async fn check_renewals(&self, call: &mut Call, newer: BTreeSet<Bytes>) -> Result<(), Error> {
        for keys in Vec::from_iter(newer).chunks(RENEWALS_AT_ONCE) {
            call.renew();
            let earlier = Snapshot::new(self.core.clone(), self.validation.read_ts, call.left()).validating(self.start_ts);
            let asked = BTreeSet::from_iter(keys.iter().cloned());
            let before = earlier.batch_get_wire(call, asked.clone()).await?;
            let after = self.snapshot.batch_get_wire(call, asked).await?;
            for key in keys {
                let pairs = find(&before, key).zip(find(&after, key));
                if !pairs.is_some_and(|(before, after)| is_renewal(&before.value, &after.value)) {
                    return Err(self.conflict(key));
                }
            }
        }
        Ok(())
    }

    /// Fails if a pair of `part` has changed, and counts them.
    async fn check_part(&self, mut call: Call, mut part: Part) -> Result<Part, Error> {
        if self.is_as_before(&mut call, &part).await? {
            runtime::reach("revalidated_by_changes");
            return Ok(part);
        }
        let mut cursor = part.cursor();
        (part.pairs, part.stable_until_ms) = (0, u64::MAX);
        while !cursor.is_done() {
            call.renew();
            let (page, mut newer) = (self.snapshot.page_wire(&mut call, &mut cursor).await?, BTreeSet::new());
            for pair in &page {
                self.check_version(pair, &mut newer)?;
                // The expiry is rounded up to seconds, and its clock is never ahead of the timestamps.
                if let Some(second) = pair.ferrite_expires_at.checked_sub(1) {
                    part.stable_until_ms = part.stable_until_ms.min(second.saturating_mul(1000));
                }
            }
            self.check_renewals(&mut call, newer).await?;
            part.pairs += page.len();
        }
        Ok(part)
    }

    /// Returns true if nothing in `part` was written or has expired since the previous validation. That takes one request.
    async fn is_as_before(&self, call: &mut Call, part: &Part) -> Result<bool, Error> {
        let is_stable = self.snapshot.ts().physical_ms() < part.stable_until_ms;
        let Some(previous_ts) = self.previous_ts.filter(|_| is_stable) else {
            return Ok(false);
        };
        let (snapshot, mut cursor) = (self.snapshot.rejecting_changes_since(previous_ts), part.cursor());
        while !cursor.is_done() {
            call.renew();
            match snapshot.page_wire(call, &mut cursor).await {
                Ok(_) => {}
                Err(Error::WriteConflict { .. }) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    fn check_counts(&self, parts: &[Part]) -> Result<(), Error> {
        let mut found = vec![0; self.validation.ranges.len()];
        parts.iter().for_each(|part| found[part.index] += part.pairs);
        match self
            .validation
            .ranges
            .iter()
            .zip(found)
            .find(|((_, expected), found)| expected != found)
        {
            // The missing key is not known.
            Some(((range, _), _)) => Err(self.conflict(&range.start)),
            None => Ok(()),
        }
    }

    fn conflict(&self, key: &Bytes) -> Error {
        runtime::reach("read_invalidated");
        self.core.stale_read(self.start_ts, key, self.snapshot.ts())
    }
}
