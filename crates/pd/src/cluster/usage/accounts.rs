//! [`Accounts`]: the running totals of each keyspace, the allowances that follow from them, and the order of their changes.
//!
//! A *reserved* part of a rate quota is divided among the stores by their demand, and the rest equally. The reserve follows the
//! demand in steps, because each of its changes is sent to all stores. For example, with a quota of 1,000 on ten stores, a demand
//! of 200 reserves 250. The idle stores then get 75 each for as long as the demand stays between 150 and 250.

use std::collections::{BTreeMap, BTreeSet};

use proto::ferrite_tenant::{Allowance, Quota, Usage};

/// The part of a rate quota that is never reserved, so that an idle store can admit the requests that show its demand.
const EQUAL_PART: f64 = 0.05;
/// The part of a rate quota by which a new reserve exceeds the demand.
const STEP: f64 = 0.05;
/// A higher reported rate counts as this one, so that no sum overflows.
const RATE_MAX: f64 = 1e9;

/// In thousandths per second. A running total of floats would drift.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rates {
    requests: u64,
    throttled: u64,
}

#[derive(Debug, Default)]
pub struct Accounts {
    by_id: BTreeMap<u32, Account>,
    /// In the order in which they were opened.
    ids: Vec<u32>,
    /// The keyspaces by the revision of their last change that concerns all stores.
    changes: BTreeMap<u64, u32>,
    revision: u64,
    full: BTreeSet<u32>,
    /// The number of stores that have not been removed.
    stores: usize,
    /// The totals can show that a keyspace is below its space quota.
    is_warm: bool,
}

#[derive(Debug, Default)]
struct Account {
    quota: Option<Quota>,
    rates: Rates,
    reserved: f64,
    region_bytes: u64,
    /// What a store without requests may admit, and the revision at which that last changed.
    common: Option<Allowance>,
    revision: u64,
}

impl Rates {
    pub fn of(usage: &Usage) -> Rates {
        let rates = [usage.requests_per_second, usage.throttled_per_second];
        let [requests, throttled] = rates.map(|rate| (rate.clamp(0.0, RATE_MAX) * 1e3).round() as u64);
        Rates { requests, throttled }
    }

    /// A client that waits for each response sends no more than it is allowed. Throttled requests therefore count twice, so that
    /// the share of a store that throttles can double with each report.
    fn demand(self) -> f64 {
        (self.requests + self.throttled) as f64 / 1e3
    }
}

impl Accounts {
    pub fn ids(&self) -> &[u32] {
        &self.ids
    }

    pub fn has(&self, keyspace: u32) -> bool {
        self.by_id.contains_key(&keyspace)
    }

    pub fn stores(&self) -> usize {
        self.stores
    }

    pub fn is_warm(&self) -> bool {
        self.is_warm
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn changed_since(&self, revision: u64) -> impl Iterator<Item = u32> {
        self.changes.range(revision + 1..).map(|(_, keyspace)| *keyspace)
    }

    pub fn full(&self) -> impl Iterator<Item = u32> {
        self.full.iter().copied()
    }

    pub fn total(&self, keyspace: u32) -> Usage {
        let unknown = Account::default();
        let account = self.by_id.get(&keyspace).unwrap_or(&unknown);
        Usage {
            keyspace,
            space_bytes: account.region_bytes,
            requests_per_second: account.rates.requests as f64 / 1e3,
            throttled_per_second: account.rates.throttled as f64 / 1e3,
        }
    }

    /// Returns what a store with the rates `own` may admit, if there is a quota. The shares of all stores add up to the quota.
    pub fn allowance(&self, keyspace: u32, own: Rates) -> Option<Allowance> {
        let account = self.by_id.get(&keyspace)?;
        let mut allowance = account.common?;
        if account.reserved > 0.0 {
            allowance.requests_per_second += account.reserved * own.demand() / account.rates.demand();
        }
        Some(allowance)
    }

    pub fn open(&mut self, keyspace: u32) {
        self.by_id.entry(keyspace).or_insert_with(|| {
            self.ids.push(keyspace);
            Account::default()
        });
    }

    pub fn set_stores(&mut self, stores: usize) {
        if std::mem::replace(&mut self.stores, stores) != stores {
            self.update_all();
        }
    }

    pub fn end_warm_up(&mut self) {
        self.is_warm = true;
        self.update_all();
    }

    pub fn set_quota(&mut self, keyspace: u32, quota: Option<Quota>) {
        self.update(keyspace, |account| account.quota = quota);
    }

    pub fn set_region_bytes(&mut self, keyspace: u32, bytes: u64) {
        self.update(keyspace, |account| account.region_bytes = bytes);
    }

    /// Replaces one store's rates.
    pub fn replace_rates(&mut self, keyspace: u32, old: Rates, new: Rates) {
        self.update(keyspace, |Account { rates, .. }| {
            rates.requests = rates.requests - old.requests + new.requests;
            rates.throttled = rates.throttled - old.throttled + new.throttled;
        });
    }

    fn update_all(&mut self) {
        for keyspace in self.ids.clone() {
            self.update(keyspace, |_| {});
        }
    }

    fn update(&mut self, keyspace: u32, change: impl FnOnce(&mut Account)) {
        let Some(account) = self.by_id.get_mut(&keyspace) else {
            return;
        };
        change(account);
        let (quota, stores) = (account.quota.unwrap_or_default(), self.stores.max(1));
        let rate = quota.requests_per_second as f64;
        account.reserved = reserve(account.reserved, rate, account.rates.demand(), stores as f64);
        let is_full = quota.space_bytes > 0 && account.region_bytes >= quota.space_bytes;
        let is_known = is_full || quota.space_bytes == 0 || self.is_warm;
        let common = account.quota.map(|_| Allowance {
            keyspace,
            requests_per_second: (rate - account.reserved) / stores as f64,
            is_full: is_known.then_some(is_full),
        });
        if common == account.common {
            return;
        }
        self.revision += 1;
        self.changes.remove(&account.revision);
        self.changes.insert(self.revision, keyspace);
        (account.common, account.revision) = (common, self.revision);
        if is_full {
            self.full.insert(keyspace);
        } else {
            self.full.remove(&keyspace);
        }
    }
}

/// Returns the reserve that follows `current`. A demand that fits twice into an equal share needs none.
fn reserve(current: f64, quota: f64, demand: f64, stores: f64) -> f64 {
    if demand == 0.0 || (current == 0.0 && demand * 2.0 <= quota / stores) {
        return 0.0;
    }
    let [low, new, high] = [0.0, 1.0, 2.0].map(|steps| (demand + steps * STEP * quota).min(quota * (1.0 - EQUAL_PART)));
    if (low..=high).contains(&current) { current } else { new }
}
