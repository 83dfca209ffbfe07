//! `migrate --follow`: keeps the standby up to date.

use std::cell::RefCell;
use std::io::Write;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use backup::job::follower::{PROGRESS_INTERVAL, Pending, RESTART_PAUSE, Stop};
use backup::job::lease::{self, Lease};
use backup::job::{Connections, barrier};
use base::{Ts, WallTime};
use bytes::Bytes;
use client::{Change, ChangeKind, KeyRange, WatchError};
use futures::{FutureExt, StreamExt};
use prost::Message;
use proto::ferrite_backup::StandbyCheckpoint;

use super::source_clock::{self, SourceClock};
use super::writes::Writes;
use super::{Route, point_fields, safe_point_name, watch};
use crate::output::Output;
use crate::signals::stop_at_signal;
use crate::transfer::migrate::{JobError, MigrateArgs};
use crate::transfer::source::Source;
use crate::transfer::{Client, Record, safe_point};

/// How long the source keeps the changes for a follower that has stopped.
const SOURCE_HISTORY: Duration = Duration::from_secs(24 * 3600);
/// The recovery point must outlast any outage. Promoting or forgetting the job releases it.
const TARGET_HISTORY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
const SAFE_POINT_INTERVAL: Duration = Duration::from_secs(15);
/// A backlog is written in large batches, with a recovery point after at most this many of the feed's.
const BATCHES_PER_POINT: usize = 16;

/// The source's GC has passed the follower.
#[derive(Debug)]
struct Collected;

impl std::fmt::Display for Collected {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the source no longer has the changes")
    }
}

impl std::error::Error for Collected {}

struct Follower<'a> {
    route: &'a Route<'a>,
    connections: &'a Connections,
    lease: &'a Lease<'a>,
    stop: &'a Stop,
    state: RefCell<StandbyCheckpoint>,
}

/// Returns true if the standby had caught up when it was stopped.
pub(in crate::transfer) async fn run(out: &mut Output<impl Write>, args: &MigrateArgs, route: &Route<'_>) -> Result<bool> {
    if crate::inspect::api_version(route.from.pd()).await?.is_none() {
        ensure!(
            route.from.is_txn(),
            "TiKV's raw data cannot be followed; stop its writers, and migrate without --follow"
        );
        eprintln!(
            "warning: TiKV's feed omits range deletions, ingestions and keys that start with `r`; run `migrate --compare` \
             before you promote"
        );
    }
    let (connections, stop) = (Connections::new(route.to.pd()), Stop::default());
    let (state, is_caught_up) = stop_at_signal(&stop, hold_lease(args, route, &connections, &stop)).await?;
    let mut fields = point_fields(&state);
    fields.push(("caught_up", is_caught_up.into()));
    out.card(fields)?;
    Ok(is_caught_up)
}

/// Takes the lease again whenever the target's PD was unreachable for long.
async fn hold_lease(
    args: &MigrateArgs,
    route: &Route<'_>,
    connections: &Connections,
    stop: &Stop,
) -> Result<(StandbyCheckpoint, bool)> {
    loop {
        let (subject, spans) = (format!("cluster {}", route.from.pd().cluster_id()), vec![route.span.clone()]);
        let job = Lease::hold(connections, proto::jobs::STANDBY, subject, spans, async |lease| {
            let follower = Follower::begin(args, route, connections, lease, stop).await?;
            let is_caught_up = stop.drain(route.from.pd(), follower.run().map(Ok::<(), JobError>)).await?;
            Ok((follower.state.take(), is_caught_up))
        });
        match job.await {
            Err(JobError(error)) if error.downcast_ref().is_some_and(backup::Error::is_transient) && !stop.is_requested() => {
                pause_after(&error).await;
            }
            outcome => return outcome.map_err(|JobError(error)| error),
        }
    }
}

impl<'a> Follower<'a> {
    async fn begin(
        args: &MigrateArgs,
        route: &'a Route<'a>,
        connections: &'a Connections,
        lease: &'a Lease<'a>,
        stop: &'a Stop,
    ) -> Result<Follower<'a>> {
        // A supervisor may restart this command after a failover. Even --yes must not overwrite the new primary.
        if let Some(promotion) = lease::promotions(connections, std::slice::from_ref(&route.span))
            .await?
            .first()
        {
            bail!(
                "these keys were promoted, and no longer follow a source; to make them a standby again, run \
                 `ferrite ctl job forget {} --yes` first",
                promotion.id
            );
        }
        let predecessors = lease.predecessors().await?;
        let resumed = route.find_checkpoint(&predecessors);
        let follower = Follower {
            route,
            connections,
            lease,
            stop,
            state: RefCell::new(resumed.clone().unwrap_or_default()),
        };
        if let Some(state) = resumed {
            let since = source_clock::describe(route.from.pd(), Ts(state.applied_ts)).await;
            eprintln!("resuming at {since}");
        } else {
            // Nor may it overwrite the standby with an empty cluster that has taken the address of the lost source.
            lease::check_no_recovery_point(&predecessors).context("the standby follows another source or key range")?;
            let source = Source::new(route.from, args.ttl_policy()).await?;
            args.check_ranges(&source, route.to, route.range).await?;
            let now = route.to.pd().timestamp().await?;
            follower.state.replace(StandbyCheckpoint {
                id: now.0.to_string(),
                source_cluster_id: route.from.pd().cluster_id(),
                source_keyspace_id: route.from.keyspace_id,
                keeps_ttl: source.reads_ttl,
                ..StandbyCheckpoint::default()
            });
            follower.restart_copy().await?;
        }
        if route.to.is_txn() {
            lease.set_gc_barrier(safe_point_name(&follower.state.borrow()));
        }
        follower.update(|_| {});
        lease.begin().await?;
        Ok(follower)
    }

    /// Returns once a request to stop is fulfilled. Every failure is retried.
    async fn run(&self) {
        loop {
            let Err(mut error) = self.attempt().await else { return };
            let is_too_old = |error: &WatchError| matches!(error, WatchError::CheckpointTooOld { .. } | WatchError::FeedDisabled);
            if error.is::<Collected>() || error.downcast_ref().is_some_and(is_too_old) {
                let applied = Ts(self.state.borrow().applied_ts);
                let since = source_clock::describe(self.route.from.pd(), applied).await;
                eprintln!("warning: the source no longer has the changes after {since}; copying the differences");
                match self.restart_copy().await {
                    Ok(()) => continue,
                    Err(failure) => error = failure,
                }
            }
            pause_after(&error).await;
        }
    }

    async fn attempt(&self) -> Result<()> {
        match self.hold_target(Some(self.route.to.pd().timestamp().await?)).await {
            // The barrier was released by hand. Following leads to a new point.
            Err(error) if matches!(error.downcast_ref(), Some(backup::Error::Collected(_))) => {
                eprintln!(
                    "warning: GC in the target has passed the recovery point; do not promote before the follower has caught up"
                );
            }
            held => held?,
        }
        self.hold_source().await?;
        let work = async {
            let mut writes = Writes::new(self.route.to, self.lease);
            self.copy(&mut writes).await?;
            self.follow(&mut writes).await
        };
        tokio::select! {
            outcome = Box::pin(work) => outcome,
            error = Box::pin(self.keep_safe_points()) => Err(error),
        }
    }

    /// Chooses a new snapshot to copy. The recovery point stays valid.
    async fn restart_copy(&self) -> Result<()> {
        let Route { from, range, .. } = *self.route;
        if let Client::Raw(client) = &from.client {
            let enabled = crate::feed::set_raw_feed(client, range.clone(), true).await;
            enabled.context("enable the raw feed of the source")?;
        }
        // This proves that the source has a feed. Its first batch also proves that no earlier raw write is still in flight.
        let mut probe = watch(from, range, None, Duration::ZERO).await.context("watch the source")?;
        let start = probe.checkpoint();
        probe.next().await.transpose().context("watch the source")?;
        self.update(|state| (state.applied_ts, state.uncopied) = (start.0, Some(range.start.clone())));
        Ok(())
    }

    async fn copy(&self, writes: &mut Writes<'_>) -> Result<()> {
        let uncopied = self.state.borrow().uncopied.clone();
        let Some(start) = uncopied else { return Ok(()) };
        // A range deletion or an ingestion makes earlier snapshots unreadable. A later one is as good, because the feed follows.
        let now = self.route.from.pd().timestamp().await?;
        self.lease.set_progress(backup::Progress::phase("copy"));
        let (source, end) = (self.source_at(now), self.route.range.end.clone());
        let on_progress = |key: &Bytes| self.update(|state| state.uncopied = Some(key.clone()));
        writes
            .copy(&source, KeyRange { start, end }, Some("copy"), on_progress)
            .await?;
        self.update(|state| state.uncopied = None);
        Ok(())
    }

    async fn follow(&self, writes: &mut Writes<'_>) -> Result<()> {
        let (Route { from, to, range, .. }, applied) = (self.route, Ts(self.state.borrow().applied_ts));
        self.lease.set_progress(backup::Progress::phase("follow"));
        // The target is ahead of the checkpoint up to this time: an earlier run may have written any change until now.
        let mut written_ts = from.pd().timestamp().await?;
        let (mut feed, mut pending) = (
            watch(from, range, Some(applied), PROGRESS_INTERVAL).await?,
            Pending::default(),
        );
        let (mut clock, mut is_announced) = (SourceClock::new(from.pd()).await?, false);
        while !self.stop.is_reached(Ts(self.state.borrow().source_ts)) {
            let (mut next, mut batches) = (Some(feed.next().await), 0);
            while let Some(batch) = next {
                for change in batch.context("the feed has ended")??.changes {
                    written_ts = written_ts.max(change.commit_ts);
                    if change.kind == ChangeKind::DeleteRange {
                        pending = Pending::default();
                    }
                    self.apply(change, writes).await?;
                }
                batches += 1;
                next = (batches < BATCHES_PER_POINT).then(|| feed.next().now_or_never()).flatten();
            }
            writes.flush().await?;
            let checkpoint = feed.checkpoint();
            let point = if to.is_txn() {
                pending.confirm(checkpoint)
            } else {
                Some((checkpoint, Ts(0)))
            };
            self.update(|state| state.applied_ts = checkpoint.0);
            if let Some((source_ts, target_ts)) = point {
                let time = clock.time_of(source_ts).await;
                self.update(|state| {
                    (state.source_ts, state.source_time_ms, state.target_ts) = (source_ts.0, time.0, target_ts.0);
                });
            }
            if point.is_some() && !std::mem::replace(&mut is_announced, true) {
                eprintln!("following the source; stop this command and run `ferrite ctl promote` to switch over");
            }
            if to.is_txn()
                && written_ts <= checkpoint
                && let Ok((read_ts, target_ts)) = futures::try_join!(from.pd().timestamp(), to.pd().timestamp())
            {
                pending.push((checkpoint, target_ts), read_ts);
            }
        }
        Ok(())
    }

    async fn apply(&self, change: Change, writes: &mut Writes<'_>) -> Result<()> {
        let Change { key, value, end_key, .. } = change;
        let expiry = change.expires_at.filter(|_| self.state.borrow().keeps_ttl);
        let ttl = expiry.map(|expiry| Duration::from_secs(expiry.saturating_sub(WallTime::now().seconds())));
        match change.kind {
            ChangeKind::Put if ttl != Some(Duration::ZERO) => writes.put(Record { key, value, ttl }).await,
            ChangeKind::Put | ChangeKind::Delete => writes.delete(key).await,
            ChangeKind::DeleteRange => writes.clear((key..end_key).into()).await,
            ChangeKind::Ingest => {
                let source = self.source_at(change.commit_ts);
                writes.copy(&source, (key..end_key).into(), None, |_| {}).await
            }
        }
    }

    /// Returns only if the source has collected changes that are still needed.
    async fn keep_safe_points(&self) -> anyhow::Error {
        loop {
            tokio::time::sleep(SAFE_POINT_INTERVAL).await;
            for (cluster, held) in [("target", self.hold_target(None).await), ("source", self.hold_source().await)] {
                match held {
                    Err(error) if error.is::<Collected>() => return error,
                    Err(error) => eprintln!("warning: cannot hold back GC in the {cluster}: {error:#}"),
                    Ok(()) => {}
                }
            }
        }
    }

    /// Holds GC at the recovery point that PD has stored. Without one, holds it at `fallback`, or leaves the barrier as it is.
    async fn hold_target(&self, fallback: Option<Ts>) -> Result<()> {
        let state = self.state.borrow().clone();
        self.lease.save().await?;
        match Some(Ts(state.target_ts)).filter(|ts| *ts > Ts(0)).or(fallback) {
            Some(ts) if self.route.to.is_txn() => {
                Ok(barrier::hold(self.connections, &safe_point_name(&state), ts, TARGET_HISTORY).await?)
            }
            _ => Ok(()),
        }
    }

    /// Also keeps the recovery point's snapshot if the source still has it, so that `--compare` can read it.
    async fn hold_source(&self) -> Result<()> {
        let state = self.state.borrow().clone();
        for ts in [state.source_ts, state.applied_ts].into_iter().filter(|ts| *ts > 0).map(Ts) {
            let ts = ts.min(Ts(state.applied_ts));
            if safe_point::update(self.route.from, &safe_point_name(&state), ts, SOURCE_HISTORY).await? <= ts {
                return Ok(());
            }
        }
        Err(Collected.into())
    }

    fn source_at(&self, ts: Ts) -> Source<'a> {
        Source {
            cluster: self.route.from,
            ts,
            reads_ttl: self.state.borrow().keeps_ttl,
        }
    }

    /// The lease stores the change in PD within seconds. An earlier state is valid too, since changes can be applied again.
    fn update(&self, change: impl FnOnce(&mut StandbyCheckpoint)) {
        let mut state = self.state.borrow_mut();
        change(&mut state);
        self.lease.set_checkpoint(state.encode_to_vec().into());
        self.lease.set_recoverable_ts(Ts(state.source_ts));
    }
}

async fn pause_after(error: &anyhow::Error) {
    eprintln!("warning: will retry: {error:#}");
    tokio::time::sleep(RESTART_PAUSE).await;
}
