//! What a store offers to its change feeds, and its check of writes against claims.

use std::sync::Arc;

use base::{MonoTime, RegionId};
use engine::kv::{Context, Error, Kv, Modify, Reply, SnapshotRef, Tap, feed_state, view};
use proto::metapb::Region;

use super::RaftStore;
use crate::peer::Event;

impl RaftStore {
    /// Returns the tap through which the appliers report their batches.
    pub fn tap(&self) -> &Arc<Tap> {
        self.shared.registry.tap()
    }

    /// Returns the region and the term, if this store leads it.
    pub fn led_in_term(&self, region: RegionId) -> Option<(Arc<Region>, u64)> {
        self.shared
            .delegates
            .get(region, |delegate| (delegate.region.clone(), delegate.term))
    }

    /// Changes the journaled ranges, the breaks or the claims of a region that this store leads.
    pub fn change_feed_state(&self, ctx: Context, change: feed_state::Change, reply: Reply<()>) {
        let change = Box::new(change);
        self.shared.send_request(ctx.region, Event::FeedState { ctx, change, reply });
    }

    /// Fails a write that a claim seems to reject. Clients do not retry that error, so only a confirmed leader may return it.
    pub(super) fn reject_fenced(&self, ctx: &Context, changes: Vec<Modify>, reply: Reply<()>) {
        let read = Context {
            replica_read: false,
            ..ctx.clone()
        };
        let (registry, ctx) = (self.shared.registry.clone(), ctx.clone());
        let check_again = move |snapshot: Result<SnapshotRef, Error>| {
            let checked = registry.tap().check_fences(&ctx, changes.iter().map(Modify::target));
            // The applier publishes the claims of a split before the peer learns of it.
            let applied = registry.held(ctx.region).and_then(|(_, region)| region);
            let is_current = applied.is_some_and(|region| view::check_epoch(&region, &ctx).is_ok());
            reply(Err(match (snapshot, checked) {
                // To the writer, these would mean that the outcome is unknown.
                (Err(Error::Deadline | Error::Shutdown), _) => Error::StaleCommand,
                (Err(error), _) => error,
                (Ok(_), Err(error)) if is_current => error,
                (Ok(_), _) => Error::Busy {
                    reason: "a job has just closed or opened keys of the region",
                },
            }));
        };
        self.snapshot(&read, MonoTime::now(), Box::new(check_again));
    }
}
