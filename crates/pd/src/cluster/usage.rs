//! The leader's view of what each keyspace uses, and the allowances that it gives the stores.
//!
//! # Problem
//!
//! A quota covers the whole cluster, but each store enforces it alone, and reports once a second. With 100 stores and 10,000
//! quotas, complete responses would carry a million allowances a second, although most tenants are idle.
//!
//! # Rule
//!
//! The leader keeps running totals, and a report touches only the keyspaces that it or its predecessor names. The response has the
//! allowances of those keyspaces, and of the ones that have changed for all stores since the previous response.
//!
//! That is correct only if the store has applied the previous response, which it shows with consecutive sequence numbers. After any
//! other number, both sides start over: the response has all allowances, and the store reports all its regions again. This one rule
//! covers lost and late messages, a restarted store and a new leader. A retry gets a new number, or the leader could not tell which
//! of two responses the store has applied. A request without a number only reads the policy.
//!
//! # Example
//!
//! 1. Store 1 reports a region that brings `shop` to its space quota. The next response to each store says that `shop` is full.
//! 2. The response to report 7 of store 2 is lost, so store 2 numbers its next report 9.
//! 3. The leader expects 8, and therefore responds with all allowances. The response to report 10 is empty again.

mod accounts;
pub mod policy;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, StoreId};
use bytes::Bytes;
use proto::ferrite_tenant::{Policy, RegionSpace, SyncRequest, SyncResponse, Usage};
use proto::keyspacepb::KeyspaceMeta;

use self::accounts::{Accounts, Rates};
use self::policy::History;
use super::space::Spaces;

/// An older report says nothing about a store's requests.
const RATES_EXPIRE: Duration = Duration::from_secs(5);
/// How long a new leader waits for all stores before it declares that a keyspace is below its space quota.
const WARM_UP: Duration = Duration::from_secs(10);
/// How long it waits for a store that is still reporting its regions.
const WARM_UP_MAX: Duration = Duration::from_secs(60);
/// A store starts over if more of its parts are replaced between two reports.
const REPLACED_MAX: usize = 256;

/// The latest reports of all stores, and their totals.
#[derive(Debug, Default)]
pub struct UsageReports {
    first_report: Option<MonoTime>,
    stores: BTreeMap<StoreId, StoreUsage>,
    spaces: Spaces,
    accounts: Accounts,
    history: History,
}

#[derive(Debug, Default)]
struct StoreUsage {
    reported_at: MonoTime,
    /// The number of the last report, or zero if the store must start over.
    sequence: u64,
    /// The store has reported all its regions to this leader.
    is_complete: bool,
    /// The revision and the number of the accounts at the last response.
    revision: u64,
    keyspaces: usize,
    rates: BTreeMap<u32, Rates>,
    /// The start keys of the store's parts that others have replaced since the last response.
    replaced: Vec<Bytes>,
}

impl UsageReports {
    /// Catches up with the replicated state, which has `stores` stores that are not removed. Call it before the other methods.
    /// Without a change, it takes constant time.
    pub fn follow(&mut self, policy: &Arc<Policy>, keyspaces: &[KeyspaceMeta], stores: usize) {
        // Even a deleted keyspace stays in the list.
        if keyspaces.len() != self.accounts.ids().len() {
            keyspaces.iter().for_each(|keyspace| self.accounts.open(keyspace.id));
        }
        self.accounts.set_stores(stores);
        for (keyspace, quota) in self.history.advance(policy) {
            self.accounts.set_quota(keyspace, quota);
        }
    }

    /// Forgets the stores that were removed, and the rates of those that have stopped reporting.
    pub fn retain_stores(&mut self, now: MonoTime, mut is_kept: impl FnMut(StoreId) -> bool) {
        self.stores.retain(|id, store| {
            let is_kept = is_kept(*id);
            if !store.rates.is_empty() && (!is_kept || now.since(store.reported_at) >= RATES_EXPIRE) {
                store.set_rates(BTreeMap::new(), &mut self.accounts);
                // The store still holds the shares that it got for those rates.
                store.sequence = 0;
            }
            is_kept
        });
    }

    /// Records a store's report, and returns the response.
    pub fn sync(&mut self, now: MonoTime, report: SyncRequest) -> SyncResponse {
        let (id, is_numbered) = (StoreId(report.store_id), report.sequence != 0);
        report.regions.into_iter().for_each(|part| self.record_part(id, part));
        let store = self.stores.entry(id).or_default();
        let is_incremental = store.sequence != 0 && store.sequence.checked_add(1) == Some(report.sequence);
        (store.reported_at, store.sequence) = (now, report.sequence);
        store.is_complete |= is_incremental && report.is_complete;
        let mut due = store.record(&report.usage, &mut self.accounts);
        self.maybe_end_warm_up(now);

        let (store, accounts) = (self.stores.entry(id).or_default(), &self.accounts);
        let own = |keyspace| store.rates.get(&keyspace).copied().unwrap_or_default();
        let allowance = |keyspace: &u32| accounts.allowance(*keyspace, own(*keyspace));
        let allowances = if is_incremental {
            due.extend(accounts.changed_since(store.revision));
            due.iter().filter_map(allowance).collect()
        } else {
            accounts.ids().iter().filter_map(allowance).collect()
        };
        let measure = &accounts.ids()[if is_incremental { store.keyspaces } else { 0 }..];
        (store.revision, store.keyspaces) = (accounts.revision(), accounts.ids().len());
        let (replaced, policy) = (take(&mut store.replaced), self.history.current());
        let edits = if is_numbered {
            self.history.since(report.version)
        } else {
            Vec::new()
        };
        SyncResponse {
            policy: (report.version != policy.version && edits.is_empty()).then(|| policy.clone()),
            edits,
            allowances,
            measure: measure.to_vec(),
            is_incremental,
            replaced: if is_incremental { replaced } else { Vec::new() },
        }
    }

    /// Returns the sum of the reports for a keyspace. Its space is that of one replica.
    pub fn total(&self, keyspace: u32) -> Usage {
        self.accounts.total(keyspace)
    }

    /// Returns the keyspaces that have reached their space quota, in ascending order.
    pub fn full(&self) -> impl Iterator<Item = u32> {
        self.accounts.full()
    }

    /// A late report of a region's former leader can replace that of the current one, which is therefore asked to repeat its own.
    fn record_part(&mut self, store: StoreId, part: RegionSpace) {
        if part.start >= part.end || !self.accounts.has(part.keyspace) {
            return;
        }
        let mut touched = vec![part.keyspace];
        for (reporter, old) in self.spaces.record(store, part) {
            touched.push(old.keyspace);
            match self.stores.get_mut(&reporter).filter(|_| reporter != store) {
                Some(other) if other.replaced.len() < REPLACED_MAX => other.replaced.push(old.start),
                Some(other) => other.sequence = 0,
                None => {}
            }
        }
        touched.dedup();
        for keyspace in touched {
            self.accounts.set_region_bytes(keyspace, self.spaces.total(keyspace));
        }
    }

    fn maybe_end_warm_up(&mut self, now: MonoTime) {
        if self.accounts.is_warm() {
            return;
        }
        let is_reporting =
            |store: &StoreUsage| store.sequence != 0 && !store.is_complete && now.since(store.reported_at) < RATES_EXPIRE;
        let wait = if self.stores.values().any(is_reporting) {
            WARM_UP_MAX
        } else {
            WARM_UP
        };
        let complete = self.stores.values().filter(|store| store.is_complete).count();
        if now.since(*self.first_report.get_or_insert(now)) >= wait || complete >= self.accounts.stores() {
            self.accounts.end_warm_up();
        }
    }
}

impl StoreUsage {
    /// Returns the keyspaces that have requests in this report or in the previous one.
    fn record(&mut self, report: &[Usage], accounts: &mut Accounts) -> BTreeSet<u32> {
        let known = report.iter().filter(|usage| accounts.has(usage.keyspace));
        let rates = known.map(|usage| (usage.keyspace, Rates::of(usage))).collect();
        self.set_rates(rates, accounts)
    }

    fn set_rates(&mut self, rates: BTreeMap<u32, Rates>, accounts: &mut Accounts) -> BTreeSet<u32> {
        let touched = BTreeSet::from_iter(self.rates.keys().chain(rates.keys()).copied());
        for keyspace in &touched {
            let [old, new] = [&self.rates, &rates].map(|all| all.get(keyspace).copied().unwrap_or_default());
            accounts.replace_rates(*keyspace, old, new);
        }
        self.rates = rates;
        touched
    }
}
