//! Counts the requests of each keyspace, and paces them to this store's share of its rate quota.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use base::MonoTime;
use base::token_bucket::{Limit, TokenBucket, nanos};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Allowance, Policy};

/// An idle keyspace may send this much of its rate at once.
const LIMIT: Limit = Limit::of_time(Duration::from_millis(250));
/// A transaction can take several requests to commit or to resolve, and must not hold its locks for lack of quota.
const COMPLETIONS_PER_REQUEST: u64 = 4;

pub(crate) type Meters = BTreeMap<u32, Arc<Meter>>;

/// The meters of the keyspaces that have a quota or a grant.
#[derive(Default)]
pub struct Quotas {
    meters: RwLock<Meters>,
}

/// Each lane has a rate of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    Requests,
    /// Requests that end a transaction or resolve its locks.
    Completions,
}

/// The counts and the rate limit of one keyspace. Each request takes the next free time slot of its lane.
#[derive(Default)]
pub(crate) struct Meter {
    /// The length of a slot. Zero is unlimited.
    interval_ns: AtomicU64,
    lanes: [Mutex<TokenBucket>; 2],
    requests: AtomicU64,
    throttled: AtomicU64,
    is_full: AtomicBool,
}

impl Quotas {
    pub(crate) fn meters(&self) -> RwLockReadGuard<'_, Meters> {
        self.meters.read()
    }

    /// Applies PD's response. A keyspace without an allowance has no quota.
    pub(crate) fn update(&self, policy: &Policy, allowances: &[Allowance]) {
        let granted = policy.grants.iter().filter_map(|grant| match grant.scope {
            Some(Scope::Keyspace(keyspace)) => Some(keyspace),
            _ => None,
        });
        let unlimited = granted.map(|keyspace| Allowance {
            keyspace,
            requests_per_second: 0.0,
            is_full: Some(false),
        });
        let all: BTreeMap<u32, Allowance> = unlimited
            .chain(allowances.iter().copied())
            .map(|each| (each.keyspace, each))
            .collect();
        let old = self.meters();
        let meter = |(keyspace, allowance): (u32, Allowance)| {
            let meter = old.get(&keyspace).cloned().unwrap_or_default();
            meter.allow(&allowance, MonoTime::now());
            (keyspace, meter)
        };
        let new = all.into_iter().map(meter).collect();
        drop(old);
        // The old map is freed after the lock is released.
        let _old = std::mem::replace(&mut *self.meters.write(), new);
    }

    /// Returns the requests, and the throttled ones among them, of the keyspaces that had any since the last call.
    pub(super) fn take_counts(&self) -> BTreeMap<u32, (u64, u64)> {
        let take = |(id, meter): (&u32, &Arc<Meter>)| (*id, (meter.requests.swap(0, Relaxed), meter.throttled.swap(0, Relaxed)));
        self.meters()
            .iter()
            .map(take)
            .filter(|(_, counts)| *counts != (0, 0))
            .collect()
    }

    pub(super) fn full_keyspaces(&self) -> Vec<u32> {
        self.meters()
            .iter()
            .filter(|(_, meter)| meter.is_full())
            .map(|(id, _)| *id)
            .collect()
    }
}

impl Meter {
    pub fn is_full(&self) -> bool {
        self.is_full.load(Relaxed)
    }

    /// Takes a slot and returns the time until it starts, or `None` if that exceeds `delay_max`. Without a `delay_max`, it takes
    /// only a slot that has started, and a failure is not counted.
    pub fn admit(&self, lane: Lane, now: MonoTime, delay_max: Option<Duration>) -> Option<Duration> {
        let delay = match self.interval_ns.load(Relaxed) {
            0 => Some(Duration::ZERO),
            interval_ns => self.take_slot(lane, now, interval_ns, delay_max.unwrap_or_default()),
        };
        if delay.is_some() || delay_max.is_some() {
            if lane == Lane::Requests {
                self.requests.fetch_add(1, Relaxed);
            }
            if delay != Some(Duration::ZERO) {
                self.throttled.fetch_add(1, Relaxed);
            }
        }
        delay
    }

    fn take_slot(&self, lane: Lane, now: MonoTime, interval_ns: u64, delay_max: Duration) -> Option<Duration> {
        let length = if lane == Lane::Requests {
            interval_ns
        } else {
            interval_ns / COMPLETIONS_PER_REQUEST
        };
        self.lanes[lane as usize].lock().reserve(now, LIMIT, length as f64, delay_max)
    }

    fn allow(&self, allowance: &Allowance, now: MonoTime) {
        let rate = allowance.requests_per_second;
        let interval_ns = if rate > 0.0 { (1e9 / rate) as u64 } else { 0 };
        let old_ns = self.interval_ns.swap(interval_ns, Relaxed);
        // A slot of a tiny share can last for minutes, and must not outlive that share.
        let shortened = Duration::from_nanos(old_ns.saturating_sub(interval_ns));
        for mut bucket in self.lanes.iter().map(Mutex::lock) {
            let debt = bucket.wait(now, LIMIT, 0.0);
            bucket.cap_debt(now, LIMIT, nanos(debt.saturating_sub(shortened)));
        }
        allowance.is_full.inspect(|is_full| self.is_full.store(*is_full, Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: MonoTime = MonoTime(10_000_000_000);
    const SECOND: Option<Duration> = Some(Duration::from_secs(1));

    fn allow(meter: &Meter, requests_per_second: f64, is_full: Option<bool>) {
        let allowance = Allowance {
            keyspace: 1,
            requests_per_second,
            is_full,
        };
        meter.allow(&allowance, START);
    }

    #[test]
    fn requests_beyond_the_burst_wait_and_are_then_rejected() {
        let meter = Meter::default();
        allow(&meter, 100.0, None);
        let delays: Vec<_> = (0..200).map(|_| meter.admit(Lane::Requests, START, SECOND)).collect();
        assert!(delays[..26].iter().all(|delay| *delay == Some(Duration::ZERO)));
        assert_eq!(
            (delays[26], delays[125], delays[126]),
            (Some(Duration::from_millis(10)), SECOND, None)
        );
        assert_eq!(meter.admit(Lane::Requests, START, None), None);
        assert_eq!((meter.requests.load(Relaxed), meter.throttled.load(Relaxed)), (200, 174));
        assert_eq!(meter.admit(Lane::Completions, START, None), Some(Duration::ZERO));
    }

    #[test]
    fn ten_times_the_rate_admits_the_rate() {
        let meter = Meter::default();
        allow(&meter, 100.0, None);
        let arrivals = (0..10_000).map(|millis| START + Duration::from_millis(millis));
        let admitted = arrivals
            .filter(|now| meter.admit(Lane::Requests, *now, None).is_some())
            .count();
        assert_eq!(admitted, 1025);
    }

    #[test]
    fn a_larger_share_applies_at_once_and_an_unknown_space_changes_nothing() {
        let meter = Meter::default();
        allow(&meter, 0.01, Some(true));
        assert!(meter.admit(Lane::Requests, START, SECOND).is_some() && meter.admit(Lane::Requests, START, SECOND).is_none());
        allow(&meter, 100.0, None);
        assert!(meter.admit(Lane::Requests, START, SECOND).is_some() && meter.is_full());
    }
}
