//! The leader's view of what each keyspace uses, and how it divides rate quotas among the stores.
//!
//! Each store reports about once a second, and gets its allowances in response. A new leader starts without reports.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{MonoTime, StoreId};
use proto::ferrite_tenant::{Allowance, Quota, RegionSpace, Usage};

use super::keyspaces::{COUNT_MAX, Keyspaces};
use super::space::Spaces;

/// An older report says nothing about a store's requests.
const RATES_EXPIRE: Duration = Duration::from_secs(5);
/// How long a new leader waits for all stores before it declares that a keyspace is below its space quota.
const WARM_UP: Duration = Duration::from_secs(10);
/// Each store measures this many keyspaces per interval, in turn. Those that have a quota are measured more often.
const MEASURED_MAX: usize = 32;
const MEASURE_INTERVAL: Duration = Duration::from_secs(10);
/// The part of a rate quota that is divided equally, so that an idle store can admit the requests that show its demand.
const EQUAL_PART: f64 = 0.05;

/// The latest reports of all stores.
#[derive(Debug, Default)]
pub struct UsageReports {
    first_report: Option<MonoTime>,
    stores: BTreeMap<StoreId, StoreUsage>,
    spaces: Spaces,
}

#[derive(Debug, Default)]
struct StoreUsage {
    keyspaces: BTreeMap<u32, (MonoTime, Usage)>,
    /// When the store is next asked to measure keyspaces, and the first of them.
    measure_at: MonoTime,
    measure_from: u32,
}

/// The number of stores that have not been removed, and of replicas per region.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    pub stores: usize,
    pub replicas: usize,
    /// All stores report the space of their regions. Those of release 0.3.0 report only their totals.
    pub has_region_reports: bool,
}

impl UsageReports {
    pub fn record(&mut self, now: MonoTime, store: StoreId, report: Vec<Usage>) {
        self.first_report.get_or_insert(now);
        let keyspaces = &mut self.stores.entry(store).or_default().keyspaces;
        for usage in report {
            if keyspaces.len() < COUNT_MAX || keyspaces.contains_key(&usage.keyspace) {
                keyspaces.insert(usage.keyspace, (now, usage));
            }
        }
    }

    pub fn record_regions(&mut self, report: Vec<RegionSpace>) {
        report.into_iter().for_each(|part| self.spaces.record(part));
    }

    pub fn retain_stores(&mut self, mut is_kept: impl FnMut(StoreId) -> bool) {
        self.stores.retain(|store, _| is_kept(*store));
    }

    /// Returns the keyspaces that `store` should measure now.
    pub fn take_measured(&mut self, now: MonoTime, store: StoreId, keyspaces: &Keyspaces) -> Vec<u32> {
        let Some(usage) = self.stores.get_mut(&store).filter(|usage| now >= usage.measure_at) else {
            return Vec::new();
        };
        let rest = keyspaces.tail(usage.measure_from);
        usage.measure_from = rest.get(MEASURED_MAX).map_or(0, |next| next.id);
        usage.measure_at = now + MEASURE_INTERVAL;
        rest.iter().take(MEASURED_MAX).map(|keyspace| keyspace.id).collect()
    }

    /// Sums the reports for a keyspace. Its space is that of one replica.
    pub fn total(&self, now: MonoTime, keyspace: u32, layout: Layout) -> Usage {
        let mut total = Usage {
            keyspace,
            ..Usage::default()
        };
        for usage in self.stores.values().filter_map(|store| store.current(now, keyspace)) {
            total.space_bytes = total.space_bytes.saturating_add(usage.space_bytes);
            total.requests_per_second += usage.requests_per_second;
            total.throttled_per_second += usage.throttled_per_second;
        }
        total.space_bytes = if layout.has_region_reports {
            self.spaces.total(keyspace)
        } else {
            total.space_bytes / layout.replicas.min(layout.stores).max(1) as u64
        };
        total
    }

    pub fn allowance(&self, now: MonoTime, store: StoreId, keyspace: u32, quota: Quota, layout: Layout) -> Allowance {
        let total = self.total(now, keyspace, layout);
        let own = self.stores.get(&store).and_then(|store| store.current(now, keyspace));
        let is_full = quota.space_bytes > 0 && total.space_bytes >= quota.space_bytes;
        let reporting = self.stores.values().filter(|store| store.keyspaces.contains_key(&keyspace));
        let is_complete = reporting.count() >= layout.stores || self.first_report.is_some_and(|at| now.since(at) >= WARM_UP);
        Allowance {
            keyspace,
            requests_per_second: share(
                quota.requests_per_second as f64,
                demand(&own.unwrap_or_default()),
                demand(&total),
                layout.stores.max(1) as f64,
            ),
            is_full: (is_full || is_complete || quota.space_bytes == 0).then_some(is_full),
        }
    }
}

impl StoreUsage {
    fn current(&self, now: MonoTime, keyspace: u32) -> Option<Usage> {
        let &(reported, mut usage) = self.keyspaces.get(&keyspace)?;
        if now.since(reported) >= RATES_EXPIRE {
            (usage.requests_per_second, usage.throttled_per_second) = (0.0, 0.0);
        }
        Some(usage)
    }
}

/// A client that waits for each response sends no more than it is allowed. Throttled requests therefore count twice, so that the
/// share of a store that throttles can double with each report.
fn demand(usage: &Usage) -> f64 {
    usage.requests_per_second + usage.throttled_per_second
}

/// Returns the part of `quota` for a store with the demand `own`. The parts of all stores add up to the quota.
fn share(quota: f64, own: f64, total: f64, stores: f64) -> f64 {
    let by_demand = total.min(quota * (1.0 - EQUAL_PART));
    let proportional = if total > 0.0 { by_demand * own / total } else { 0.0 };
    proportional + (quota - by_demand) / stores
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAYOUT: Layout = Layout {
        stores: 3,
        replicas: 3,
        has_region_reports: false,
    };
    const START: MonoTime = MonoTime(1_000_000_000);
    const QUOTA: Quota = Quota {
        space_bytes: 100,
        requests_per_second: 900,
    };

    /// Each store's client sends as much of `offered` as it is allowed.
    fn run(reports: &mut UsageReports, shares: &mut [f64; 3], offered: [f64; 3], rounds: usize) {
        for _ in 0..rounds {
            for (at, share) in shares.iter_mut().enumerate() {
                let (store, sent) = (StoreId(at as u64), offered[at].min(*share));
                let usage = Usage {
                    requests_per_second: sent,
                    throttled_per_second: if sent < offered[at] { sent } else { 0.0 },
                    ..Usage::default()
                };
                reports.record(START, store, vec![usage]);
                *share = reports.allowance(START, store, 0, QUOTA, LAYOUT).requests_per_second;
            }
        }
    }

    #[test]
    fn a_rate_quota_follows_the_demand() {
        let (mut reports, mut shares) = (UsageReports::default(), [0.0; 3]);
        run(&mut reports, &mut shares, [0.0; 3], 1);
        assert_eq!(shares, [300.0; 3]);
        run(&mut reports, &mut shares, [9000.0, 0.0, 0.0], 3);
        assert_eq!(shares.map(f64::round), [870.0, 15.0, 15.0]);
        run(&mut reports, &mut shares, [0.0, 0.0, 600.0], 3);
        assert!(shares[2] > 600.0, "{shares:?}");
        run(&mut reports, &mut shares, [9000.0; 3], 30);
        assert!(shares.iter().all(|share| *share > 100.0), "{shares:?}");
        assert!((shares.iter().sum::<f64>() - 900.0).abs() < 20.0, "{shares:?}");
    }

    #[test]
    fn a_new_leader_does_not_lift_a_space_quota_before_the_stores_report() {
        let mut reports = UsageReports::default();
        let mut is_full = |now, store, space_bytes| {
            let usage = Usage {
                space_bytes,
                ..Usage::default()
            };
            reports.record(now, StoreId(store), vec![usage]);
            reports.allowance(now, StoreId(store), 0, QUOTA, LAYOUT).is_full
        };
        assert_eq!([1, 2, 3].map(|store| is_full(START, store, 100)), [None, None, Some(true)]);
        assert_eq!(is_full(START + WARM_UP, 1, 100), Some(true), "the others' space still counts");
        assert_eq!(is_full(START + WARM_UP, 1, 99), Some(false));
    }
}
