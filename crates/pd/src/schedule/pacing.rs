//! Limits how many peers per minute are added to a store (`pd-ctl store limit`). A new PD leader starts with full budgets.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{MonoTime, StoreId};

/// How far a store may spend its budget ahead. Waiting regions are revisited at this interval, on each store heartbeat.
const BURST: Duration = Duration::from_secs(10);

/// The time up to which each store has spent its budget.
#[derive(Debug, Default)]
pub struct Pacing(BTreeMap<StoreId, MonoTime>);

impl Pacing {
    /// Records a new peer on `store`. A rate of zero is unlimited.
    pub fn charge(&mut self, now: MonoTime, store: StoreId, per_minute: u32) {
        if let Some(cost) = Duration::from_secs(60).checked_div(per_minute) {
            let spent_until = self.0.entry(store).or_default();
            *spent_until = now.max(*spent_until) + cost;
        }
    }

    /// Returns true if `store` must not get another peer yet.
    pub fn is_exhausted(&self, now: MonoTime, store: StoreId) -> bool {
        self.0.get(&store).is_some_and(|spent_until| *spent_until >= now + BURST)
    }

    /// Returns true if regions may have waited for the store's budget since its previous heartbeat.
    pub fn was_busy(&self, now: MonoTime, store: StoreId) -> bool {
        self.0.get(&store).is_some_and(|spent_until| *spent_until + BURST > now)
    }
}
