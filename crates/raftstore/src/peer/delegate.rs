//! Local reads: any thread can serve a read without involving the region's peer, while the leader's lease is valid.

use std::sync::Arc;

use base::{MonoTime, PeerId};
use engine::kv::{Context, Error};
use proto::metapb::Region;

use crate::peer::lease::LeaseEnd;

/// The state that a leader publishes to readers once it has applied an entry of its own term.
#[derive(Clone, Debug)]
pub struct Delegate {
    pub region: Arc<Region>,
    /// The regions that the last split created.
    pub siblings: Arc<Vec<Region>>,
    pub peer: PeerId,
    pub term: u64,
    pub lease: LeaseEnd,
}

impl Delegate {
    /// Decides whether a read can be served locally. Returns `None` if it must go to the peer.
    ///
    /// Read `now` after the request has arrived, and take the engine snapshot after this call. The snapshot then includes every
    /// write that was acknowledged before the request.
    pub fn try_read(&self, ctx: &Context, now: MonoTime) -> Option<Result<(), Error>> {
        if !self.lease.holds(now) || !self.lease.is_current() || ctx.term > self.term {
            return None;
        }
        let checked = crate::region::check_context(&self.region, self.peer, ctx);
        Some(checked.map_err(|error| crate::region::with_siblings(error, &self.siblings)))
    }
}
