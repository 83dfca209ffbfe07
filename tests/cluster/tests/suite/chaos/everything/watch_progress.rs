//! A watch of another workload's keys, whose checkpoint must keep up with the present while a healthy majority exists.

use std::time::Duration;

use anyhow::{Context, Result};
use base::{MonoTime, Ts};
use client::{Hint, KeyRange, Watch, WatchError, WatchOptions};
use futures::TryStreamExt as _;
use rand::rngs::StdRng;

use super::table::if_available;
use super::{RETRY_INTERVAL, Run, Workload};

/// How much longer than a write a watch may wait. The locks of the writes that failed must expire first.
const LOCK_EXPIRY: Duration = Duration::from_secs(5);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

pub struct WatchProgress {
    prefix: &'static str,
    /// It stays open through the faults, unless GC passes its checkpoint.
    watch: Option<Watch>,
}

impl WatchProgress {
    pub fn new(prefix: &'static str) -> WatchProgress {
        WatchProgress { prefix, watch: None }
    }

    /// Waits until the watch has passed a new timestamp.
    async fn catch_up(&mut self, run: &Run) -> Result<()> {
        let Some(target) = if_available(run.txn.timestamp().await)? else {
            return Ok(());
        };
        let since = MonoTime::now();
        loop {
            let result = self.advance(run).await;
            let checked = run.availability.lock().check_with_detour(since, MonoTime::now(), LOCK_EXPIRY);
            checked.with_context(|| format!("the watch of {} waits for {target}, and got {result:?}", self.prefix))?;
            match result {
                Ok(checkpoint) if checkpoint >= Some(target) => break,
                Ok(_) => {}
                Err(error) if error.hint() == Hint::Retry || matches!(error, WatchError::CheckpointTooOld { .. }) => {
                    self.watch = None;
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
        run.record("watch progress");
        Ok(())
    }

    /// Returns the checkpoint if it advances soon.
    async fn advance(&mut self, run: &Run) -> Result<Option<Ts>, WatchError> {
        let Some(watch) = &mut self.watch else {
            let options = WatchOptions {
                progress_interval: Duration::from_secs(1),
                skip_erased: true,
                ..WatchOptions::default()
            };
            self.watch = Some(run.txn.watch(KeyRange::prefix(self.prefix), options).await?);
            return Ok(None);
        };
        let before = watch.checkpoint().ts;
        let batch = tokio::time::timeout(ATTEMPT_TIMEOUT, watch.try_next())
            .await
            .unwrap_or(Ok(None))?;
        Ok(batch
            .map(|batch| batch.checkpoint.ts)
            .filter(|checkpoint| *checkpoint > before))
    }
}

impl Workload for WatchProgress {
    const PAUSE: Duration = Duration::from_secs(1);

    async fn step(&mut self, run: &Run, _: &mut StdRng) -> Result<()> {
        self.catch_up(run).await
    }

    async fn verify(&mut self, run: &Run) -> Result<()> {
        self.catch_up(run).await
    }
}
