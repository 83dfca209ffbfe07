//! What a store offers to its change feeds.

use std::sync::Arc;

use base::RegionId;
use engine::kv::{Context, Reply, Tap};
use proto::ferrite_raft::SetJournal;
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

    /// Opts a raw range of a region that this store leads in to the journal, or out.
    pub fn set_journal(&self, ctx: Context, change: SetJournal, reply: Reply<()>) {
        let change = Box::new(change);
        self.shared.send_request(ctx.region, Event::SetJournal { ctx, change, reply });
    }
}
