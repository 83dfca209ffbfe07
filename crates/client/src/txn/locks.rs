//! Locks of pessimistic transactions, taken while they run.
//!
//! Keys are normally locked in parallel. Under contention that causes deadlocks, and each waiter is woken with a conflict
//! and must ask again. Recently contended keys are therefore locked one at a time in key order, with *fair locking*: the
//! store passes the lock directly to the oldest waiter, and returns the latest value.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, Ts};
use bytes::Bytes;
use proto::kvrpcpb::{self, LockInfo};

use super::fault::{Fault, locked};
use super::heart::{Heart, Life, TTL};
use super::resolve::Purpose;
use super::{Core, LockWait};
use crate::Error;
use crate::call::Call;
use crate::retry::Cause;

/// A store lets a request wait for so long at once.
const WAIT_AT_ONCE: Duration = Duration::from_secs(1);
/// And so much before the call's end, so that its answer is in time. Else it would pass for one that does not answer.
const ANSWER_MAX: Duration = Duration::from_millis(50);

/// A call with more keys locks them in parallel even under contention.
pub(super) const FAIR_KEYS_MAX: usize = 8;

/// The locks that a transaction holds. Keys are in wire form.
#[derive(Default)]
pub(crate) struct Locks {
    /// The first key that was locked.
    pub primary: Option<Bytes>,
    pub for_update_ts: Ts,
    pub keys: BTreeSet<Bytes>,
    /// Keys that are being locked, or were when the caller stopped waiting: they may be locked or not, and are released with the others.
    pub asked: BTreeSet<Bytes>,
    /// The `for_update_ts` of each fair lock. Prewrite checks it, because a delayed duplicate of the request could replace a
    /// lost lock after another transaction's commit.
    pub fair: BTreeMap<Bytes, Ts>,
    pub heart: Option<Heart>,
}

/// What is wanted of a lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Want {
    pub values: bool,
    pub must_not_exist: bool,
    pub wait: LockWait,
}

/// Values that were read with the locks, by key; `None` for keys that are not there.
pub(crate) type Values = BTreeMap<Bytes, Option<Bytes>>;

/// One attempt to lock keys, and who makes it.
#[derive(Clone, Copy)]
pub(crate) struct Attempt<'a> {
    pub core: &'a Arc<Core>,
    pub start_ts: Ts,
    pub life: Life,
    /// Whether the timestamp for updates was taken in this call.
    pub is_fresh: bool,
    /// Uses fair locking, which takes one key per request.
    pub is_fair: bool,
    /// No lock is held yet, nor may be. A request for one key then cannot deadlock.
    pub is_first: bool,
    pub want: Want,
}

impl Locks {
    /// Locks `keys`, all or none. The values are the latest committed.
    pub async fn acquire(&mut self, attempt: Attempt<'_>, keys: BTreeSet<Bytes>, mut call: Call) -> Result<Values, Error> {
        let Some(first) = keys.first() else { return Ok(Values::new()) };
        let primary = self.primary.clone().unwrap_or_else(|| first.clone());
        let new: BTreeSet<Bytes> = keys.difference(&self.keys).cloned().collect();
        self.asked.extend(new.iter().cloned());
        // Beats while others are waited for: those that are locked by then would end before.
        let start = || Heart::start(attempt.core.clone(), primary.clone(), attempt.start_ts, attempt.life);
        let heart = self.heart.is_none().then(start);
        let outcome = attempt.run(&mut call, &primary, self, &keys).await;
        self.asked.retain(|key| !new.contains(key));
        match outcome {
            Ok(values) => {
                if self.primary.is_none() {
                    self.primary = Some(primary);
                }
                self.heart = self.heart.take().or(heart);
                self.keys.extend(keys);
                Ok(values)
            }
            Err(error) => {
                self.fair.retain(|key, _| !new.contains(key));
                attempt
                    .core
                    .release_later(new.into_iter().collect(), attempt.start_ts, self.for_update_ts, call.left())
                    .await;
                Err(error)
            }
        }
    }
}

impl Attempt<'_> {
    async fn run(mut self, call: &mut Call, primary: &Bytes, locks: &mut Locks, keys: &BTreeSet<Bytes>) -> Result<Values, Error> {
        let patience = match self.want.wait {
            LockWait::Deadline => call.left(),
            LockWait::No => Duration::ZERO,
            LockWait::For(time) => time.min(call.left()),
        };
        let now = MonoTime::now();
        // On stores of release 0.2.0, a fair lock that meets a newer commit skips the check for existence.
        self.is_fair = keys.len() <= FAIR_KEYS_MAX
            && !self.want.must_not_exist
            && keys.iter().any(|key| self.core.contention.contains(key, now));
        if !self.is_fair {
            self.is_first &= keys.len() == 1;
            return self
                .lock(call, primary, locks, keys.iter().cloned().collect(), now + patience)
                .await;
        }
        let mut values = Values::new();
        for key in keys {
            values.extend(self.lock(call, primary, locks, vec![key.clone()], now + patience).await?);
            (self.is_fresh, self.is_first) = (true, false);
        }
        Ok(values)
    }

    async fn lock(
        &self,
        call: &mut Call,
        primary: &Bytes,
        locks: &mut Locks,
        all: Vec<Bytes>,
        give_up: MonoTime,
    ) -> Result<Values, Error> {
        let mut values = Values::new();
        let (mut unlocked, begun) = (all.clone(), MonoTime::now());
        let (mut stale, mut primary_waits) = (!self.is_fresh, false);
        loop {
            if stale {
                locks.for_update_ts = locks.for_update_ts.max(self.core.router.pd.timestamp_within(call).await?);
            }
            let wait_until = give_up.min(MonoTime::now() + call.left().saturating_sub(ANSWER_MAX));
            let make = |keys: &[Bytes]| self.request(primary, locks, keys, wait_until);
            let parts = self.core.router.many(call, unlocked, |key| (key, key.len()), make).await?;
            let faults;
            (unlocked, faults) = self.sort_out(parts, locks, &mut values)?;
            if unlocked.is_empty() {
                let is_late = MonoTime::now().since(begun) > TTL / 2;
                if !(is_late && primary_waits) {
                    return Ok(values);
                }
                // While the primary was waited for nothing kept the others alive. Those that are held are told at once.
                (unlocked, stale, primary_waits) = (all.clone(), true, false);
                values.clear();
                continue;
            }
            primary_waits |= locks.primary.is_none() && unlocked.contains(primary);
            let mut blocking = Vec::new();
            stale = false;
            for fault in faults {
                match fault {
                    Fault::Locked(lock) => blocking.push(*lock),
                    // Somebody was faster: read what they wrote.
                    Fault::Conflict(conflict) if is_worth_another_try(&conflict) => stale = true,
                    fault => return Err(fault.into_error(self.start_ts, &self.core.router.form)),
                }
            }
            if !blocking.is_empty() {
                self.wait_for(call, blocking, give_up).await?;
                stale = true;
            }
        }
    }

    /// Takes the values out of answers; returns the keys that were not locked, and why.
    fn sort_out(
        &self,
        parts: Vec<(Vec<Bytes>, kvrpcpb::PessimisticLockResponse)>,
        locks: &mut Locks,
        values: &mut Values,
    ) -> Result<(Vec<Bytes>, Vec<Fault>), Error> {
        let (mut unlocked, mut faults) = (Vec::new(), Vec::new());
        for (keys, answer) in parts {
            if !answer.errors.is_empty() {
                faults.extend(answer.errors.into_iter().map(Fault::of));
                if keys.len() <= FAIR_KEYS_MAX {
                    keys.iter().for_each(|key| self.core.contention.record(key, MonoTime::now()));
                }
                unlocked.extend(keys);
            } else if let ([key], [result]) = (&keys[..], &answer.results[..]) {
                if result.r#type() == kvrpcpb::PessimisticLockKeyResultType::LockResultFailed {
                    return Err(self.protocol_error("a lock request failed without an error"));
                }
                if result.locked_with_conflict_ts > 0 {
                    self.core.contention.record(key, MonoTime::now());
                }
                locks.for_update_ts = locks.for_update_ts.max(Ts(result.locked_with_conflict_ts));
                locks.fair.insert(key.clone(), locks.for_update_ts);
                if self.want.values {
                    values.insert(key.clone(), result.existence.then(|| result.value.clone()));
                }
            } else if self.want.values {
                if answer.values.len() != keys.len() || answer.not_founds.len() != keys.len() {
                    return Err(self.protocol_error("a lock response does not have one value per key"));
                }
                let found = answer.values.into_iter().zip(answer.not_founds);
                let found = found.map(|(value, not_found)| (!not_found).then_some(value));
                values.extend(keys.into_iter().zip(found));
            }
        }
        Ok((unlocked, faults))
    }

    fn protocol_error(&self, what: &str) -> Error {
        Error::Protocol {
            address: self.core.router.pd.leader_url(),
            what: what.into(),
        }
    }

    async fn wait_for(&self, call: &mut Call, blocking: Vec<LockInfo>, give_up: MonoTime) -> Result<(), Error> {
        let last = locked(&blocking[0], &self.core.router.form);
        // Who waits as long as the call may is told by its pause that the deadline has passed.
        let is_given_up = || !matches!(self.want.wait, LockWait::Deadline) && MonoTime::now() >= give_up;
        match self.core.resolve(call, blocking, Purpose::Write).await?.waiting {
            Some(lock) if is_given_up() => Err(locked(&lock, &self.core.router.form)),
            Some(lock) => call.pause(Cause::Locked, 0, locked(&lock, &self.core.router.form)).await,
            None => call.again(last).await,
        }
    }

    fn request(&self, primary: &Bytes, locks: &Locks, keys: &[Bytes], wait_until: MonoTime) -> kvrpcpb::PessimisticLockRequest {
        let assertion = match self.want.must_not_exist {
            true => kvrpcpb::Assertion::NotExist,
            false => kvrpcpb::Assertion::None,
        };
        let mutation = |key: &Bytes| kvrpcpb::Mutation {
            op: kvrpcpb::Op::PessimisticLock.into(),
            key: key.clone(),
            assertion: assertion.into(),
            ..Default::default()
        };
        let wait = wait_until.since(MonoTime::now()).min(WAIT_AT_ONCE);
        kvrpcpb::PessimisticLockRequest {
            mutations: keys.iter().map(mutation).collect(),
            primary_lock: primary.clone(),
            start_version: self.start_ts.0,
            lock_ttl: self.life.ttl_ms(),
            for_update_ts: locks.for_update_ts.0,
            is_first_lock: self.is_first,
            // Zero would be the store's own time, less than that is none.
            wait_timeout: if wait.is_zero() { -1 } else { wait.as_millis().max(1) as i64 },
            wake_up_mode: match self.is_fair {
                true => kvrpcpb::PessimisticLockWakeUpMode::WakeUpModeForceLock.into(),
                false => kvrpcpb::PessimisticLockWakeUpMode::WakeUpModeNormal.into(),
            },
            return_values: self.want.values,
            min_commit_ts: locks.for_update_ts.0 + 1,
            ..Default::default()
        }
    }
}

fn is_worth_another_try(conflict: &kvrpcpb::WriteConflict) -> bool {
    use kvrpcpb::write_conflict::Reason;
    matches!(conflict.reason(), Reason::PessimisticRetry | Reason::Unknown)
}

impl Core {
    /// Takes pessimistic locks away again, of which some may never have been taken.
    async fn release_later(self: &Arc<Self>, keys: Vec<Bytes>, start_ts: Ts, for_update_ts: Ts, patience: Duration) {
        if keys.is_empty() {
            return;
        }
        let release = self.clone().release(keys, start_ts, for_update_ts);
        self.background.run(Box::pin(release), patience).await;
    }

    async fn release(self: Arc<Self>, keys: Vec<Bytes>, start_ts: Ts, for_update_ts: Ts) {
        let mut call = self.router.begin();
        if let Err(error) = self.pessimistic_rollback(&mut call, keys, start_ts, for_update_ts).await {
            tracing::debug!(%start_ts, error = %base::log::chain(&error), "release pessimistic locks");
        }
    }

    /// Releases locks of a transaction that has ended, without waiting. A fair lock whose response was not read can have any
    /// `for_update_ts`.
    pub fn try_release(self: &Arc<Self>, keys: Vec<Bytes>, start_ts: Ts) {
        // Without room for it the locks stay until their time is over.
        let _released = self
            .background
            .try_run(Box::pin(self.clone().release(keys, start_ts, Ts::MAX)));
    }
}
