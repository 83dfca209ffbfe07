//! [`Routes`]: the region cache of the real client, and when that tries again. What a client believes may be long out of date: stores refuse
//! then, and tell what is newer.

use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, PeerId, RegionId};
use bytes::Bytes;
use client::routing::{Cause, RegionCache, Retry};
use engine::kv::{Context, Error};
use proto::errorpb;
use proto::metapb::{Peer, Region};
use storage::call::Act;
use storage::error::WireError;

pub use client::routing::{Region as Route, Step};

/// What to do after no answer came.
pub const SILENCE: Step = Step::Pause {
    cause: Cause::Unreachable,
    millis_min: 0,
};

#[derive(Default)]
pub struct Routes(RegionCache);

impl Routes {
    /// Believes in these regions, as a client does that slept since they were true.
    pub fn new(regions: &[Region]) -> Routes {
        let mut routes = Routes::default();
        for region in regions {
            routes.learn(region.clone(), None);
        }
        routes
    }

    /// The region that holds `key`; none if it is in doubt.
    pub fn find(&self, key: &Bytes) -> Option<Arc<Route>> {
        self.0.find(key).filter(|region| !region.is_in_doubt())
    }

    /// Takes in a region, unless a newer one is known; gives it. `None` for one without peers.
    pub fn learn(&mut self, region: Region, leader: Option<Peer>) -> Option<Arc<Route>> {
        let route = Arc::new(Route::new(region, leader)?);
        self.0.insert(route.clone());
        Some(route)
    }

    /// Learns from what a store answered instead of serving.
    pub fn on_refusal(&mut self, asked: &Route, error: Error) -> Step {
        self.0.on_error(asked, &wire(error))
    }

    /// The peer that was believed to lead did not answer.
    pub fn on_silence(&mut self, asked: &Route) {
        self.0.try_next_peer(asked);
    }
}

/// The context of a request to `peer`.
pub fn context(route: &Route, peer: &Peer, replica_read: bool) -> Context {
    Context {
        region: RegionId(route.meta.id),
        epoch: raftstore::region::epoch(&route.meta),
        peer: PeerId(peer.id),
        replica_read,
        ..Context::default()
    }
}

/// How long to wait before the next try; `None` to give up.
pub fn wait(retry: &mut Retry, now: MonoTime, step: Step) -> Option<Duration> {
    match step {
        Step::Again => retry.again(now),
        Step::Pause { cause, millis_min } => retry.pause(now, cause, millis_min),
        Step::Undetermined => retry.pause(now, Cause::Stale, 0),
        Step::Refuse => None,
    }
}

/// The error as the server sends it to a unary call.
fn wire(error: Error) -> errorpb::Error {
    match storage::error::of_region(error, Act::Write).for_unary() {
        WireError::Region(error) => *error,
        other => unreachable!("a plain write fails only with region errors, not with {other:?}"),
    }
}
