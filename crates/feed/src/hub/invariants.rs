//! The invariants that hold after every step.
//!
//! - A subscription belongs to one stream and one observed region, and its range is within that region.
//! - A region is observed only while it has a subscription.
//! - A subscription gets resolved timestamps only after its scan, so a group consists of the initialized ones.
//! - No group was sent more than its region has resolved. `deliver` rejects commits at or below the latter, so no commit arrives
//!   at or below a feed's resolved timestamp.
//! - Every tracked lock counts for one transaction, which holds the resolved timestamp back.
//! - An idle region is observed, has no lock and is not being checked. A stream's idle set has exactly its groups of such regions.
//!
//! Release builds check the subscriptions and regions for which the step has started a scan or a check, which costs less than
//! that work. Debug builds also check the whole of a small hub.

use base::RegionId;
use engine::kv::region_range;

use super::stream::{GroupId, Stream};
use super::subscribe::SUBSCRIPTIONS_MAX;
use super::{Effects, Hub, SubscriptionId};

/// Debug builds check everything while there are at most this many streams and subscriptions.
const FULL_CHECK_MAX: usize = 256;

impl Hub {
    /// Panics if the step that returned `fx` has broken an invariant.
    pub(super) fn check_invariants(&self, fx: &Effects) {
        let (regions, subscriptions) = (self.regions.len(), self.subscriptions.len());
        assert!(
            regions <= subscriptions && subscriptions <= SUBSCRIPTIONS_MAX,
            "{regions} regions are observed for {subscriptions} subscriptions"
        );
        for job in fx.scans.iter().filter(|job| !job.is_cancelled()) {
            self.check_subscription(job.subscription);
        }
        for target in &fx.checks {
            self.check_region(target.region());
        }
        if cfg!(debug_assertions) && self.streams.len() + subscriptions <= FULL_CHECK_MAX {
            self.check_everything();
        }
    }

    fn check_subscription(&self, id: SubscriptionId) {
        let subscription = &self.subscriptions[&id];
        let subscribed = &subscription.subscribed;
        let (region, request_id) = (subscribed.region, subscribed.request_id);
        let (stream, observed) = (&self.streams[&subscription.stream], &self.regions[&region]);
        assert!(
            stream.subscriptions.get(&(request_id, region)) == Some(&id) && observed.subscriptions.contains(&id),
            "region {region}: {id:?} is unknown to its stream or its region"
        );
        let within = subscribed
            .range
            .intersection(&region_range(&observed.target.leadership.region));
        assert!(
            within.as_ref() == Some(&subscribed.range),
            "region {region}: {id:?} has keys outside the region"
        );
        let group = stream.groups.get(&(region, subscribed.is_raw));
        assert_eq!(
            group.is_some_and(|group| group.request_ids.contains(&request_id)),
            subscription.scanning.is_none(),
            "region {region}: {id:?} must get resolved timestamps exactly when its scan is complete"
        );
    }

    fn check_region(&self, region: RegionId) {
        let observed = &self.regions[&region];
        assert!(
            !observed.subscriptions.is_empty(),
            "region {region}: it is observed without a subscription"
        );
        assert!(
            observed.locks.count_by_key() == observed.locks.count_by_txn(),
            "region {region}: the locks differ from those of their transactions"
        );
        assert!(
            !(self.idle.regions.contains(region) && (observed.is_held_back() || observed.is_checking)),
            "region {region}: it is idle, but needs a resolved timestamp of its own"
        );
        for stream in observed.due.iter().filter_map(|id| self.streams.get(id)) {
            for (id, _) in stream.groups.range((region, false)..=(region, true)) {
                self.check_group(stream, *id);
            }
        }
    }

    fn check_group(&self, stream: &Stream, id @ (region, is_raw): GroupId) {
        let observed = &self.regions[&region];
        let own = if is_raw {
            observed.resolved_raw
        } else {
            observed.resolved_txn
        };
        let (is_idle, sent) = (self.idle.regions.contains(region), stream.sent_to(id));
        let resolved = if is_idle { own.max(self.idle.resolved) } else { own };
        assert!(
            !stream.groups[&id].request_ids.is_empty(),
            "region {region}: a group is empty"
        );
        assert_ne!(
            is_idle,
            stream.active.contains(&id),
            "region {region}: a stream disagrees on whether it is idle"
        );
        assert!(
            sent <= resolved,
            "region {region}: a stream was sent {sent}, but only {resolved} is resolved"
        );
    }

    fn check_everything(&self) {
        self.subscriptions.keys().for_each(|id| self.check_subscription(*id));
        self.regions.keys().for_each(|region| self.check_region(*region));
        let groups = || self.streams.values().flat_map(|stream| &stream.groups);
        for stream in self.streams.values() {
            stream.groups.keys().for_each(|id| self.check_group(stream, *id));
            assert_eq!(
                stream.active.len() + stream.count_idle(),
                stream.groups.len(),
                "each group must be either active or idle"
            );
        }
        let idle = self.regions.keys().filter(|region| self.idle.regions.contains(**region));
        assert_eq!(idle.count(), self.idle.regions.count(), "an idle region is not observed");
        let of_streams: usize = self.streams.values().map(|stream| stream.subscriptions.len()).sum();
        let of_regions: usize = self.regions.values().map(|observed| observed.subscriptions.len()).sum();
        let of_groups: usize = groups().map(|(_, group)| group.request_ids.len()).sum();
        let initialized = self.subscriptions.values().filter(|each| each.scanning.is_none()).count();
        assert_eq!(
            (of_streams, of_regions, of_groups),
            (self.subscriptions.len(), self.subscriptions.len(), initialized),
            "a stream, a region or a group lists a subscription that has ended"
        );
    }
}
