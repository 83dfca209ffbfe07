//! [`Routes`]: the real client's region cache and retry policy. Cached routes may be very stale. Stores then reject the request
//! and return newer routing information.

use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, PeerId, RegionId};
use bytes::Bytes;
use client::routing::{Cause, RegionCache, Retry};
use engine::kv::{Context, Error};
use proto::errorpb;
use proto::metapb::{Peer, Region};
use storage::call::OpKind;
use storage::error::WireError;

pub use client::routing::{Region as Route, Step};

/// The retry step after a timeout.
pub const AFTER_TIMEOUT: Step = Step::Pause {
    cause: Cause::Unreachable,
    millis_min: 0,
};

#[derive(Default)]
pub struct Routes(RegionCache);

impl Routes {
    /// Creates a cache that contains `regions`, which may be stale.
    pub fn new(regions: &[Region]) -> Routes {
        let mut routes = Routes::default();
        for region in regions {
            routes.learn(region.clone(), None);
        }
        routes
    }

    /// Returns the cached region that contains `key`, unless its route is suspected to be stale.
    pub fn find(&self, key: &Bytes) -> Option<Arc<Route>> {
        self.0.find(key).filter(|region| !region.is_in_doubt())
    }

    /// Caches a region unless a newer one is known, and returns its route. Returns `None` for a region without peers.
    pub fn learn(&mut self, region: Region, leader: Option<Peer>) -> Option<Arc<Route>> {
        let route = Arc::new(Route::new(region, leader)?);
        self.0.insert(route.clone());
        Some(route)
    }

    /// Updates the cache from a region error, and returns the retry step.
    pub fn on_region_error(&mut self, asked: &Route, error: Error) -> Step {
        self.0.on_error(asked, &wire(error))
    }

    /// Switches to the next peer after the presumed leader timed out.
    pub fn on_timeout(&mut self, asked: &Route) {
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

/// Returns the backoff before the next attempt, or `None` to give up.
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
    match storage::error::of_region(error, OpKind::Write).for_unary() {
        WireError::Region(error) => *error,
        // The call fails without a response. This error leads the region cache to the same step.
        WireError::Undetermined => errorpb::Error {
            undetermined_result: Some(errorpb::UndeterminedResult::default()),
            ..Default::default()
        },
        other => unreachable!("a plain write fails only with region errors, not with {other:?}"),
    }
}
