//! Keeps feeds from missing the range deletions and ingestions of release 0.2.0, which records no events.
//!
//! A store that starts in a cluster with such a store, or that was one, writes [`keys::FEED_UPGRADE`]. The hub accepts no
//! subscription that expects range events while that key exists. Once the last old store is gone, the key is replaced by an event
//! that makes all earlier checkpoints too old. Raft snapshots carry that event to stores that join later.

use base::{Ts, runtime};
use engine::kv::{Range, breaks};
use engine::{Batch, Cf, Engine, keys};
use proto::ferrite_raft::Cause;

use super::Feeds;

/// Durably notes that the cluster has a store of an old release. May block.
pub fn begin(engine: &dyn Engine) -> engine::Result<()> {
    let mut batch = Batch::new();
    batch.put(Cf::Local, keys::FEED_UPGRADE, "");
    engine.write(batch)?;
    engine.sync()
}

/// Returns true from [`begin`] until [`Feeds::finish_upgrade`]. May block.
pub fn is_pending(engine: &dyn Engine) -> engine::Result<bool> {
    Ok(engine.get(Cf::Local, keys::FEED_UPGRADE)?.is_some())
}

impl Feeds {
    /// Accepts subscriptions whose checkpoints are from `now` on. Take `now` from the TSO after the last old store has gone.
    pub async fn finish_upgrade(&self, now: Ts) -> engine::Result<()> {
        let (engine, tap) = (self.parts.engine.clone(), self.parts.tap.clone());
        let finish = move || {
            let mut batch = Batch::new();
            batch.delete(Cf::Local, keys::FEED_UPGRADE);
            let unrecorded = breaks::new(Cause::Unrecorded, false, &Range::default(), now);
            tap.record_on_store(&*engine, &[unrecorded], batch).map(drop)
        };
        // During a shutdown, the next start finishes it.
        runtime::unblock(finish).await.unwrap_or(Ok(()))
    }
}
