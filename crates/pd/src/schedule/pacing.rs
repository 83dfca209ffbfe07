//! Limits how many peers per minute are added to a store (`pd-ctl store limit`). A new PD leader starts with full budgets.

use std::collections::BTreeMap;
use std::time::Duration;

use base::token_bucket::{Limit, TokenBucket, nanos};
use base::{MonoTime, StoreId};

/// How far a store may spend its budget ahead. Waiting regions are revisited at this interval, on each store heartbeat.
const BURST: Duration = Duration::from_secs(10);
const LIMIT: Limit = Limit::of_time(BURST);

/// The budget of each store that has received a peer.
#[derive(Debug, Default)]
pub struct Pacing(BTreeMap<StoreId, TokenBucket>);

impl Pacing {
    /// Records a new peer on `store`. A rate of zero is unlimited.
    pub fn charge(&mut self, now: MonoTime, store: StoreId, per_minute: u32) {
        if let Some(cost) = Duration::from_secs(60).checked_div(per_minute) {
            self.0.entry(store).or_default().take(now, LIMIT, nanos(cost));
        }
    }

    /// Returns true if `store` must not get another peer yet.
    pub fn is_exhausted(&self, now: MonoTime, store: StoreId) -> bool {
        self.0.get(&store).is_some_and(|budget| budget.balance(now, LIMIT) <= 0.0)
    }

    /// Returns true if regions may have waited for the store's budget since its previous heartbeat.
    pub fn was_busy(&self, now: MonoTime, store: StoreId) -> bool {
        let was_short = |budget: &TokenBucket| !budget.wait(now - BURST, LIMIT, LIMIT.capacity).is_zero();
        self.0.get(&store).is_some_and(was_short)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_spends_one_burst_ahead_and_is_busy_until_a_burst_after_its_budget_is_full() {
        let (mut pacing, store) = (Pacing::default(), StoreId(1));
        let at = |millis: u64| MonoTime(0) + Duration::from_millis(100_000 + millis);
        pacing.charge(at(0), store, 0);
        assert!(!pacing.was_busy(at(0), store), "zero is unlimited");
        pacing.charge(at(0), store, 12);
        assert!(!pacing.is_exhausted(at(0), store) && pacing.was_busy(at(0), store));
        pacing.charge(at(0), store, 12);
        assert!(pacing.is_exhausted(at(0), store) && !pacing.is_exhausted(at(1), store));
        assert!(pacing.was_busy(at(19_999), store) && !pacing.was_busy(at(20_000), store));
    }
}
