//! Counts the requests of each keyspace, and paces them to this store's share of its rate quota.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base::MonoTime;
use base::token_bucket::{Limit, TokenBucket, nanos};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use prometheus::IntCounter;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Allowance, Policy, Usage};

use super::parts::Standing;

/// An idle keyspace may send this much of its rate at once.
const LIMIT: Limit = Limit::of_time(Duration::from_millis(250));
/// A transaction can take several requests to commit or to resolve, and must not hold its locks for lack of quota.
const COMPLETIONS_PER_REQUEST: u64 = 4;

static REQUESTS: LazyLock<IntCounter> = LazyLock::new(|| {
    base::metrics::counter(
        "ferrite_server_tenant_requests_total",
        "Requests to the keyspaces that have a quota or a grant.",
    )
});

static THROTTLED: LazyLock<IntCounter> = LazyLock::new(|| {
    base::metrics::counter(
        "ferrite_server_tenant_throttled_total",
        "Requests that a keyspace's rate quota has delayed or rejected.",
    )
});

pub(crate) type Meters = BTreeMap<u32, Arc<Meter>>;

/// The meters of the keyspaces that have a quota or a grant.
#[derive(Default)]
pub struct Quotas {
    /// Its lock is taken before the others.
    meters: RwLock<Meters>,
    /// The keyspaces whose meters have counted something since the last report.
    active: Arc<Mutex<BTreeSet<u32>>>,
    full: Mutex<BTreeSet<u32>>,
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
    keyspace: u32,
    active: Arc<Mutex<BTreeSet<u32>>>,
    has_quota: AtomicBool,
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

    /// Creates and removes meters, and lifts the limits of keyspaces without a quota.
    pub(super) fn set_policy(&self, policy: &Policy) {
        let granted = policy.grants.iter().filter_map(|grant| match grant.scope {
            Some(Scope::Keyspace(keyspace)) => Some(keyspace),
            _ => None,
        });
        let mut all = BTreeMap::from_iter(granted.map(|keyspace| (keyspace, false)));
        all.extend(policy.keyspaces.iter().filter_map(|each| each.quota.map(|_| (each.id, true))));
        self.full.lock().retain(|keyspace| all.get(keyspace) == Some(&true));
        let old = self.meters();
        let meter = |(keyspace, has_quota): (u32, bool)| {
            let create = || {
                Arc::new(Meter {
                    keyspace,
                    active: self.active.clone(),
                    ..Meter::default()
                })
            };
            let meter = old.get(&keyspace).cloned().unwrap_or_else(create);
            if meter.has_quota.swap(has_quota, Relaxed) && !has_quota {
                let unlimited = Allowance {
                    keyspace,
                    requests_per_second: 0.0,
                    is_full: Some(false),
                };
                meter.allow(&unlimited, MonoTime::now());
            }
            (keyspace, meter)
        };
        let new = all.into_iter().map(meter).collect();
        drop(old);
        // The old map is freed after the lock is released.
        let _old = std::mem::replace(&mut *self.meters.write(), new);
    }

    /// Applies PD's allowances. Other keyspaces keep theirs.
    pub(super) fn allow(&self, allowances: &[Allowance]) {
        let (meters, mut full, now) = (self.meters(), self.full.lock(), MonoTime::now());
        for allowance in allowances {
            let Some(meter) = meters.get(&allowance.keyspace) else {
                continue;
            };
            meter.allow(allowance, now);
            if meter.is_full() {
                full.insert(allowance.keyspace);
            } else {
                full.remove(&allowance.keyspace);
            }
        }
    }

    /// Returns the rates of the keyspaces that had requests since the last call, which was `elapsed` ago.
    pub(super) fn take_rates(&self, elapsed: Duration) -> Vec<Usage> {
        let active = std::mem::take(&mut *self.active.lock());
        let rate = |count: &AtomicU64, total: &IntCounter| {
            let count = count.swap(0, Relaxed);
            total.inc_by(count);
            count as f64 / elapsed.as_secs_f64()
        };
        let usage = |meter: &Arc<Meter>| Usage {
            keyspace: meter.keyspace,
            space_bytes: 0,
            requests_per_second: rate(&meter.requests, &REQUESTS),
            throttled_per_second: rate(&meter.throttled, &THROTTLED),
        };
        let meters = self.meters();
        active.iter().filter_map(|keyspace| meters.get(keyspace)).map(usage).collect()
    }

    pub(super) fn full_keyspaces(&self) -> BTreeSet<u32> {
        self.full.lock().clone()
    }

    pub(super) fn standing(&self, keyspace: u32) -> Standing {
        match self.meters().get(&keyspace) {
            Some(meter) if meter.is_full() => Standing::Full,
            Some(meter) if meter.has_quota.load(Relaxed) => Standing::Limited,
            Some(_) | None => Standing::Unlimited,
        }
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
                self.count(&self.requests);
            }
            if delay != Some(Duration::ZERO) {
                self.count(&self.throttled);
            }
        }
        delay
    }

    /// Returns the allowed requests per second. Zero is unlimited.
    #[cfg(test)]
    pub fn rate(&self) -> f64 {
        match self.interval_ns.load(Relaxed) {
            0 => 0.0,
            interval_ns => 1e9 / interval_ns as f64,
        }
    }

    fn count(&self, counter: &AtomicU64) {
        if counter.fetch_add(1, Relaxed) == 0 {
            self.active.lock().insert(self.keyspace);
        }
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
        assert_eq!(meter.active.lock().len(), 1);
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
