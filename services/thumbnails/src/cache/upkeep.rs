//! The cache's background tasks: one applies the purges of other servers, and one erases purged results from the disk.
//!
//! Entries of the cluster's log of purges can appear out of order, because clocks differ and writes take time. Each read
//! therefore starts [`OVERLAP`] before the previous one. Applying an entry twice has no effect. A server with a disk stores its
//! position, so that it also learns of the purges that happened while it was stopped.

use std::collections::VecDeque;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use base::WallTime;
use futures::TryStreamExt as _;

use super::disk::{self, Disk};
use super::{Cache, SAVE_WAIT_MAX, Shared};

/// The pause between two reads of the log.
const POLL_EVERY: Duration = Duration::from_secs(2);
/// How late an entry may appear, by the reader's clock, and still be applied.
const OVERLAP: Duration = Duration::from_mins(10);
/// The maximum number of entries that are read again. A burst of purges shortens the overlap.
const REREAD_MAX: usize = 10_000;
/// How long the start waits for the log.
const START_WAIT_MAX: Duration = Duration::from_secs(4);
/// The shortest pause between two passes over the disk's index, so that the purges of a burst share one.
const ERASE_PAUSE: Duration = Duration::from_secs(1);
/// The file in `cache.dir` that has the position in the log: a time in Unix milliseconds, big-endian.
const POSITION_FILE: &str = "purges.position";

/// One server's position in the log.
struct Position {
    /// All entries before this time are applied.
    from_ms: u64,
    /// The disk lacks a purge that was applied.
    is_unsaved: bool,
}

impl Cache {
    /// Starts the tasks, which run until [`Cache::close`]. Waits briefly for the purges that this server has missed.
    pub async fn start(self: &Arc<Self>) {
        if let Some(shared) = self.shared.clone() {
            let mut position = Position::load(self.disk.as_deref()).await;
            if self.disk.is_some() {
                let _retried_later = tokio::time::timeout(START_WAIT_MAX, self.catch_up(&shared, &mut position)).await;
            }
            self.spawn(self.clone().follow(shared, position));
        }
        if let Some(disk) = self.disk.clone() {
            self.spawn(self.clone().keep_erasing(disk));
        }
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let _in_background = tokio::spawn(self.stop.clone().run_until_cancelled_owned(task));
    }

    async fn follow(self: Arc<Self>, shared: Shared, mut position: Position) {
        let mut is_failing = false;
        loop {
            tokio::time::sleep(POLL_EVERY).await;
            let outcome = self.catch_up(&shared, &mut position).await;
            match (&outcome, is_failing) {
                (Ok(()), true) => tracing::info!("the purges of other servers are applied again"),
                (Err(error), false) => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "failed to apply the purges of other servers; retrying"
                    );
                }
                _ => (),
            }
            is_failing = outcome.is_err();
        }
    }

    /// Applies the new entries of the log. It may be cancelled, and the next call continues.
    async fn catch_up(self: &Arc<Self>, shared: &Shared, position: &mut Position) -> anyhow::Result<()> {
        let now_ms = WallTime::now().0;
        // The clock may have been set back.
        let from_ms = position.from_ms.min(now_ms);
        let mut entries = shared.purges_from(from_ms).await?;
        let (mut latest, mut removed) = (VecDeque::new(), Ok(()));
        while let Some((name, time_ms)) = entries.try_next().await? {
            if latest.is_empty() {
                // A disk that fails must not keep the purges from applying.
                removed = self.remove_untagged().await;
            }
            position.is_unsaved |= self.purges.adopt(name, time_ms);
            if latest.len() == REREAD_MAX {
                latest.pop_front();
            }
            latest.push_back(time_ms);
        }
        let burst_ms = latest.front().filter(|_| latest.len() == REREAD_MAX).copied();
        let settled_ms = now_ms.saturating_sub(OVERLAP.as_millis() as u64);
        let from_ms = from_ms.max(settled_ms).max(burst_ms.unwrap_or(0));
        if let Some(disk) = self.disk.as_ref().filter(|_| position.is_unsaved) {
            self.save_purges(SAVE_WAIT_MAX).await.and(removed)?;
            // The file is not synced: if it is lost, the whole log is read again.
            let path = disk.dir.join(POSITION_FILE);
            let saved = disk.run(SAVE_WAIT_MAX, move || fs::write(path, from_ms.to_be_bytes())).await;
            saved.context("record the position in the log of purges")?;
        }
        (position.from_ms, position.is_unsaved) = (from_ms, false);
        Ok(())
    }

    async fn keep_erasing(self: Arc<Self>, disk: Arc<Disk>) {
        let mut is_failing = false;
        loop {
            let owner = disk.clone();
            // A pass takes longer on a larger disk, and a second one must not start beside it.
            let outcome = disk.run(Duration::MAX, move || owner.erase_purged()).await;
            if let (Err(error), false) = (&outcome, is_failing) {
                tracing::warn!(error = format!("{error:#}"), "failed to erase purged results; retrying");
            }
            is_failing = outcome.is_err();
            tokio::time::sleep(ERASE_PAUSE).await;
            if matches!(outcome, Ok(true)) {
                self.wake_eraser.notified().await;
            }
        }
    }
}

impl Position {
    /// A server without a disk has no results from before its start. A disk without a position needs the whole log.
    async fn load(disk: Option<&Disk>) -> Position {
        let from_ms = match disk {
            None => WallTime::now().0.saturating_sub(OVERLAP.as_millis() as u64),
            Some(disk) => {
                let path = disk.dir.join(POSITION_FILE);
                let bytes = disk.run(disk::WAIT_MAX, move || fs::read(path)).await.unwrap_or_default();
                bytes.try_into().map_or(0, u64::from_be_bytes)
            }
        };
        Position {
            from_ms,
            is_unsaved: false,
        }
    }
}
