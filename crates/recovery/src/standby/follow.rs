//! `migrate --follow`: keeps the standby up to date.
//!
//! After `start`, the follower makes attempts until it is stopped. Each one prepares the `target` and its `tenants`, copies what
//! remains to be copied, and then runs the `replay` of the feed.

mod backlog;
mod lineage;
mod replay;
mod start;
mod target;
mod tenants;

use std::cell::{Cell, RefCell};
use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::{Timings, Ts};
use bytes::Bytes;
use client::{KeyRange, WatchError};
use futures::future::{OptionFuture, join_all};
use futures::{StreamExt, TryFutureExt};
use proto::ferrite_backup::{Job, StandbyCheckpoint, StandbySource};
use recovery::Connections;
use recovery::follower::{RESTART_PAUSE, Stop};
use recovery::lease::Lease;

use self::lineage::Cycle;
use super::fence::Fence;
use super::writes::Writes;
use super::{Route, compare, point_fields, safe_point_name, set_state, source_clock, watch, watch_options};
use crate::output::Field;
use crate::signals::stop_at_signal;
use crate::transfer::migrate::{JobError, MigrateArgs, SEE_OUTPUT};
use crate::transfer::origin::{Origin, Snapshot, Survey, Unready};
use crate::transfer::source::Source;
use crate::transfer::{Client, safe_point};

/// How long the source keeps the changes for a follower that has stopped.
const SOURCE_HISTORY: Duration = Duration::from_secs(24 * 3600);
const SAFE_POINT_INTERVAL: Duration = Duration::from_secs(15);
/// The pauses while the source has no valid state.
const WAIT_MIN: Duration = Duration::from_millis(100);
const WAIT_MAX: Duration = Duration::from_secs(3);

/// The source's GC has passed the follower.
#[derive(Debug)]
struct Collected;

/// The follower must copy all differences, for this reason.
#[derive(Debug)]
struct Recopy(&'static str);

impl fmt::Display for Collected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the source no longer has the changes")
    }
}

impl fmt::Display for Recopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for Collected {}

impl std::error::Error for Recopy {}

/// What the followers of one command share. There are two for a whole cluster.
struct Group<'a> {
    args: &'a MigrateArgs,
    /// The follower of the first one also copies the keyspaces, grants and quotas.
    routes: &'a [Route<'a>],
    /// To the target.
    connections: Connections,
    stop: Stop,
    /// The target has the source's tenants as they were at this timestamp, or later. Zero before their first copy.
    tenants_ts: Cell<Ts>,
    /// The job of the last route is stored. A promotion before that would miss its keys.
    have_all_begun: Cell<bool>,
}

struct Follower<'a> {
    group: &'a Group<'a>,
    route: &'a Route<'a>,
    origin: &'a Origin,
    /// To the target.
    connections: &'a Connections,
    lease: &'a Lease<'a>,
    stop: &'a Stop,
    state: RefCell<StandbyCheckpoint>,
    phase: Cell<&'static str>,
    /// `None` before the first attempt.
    fence: Cell<Option<Fence>>,
    /// A survey has found a job that makes some states of the source invalid.
    was_unsettled: Cell<bool>,
}

/// Describes each standby, and returns whether it had caught up when it was stopped.
pub(in crate::transfer) async fn run(
    args: &MigrateArgs,
    routes: &[Route<'_>],
    timings: Timings,
) -> Result<Vec<(Vec<Field>, bool)>> {
    let route = &routes[0];
    let is_ferrite = Origin::new(route.from, route.range).await?.is_ferrite();
    if !is_ferrite {
        ensure!(
            route.from.is_txn(),
            "TiKV's raw data cannot be followed; stop its writers, and migrate without --follow"
        );
        eprintln!(
            "warning: TiKV's feed omits range deletions, ingestions, rows that TiDB rewrites for DDL, and some changes of keys \
             that start with `r`, so this command compares all data when it stops"
        );
    }
    let group = Group {
        args,
        routes,
        connections: Connections::new(route.to.pd()).with_timings(timings),
        stop: Stop::default(),
        tenants_ts: Cell::default(),
        have_all_begun: Cell::new(false),
    };
    if args.all {
        Box::pin(group.check_all()).await?;
    }
    let followers = routes
        .iter()
        .map(|route| Box::pin(hold_lease(&group, route)).inspect_err(|_| group.stop.request()));
    let followed = async { Result::<Vec<_>>::from_iter(join_all(followers).await) };
    let mut results = Vec::new();
    for (state, mut is_caught_up) in stop_at_signal(&group.stop, followed).await? {
        let (mut fields, mut compared) = (point_fields(&state), Vec::new());
        if is_caught_up && !is_ferrite {
            let comparison = Box::pin(compare::record(route, &group.connections, state)).await?;
            (is_caught_up, compared) = (comparison.differences == 0, comparison.summary());
        }
        fields.push(("caught_up", is_caught_up.into()));
        results.push(([fields, compared].concat(), is_caught_up));
    }
    Ok(results)
}

/// Takes the lease again whenever the target's PD was unreachable for long.
async fn hold_lease(group: &Group<'_>, route: &Route<'_>) -> Result<(StandbyCheckpoint, bool)> {
    let (Group { connections, stop, .. }, origin) = (group, &Origin::new(route.from, route.range).await?);
    while !group.is_first(route) && group.tenants_ts.get() == Ts(0) {
        ensure!(
            !stop.is_requested(),
            "stopped before the grants were copied; repeat the command to resume"
        );
        tokio::time::sleep(WAIT_MIN).await;
    }
    loop {
        let (subject, spans) = (route.subject(), vec![route.span.clone()]);
        let job = Lease::hold(connections, proto::jobs::STANDBY, subject, spans, async |lease| {
            let follower = Follower {
                group,
                route,
                origin,
                connections,
                lease,
                stop,
                state: RefCell::default(),
                phase: Cell::new(""),
                fence: Cell::new(None),
                was_unsettled: Cell::new(false),
            };
            Box::pin(follower.begin()).await?;
            if group.routes.last().is_some_and(|last| last.span == route.span) {
                group.have_all_begun.set(true);
            }
            let is_caught_up = stop.drain(route.from.pd(), Box::pin(follower.run())).await?;
            Ok::<_, JobError>((follower.state.take(), is_caught_up))
        });
        match job.await {
            Err(JobError(error)) if error.downcast_ref().is_some_and(backup::Error::is_transient) && !stop.is_requested() => {
                pause_after(&error).await;
            }
            outcome => return outcome.map_err(|JobError(error)| error),
        }
    }
}

impl Group<'_> {
    fn is_first(&self, route: &Route<'_>) -> bool {
        self.routes[0].span == route.span
    }
}

impl Follower<'_> {
    /// Returns once a request to stop is fulfilled. Every failure but a [`Cycle`] is retried.
    async fn run(&self) -> Result<()> {
        loop {
            let Err(mut error) = self.attempt().await else { return Ok(()) };
            if error.is::<Cycle>() {
                return Err(error);
            }
            if let Some(reason) = self.reason_to_copy(&error).await {
                eprintln!("warning: {reason}; copying the differences");
                match self.restart_copy().await {
                    Ok(()) => continue,
                    Err(failure) => error = failure,
                }
            }
            self.lease.set_retrying(Some(without_keys(&error)));
            pause_after(&error).await;
        }
    }

    async fn reason_to_copy(&self, error: &anyhow::Error) -> Option<String> {
        let is_too_old = |error: &WatchError| matches!(error, WatchError::CheckpointTooOld { .. } | WatchError::FeedDisabled);
        if !error.is::<Collected>() && !error.downcast_ref().is_some_and(is_too_old) {
            return error.downcast_ref::<Recopy>().map(Recopy::to_string);
        }
        let applied = Ts(self.state.borrow().applied_ts);
        let since = source_clock::describe(self.route.from.pd(), applied).await;
        Some(format!("the source no longer has the changes after {since}"))
    }

    async fn attempt(&self) -> Result<()> {
        Box::pin(self.prepare_target()).await?;
        self.hold_source().await?;
        let tenants = Box::pin(self.copy_tenants()).await?;
        let work = async {
            let copied = Box::pin(self.copy()).await?;
            replay::run(self, copied).await
        };
        tokio::select! {
            outcome = Box::pin(work) => outcome?,
            Some(error) = OptionFuture::from(tenants.map(|tenants| Box::pin(tenants.keep_copying()))) => return Err(error),
            error = Box::pin(self.keep_safe_points()) => return Err(error),
            error = Box::pin(self.keep_checking_target()) => return Err(error),
        }
        self.check_target().await
    }

    /// Chooses a new start for the feed, and schedules a copy. The recovery point stays valid.
    async fn restart_copy(&self) -> Result<()> {
        let Route { from, range, .. } = *self.route;
        if let Client::Raw(client) = &from.client {
            let keys = if from.has_all_keyspaces {
                KeyRange::prefix("r")
            } else {
                range.clone()
            };
            let enabled = crate::feed::set_raw_feed(client, keys, true).await;
            enabled.context("enable the raw feed of the source")?;
        }
        // This proves that the source has a feed. Its first batch also proves that no earlier raw write is still in flight.
        let options = watch_options(None, Duration::ZERO);
        let mut probe = watch(from, range, options).await.context("watch the source")?;
        let start = probe.checkpoint();
        probe.next().await.transpose().context("watch the source")?;
        self.update(|state| (state.applied_ts, state.uncopied) = (start.0, Some(range.start.clone())));
        Ok(())
    }

    /// Copies the keys that remain. Returns the snapshot if those were all keys.
    async fn copy(&self) -> Result<Option<Snapshot>> {
        let uncopied = self.state.borrow().uncopied.clone();
        let Some(mut start) = uncopied else { return Ok(None) };
        // A break makes earlier snapshots unreadable. A later one is as good, because the feed follows.
        let (snapshot, range) = (self.wait_for_snapshot().await?, self.route.range);
        let applied = Ts(self.state.borrow().applied_ts);
        if snapshot.ts < applied {
            // The source is a standby. The feed must start at its recovery point.
            start = range.start.clone();
            self.update(|state| (state.applied_ts, state.uncopied) = (snapshot.ts.0, Some(start.clone())));
            self.hold_source().await?;
        }
        self.set_phase("copy");
        let on_progress = |key: &Bytes| {
            self.update(|state| state.uncopied = Some(key.clone()));
            self.lease.set_retrying(None);
        };
        let (mut writes, rest) = (Writes::new(self.route.to, self.lease), KeyRange::new(&start, &range.end));
        self.copy_range(&mut writes, snapshot.ts, rest, Some("copy"), on_progress)
            .await?;
        self.update(|state| state.uncopied = None);
        Ok((start == range.start).then_some(snapshot))
    }

    /// Raw writes cannot be undone, so a raw copy fails before it writes anything that it has read during a restore.
    async fn copy_range(
        &self,
        writes: &mut Writes<'_>,
        ts: Ts,
        range: KeyRange,
        label: Option<&str>,
        on_progress: impl Fn(&Bytes),
    ) -> Result<()> {
        let source = Source {
            cluster: self.route.from,
            ts,
            reads_ttl: self.state.borrow().keeps_ttl,
        };
        let started = self.route.from.pd().timestamp().await?;
        let check = async || {
            if !self.route.from.is_txn() {
                self.survey().await?.check_since(started)?;
            }
            anyhow::Ok(())
        };
        Box::pin(writes.copy(&source, range, label, check, on_progress)).await
    }

    /// Reads the source's jobs. Fails with [`Cycle`] if they follow the target.
    async fn survey(&self) -> Result<Survey> {
        let survey = self.origin.survey().await?;
        self.store_upstream(survey.begun.iter().chain(&survey.confined)).await?;
        if !survey.is_settled() {
            self.was_unsettled.set(true);
        }
        Ok(survey)
    }

    async fn store_upstream<'j>(&self, jobs: impl IntoIterator<Item = &'j Job>) -> Result<()> {
        let target = StandbySource {
            cluster_id: self.route.to.pd().cluster_id(),
            keyspace_id: self.route.to.keyspace_id,
        };
        let upstream = lineage::upstream(jobs, &target)?;
        // A standby of all keyspaces includes each single one.
        let Route { from, to, .. } = self.route;
        let is_between_keyspaces = from.keyspace_id.is_some() && to.keyspace_id.is_some();
        let mut of_target = upstream.iter().filter(|source| source.cluster_id == target.cluster_id);
        if of_target.any(|source| to.has_all_keyspaces || (is_between_keyspaces && source.keyspace_id.is_none())) {
            return Err(Cycle.into());
        }
        let has_changed = self.state.borrow().upstream != upstream;
        if has_changed {
            self.update(|state| state.upstream = upstream);
            self.lease.save().await?;
        }
        Ok(())
    }

    /// Waits until the source's jobs and breaks show a valid state.
    async fn wait_for_snapshot(&self) -> Result<Snapshot> {
        let snapshot = async || {
            self.survey().await?;
            self.origin.snapshot().await
        };
        Box::pin(self.wait_for(snapshot)).await
    }

    /// Waits until the source's jobs show a valid state.
    async fn wait_for_jobs(&self) -> Result<Snapshot> {
        let snapshot = async || {
            let now = self.route.from.pd().timestamp().await?;
            anyhow::Ok(self.survey().await?.snapshot(now)?)
        };
        Box::pin(self.wait_for(snapshot)).await
    }

    /// Repeats `check` while it fails with [`Unready`]. A short wait is not reported.
    async fn wait_for<T>(&self, check: impl AsyncFn() -> Result<T>) -> Result<T> {
        let (mut pause, mut is_reported) = (WAIT_MIN, false);
        loop {
            let error = match check().await {
                Err(error) if error.is::<Unready>() => error,
                outcome => {
                    if is_reported {
                        self.set_phase(self.phase.get());
                        self.lease.set_retrying(None);
                    }
                    return outcome;
                }
            };
            if pause == WAIT_MAX && !std::mem::replace(&mut is_reported, true) {
                eprintln!("waiting for the source: {error}");
                self.lease.set_progress(backup::Progress::phase("wait"));
                self.lease.set_retrying(Some(error.to_string()));
            }
            tokio::time::sleep(pause).await;
            pause = WAIT_MAX.min(2 * pause);
        }
    }

    /// Returns only if the source has collected changes that are still needed.
    async fn keep_safe_points(&self) -> anyhow::Error {
        loop {
            tokio::time::sleep(SAFE_POINT_INTERVAL).await;
            let of_target = self.hold_target(false).await.map_err(anyhow::Error::new);
            for (cluster, held) in [("target", of_target), ("source", self.hold_source().await)] {
                match held {
                    Err(error) if error.is::<Collected>() => return error,
                    Err(error) => {
                        eprintln!("warning: cannot hold back GC in the {cluster}: {error:#}");
                        // The feed waits for a lost source without an error.
                        self.lease.set_retrying(Some(without_keys(&error)));
                    }
                    Ok(()) => {}
                }
            }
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

    fn source_ts(&self) -> Ts {
        Ts(self.state.borrow().source_ts)
    }

    fn set_phase(&self, phase: &'static str) {
        self.phase.set(phase);
        self.lease.set_progress(backup::Progress::phase(phase));
    }

    /// The lease stores the change in PD within seconds. An earlier state is valid too, since changes can be applied again.
    fn update(&self, change: impl FnOnce(&mut StandbyCheckpoint)) {
        let mut state = self.state.borrow_mut();
        change(&mut state);
        set_state(self.lease, &state);
    }
}

async fn pause_after(error: &anyhow::Error) {
    eprintln!("warning: will retry: {error:#}");
    tokio::time::sleep(RESTART_PAUSE).await;
}

/// Describes an error for the job's record. The outer layers are left out, because they may quote keys.
fn without_keys(error: &anyhow::Error) -> String {
    let causes = error.chain().skip_while(|cause| {
        !(cause.is::<client::Error>() || cause.is::<WatchError>() || cause.is::<backup::Error>() || cause.is::<Unready>())
    });
    let text = Vec::from_iter(causes.map(ToString::to_string)).join(": ");
    if text.is_empty() { SEE_OUTPUT.to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_of_a_retrying_follower_has_the_cause_but_no_key() {
        let message = "disk is full".to_owned();
        let error = anyhow::Error::new(client::Error::Refused { message }).context("write a batch that starts at key secret");
        assert_eq!(without_keys(&error), "store rejected the request: disk is full");
        assert_eq!(without_keys(&anyhow::anyhow!("key secret")), SEE_OUTPUT);
    }
}
