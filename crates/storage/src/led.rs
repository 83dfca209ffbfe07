//! [`LedRegions`]: the regions in which a store runs GC and the TTL sweeps, and how those read them without waking them.

use engine::kv::{self, Kv, SnapshotRef};
use txn::gc::LeaderRegion;

use crate::call::{self, Call};

pub trait LedRegions: Send + Sync + 'static {
    /// Returns the regions that this store leads.
    fn regions(&self) -> Vec<LeaderRegion>;

    /// Returns the local data of a region if it hibernates and still has the context's epoch. This does not wake it.
    fn hibernated_view(&self, _ctx: &kv::Context) -> Option<SnapshotRef> {
        None
    }
}

/// Returns a snapshot in which to search for work. It may be stale, so a write must check its keys again.
pub(crate) async fn view(led: &dyn LedRegions, kv: &dyn Kv, call: &Call) -> Result<SnapshotRef, kv::Error> {
    if let Some(view) = led.hibernated_view(&call.ctx) {
        return Ok(view);
    }
    let mut call = call.clone();
    call.ctx.allows_hibernation = true;
    call::snapshot(kv, &call, call.now).await
}

/// The only region of a [`kv::MemKv`], which is awake and has this applied index.
#[cfg(test)]
pub(crate) struct AppliedUpTo(pub u64);

#[cfg(test)]
impl LedRegions for AppliedUpTo {
    fn regions(&self) -> Vec<LeaderRegion> {
        let (ctx, applied) = (kv::memory::context(1), self.0);
        vec![LeaderRegion { ctx, applied }]
    }
}
