//! Gives the target the grants and quotas of each recovery point, and for a whole cluster its keyspaces (RFC 48).
//!
//! The [`Copier`] follows the source's [`Timeline`] beside the replay of the data. It takes access away as soon as the source has
//! done so, and no recovery point is stored before that. All other changes wait for a point that has passed them:
//!
//! 1. The replay offers a confirmed point. If it has the same tenants as the previous one, it is stored at once.
//! 2. Otherwise the copier stores it together with the edit that the target lacks, which is then *due*.
//! 3. The copier applies the edit. After a crash, the next follower or the promotion does.
//!
//! The raw keys of a whole cluster have a point of their own. A keyspace is created when either kind of data has reached that
//! event, and closed when both have passed it.
//!
//! A standby of a whole cluster, and an old primary that follows its successor, get exactly the source's grants. Any other target
//! also keeps its own. The job records which ones came from the source before it grants them, so no kill leaves one behind.
//!
//! Every standby adds the source's revoked certificates to its own, even if it skips the grants.

mod changes;
mod plan;
mod raw;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use base::{Ts, WallTime, runtime};
use prost::Message;
use proto::ferrite_backup::{DueEdit, StandbyCheckpoint};
use proto::ferrite_tenant::{Edit, Policy};
use tokio::sync::Notify;

use self::plan::Plan;
pub(super) use self::plan::reason_to_stay_open;
pub(super) use self::raw::Destructions;
use super::{GRANTS_POLL_INTERVAL, Group, Session};
use crate::Connections;
use crate::follower::PROGRESS_INTERVAL;
use crate::injected_bugs::{self, Bug};
use crate::tenants::{self, Timeline};
use crate::transfer::{Context, Error, Result};

/// The pause between two reads is this multiple of their duration, up to the following limit.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// A job's record must stay well below PD's limit of 1.5 MiB.
const DUE_BYTES_MAX: usize = 512 << 10;

/// What the copier shares with the replays.
#[derive(Default)]
pub(super) struct Shared {
    /// Of the source.
    timeline: RefCell<Timeline>,
    /// The moment of the latest recovery point, if this attempt has stored it. Its timestamp is that of its last event.
    stored: RefCell<Option<Moment>>,
    /// The latest point that waits for the copier.
    offered: RefCell<Option<Point>>,
    on_offer: Notify,
    /// The copier is storing a point, or applying its changes.
    is_busy: Cell<bool>,
    /// How far the second route has applied the changes, and its recovery point.
    raw_applied: Cell<Ts>,
    raw_point: Cell<Ts>,
    /// The keyspaces whose removal a stored point has passed.
    removed: RefCell<Vec<u32>>,
}

/// A confirmed recovery point.
pub(super) struct Point {
    pub source_ts: Ts,
    pub source_time: WallTime,
    pub target_ts: Ts,
    pub incomplete: Vec<u32>,
    pub moment: Moment,
}

/// Selects the source's tenants for a recovery point.
#[derive(Clone)]
pub(super) struct Moment {
    /// On the source's timeline.
    ts: Ts,
    /// Set if the source is a standby.
    upstream: Option<Rc<Upstream>>,
}

/// What the recovery point of a source has beyond that source's timeline.
#[derive(PartialEq)]
struct Upstream {
    due: Option<Edit>,
    removed: Vec<u32>,
}

pub(super) struct Copier<'a> {
    session: &'a Session<'a>,
    source: Connections,
    target: Timeline,
    /// For a standby without a point, the moment of the first read. Every point is later.
    start: Option<Moment>,
    /// An offered point that waits for the raw keys.
    waiting: Option<Point>,
    /// The changes of both timelines, and the last event that the raw keys had reached, when the target was last compared.
    compared: Option<(u64, u64, Ts)>,
    /// The target enforces no grants, and its upgrade is unfinished.
    is_open: bool,
    pause: Duration,
}

/// Fails if the target of a whole cluster cannot take the source's keyspaces.
pub(super) fn check_keyspaces(group: &Group<'_>) -> Result<()> {
    match (&group.sides.source, &group.sides.target) {
        (Some(source), Some(target)) => changes::check_keyspaces(source, target),
        _ => Err(backup::Error::Unsupported("a standby of a whole cluster with TiKV").into()),
    }
}

impl Shared {
    /// Takes the new state of the second route.
    pub fn on_raw_state(&self, state: &StandbyCheckpoint) {
        self.raw_applied.set(Ts(state.applied_ts));
        self.raw_point.set(Ts(state.source_ts));
    }
}

impl Point {
    fn store(self, state: &mut StandbyCheckpoint) {
        (state.source_ts, state.source_time_ms) = (self.source_ts.0, self.source_time.0);
        (state.target_ts, state.incomplete_keyspaces) = (self.target_ts.0, self.incomplete);
    }
}

impl Moment {
    /// Returns the moment of the source's timestamp `ts`. `standby` is the source's state, if `ts` is its recovery point.
    pub fn new(ts: Ts, standby: Option<StandbyCheckpoint>, previous: Option<&Moment>) -> Moment {
        let Some(state) = standby else {
            return Moment { ts, upstream: None };
        };
        let upstream = Upstream {
            due: state.due.and_then(|due| due.edit),
            removed: state.removed_keyspaces,
        };
        // Many points can wait for their confirmation.
        let shared = previous.and_then(|previous| previous.upstream.clone());
        Moment {
            ts: ts.max(Ts(state.tenants_ts)),
            upstream: Some(
                shared
                    .filter(|shared| **shared == upstream)
                    .unwrap_or_else(|| Rc::new(upstream)),
            ),
        }
    }

    fn due(&self) -> Option<&Edit> {
        self.upstream.as_ref()?.due.as_ref()
    }

    fn removed_upstream(&self) -> &[u32] {
        self.upstream.as_ref().map_or(&[], |upstream| &upstream.removed)
    }
}

impl Session<'_> {
    /// Makes the first copy of an attempt. Returns `None` if this follower copies no tenants.
    pub(super) async fn copy_tenants(&self) -> Result<Option<Copier<'_>>> {
        let Group { options, tenants_ts, .. } = self.group;
        if !self.has_copier() {
            return Ok(None);
        }
        if !self.route.from.pd().is_tikv() && !self.route.to.pd().is_tikv() {
            let mut copier = Copier::new(self);
            let Err(error) = Box::pin(copier.begin()).await else {
                return Ok(Some(copier));
            };
            if options.is_all() || !options.allow_unprotected || !error.is_denied() {
                return Err(error);
            }
        }
        tenants_ts.set(Ts::MAX);
        Ok(None)
    }

    /// Returns the source's timestamp up to which recovery points may be offered.
    pub(super) fn point_limit(&self) -> Ts {
        if !self.group.is_first(self.route) {
            Ts::MAX
        } else if self.group.have_all_begun.get() {
            self.group.tenants_ts.get()
        } else {
            Ts(0)
        }
    }

    /// Makes `point` the recovery point, now or when the copier gets to it. A later offer may replace it before that.
    pub(super) fn offer(&self, point: Point) {
        let (shared, moment) = (&self.group.tenants, &point.moment);
        let timeline = shared.timeline.borrow();
        let is_same = |stored: &Moment| {
            timeline.knows(moment.ts) && stored.ts == timeline.last_event(moment.ts) && stored.upstream == moment.upstream
        };
        if !self.has_copier()
            || (moment.ts <= self.group.tenants_ts.get() && shared.stored.borrow().as_ref().is_some_and(is_same))
        {
            self.update(|state| point.store(state));
        } else {
            shared.offered.replace(Some(point));
            shared.on_offer.notify_one();
        }
    }

    /// Waits until the target has the tenants of its recovery point.
    pub(super) async fn wait_for_tenants(&self) {
        while self.has_copier() && self.group.tenants.is_busy.get() {
            runtime::sleep(GRANTS_POLL_INTERVAL).await;
        }
    }

    fn has_copier(&self) -> bool {
        self.group.is_first(self.route) && self.group.tenants_ts.get() != Ts::MAX
    }
}

impl<'a> Copier<'a> {
    fn new(session: &'a Session<'a>) -> Copier<'a> {
        let shared = &session.group.tenants;
        shared.stored.take();
        shared.offered.take();
        shared.is_busy.set(false);
        Copier {
            session,
            source: Connections::new(session.route.from.pd()),
            target: Timeline::new(Ts::MAX),
            start: None,
            waiting: None,
            compared: None,
            is_open: false,
            pause: PROGRESS_INTERVAL,
        }
    }

    /// Returns only if a new attempt is needed.
    pub async fn keep_copying(mut self) -> Error {
        loop {
            let _either_way = runtime::timeout(self.pause, self.session.group.tenants.on_offer.notified()).await;
            if let Err(error) = Box::pin(self.step()).await {
                return error;
            }
        }
    }

    async fn begin(&mut self) -> Result<()> {
        self.read().await?;
        let (due, has_point) = {
            let state = self.session.state.borrow();
            (state.due.clone(), state.source_ts > 0)
        };
        if let Some(due) = due {
            self.finish(&due.edit.unwrap_or_default()).await?;
            self.read().await?;
        }
        let now = self.session.group.tenants.timeline.borrow().read_ts();
        self.start = (!has_point).then(|| Moment::new(now, None, None));
        self.act_early().await
    }

    async fn step(&mut self) -> Result<()> {
        let shared = &self.session.group.tenants;
        // The point is taken first, so that the read covers it.
        let point = self.waiting.take().or_else(|| shared.offered.take());
        self.read().await?;
        self.act_early().await?;
        let Some(point) = point else { return Ok(()) };
        shared.is_busy.set(true);
        Box::pin(self.advance(point)).await?;
        shared.is_busy.set(false);
        Ok(())
    }

    async fn read(&mut self) -> Result<()> {
        let (timeline, started) = (&self.session.group.tenants.timeline, runtime::now());
        self.target.refresh(self.session.connections).await?;
        let news = timeline.borrow().read(&self.source);
        let news = news.await?;
        timeline.borrow_mut().extend(news);
        self.pause = (runtime::now().since(started) * PAUSE_FACTOR).clamp(PROGRESS_INTERVAL, PAUSE_MAX);
        Ok(())
    }

    /// Takes access away, creates the keyspaces that the raw keys have reached, and undoes what others have changed in the target.
    async fn act_early(&mut self) -> Result<()> {
        let Session {
            group,
            connections,
            lease,
            ..
        } = self.session;
        let (read_ts, inputs) = {
            let timeline = group.tenants.timeline.borrow();
            let reached = timeline.last_event(group.tenants.raw_applied.get());
            (timeline.read_ts(), (timeline.changes(), self.target.changes(), reached))
        };
        if self.compared != Some(inputs) {
            // These come first, because the source may have renewed a grant after it revoked a certificate of that name.
            let revocations = {
                let timeline = group.tenants.timeline.borrow();
                proto::revocation::missing(
                    &self.target.latest().policy.revocations,
                    &timeline.latest().policy.revocations,
                )
            };
            if !revocations.is_empty() && !injected_bugs::on(Bug::StandbyForgetsRevocations) {
                lease.check().await?;
                Box::pin(crate::access::copy(connections, &revocations)).await?;
            }
            let moment = group.tenants.stored.borrow().clone().or(self.start.clone());
            let moment = moment.filter(|moment| group.tenants.timeline.borrow().knows(moment.ts));
            let plan = Box::pin(self.plan(moment.as_ref())).await?;
            self.carry(&plan).await?;
            self.enact(&plan.edit).await?;
            self.keep_carried(plan.carried);
            self.compared = Some(inputs);
        }
        group.tenants_ts.set(read_ts);
        Ok(())
    }

    /// Stores a recovery point, and gives the target its tenants.
    async fn advance(&mut self, point: Point) -> Result<()> {
        let (session, shared, moment) = (self.session, &self.session.group.tenants, point.moment.clone());
        // The point of a standby may never advance, so it is taken as far as it is known.
        if moment.upstream.is_none() && !shared.timeline.borrow().knows(moment.ts) {
            return Ok(());
        }
        self.target.refresh(session.connections).await?;
        let plan = Box::pin(self.plan(Some(&moment))).await?;
        let mut early = plan.edit.clone();
        let closings = changes::take_closings(&mut early, self.target.latest());
        let closes = !closings.keyspaces.is_empty() || plan.removed != session.state.borrow().removed_keyspaces;
        if closes && self.is_raw_behind(&moment) {
            self.waiting = Some(point);
            return Ok(());
        }
        self.carry(&plan).await?;
        // Otherwise a crash can leave the target with later grants and quotas, but never closes a keyspace too soon.
        let is_recorded = self.target.has_events() && session.source_ts() > Ts(0) && plan.edit.encoded_len() <= DUE_BYTES_MAX;
        let late = if is_recorded {
            plan.edit
        } else {
            self.enact(&early).await?;
            closings
        };
        let tenants_ts = session.connections.timestamp().await?;
        if point.source_ts < session.source_ts() {
            return Ok(());
        }
        session.update(|state| {
            state.due = (is_recorded && late != Edit::default()).then(|| DueEdit {
                edit: Some(late.clone()),
                previous_ts: state.source_ts,
            });
            (state.tenants_ts, state.removed_keyspaces) = (tenants_ts.0, plan.removed.clone());
            point.store(state);
        });
        let ts = shared.timeline.borrow().last_event(moment.ts);
        shared.stored.replace(Some(Moment { ts, ..moment }));
        session.lease.save().await?;
        if late != Edit::default() {
            self.finish(&late).await?;
        }
        self.keep_carried(plan.carried);
        shared.removed.replace(plan.removed);
        Ok(())
    }

    /// Returns true if raw keys of a keyspace that is closed at `moment` may still be on their way.
    fn is_raw_behind(&self, moment: &Moment) -> bool {
        let Group { tenants, following, .. } = self.session.group;
        let closed_by = match moment.due() {
            Some(_) => moment.ts,
            None => tenants.timeline.borrow().last_keyspace_event(moment.ts),
        };
        // Raw keys without a point are being copied from a later state.
        *following.borrow() > 1 && (Ts(1)..closed_by).contains(&tenants.raw_point.get())
    }

    /// Applies the edit of the stored point.
    async fn finish(&self, edit: &Edit) -> Result<()> {
        self.enact(edit).await?;
        let now = self.session.connections.timestamp().await?;
        self.session.update(|state| (state.due, state.tenants_ts) = (None, now.0));
        Ok(self.session.lease.save().await?)
    }

    async fn enact(&self, edit: &Edit) -> Result<()> {
        let Session { connections, lease, .. } = self.session;
        let enacted = Box::pin(tenants::enact(connections, edit, async || lease.check().await)).await;
        if edit.keyspaces.is_empty() {
            return enacted.context("cannot copy the grants and quotas, which --skip-grants leaves out");
        }
        Ok(enacted?)
    }

    /// Records the grants and quotas that are about to come from the source.
    async fn carry(&self, plan: &Plan) -> Result<()> {
        if let Some((before, after)) = plan.carried.as_ref().filter(|_| plan.edit != Edit::default()) {
            let mut both = before.clone();
            changes::replace(&mut both, &Policy::default(), after);
            self.session.update(|state| state.carried = Some(both));
            self.session.lease.save().await?;
        }
        Ok(())
    }

    fn keep_carried(&self, carried: Option<(Policy, Policy)>) {
        if let Some((_, after)) = carried {
            self.session.update(|state| state.carried = Some(after));
        }
    }
}
