//! [`Follower`]: keeps the standby up to date.
//!
//! After `start`, the follower makes attempts until it is stopped. Each one prepares the `target` and its `tenants`, copies what
//! remains to be copied, and then runs the `replay` of the feed. For a large source, several processes do that in `rounds`.

mod apply;
mod backlog;
mod host;
mod lineage;
mod part;
mod protection;
mod replay;
mod rounds;
mod start;
mod target;
mod tenants;

use std::cell::{Cell, RefCell};
use std::time::Duration;

use backup::retry::{Limit, Retry};
use base::log::chain;
use base::{Ts, runtime};
use bytes::Bytes;
use client::KeyRange;
use futures::StreamExt;
use futures::future::{OptionFuture, join_all};
use pd::jobs::Job;
use proto::ferrite_backup::StandbyCheckpoint;
use storage::ApiVersion;

use self::apply::Applier;
use self::host::Host;
pub use self::part::Helper;
use self::protection::Sides;
use super::fence::Fence;
use super::writes::Writes;
use super::{
    Route, Scope, Standby, compare, safe_point_name, schedules, set_state, source_clock, uncopied, watch, watch_options,
};
use crate::crew::{Coordinator, Crew};
use crate::follow::feeds;
use crate::follower::{RESTART_PAUSE, Stop};
use crate::holdup::{self, Holdup};
use crate::lease::Lease;
use crate::transfer::origin::{Origin, Snapshot, Survey};
use crate::transfer::{Comparison, Context, Dataset, Error, Notice, Notify, Result, TtlPolicy};
use crate::{Connections, Selection, Site};

/// How long the source keeps the changes for a follower that has stopped.
const SOURCE_HISTORY: Duration = Duration::from_secs(24 * 3600);
const SAFE_POINT_INTERVAL: Duration = Duration::from_secs(15);
const REGIONS_AT_ONCE: usize = 8;
/// Of a session that waits for the first copy of the grants.
const GRANTS_POLL_INTERVAL: Duration = Duration::from_millis(100);
const RESTART: Retry = Retry::every(RESTART_PAUSE, Limit::None);

/// The default follows a whole cluster, and destroys nothing in the target.
#[derive(Clone, Debug, Default)]
pub struct FollowOptions {
    pub scope: Scope,
    /// The default keeps the TTLs of raw keys.
    pub ttl: Option<TtlPolicy>,
    /// Do not copy the source's grants and quotas.
    pub skip_grants: bool,
    /// A new standby may overwrite and delete the keys that the target has.
    pub overwrite: bool,
    /// Start even if the source has none of the selected keys.
    pub allow_empty: bool,
    /// A new standby may have the data of a cluster that encrypts in plain text.
    pub allow_unencrypted: bool,
    /// Do without the fence, the grants and the revoked certificates where the role or the target does not allow them.
    pub allow_unprotected: bool,
}

/// Creates or resumes a standby, and applies the source's changes to it.
pub struct Follower<'a> {
    pub source: &'a Site,
    pub target: &'a Site,
    pub options: &'a FollowOptions,
    pub stop: &'a Stop,
    pub notify: Notify<'a>,
}

/// How the follower of one kind of data has stopped.
#[derive(Debug)]
pub struct Stopped {
    pub standby: Standby,
    /// The recovery point is later than the request to stop, or than the last write before a switchover.
    pub is_caught_up: bool,
    /// The source is TiKV, whose feed omits some changes. Call [`Follower::verify`] next.
    pub needs_verification: bool,
}

/// What the sessions of a follower share. There are two for a whole cluster.
struct Group<'a> {
    source: &'a Site,
    options: &'a FollowOptions,
    /// The session of the first one also copies the keyspaces, grants and quotas.
    routes: &'a [Route],
    /// To the target.
    connections: &'a Connections,
    stop: &'a Stop,
    notify: Notify<'a>,
    /// The target has lost all access that the source had taken away by this timestamp. Zero before the first copy of the tenants.
    tenants_ts: Cell<Ts>,
    tenants: tenants::Shared,
    sides: Sides,
    /// The job of the last route is stored. A promotion before that would miss its keys.
    have_all_begun: Cell<bool>,
    /// The number of routes that are being followed.
    following: tokio::sync::watch::Sender<usize>,
    crew: Option<&'a Crew>,
}

/// Follows one route while it holds the lease.
struct Session<'a> {
    group: &'a Group<'a>,
    route: &'a Route,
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
    /// `None` for a follower that has no crew.
    coordinator: Option<Coordinator<'a>>,
    /// The number of processes that this route has needed to keep pace with its source.
    processes_min: Cell<u64>,
    /// The lock in the source that keeps the recovery point from advancing.
    holdup: RefCell<Option<String>>,
}

/// The keys that an attempt copies first.
struct CopyPlan {
    snapshot: Snapshot,
    ranges: Vec<KeyRange>,
}

impl FollowOptions {
    fn is_all(&self) -> bool {
        matches!(self.scope, Scope::All)
    }
}

impl Follower<'_> {
    /// Runs until it is stopped, or until a switchover. A failure of one kind of data requests the stop, which ends the other.
    pub async fn run(&self) -> Result<Vec<Stopped>> {
        self.follow(None).await
    }

    /// Like [`Follower::run`], and shares a large cluster with the [`Helper`]s that it requests from `crew`.
    pub async fn run_divided(&self, crew: &Crew) -> Result<Vec<Stopped>> {
        assert!(self.options.is_all(), "helpers follow only a whole cluster");
        self.follow(Some(crew)).await
    }

    async fn follow(&self, crew: Option<&Crew>) -> Result<Vec<Stopped>> {
        let Follower {
            options, stop, notify, ..
        } = *self;
        let routes = &Box::pin(options.scope.connect(self.source, self.target)).await?;
        let route = &routes[0];
        let is_tikv = route.from.pd().is_tikv();
        if is_tikv {
            if !route.from.is_txn() {
                return Err(Error::RawTikvSource);
            }
            notify(Notice::TikvSource);
        }
        let group = Group {
            source: self.source,
            options,
            routes,
            connections: &route.to.connections,
            stop,
            notify,
            tenants_ts: Cell::default(),
            tenants: tenants::Shared::default(),
            sides: Box::pin(Sides::read(route, options)).await?,
            have_all_begun: Cell::new(false),
            following: tokio::sync::watch::Sender::new(routes.len()),
            crew,
        };
        if options.is_all() {
            Box::pin(group.check_all()).await?;
            schedules::flush_logs(group.connections).await?;
        }
        let sessions = routes.iter().map(async |route| {
            let (state, is_caught_up) = Box::pin(follow_route(&group, route)).await.inspect_err(|_| stop.request())?;
            Ok(Stopped {
                standby: route.standby(state),
                is_caught_up,
                needs_verification: is_caught_up && is_tikv,
            })
        });
        tokio::select! {
            biased;
            outcomes = join_all(sessions) => outcomes.into_iter().collect(),
            never = Box::pin(schedules::keep_inheriting(self.source, self.target)), if options.is_all() => match never {},
        }
    }

    /// Compares the point at which the follower has stopped, unless `cancel` completes first. A difference drops the point.
    ///
    /// This takes the lease again, because it may last much longer than a follower may take to stop.
    pub async fn verify(&self, stopped: &Stopped, cancel: impl Future<Output = ()>) -> Result<Comparison> {
        let Standby { span, state, .. } = stopped.standby.clone();
        let routes = Box::pin(self.options.scope.connect(self.source, self.target)).await?;
        let route = routes
            .iter()
            .find(|route| route.span == span)
            .ok_or(Error::NothingToCompare)?;
        let record = async |lease: &Lease<'_>| compare::record(route, lease, state, cancel, self.notify).await;
        Lease::hold(&route.to.connections, route.job(), record).await
    }
}

/// A switchover can end one route, and be given up before it ends the other. No supervisor would restart a process that still
/// runs, so the first route resumes by itself.
async fn follow_route(group: &Group<'_>, route: &Route) -> Result<(StandbyCheckpoint, bool)> {
    let (origin, mut following) = (Origin::new(&route.from, &route.range), group.following.subscribe());
    loop {
        let (state, is_caught_up) = Box::pin(hold_lease(group, route, &origin)).await?;
        group.following.send_modify(|count| *count -= 1);
        let reopened = async {
            while !origin.survey().await.is_ok_and(|survey| survey.final_ts(&state.id).is_none()) {
                runtime::sleep(RESTART_PAUSE).await;
            }
        };
        let is_reopened = tokio::select! {
            biased;
            () = group.stop.requested() => false,
            _ = following.wait_for(|count| *count == 0) => false,
            () = Box::pin(reopened) => true,
        };
        if !is_reopened {
            return Ok((state, is_caught_up));
        }
        group.following.send_modify(|count| *count += 1);
    }
}

/// Takes the lease again whenever the target's PD was unreachable for long.
async fn hold_lease(group: &Group<'_>, route: &Route, origin: &Origin) -> Result<(StandbyCheckpoint, bool)> {
    let Group { connections, stop, .. } = group;
    while !group.is_first(route) && group.tenants_ts.get() == Ts(0) {
        if stop.is_requested() {
            return Err(Error::StoppedBeforeGrants);
        }
        runtime::sleep(GRANTS_POLL_INTERVAL).await;
    }
    let attempt = async || {
        let job = Lease::hold(connections, route.job(), async |lease| {
            let session = Session {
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
                coordinator: group.crew.map(|crew| Coordinator::new(crew, rounds::board(route))),
                processes_min: Cell::new(1),
                holdup: RefCell::default(),
            };
            Box::pin(session.begin()).await?;
            if group.routes.last().is_some_and(|last| last.span == route.span) {
                group.have_all_begun.set(true);
            }
            let is_caught_up = match stop.drain(route.from.pd(), Box::pin(session.run())).await {
                // The helpers have stopped too. Taking their keys over would last longer than a stop may.
                Err(Error::HelpersChanged) => false,
                drained => drained?,
            };
            Ok::<_, Error>((session.state.take(), is_caught_up))
        });
        job.await
    };
    let is_transient = |error: &Error| {
        let is_transient = matches!(error.root(), Error::Job(error) if error.is_transient()) && !stop.is_requested();
        if is_transient {
            group.report_retry(error);
        }
        is_transient
    };
    RESTART.run(attempt, is_transient).await
}

impl Group<'_> {
    fn report_retry(&self, error: &Error) {
        let error = chain(error).to_string();
        (self.notify)(Notice::Retrying { error });
    }

    fn is_first(&self, route: &Route) -> bool {
        self.routes[0].span == route.span
    }
}

impl Session<'_> {
    /// Returns once a request to stop is fulfilled. Every failure but [`Error::Cycle`] is retried.
    async fn run(&self) -> Result<()> {
        let is_transient = |error: &Error| {
            if matches!(error, Error::Cycle | Error::HelpersChanged) {
                return false;
            }
            self.lease.set_retrying(Some(error.without_keys()));
            self.group.report_retry(error);
            true
        };
        tokio::select! {
            biased;
            outcome = RESTART.run(async || self.follow().await, is_transient) => outcome,
            never = self.keep_naming_locks(), if self.route.from.is_txn() => match never {},
        }
    }

    async fn keep_naming_locks(&self) -> std::convert::Infallible {
        let (source, mut holdup) = (self.group.source, Holdup::new());
        let keys = Selection::client_span(self.route.from.keyspace_id, &self.route.range, true);
        loop {
            runtime::sleep(source.timings.job_renewal).await;
            let checkpoint = self.applied_ts();
            let search = async || holdup::find_lock(&source.connect().await?, &keys, checkpoint).await;
            let found = holdup.update(checkpoint, source.timings, search).await;
            let found = found.map(|lock| format!("in the source, {lock}"));
            if self.holdup.replace(found.clone()) != found {
                self.lease.set_retrying(found);
            }
        }
    }

    /// Copies the differences whenever the feed cannot continue.
    async fn follow(&self) -> Result<()> {
        while let Err(error) = self.attempt().await {
            if matches!(error, Error::HelpersChanged) && !self.stop.is_requested() {
                continue;
            }
            let reason = self.reason_to_copy(&error).await.ok_or(error)?;
            self.notify(Notice::Recopying { reason });
            self.restart_copy().await?;
        }
        Ok(())
    }

    async fn reason_to_copy(&self, error: &Error) -> Option<String> {
        if let Error::Recopy(reason) = error.root() {
            return Some(reason.clone());
        }
        if !error.needs_copy() {
            return None;
        }
        let applied = self.applied_ts();
        let since = source_clock::describe(self.route.from.pd(), applied).await;
        Some(format!("the source no longer has the changes after {since}"))
    }

    async fn attempt(&self) -> Result<()> {
        Box::pin(self.prepare_target()).await?;
        self.hold_source().await?;
        let tenants = Box::pin(self.copy_tenants()).await?;
        Box::pin(self.end_division()).await?;
        let shares = Box::pin(self.choose_shares()).await?;
        let work = async {
            let plan = Box::pin(self.plan_copy()).await?;
            if shares.is_empty() {
                Box::pin(self.follow_alone(plan)).await
            } else {
                Box::pin(rounds::run(self, &shares, plan)).await
            }
        };
        tokio::select! {
            biased;
            Some(error) = OptionFuture::from(tenants.map(|tenants| Box::pin(tenants.keep_copying()))) => return Err(error),
            error = Box::pin(self.keep_safe_points()) => return Err(error),
            error = Box::pin(self.keep_checking_target()) => return Err(error),
            error = Box::pin(self.keep_checking_helpers(&shares)) => return Err(error),
            outcome = Box::pin(work) => outcome?,
        }
        self.check_target().await
    }

    /// Chooses a new start for the feed, and schedules a copy. The recovery point stays valid.
    async fn restart_copy(&self) -> Result<()> {
        let Route { from, range, .. } = self.route;
        if !from.is_txn() {
            enable_raw_feed(from, range)
                .await
                .context("enable the raw feed of the source")?;
        }
        // This proves that the source has a feed. Its first batch also proves that no earlier raw write is still in flight.
        let options = watch_options(None, Duration::ZERO);
        let mut probe = watch(from, range, options).await.context("watch the source")?;
        let start = probe.checkpoint().ts;
        probe.next().await.transpose().context("watch the source")?;
        self.update(|state| {
            state.applied_ts = start.0;
            uncopied::reset(state, range);
        });
        Ok(())
    }

    /// Chooses the snapshot for the keys that remain to be copied.
    async fn plan_copy(&self) -> Result<Option<CopyPlan>> {
        if self.state.borrow().uncopied.is_none() {
            return Ok(None);
        }
        // A break makes earlier snapshots unreadable. A later one is as good, because the feed follows.
        let (snapshot, all) = (self.wait_for_snapshot().await?, &self.route.range);
        if snapshot.ts < self.applied_ts() {
            // The source is a standby. The feed must start at its recovery point.
            self.update(|state| {
                state.applied_ts = snapshot.ts.0;
                uncopied::reset(state, all);
            });
            self.hold_source().await?;
        }
        self.set_phase("copy");
        let ranges = uncopied::ranges(&self.state.borrow(), all).ranges().to_vec();
        Ok(Some(CopyPlan { snapshot, ranges }))
    }

    /// Copies and follows all keys in this process.
    async fn follow_alone(&self, plan: Option<CopyPlan>) -> Result<()> {
        if let Some(CopyPlan { snapshot, ranges }) = &plan {
            for range in ranges {
                let (notify, on_progress) = (Some(self.group.notify), |key: &Bytes| self.on_copied(range, Some(key)));
                self.copy_range(&mut self.writes(), snapshot.ts, range.clone(), notify, on_progress)
                    .await?;
                self.on_copied(range, None);
            }
        }
        self.set_phase("follow");
        let applier = Applier::open(self, &self.route.range, self.applied_ts()).await?;
        replay::run(self, replay::Writer::Alone(applier), plan).await
    }

    fn on_copied(&self, part: &KeyRange, next: Option<&Bytes>) {
        self.update(|state| uncopied::advance(state, &self.route.range, part, next));
        self.lease.set_retrying(None);
    }

    async fn store_upstream<'j>(&self, jobs: impl IntoIterator<Item = &'j Job>) -> Result<()> {
        let upstream = lineage::upstream_of(self.route, jobs)?;
        let has_changed = self.state.borrow().upstream != upstream;
        if has_changed {
            self.update(|state| state.upstream = upstream);
            self.lease.save().await?;
        }
        Ok(())
    }

    /// Returns only if the source has collected changes that are still needed.
    async fn keep_safe_points(&self) -> Error {
        loop {
            runtime::sleep(SAFE_POINT_INTERVAL).await;
            let of_target = self.hold_target(false).await.map_err(Error::from);
            for (cluster, held) in [("target", of_target), ("source", self.hold_source().await)] {
                match held {
                    Err(error @ Error::ChangesCollected) => return error,
                    Err(error) => {
                        self.notify(Notice::GcNotHeld {
                            cluster,
                            error: chain(&error).to_string(),
                        });
                        // The feed waits for a lost source without an error.
                        self.lease.set_retrying(Some(error.without_keys()));
                    }
                    Ok(()) => {}
                }
            }
        }
    }

    /// Also keeps the recovery point's snapshot if the source still has it, so that a comparison can read it.
    async fn hold_source(&self) -> Result<()> {
        let state = self.state.borrow().clone();
        for ts in [state.source_ts, state.applied_ts].into_iter().filter(|ts| *ts > 0).map(Ts) {
            let ts = ts.min(Ts(state.applied_ts));
            match self.route.from.gc_hold(safe_point_name(&state)).set(ts, SOURCE_HISTORY).await {
                Err(backup::Error::Collected(_)) => {}
                held => return Ok(held?),
            }
        }
        Err(Error::ChangesCollected)
    }

    fn notify(&self, notice: Notice) {
        (self.group.notify)(notice);
    }

    fn applied_ts(&self) -> Ts {
        Ts(self.state.borrow().applied_ts)
    }

    fn source_ts(&self) -> Ts {
        Ts(self.state.borrow().source_ts)
    }

    /// The lease stores the change in PD within seconds. An earlier state is valid too, since changes can be applied again.
    fn update(&self, change: impl FnOnce(&mut StandbyCheckpoint)) {
        let mut state = self.state.borrow_mut();
        change(&mut state);
        set_state(self.lease, &state);
        if !self.group.is_first(self.route) {
            self.group.tenants.on_raw_state(&state);
        }
    }
}

impl Host for Session<'_> {
    fn route(&self) -> &Route {
        self.route
    }

    fn origin(&self) -> &Origin {
        self.origin
    }

    fn keeps_ttl(&self) -> bool {
        self.state.borrow().keeps_ttl
    }

    fn writes(&self) -> Writes<'_> {
        Writes::new(&self.route.to, Some(self.lease))
    }

    /// Reads the source's jobs. Fails with [`Error::Cycle`] if they follow the target.
    async fn survey(&self) -> Result<Survey> {
        let survey = self.origin.survey().await?;
        self.store_upstream(survey.begun.iter().chain(&survey.confined)).await?;
        if !survey.is_settled() {
            self.was_unsettled.set(true);
        }
        Ok(survey)
    }

    fn set_phase(&self, phase: &'static str) {
        self.phase.set(phase);
        self.lease.set_progress(backup::Progress::phase(phase));
    }

    fn set_waiting(&self, reason: Option<&str>) {
        self.lease.set_retrying(reason.map(str::to_owned));
        let Some(reason) = reason.map(str::to_owned) else {
            return self.set_phase(self.phase.get());
        };
        self.lease.set_progress(backup::Progress::phase("wait"));
        self.notify(Notice::Waiting { reason });
    }
}

async fn enable_raw_feed(source: &Dataset, range: &KeyRange) -> backup::Result<()> {
    let mut span = Selection::client_span(source.keyspace_id, range, false);
    if source.has_all_keyspaces {
        span = feeds::raw_keys(ApiVersion::V2, &span);
    }
    feeds::enable_raw_keys(&source.connections, span, REGIONS_AT_ONCE).await
}
