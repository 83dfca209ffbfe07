//! [`Host`]: what copying and applying changes need from their process, which follows a whole standby or one part of it.

use std::cell::Cell;
use std::time::Duration;

use backup::retry::{Limit, Retry};
use base::{Ts, runtime};
use bytes::Bytes;
use client::KeyRange;

use crate::standby::Route;
use crate::standby::writes::Writes;
use crate::transfer::origin::{Origin, Snapshot, Survey};
use crate::transfer::source::Source;
use crate::transfer::{Error, Notify, Result, Unready};

/// Waits for a valid state of the source.
const WAIT: Retry = Retry {
    limit: Limit::None,
    pause_min: Duration::from_millis(100),
    pause_max: Duration::from_secs(3),
};

pub(super) trait Host {
    fn route(&self) -> &Route;
    fn origin(&self) -> &Origin;
    fn keeps_ttl(&self) -> bool;
    /// Returns an empty buffer for the target.
    fn writes(&self) -> Writes<'_>;
    /// Reads the source's jobs.
    async fn survey(&self) -> Result<Survey>;
    fn set_phase(&self, phase: &'static str);
    /// Reports why the source has no valid state, or that it has one again.
    fn set_waiting(&self, reason: Option<&str>);

    /// Raw writes cannot be undone, so a raw copy fails before it writes anything that it has read during a restore.
    async fn copy_range(
        &self,
        writes: &mut Writes<'_>,
        ts: Ts,
        range: KeyRange,
        notify: Option<Notify<'_>>,
        on_progress: impl Fn(&Bytes),
    ) -> Result<()> {
        let source = Source {
            cluster: &self.route().from,
            ts,
            reads_ttl: self.keeps_ttl(),
        };
        let started = self.route().from.pd().timestamp().await?;
        let check = async || {
            if !self.route().from.is_txn() {
                self.survey().await?.check_since(started)?;
            }
            Ok::<_, Error>(())
        };
        // The feed reports the end of a restore, after which its keys are copied.
        for part in self.origin().without_restores(&self.route().from, range).await? {
            Box::pin(writes.copy(&source, part, notify, &check, &on_progress)).await?;
        }
        Ok(())
    }

    /// Waits until the source's jobs and breaks show a valid state.
    async fn wait_for_snapshot(&self) -> Result<Snapshot> {
        let snapshot = async || {
            self.survey().await?;
            self.origin().snapshot().await
        };
        Box::pin(self.wait_for(snapshot)).await
    }

    /// Waits until the source's jobs show a valid state.
    async fn wait_for_jobs(&self) -> Result<Snapshot> {
        let snapshot = async || {
            let now = self.route().from.pd().timestamp().await?;
            Ok::<_, Error>(self.survey().await?.snapshot(now)?)
        };
        Box::pin(self.wait_for(snapshot)).await
    }

    /// Repeats `check` while it fails with [`Unready`]. A short wait is not reported.
    async fn wait_for<T>(&self, check: impl AsyncFn() -> Result<T>) -> Result<T> {
        let (started, is_reported) = (runtime::now(), Cell::new(false));
        let is_unready = |error: &Error| {
            let Error::Unready(Unready(reason)) = error else {
                return false;
            };
            if runtime::now().since(started) >= WAIT.pause_max && !is_reported.replace(true) {
                self.set_waiting(Some(reason));
            }
            true
        };
        let outcome = WAIT.run(check, is_unready).await;
        if is_reported.get() {
            self.set_waiting(None);
        }
        outcome
    }

    /// Returns the first timestamp that can be a recovery point after a copy.
    async fn earliest_after(&self, copied: Option<Snapshot>) -> Result<Ts> {
        match copied.filter(|snapshot| snapshot.is_recovery_point) {
            Some(snapshot) => Ok(snapshot.ts),
            // A raw scan, or a store of TiKV, may have returned later data.
            None => Ok(self.route().from.pd().timestamp().await?),
        }
    }
}
