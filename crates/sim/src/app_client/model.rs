//! Checks batches, counters, TTLs, guards and serializable reads against the versions that the stores have committed.
//!
//! The [`Model`] copies every version of its keys before GC can remove it. At the end of a run:
//!
//! - Each read has returned the newest version at its timestamp, unless that had expired.
//! - Each job that reported a commit has its versions at that timestamp, and they follow from the versions before.
//! - Its checks and guards hold at that timestamp, and so do the reads that it has locked or that are serializable.
//! - A lease's token is the commit of its record. No other record replaces a live one, and none returns after its end.
//! - Each failed check was true of its key at some time during its job.
//! - Every other version is that of a flashback, the delete of an expired key, or the only commit of a job with an unknown
//!   outcome.
//!
//! Amounts and values are unique. So a job that applies twice, or after it has failed, leaves a version that nothing explains.

use std::collections::{BTreeMap, BTreeSet};

use base::apply::{Condition, CounterOp, decode_counter, encode_counter};
use base::expiry::{Expiry, Ttl};
use base::{Ts, WallTime};
use bytes::Bytes;
use client::Entry;

type Key = &'static str;

/// The key of the lock. Its versions come from the client's own renewals, and not from jobs.
pub const LEASE: Key = "bq0";

/// What a job tries to commit, and what must hold at that moment.
#[derive(Clone, Debug, Default)]
pub struct Intent {
    pub checks: Vec<(Key, Condition)>,
    pub writes: Vec<(Key, Effect)>,
}

/// A write, with its TTL.
#[derive(Clone, Debug)]
pub enum Effect {
    Put(Bytes, Ttl),
    PutKeepingTtl(Bytes),
    Delete,
    Counter(CounterOp, Ttl),
}

/// What the client has reported for a job.
#[derive(Clone, Debug)]
pub enum Ending {
    Committed {
        /// `None` if there was nothing to commit.
        commit_ts: Option<Ts>,
        /// Only `apply` reports them.
        counters: Option<Vec<i64>>,
    },
    CheckFailed {
        index: usize,
        current: Option<Entry>,
    },
    Failed(String),
    Unknown,
}

/// The result of a read.
#[derive(Clone, Debug)]
pub struct Observation {
    pub key: Key,
    pub ts: Ts,
    pub entry: Option<Entry>,
}

/// A job that has ended. `begun` and `ended` are timestamps from before and after it.
#[derive(Clone, Debug)]
pub struct Report {
    pub intent: Intent,
    pub ending: Ending,
    pub begun: Ts,
    pub ended: Ts,
}

/// A stored put or delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    pub start_ts: Ts,
    pub value: Option<Bytes>,
    pub expires_at: Expiry,
    pub is_expiry: bool,
}

#[derive(Default)]
pub struct Model {
    /// By key and commit timestamp.
    pub versions: BTreeMap<(Key, Ts), Version>,
    /// The locks at the end of the run, by key and start timestamp.
    pub locks: BTreeSet<(Key, Ts)>,
    pub observations: Vec<Observation>,
    pub reports: Vec<Report>,
    /// The token and the record of each acquired lease.
    pub leases: Vec<(Ts, Bytes)>,
}

impl Intent {
    pub fn of(writes: impl IntoIterator<Item = (Key, Effect)>) -> Intent {
        Intent {
            checks: Vec::new(),
            writes: writes.into_iter().collect(),
        }
    }

    #[must_use]
    pub fn only_if(mut self, key: Key, condition: Condition) -> Intent {
        self.checks.push((key, condition));
        self
    }

    /// Returns true if no other job can write the same versions.
    fn is_unique(&self) -> bool {
        let is_unique = |effect: &Effect| {
            matches!(
                effect,
                Effect::Put(..) | Effect::PutKeepingTtl(_) | Effect::Counter(CounterOp::Add(_), _)
            )
        };
        self.writes.iter().any(|(_, effect)| is_unique(effect))
    }
}

impl Ending {
    pub fn committed(commit_ts: Option<Ts>) -> Ending {
        let counters = None;
        Ending::Committed { commit_ts, counters }
    }
}

impl Model {
    /// Returns the first violation. `flashbacks` are their commit timestamps.
    pub fn check(&self, flashbacks: &BTreeSet<Ts>) -> Result<(), String> {
        for Observation { key, ts, entry } in &self.observations {
            let expected = self.entry(key, *ts, *ts);
            if *entry != expected {
                return Err(format!("a read of {key} at {ts} returned {entry:?}, expected {expected:?}"));
            }
        }
        let mut explained = BTreeSet::new();
        for report in &self.reports {
            self.check_report(report, &mut explained)
                .map_err(|what| format!("{what}: {report:?}"))?;
        }
        self.check_leases(flashbacks, &mut explained)?;
        self.check_other_versions(&explained, flashbacks)
    }

    /// Returns a key whose newest version had expired at `ts`, so that the sweep must delete it.
    pub fn unswept(&self, keys: &[Key], ts: Ts) -> Option<Key> {
        keys.iter().copied().find(|key| self.has_expired(key, Ts::MAX, ts))
    }

    /// Returns the newest version of `key` at `ts`, if it is a put that has not expired at `now`.
    fn entry(&self, key: Key, ts: Ts, now: Ts) -> Option<Entry> {
        let (&(_, commit_ts), version) = self.versions.range((key, Ts(0))..=(key, ts)).next_back()?;
        let entry = Entry {
            key: key.into(),
            value: version.value.clone()?,
            commit_ts,
            expires_at: version.expires_at.time(),
        };
        version.expires_at.ms().is_none_or(|ms| time_of(now).0 < ms).then_some(entry)
    }

    fn check_leases(&self, flashbacks: &BTreeSet<Ts>, explained: &mut BTreeSet<(Key, Ts)>) -> Result<(), String> {
        let mut tokens = BTreeMap::new();
        let versions = self.versions.range((LEASE, Ts(0))..=(LEASE, Ts::MAX));
        for (&(_, ts), version) in versions.filter(|((_, ts), version)| !version.is_expiry && !flashbacks.contains(ts)) {
            let before = self.entry(LEASE, Ts(ts.0 - 1), ts).map(|entry| entry.value);
            let is_valid = match (&before, &version.value) {
                (None, Some(acquired)) => tokens.insert(acquired, ts).is_none(),
                (Some(held), Some(renewed)) => held == renewed,
                (released, None) => released.is_some(),
            };
            if !is_valid {
                return Err(format!("the lease has changed from {before:?} to {version:?} at {ts}"));
            }
            explained.insert((LEASE, ts));
        }
        match self.leases.iter().find(|(token, record)| tokens.get(record) != Some(token)) {
            Some((token, record)) => Err(format!("{record:?} was not acquired at its token {token}")),
            None => Ok(()),
        }
    }

    fn has_expired(&self, key: Key, ts: Ts, now: Ts) -> bool {
        self.entry(key, ts, Ts(0)).is_some() && self.entry(key, ts, now).is_none()
    }

    fn check_report(&self, report: &Report, explained: &mut BTreeSet<(Key, Ts)>) -> Result<(), String> {
        let Intent { checks, writes } = &report.intent;
        match &report.ending {
            Ending::Committed { .. } if writes.is_empty() => {}
            Ending::Committed { commit_ts, counters } => {
                let commit_ts = commit_ts
                    .filter(|ts| *ts > report.begun)
                    .ok_or("a commit is not after its job began")?;
                if !self.follows(report, commit_ts, None) {
                    return Err("the stored versions do not follow from a commit".into());
                }
                if !writes.iter().all(|(key, _)| explained.insert((*key, commit_ts))) {
                    return Err("two jobs have committed one version".into());
                }
                let counter_keys = writes.iter().filter(|(_, effect)| matches!(effect, Effect::Counter(..)));
                let stored = counter_keys.map(|(key, _)| decode_counter(self.versions[&(*key, commit_ts)].value.as_ref()?).ok());
                if counters.is_some() && *counters != stored.collect::<Option<Vec<i64>>>() {
                    return Err("the reported counters are not the stored ones".into());
                }
            }
            Ending::CheckFailed { index, current } => {
                let (key, condition) = &checks[*index];
                let during = self.versions.range((*key, report.begun)..=(*key, report.ended));
                let mut times = during.map(|((_, ts), _)| *ts).chain([report.begun]);
                // A value that existed at one of these times may have expired before the next.
                let was_current = times.any(|ts| [ts, report.ended].iter().any(|now| self.entry(key, ts, *now) == *current));
                if !was_current || holds(condition, current.as_ref()) {
                    return Err("a check has failed wrongly".into());
                }
            }
            Ending::Failed(_) | Ending::Unknown => {}
        }
        Ok(())
    }

    /// Returns true if the job has its versions at `commit_ts`. With `start_ts`, a key may still have that transaction's lock.
    fn follows(&self, report: &Report, commit_ts: Ts, start_ts: Option<Ts>) -> bool {
        let (Intent { checks, writes }, before) = (&report.intent, Ts(commit_ts.0 - 1));
        let is_written = |(key, effect): &(Key, Effect)| match self.versions.get(&(*key, commit_ts)) {
            Some(version) => {
                let current = self
                    .entry(key, before, commit_ts)
                    .map(|entry| &self.versions[&(*key, entry.commit_ts)]);
                is_effect(version, effect, current, commit_ts)
            }
            None => start_ts.is_some_and(|start_ts| self.locks.contains(&(*key, start_ts))),
        };
        let passes = |(key, condition): &(Key, Condition)| {
            // Another transaction may have computed the same commit timestamp. It then comes first.
            let ts = if writes.iter().any(|(written, _)| written == key) {
                before
            } else {
                commit_ts
            };
            holds(condition, self.entry(key, ts, commit_ts).as_ref())
        };
        checks.iter().all(passes) && writes.iter().all(is_written)
    }

    fn check_other_versions(&self, explained: &BTreeSet<(Key, Ts)>, flashbacks: &BTreeSet<Ts>) -> Result<(), String> {
        let mut commits: BTreeMap<(Ts, Ts), Vec<Key>> = BTreeMap::new();
        for (&(key, commit_ts), version) in self.versions.iter().filter(|(at, _)| !explained.contains(*at)) {
            let is_swept = version.is_expiry && self.has_expired(key, Ts(commit_ts.0 - 1), commit_ts);
            if !(is_swept || (flashbacks.contains(&commit_ts) && self.restores(key, commit_ts, version))) {
                commits.entry((commit_ts, version.start_ts)).or_default().push(key);
            }
        }
        let is_unknown = |report: &&Report| matches!(report.ending, Ending::Unknown);
        let mut unknown: Vec<&Report> = self.reports.iter().filter(is_unknown).collect();
        for ((commit_ts, start_ts), keys) in commits {
            let explains = |report: &&Report| {
                let is_written = |key: &Key| report.intent.writes.iter().any(|(written, _)| written == key);
                report.begun < commit_ts && keys.iter().all(is_written) && self.follows(report, commit_ts, Some(start_ts))
            };
            let Some(at) = unknown.iter().position(explains) else {
                let (version, before) = (
                    &self.versions[&(keys[0], commit_ts)],
                    self.entry(keys[0], Ts(commit_ts.0 - 1), Ts(0)),
                );
                return Err(format!(
                    "no job explains {version:?} of {keys:?} at {commit_ts}, after {before:?}"
                ));
            };
            if unknown[at].intent.is_unique() {
                unknown.swap_remove(at);
            }
        }
        Ok(())
    }

    /// Returns true if `version` is a delete, or has the value and the expiry of an earlier one.
    fn restores(&self, key: Key, commit_ts: Ts, version: &Version) -> bool {
        let mut earlier = self.versions.range((key, Ts(0))..(key, commit_ts));
        version.value.is_none() || earlier.any(|(_, old)| (&old.value, old.expires_at) == (&version.value, version.expires_at))
    }
}

/// The simulated stores know of no jump that is a break in history, so expiries follow the timestamps.
fn time_of(ts: Ts) -> WallTime {
    WallTime(ts.physical_ms())
}

fn holds(condition: &Condition, current: Option<&Entry>) -> bool {
    condition.holds(current.map(|entry| (&entry.value[..], entry.commit_ts)))
}

/// Returns true if `effect` on the live version `current` gives `version`.
fn is_effect(version: &Version, effect: &Effect, current: Option<&Version>, commit_ts: Ts) -> bool {
    let now_ms = time_of(commit_ts).0;
    let expiry_ms = |ttl: &Ttl| match ttl {
        Ttl::Never => None,
        Ttl::For(ms) => Some((now_ms + ms).next_multiple_of(1000)),
        Ttl::Exactly(ms) => Some(now_ms + ms),
        Ttl::Until(expiry) => expiry.ms(),
    };
    let kept_ms = current.map(|current| current.expires_at.ms());
    let expected = match effect {
        Effect::Put(value, ttl) => (Some(value.clone()), expiry_ms(ttl)),
        Effect::PutKeepingTtl(value) => (Some(value.clone()), kept_ms.flatten()),
        Effect::Delete => (None, None),
        Effect::Counter(op, ttl) => {
            let Ok(counter) = op.apply(current.and_then(|current| current.value.as_deref())) else {
                return false;
            };
            (Some(encode_counter(counter)), kept_ms.unwrap_or_else(|| expiry_ms(ttl)))
        }
    };
    !version.is_expiry && (version.value.clone(), version.expires_at.ms()) == expected
}

#[cfg(test)]
mod tests;
