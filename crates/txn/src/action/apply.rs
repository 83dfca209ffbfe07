//! Atomic batches: evaluates a group of them in order, and writes commit records without locks, as 1PC does.
//!
//! # Problem
//!
//! An add is not idempotent, and a check that failed may hold later. A client that lost a response sends its batch again, and the
//! first attempt may arrive after the second. Every attempt must get the first result, on any leader.
//!
//! # Rule
//!
//! A batch that is evaluated leaves a record with its `start_ts` on its primary key, at its commit timestamp: a put or a delete
//! if it applied, and a rollback record if it failed. An attempt first searches the records since `start_ts`. If it finds one, it
//! derives the result from the versions around that timestamp, and writes nothing.
//!
//! # Why it is safe
//!
//! The record is data of the key, so it follows splits, merges and elections. The versions up to the commit timestamp are final:
//! no key of the batch had a lock that could add one, and later commits go above it. Only GC and a break in history remove
//! them, and an attempt from before either gets no result. A status check finds the commit record or else rolls the batch back,
//! so a client that stops repeating a batch can still learn its outcome.
//!
//! A *spare* `start_ts` can be many records old. The search for its record may stop early, and the batch is then outdated and
//! writes nothing. That is safe because a client marks only an attempt that no other precedes (RFC 52).
//!
//! # Example
//!
//! ```text
//! batch                         commit_ts   record of n          result
//! 10: add 1                     21          put 1, start_ts 10   1
//! 12: add 1 if n is absent      22          rollback, 12         the check fails: n is 1
//! 11: add 1                     23          put 2, start_ts 11   2
//! 10 and 12 again               unused      none                 1, and the check fails: n is 1
//! ```

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use base::Ts;
use base::apply::{decode_counter, encode_counter};
use bytes::Bytes;
use engine::kv::{self, FeedState, Range};

use super::Action;
use crate::apply::{Apply, Batch, Current, Update, UpdateOp, Verdict};
use crate::command::Output;
use crate::error::{Error, Result};
use crate::injected_bugs::{self, Bug};
use crate::key::Key;
use crate::lock::{Lock, LockKind, Locked};
use crate::write::{Write, WriteKind};

/// Once the failures of a group return this many bytes, a batch that would add another value is rejected as busy.
const RETURNED_BYTES_MAX: usize = 1 << 20;
/// The records that a group searches for its spare start timestamps: this many, and a few more for each batch.
const SPARE_SEARCH_RECORDS: usize = 256;
const SPARE_SEARCH_RECORDS_PER_BATCH: usize = 4;
const TOO_MANY_VALUES: &str = "too many failed batches return large values";

/// A put or a delete, with its commit timestamp.
type Version = (Ts, Write);

/// The counters of a batch that can apply, or why it fails.
type Evaluation = std::result::Result<Vec<i64>, Verdict>;

/// What a group knows about its keys.
struct Group<'a> {
    keys: BTreeMap<&'a Key, KeyState>,
    /// The batches that have ended, by primary key and `start_ts`.
    endings: BTreeMap<(&'a Key, Ts), Ending>,
    /// Set if a break in history may concern a batch.
    breaks: Option<FeedState>,
    /// The size of the values that were read for failures, and that the group holds until its write is applied.
    returned_bytes: usize,
}

struct KeyState {
    lock: Option<Lock>,
    /// The timestamp of the newest stored record, or zero.
    newest_record_ts: Ts,
    /// The newest version. One that the group has written or returned has its value inline, whatever its length.
    version: Option<Version>,
}

enum Ending {
    Committed(Ts),
    Failed(Ts),
    Known(Verdict),
}

impl Action<'_> {
    /// Returns the output of the first batch, and stores those of the others.
    pub(super) fn apply(&mut self, apply: &Apply) -> Result<Output> {
        let mut group = self.load_group(apply)?;
        let mut outputs = Vec::with_capacity(apply.batches().len());
        let mut unused = apply.first_commit_ts.0 + apply.batches().len() as u64;
        for (commit_ts, batch) in (apply.first_commit_ts.0..).map(Ts).zip(apply.batches()) {
            let spare = (batch.spare_count > 0).then_some(Ts(unused));
            if !injected_bugs::on(Bug::SpareIssuedTwice) {
                unused += u64::from(batch.spare_count);
            }
            outputs.push(match self.apply_batch(&mut group, batch, commit_ts) {
                Ok(verdict) => Ok(Output::Applied { verdict, spare }),
                Err(error) if concerns_one_batch(&error) => Err(error),
                Err(error) => return Err(error),
            });
        }
        self.writes_on_failure = true;
        self.followers = outputs.split_off(1);
        outputs.pop().expect("a group has a batch")
    }

    fn load_group<'a>(&mut self, apply: &'a Apply) -> Result<Group<'a>> {
        let mut group = Group {
            keys: BTreeMap::new(),
            endings: BTreeMap::new(),
            breaks: self
                .input
                .checks_breaks
                .then(|| self.input.snapshot.feed_state())
                .transpose()?,
            returned_bytes: 0,
        };
        for key in apply.keys() {
            if let Entry::Vacant(entry) = group.keys.entry(key) {
                let state = entry.insert(self.load_key(key, apply.first_commit_ts)?);
                self.keep(state.lock.as_ref().map_or(0, Lock::bytes))?;
            }
        }
        let mut candidates: BTreeMap<&Key, BTreeMap<Ts, bool>> = BTreeMap::new();
        for batch in apply.batches().iter().filter(|_| !injected_bugs::on(Bug::BatchAppliedTwice)) {
            if group.keys[batch.primary()].newest_record_ts >= batch.start_ts {
                let batches = candidates.entry(batch.primary()).or_default();
                *batches.entry(batch.start_ts).or_insert(true) &= batch.is_spare;
            }
        }
        for (primary, batches) in candidates {
            self.load_endings(&mut group, primary, batches)?;
        }
        Ok(group)
    }

    fn load_key(&self, key: &Key, first_commit_ts: Ts) -> Result<KeyState> {
        let newest = self.reader.record(key, Ts::MAX)?;
        let newest_record_ts = newest.as_ref().map_or(Ts(0), |(ts, _)| *ts);
        // An async commit or 1PC can compute a timestamp that PD has yet to issue. The scheduler retries with later ones.
        if newest_record_ts >= first_commit_ts {
            let reason = "a key has a record above the timestamps that PD has issued";
            let source = kv::Error::Busy { reason };
            return Err(Error::Region { proposed: false, source });
        }
        Ok(KeyState {
            lock: self.reader.lock(key)?,
            newest_record_ts,
            version: self.newest_version(key, newest.as_ref())?,
        })
    }

    /// Searches the records of `primary` for those of `batches`, in one pass. Each start timestamp says whether it is a spare.
    fn load_endings<'a>(&self, group: &mut Group<'a>, primary: &'a Key, mut batches: BTreeMap<Ts, bool>) -> Result<()> {
        let mut versions = self.reader.versions(primary, Ts::MAX)?;
        let (mut searched, searched_max) = (0, SPARE_SEARCH_RECORDS + SPARE_SEARCH_RECORDS_PER_BATCH * batches.len());
        while let Some((ts, write)) = versions.next()?
            && batches.first_key_value().is_some_and(|(oldest, _)| ts >= *oldest)
        {
            searched += 1;
            if searched == searched_max {
                for (start_ts, _) in batches.extract_if(..=ts, |_, is_spare| *is_spare) {
                    group
                        .endings
                        .entry((primary, start_ts))
                        .or_insert(Ending::Known(Verdict::Outdated));
                }
            }
            if write.rolls_back() && batches.contains_key(&ts) {
                let ending = Ending::Known(Verdict::RolledBack);
                group.endings.entry((primary, ts)).or_insert(ending);
            }
            if write.start_ts < ts && batches.contains_key(&write.start_ts) {
                let ending = if write.is_rollback() {
                    Ending::Failed(ts)
                } else {
                    Ending::Committed(ts)
                };
                group.endings.entry((primary, write.start_ts)).or_insert(ending);
            }
        }
        Ok(())
    }

    fn apply_batch<'a>(&mut self, group: &mut Group<'a>, batch: &'a Batch, commit_ts: Ts) -> Result<Verdict> {
        for key in batch.keys() {
            self.input.concurrency.check_safe_point(key, batch.start_ts)?;
        }
        if let Some(unknown) = group.breaks.as_ref().and_then(|state| find_break(state, batch)) {
            return Ok(unknown);
        }
        let id = (batch.primary(), batch.start_ts);
        match group.endings.get(&id) {
            Some(Ending::Committed(ts)) => return self.repeat_commit(batch, *ts),
            Some(&Ending::Failed(ts)) => return group.admit_value(batch, self.repeat_failure(batch, ts)?),
            Some(Ending::Known(verdict)) => return Ok(verdict.clone()),
            None => group.check_locks(batch)?,
        }
        let evaluation = self.evaluate(batch, commit_ts, |key| Ok(group.keys[key].version.clone()))?;
        let verdict = match evaluation {
            Ok(counters) => {
                self.commit_batch(group, batch, commit_ts, &counters);
                Verdict::Committed { commit_ts, counters }
            }
            Err(failed) => {
                let failed = group.admit_value(batch, failed)?;
                self.record_failure(group, batch, commit_ts);
                failed
            }
        };
        group.endings.insert(id, Ending::Known(verdict.clone()));
        Ok(verdict)
    }

    /// `version_of` returns a key's newest version below `commit_ts`. Long values are read only where they matter.
    fn evaluate(&self, batch: &Batch, commit_ts: Ts, version_of: impl Fn(&Key) -> Result<Option<Version>>) -> Result<Evaluation> {
        if !batch.commit_ts_range.contains(&commit_ts) {
            return Ok(Err(Verdict::RolledBack));
        }
        let now = self.time_of(commit_ts);
        let live = |key: &Key| version_of(key).map(|version| version.filter(|(_, write)| write.is_live(now)));
        for (index, check) in batch.checks.iter().enumerate() {
            let version = live(&check.key)?;
            let compared = version.as_ref().filter(|_| check.condition.reads_value()).cloned();
            let value = self.current(&check.key, compared)?.map(|current| current.value);
            let found = version.as_ref().map(|(ts, _)| (value.as_deref().unwrap_or_default(), *ts));
            if !check.condition.holds(found) {
                let (error, current) = (None, self.current(&check.key, version)?);
                return Ok(Err(Verdict::Failed { index, error, current }));
            }
        }
        let mut counters = Vec::new();
        for (index, update) in batch.updates.iter().enumerate() {
            let UpdateOp::Counter(op) = update.op else { continue };
            let current = self.current(&update.key, live(&update.key)?)?;
            match op.apply(current.as_ref().map(|current| &current.value[..])) {
                Ok(counter) => counters.push(counter),
                Err(error) => {
                    let error = Some(error);
                    return Ok(Err(Verdict::Failed { index, error, current }));
                }
            }
        }
        Ok(Ok(counters))
    }

    fn commit_batch(&mut self, group: &mut Group<'_>, batch: &Batch, commit_ts: Ts, counters: &[i64]) {
        let now = self.time_of(commit_ts);
        let mut counters = counters.iter().copied().map(encode_counter);
        for Update { key, op, ttl, keeps_ttl } in &batch.updates {
            let state = group.keys.get_mut(key).expect("the group has loaded its keys");
            let live = state.version.as_ref().filter(|(_, write)| write.is_live(now));
            let (kind, value, kept) = match op {
                UpdateOp::Put(value) => (WriteKind::Put, Some(value.clone()), live.filter(|_| *keeps_ttl)),
                UpdateOp::Delete => (WriteKind::Delete, None, None),
                UpdateOp::Counter(_) => (WriteKind::Put, counters.next(), live),
            };
            let expires_at = kept.map_or_else(|| ttl.expires_at(now), |(_, old)| old.expires_at);
            let short_value = value.as_ref().and_then(|value| self.put_value(key, batch.start_ts, value));
            let mut write = Write {
                txn_source: batch.txn_source,
                expires_at,
                ..Write::new(kind, batch.start_ts, short_value)
            };
            self.put_record(key, commit_ts, &write);
            write.short_value = value;
            state.version = Some((commit_ts, write));
        }
    }

    /// Clients may poll a check, so the record points to the key's version. Readers then pass any number of them with one seek.
    fn record_failure(&mut self, group: &Group<'_>, batch: &Batch, commit_ts: Ts) {
        if injected_bugs::on(Bug::FailedBatchForgotten) {
            return;
        }
        let version = group.keys[batch.primary()].version.as_ref();
        let write = Write {
            last_version: Some(version.map_or(Ts(0), |(ts, _)| *ts)),
            ..Write::rollback(batch.start_ts, true)
        };
        self.put_record(batch.primary(), commit_ts, &write);
    }

    fn repeat_commit(&self, batch: &Batch, commit_ts: Ts) -> Result<Verdict> {
        let mut counters = Vec::new();
        for Update { key, .. } in batch
            .updates
            .iter()
            .filter(|update| matches!(update.op, UpdateOp::Counter(_)))
        {
            let version = self.reader.version(key, commit_ts)?.filter(|(ts, _)| *ts == commit_ts);
            match self.current(key, version)?.map(|current| decode_counter(&current.value)) {
                Some(Ok(counter)) => counters.push(counter),
                // The record belongs to another batch or transaction with the same timestamp.
                Some(Err(_)) | None => return Ok(Verdict::RolledBack),
            }
        }
        Ok(Verdict::Committed { commit_ts, counters })
    }

    /// If an ingestion has since changed the versions so that the batch would pass, it still must not apply.
    fn repeat_failure(&self, batch: &Batch, commit_ts: Ts) -> Result<Verdict> {
        let evaluation = self.evaluate(batch, commit_ts, |key| self.reader.version(key, Ts(commit_ts.0 - 1)))?;
        Ok(evaluation.err().unwrap_or(Verdict::RolledBack))
    }

    fn current(&self, key: &Key, version: Option<Version>) -> Result<Option<Current>> {
        let Some((commit_ts, write)) = version else { return Ok(None) };
        let expires_at = write.expires_at;
        let current = |value: Bytes| Current {
            value,
            commit_ts,
            expires_at,
        };
        Ok(self.reader.value(key, commit_ts, write)?.map(current))
    }
}

impl Group<'_> {
    /// Any lock blocks an update. A check is a read, which only a lock with data blocks.
    fn check_locks(&self, batch: &Batch) -> Result<()> {
        let updated = batch.updates.iter().map(|update| (&update.key, true));
        for (key, is_updated) in updated.chain(batch.checks.iter().map(|check| (&check.key, false))) {
            if let Some(lock) = &self.keys[key].lock
                && (is_updated || matches!(lock.kind, LockKind::Put | LockKind::Delete))
            {
                return Err(Error::Locked(Box::new(Locked::new(key.clone(), lock.clone()))));
            }
        }
        Ok(())
    }

    /// Limits the memory of the values that failures return. Batches that fail on a key's newest version share one copy of it.
    fn admit_value(&mut self, batch: &Batch, mut verdict: Verdict) -> Result<Verdict> {
        let Verdict::Failed {
            index,
            error,
            current: Some(current),
        } = &mut verdict
        else {
            return Ok(verdict);
        };
        let key = match error {
            None => &batch.checks[*index].key,
            Some(_) => &batch.updates[*index].key,
        };
        let state = self.keys.get_mut(key).expect("the group has loaded its keys");
        let newest = state.version.as_mut().filter(|(ts, _)| *ts == current.commit_ts);
        if let Some(shared) = newest.as_ref().and_then(|(_, write)| write.short_value.clone()) {
            current.value = shared;
            return Ok(verdict);
        }
        if self.returned_bytes >= RETURNED_BYTES_MAX {
            let source = kv::Error::Busy { reason: TOO_MANY_VALUES };
            return Err(Error::Region { proposed: false, source });
        }
        self.returned_bytes += current.value.len();
        if let Some((_, write)) = newest {
            write.short_value = Some(current.value.clone());
        }
        Ok(verdict)
    }
}

/// Returns true for the errors that occur before their batch changes anything, and that leave the rest of its group valid.
fn concerns_one_batch(error: &Error) -> bool {
    match error {
        Error::Locked(_) | Error::BelowSafePoint { .. } => true,
        Error::Region { source, .. } => matches!(source, kv::Error::Busy { reason: TOO_MANY_VALUES }),
        _ => false,
    }
}

fn find_break(state: &FeedState, batch: &Batch) -> Option<Verdict> {
    let ranges: Vec<Range> = batch.keys().map(|key| Range::key(key.encoded().clone())).collect();
    let event = state.break_for_read(&ranges, batch.start_ts)?;
    Some(Verdict::Unknown {
        cause: event.cause(),
        at: Ts(event.ts),
    })
}
