//! Locks of pessimistic transactions, taken while they run.
//!
//! Keys are normally locked in parallel. Under contention that causes deadlocks, and each waiter is woken with a conflict
//! and must ask again. Recently contended keys are therefore locked one at a time in key order, with *fair locking*: the
//! store passes the lock directly to the oldest waiter, and returns the latest value.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, Ts, runtime};
use bytes::Bytes;
use proto::kvrpcpb::{self, LockInfo};

use super::heartbeat::{LockTtl, TTL, TtlManager};
use super::key_error::{KeyFailure, locked};
use super::resolve::Purpose;
use super::{Core, LockWait};
use crate::Error;
use crate::call::Call;
use crate::retry::Cause;

/// The maximum time that one request waits for a lock in a store.
const WAIT_AT_ONCE: Duration = Duration::from_secs(1);
/// A lock wait ends this long before the deadline, so that the response arrives in time and the store does not appear
/// unreachable.
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(50);

/// A call with more keys locks them in parallel even under contention.
pub(super) const FAIR_KEYS_MAX: usize = 8;

/// The locks that a transaction holds. Keys are in wire form.
#[derive(Default)]
pub(crate) struct Locks {
    /// The first key that was locked.
    pub primary: Option<Bytes>,
    pub for_update_ts: Ts,
    pub keys: BTreeSet<Bytes>,
    /// Keys whose lock request is in flight or was cancelled. They may be locked, so they are released with the others.
    pub asked: BTreeSet<Bytes>,
    /// The `for_update_ts` of each fair lock. Prewrite checks it, because a delayed duplicate of the request could replace a
    /// lost lock after another transaction's commit.
    pub fair: BTreeMap<Bytes, Ts>,
    /// When the keys were locked whose values may expire.
    pub expiring: BTreeMap<Bytes, Ts>,
    pub heartbeat: Option<TtlManager>,
    /// The heartbeats end at this time even if the transaction is still open.
    pub heartbeat_until: Option<MonoTime>,
}

/// The options of a lock request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockOptions {
    pub values: bool,
    pub must_not_exist: bool,
    pub wait: LockWait,
}

/// The values read while locking. `None` means that the key does not exist.
pub(crate) type Values = BTreeMap<Bytes, Option<Bytes>>;

/// One attempt of a transaction to lock keys.
#[derive(Clone, Copy)]
pub(crate) struct Attempt<'a> {
    pub core: &'a Arc<Core>,
    pub start_ts: Ts,
    pub ttl: LockTtl,
    /// True if `for_update_ts` was obtained in this call.
    pub is_fresh: bool,
    /// Uses fair locking, which takes one key per request.
    pub is_fair: bool,
    /// True if the transaction certainly holds no lock. A request for one key then cannot deadlock.
    pub is_first: bool,
    pub options: LockOptions,
}

impl Locks {
    /// Locks `keys`, all or none. The values are the latest committed.
    pub async fn acquire(&mut self, attempt: Attempt<'_>, keys: BTreeSet<Bytes>, mut call: Call) -> Result<Values, Error> {
        let Some(first) = keys.first() else { return Ok(Values::new()) };
        let primary = self.primary.clone().unwrap_or_else(|| first.clone());
        let new: BTreeSet<Bytes> = keys.difference(&self.keys).cloned().collect();
        self.asked.extend(new.iter().cloned());
        // Start heartbeats now, or the acquired locks could expire during the wait for the others.
        let until = self.heartbeat_until;
        let start = || TtlManager::start(attempt.core.clone(), primary.clone(), attempt.start_ts, attempt.ttl, until);
        let heartbeat = self.heartbeat.is_none().then(start);
        let outcome = attempt.run(&mut call, &primary, self, &keys).await;
        self.asked.retain(|key| !new.contains(key));
        match outcome {
            Ok(values) => {
                if self.primary.is_none() {
                    self.primary = Some(primary);
                }
                self.heartbeat = self.heartbeat.take().or(heartbeat);
                self.keys.extend(keys);
                Ok(values)
            }
            Err(error) => {
                self.fair.retain(|key, _| !new.contains(key));
                self.expiring.retain(|key, _| !new.contains(key));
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
        let timeout = match self.options.wait {
            LockWait::Deadline => call.left(),
            LockWait::No => Duration::ZERO,
            LockWait::For(time) => time.min(call.left()),
        };
        let now = runtime::now();
        self.is_fair = keys.len() <= FAIR_KEYS_MAX && keys.iter().any(|key| self.core.contention.contains(key, now));
        if !self.is_fair {
            self.is_first &= keys.len() == 1;
            return self
                .lock(call, primary, locks, keys.iter().cloned().collect(), now + timeout)
                .await;
        }
        let mut values = Values::new();
        for key in keys {
            values.extend(self.lock(call, primary, locks, vec![key.clone()], now + timeout).await?);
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
        let (mut unlocked, begun) = (all.clone(), runtime::now());
        let (mut stale, mut primary_waits) = (!self.is_fresh, false);
        loop {
            if stale {
                locks.for_update_ts = locks.for_update_ts.max(self.core.router.pd.timestamp_within(call).await?);
            }
            let wait_until = give_up.min(runtime::now() + call.left().saturating_sub(RESPONSE_TIME_MAX));
            let make = |keys: &[Bytes]| self.request(primary, locks, keys, wait_until);
            let parts = self.core.router.many(call, unlocked, |key| (key, key.len()), make).await?;
            let failures;
            (unlocked, failures) = self.process_responses(parts, locks, &mut values)?;
            if unlocked.is_empty() {
                let is_late = runtime::now().since(begun) > TTL / 2;
                if !(is_late && primary_waits) {
                    return Ok(values);
                }
                // Heartbeats need the primary lock, so the others may have expired during the wait for it. Lock all keys again.
                // Locks that are still held return immediately.
                (unlocked, stale, primary_waits) = (all.clone(), true, false);
                values.clear();
                continue;
            }
            primary_waits |= locks.primary.is_none() && unlocked.contains(primary);
            let mut blocking = Vec::new();
            stale = false;
            for failure in failures {
                match failure {
                    KeyFailure::Locked(lock) => blocking.push(*lock),
                    // Another transaction committed first. Retry with a newer `for_update_ts`.
                    KeyFailure::Conflict(conflict) if is_retryable_conflict(&conflict) => stale = true,
                    failure => return Err(failure.into_error(self.start_ts, &self.core.router.form)),
                }
            }
            if !blocking.is_empty() {
                self.wait_for(call, blocking, give_up).await?;
                stale = true;
            }
        }
    }

    /// Extracts the values from the responses. Returns the keys that were not locked, and the errors.
    fn process_responses(
        &self,
        parts: Vec<(Vec<Bytes>, kvrpcpb::PessimisticLockResponse)>,
        locks: &mut Locks,
        values: &mut Values,
    ) -> Result<(Vec<Bytes>, Vec<KeyFailure>), Error> {
        let (mut unlocked, mut failures) = (Vec::new(), Vec::new());
        for (keys, response) in parts {
            if response.ferrite_has_expiry {
                locks
                    .expiring
                    .extend(keys.iter().map(|key| (key.clone(), locks.for_update_ts)));
            }
            if !response.errors.is_empty() {
                failures.extend(response.errors.into_iter().map(KeyFailure::of));
                if keys.len() <= FAIR_KEYS_MAX {
                    keys.iter().for_each(|key| self.core.contention.record(key, runtime::now()));
                }
                unlocked.extend(keys);
            } else if let ([key], [result]) = (&keys[..], &response.results[..]) {
                if result.r#type() == kvrpcpb::PessimisticLockKeyResultType::LockResultFailed {
                    return Err(self.protocol_error("a lock request failed without an error"));
                }
                if result.locked_with_conflict_ts > 0 {
                    self.core.contention.record(key, runtime::now());
                }
                locks.for_update_ts = locks.for_update_ts.max(Ts(result.locked_with_conflict_ts));
                locks.fair.insert(key.clone(), locks.for_update_ts);
                if self.options.values {
                    values.insert(key.clone(), result.existence.then(|| result.value.clone()));
                }
            } else if self.options.values {
                if response.values.len() != keys.len() || response.not_founds.len() != keys.len() {
                    return Err(self.protocol_error("a lock response does not have one value per key"));
                }
                let found = response.values.into_iter().zip(response.not_founds);
                let found = found.map(|(value, not_found)| (!not_found).then_some(value));
                values.extend(keys.into_iter().zip(found));
            }
        }
        Ok((unlocked, failures))
    }

    fn protocol_error(&self, what: &str) -> Error {
        Error::Protocol {
            address: self.core.router.pd.leader_url(),
            what: what.into(),
        }
    }

    async fn wait_for(&self, call: &mut Call, blocking: Vec<LockInfo>, give_up: MonoTime) -> Result<(), Error> {
        let last = locked(&blocking[0], &self.core.router.form);
        // With `LockWait::Deadline`, the backoff reports the timeout instead.
        let is_given_up = || !matches!(self.options.wait, LockWait::Deadline) && runtime::now() >= give_up;
        match self.core.resolve(call, blocking, Purpose::Write).await?.waiting {
            Some(lock) if is_given_up() => Err(locked(&lock, &self.core.router.form)),
            Some(lock) => call.pause(Cause::Locked, 0, locked(&lock, &self.core.router.form)).await,
            None => call.again(last).await,
        }
    }

    fn request(&self, primary: &Bytes, locks: &Locks, keys: &[Bytes], wait_until: MonoTime) -> kvrpcpb::PessimisticLockRequest {
        let assertion = if self.options.must_not_exist {
            kvrpcpb::Assertion::NotExist
        } else {
            kvrpcpb::Assertion::None
        };
        let mutation = |key: &Bytes| kvrpcpb::Mutation {
            op: kvrpcpb::Op::PessimisticLock.into(),
            key: key.clone(),
            assertion: assertion.into(),
            ..Default::default()
        };
        let wait = wait_until.since(runtime::now()).min(WAIT_AT_ONCE);
        kvrpcpb::PessimisticLockRequest {
            mutations: keys.iter().map(mutation).collect(),
            primary_lock: primary.clone(),
            start_version: self.start_ts.0,
            lock_ttl: self.ttl.ttl_ms(),
            for_update_ts: locks.for_update_ts.0,
            is_first_lock: self.is_first,
            // Zero selects the store's default, and a negative value means no wait.
            wait_timeout: if wait.is_zero() { -1 } else { wait.as_millis().max(1) as i64 },
            wake_up_mode: if self.is_fair {
                kvrpcpb::PessimisticLockWakeUpMode::WakeUpModeForceLock.into()
            } else {
                kvrpcpb::PessimisticLockWakeUpMode::WakeUpModeNormal.into()
            },
            return_values: self.options.values,
            // The response then says whether a value expires.
            check_existence: !self.options.values,
            min_commit_ts: locks.for_update_ts.0 + 1,
            ..Default::default()
        }
    }
}

fn is_retryable_conflict(conflict: &kvrpcpb::WriteConflict) -> bool {
    use kvrpcpb::write_conflict::Reason;
    matches!(conflict.reason(), Reason::PessimisticRetry | Reason::Unknown)
}

impl Core {
    /// Releases pessimistic locks in the background. Some of them may never have been acquired.
    async fn release_later(self: &Arc<Self>, keys: Vec<Bytes>, start_ts: Ts, for_update_ts: Ts, timeout: Duration) {
        if keys.is_empty() {
            return;
        }
        let release = self.clone().release(keys, start_ts, for_update_ts);
        self.background.run(Box::pin(release), timeout).await;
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
        // If no background slot is free, the locks stay until they expire.
        let _released = self
            .background
            .try_run(Box::pin(self.clone().release(keys, start_ts, Ts::MAX)));
    }
}
