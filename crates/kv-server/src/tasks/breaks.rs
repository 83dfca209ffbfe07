//! Records the breaks in history that arise while the store does not run: the creation of the cluster, and offline recovery.
//!
//! Both come before Raft starts, so every Raft snapshot of this store passes them on.

use std::sync::Arc;

use anyhow::Context;
use base::Ts;
use engine::kv::{FeedState, Range, Tap, breaks, feed_state};
use engine::{Batch, Engine};
use proto::ferrite_raft::{Cause, RangeEvent};
use tracing::info;

use super::blocking;
use crate::pd_client::{PdLink, deadline};

/// Makes watches reject the checkpoints of earlier clusters. Call it before writing the first regions.
pub async fn record_creation(link: &dyn PdLink, engine: Arc<dyn Engine>) -> anyhow::Result<()> {
    let now = link.timestamp(deadline()).await.context("get a timestamp")?;
    let events = breaks::of_all_data(Cause::Creation, &Range::default(), Ts(0)..now);
    record(engine, events.into(), Batch::new()).await
}

/// Gives the current timestamp to the breaks that `ferrite ctl offline` has noted.
pub async fn date_offline_breaks(link: &dyn PdLink, engine: Arc<dyn Engine>) -> anyhow::Result<()> {
    let source = engine.clone();
    let undated = blocking(move || Ok(FeedState::read(&*source.snapshot(), feed_state::UNDATED)?)).await?;
    if undated.is_empty() {
        return Ok(());
    }
    let ts = link.timestamp(deadline()).await.context("get a timestamp")?.0;
    let events = Vec::from_iter(undated.breaks().map(|event| RangeEvent { ts, ..event }));
    let mut batch = Batch::new();
    FeedState::default().write(feed_state::UNDATED, &mut batch);
    record(engine, events, batch).await?;
    info!(
        ts,
        "the history of the ranges that were recovered offline starts at this timestamp"
    );
    Ok(())
}

/// Records breaks before Raft starts, atomically with `batch`.
pub async fn record(engine: Arc<dyn Engine>, events: Vec<RangeEvent>, batch: Batch) -> anyhow::Result<()> {
    // The store's own tap does not exist yet. It loads these breaks when Raft starts.
    let record = move || Tap::default().record_on_store(&*engine, &events, batch);
    blocking(move || record().map(drop).context("record a break in history")).await
}
