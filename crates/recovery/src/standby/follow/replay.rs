//! Applies the source's feed, and decides which of the resulting states are recovery points.
//!
//! Each round takes some batches of the feed, and only then reads the source's jobs. So the follower knows every restore and
//! standby that had begun by the time of those changes, also one that has not opened its break yet.
//!
//! No point lies within a restore. If the source is a transactional standby, the changes after its recovery point wait, so that
//! both have the same points.

use std::time::Duration;

use base::{MonoTime, Ts, runtime};
use proto::ferrite_backup::StandbyCheckpoint;

use super::apply::{Applied, Applier};
use super::host::Host;
use super::rounds::Rounds;
use super::tenants::{Moment, Point};
use super::{CopyPlan, Session};
use crate::follower::{PROGRESS_INTERVAL, Pending};
use crate::standby::source_clock::SourceClock;
use crate::transfer::origin::Survey;
use crate::transfer::{Error, Notice, Result};

/// A standby that is following stores a new recovery point every two seconds.
const STALLED_AFTER: Duration = Duration::from_secs(6);
/// Two timestamps that took longer to arrive do not show how far one TSO is ahead of the other.
const LEAD_ERROR_MAX: Duration = Duration::from_millis(500);

/// Who writes the changes.
pub(super) enum Writer<'a> {
    Alone(Applier<'a, Session<'a>>),
    Divided(Rounds<'a>),
}

struct Replay<'a> {
    session: &'a Session<'a>,
    writer: Writer<'a>,
    /// The result of the latest round.
    applied: Applied,
    clock: SourceClock<'a>,
    /// Timestamps of the source and of the target, the keyspaces that are incomplete there, and the moment of their tenants.
    pending: Pending<(Ts, Ts, Vec<u32>, Moment)>,
    /// Of the latest round.
    moment: Moment,
    /// The source has no later writes, because it was fenced for a switchover.
    final_ts: Option<Ts>,
    /// No earlier state of the source can be a recovery point, usually because the target has later changes.
    earliest: Ts,
    /// The source's own recovery point, and when it was first seen.
    source_point: (Ts, MonoTime),
    /// The first point that was offered.
    first_ts: Option<Ts>,
    is_announced: bool,
    /// The keyspaces that a job was writing at the last survey.
    unsettled: Vec<u32>,
}

/// Returns once a request to stop or a switchover is fulfilled. `copied` is what the attempt has just copied.
pub(super) async fn run<'a>(session: &'a Session<'a>, writer: Writer<'a>, copied: Option<CopyPlan>) -> Result<()> {
    let whole_copy = copied.filter(|plan| plan.ranges == std::slice::from_ref(&session.route.range));
    let mut replay = Replay {
        session,
        writer,
        applied: Applied::default(),
        // An earlier run may have written any change until now.
        earliest: session.earliest_after(whole_copy.map(|plan| plan.snapshot)).await?,
        clock: SourceClock::new(session.route.from.pd()).await?,
        pending: Pending::default(),
        moment: Moment::new(Ts(0), None, None),
        final_ts: None,
        source_point: (Ts(0), runtime::now()),
        first_ts: None,
        is_announced: false,
        unsettled: Vec::new(),
    };
    while !session.stop.is_reached(session.source_ts()) {
        let source_point = replay.round().await?;
        session.lease.set_retrying(session.holdup.borrow().clone());
        replay.maybe_announce().await?;
        if replay.final_ts.is_some_and(|ts| ts <= session.source_ts()) {
            session.notify(Notice::SwitchedOver);
            break;
        }
        if let Some(ts) = source_point
            && replay.settle(ts).await?
            && session.stop.is_requested()
        {
            break;
        }
    }
    session.wait_for_tenants().await;
    replay.maybe_announce().await
}

impl Writer<'_> {
    /// Chooses the changes of the next round.
    async fn prepare(&mut self) -> Result<()> {
        match self {
            Writer::Alone(applier) if applier.has_backlog() => runtime::sleep(PROGRESS_INTERVAL).await,
            Writer::Alone(applier) => applier.fill().await?,
            Writer::Divided(rounds) => rounds.choose_goal().await?,
        }
        Ok(())
    }

    async fn apply(&mut self, limit: Ts) -> Result<Applied> {
        match self {
            Writer::Alone(applier) => applier.apply(limit).await,
            Writer::Divided(rounds) => rounds.apply(limit).await,
        }
    }
}

impl Replay<'_> {
    /// Returns the source's own recovery point, if it has one.
    async fn round(&mut self) -> Result<Option<Ts>> {
        let session = self.session;
        self.writer.prepare().await?;
        let read_jobs = async || {
            let survey = session.survey().await?;
            let source_point = survey.recovery_point()?;
            Ok::<_, Error>((survey, source_point))
        };
        let (survey, source_point) = session.wait_for(read_jobs).await?;
        self.final_ts = survey.final_ts(&session.state.borrow().id);
        // A job that was forgotten leaves no record of its end.
        let before = std::mem::replace(&mut self.unsettled, survey.unsettled_keyspaces());
        let has_keyspace_settled = before.iter().any(|id| !self.unsettled.contains(id));
        if (survey.is_settled() && session.was_unsettled.take()) || (has_keyspace_settled && source_point.is_none()) {
            self.earliest = self.earliest.max(session.route.from.pd().timestamp().await?);
        }
        let applied = self.writer.apply(source_point.unwrap_or(Ts::MAX)).await?;
        if applied.disruptions != self.applied.disruptions {
            self.pending = Pending::default();
        }
        (self.applied, self.earliest) = (applied, self.earliest.max(applied.earliest));
        let position = applied.position;
        session.update(|state| state.applied_ts = position.0);
        if let Some(point) = self.pending.confirm(position.min(session.point_limit())) {
            self.offer(point).await;
        }
        session.empty_removed_keyspaces().await?;
        let (ts, upstream) = (
            source_point.unwrap_or(position),
            source_point.and_then(|ts| state_at(&survey, ts)),
        );
        let upstream_lead_ms = upstream.as_ref().map_or(0, |state| state.tso_lead_ms);
        self.moment = Moment::new(ts, upstream, Some(&self.moment));
        let is_exact = (self.earliest..=position).contains(&ts) && !applied.is_restoring && survey.check_since(ts).is_ok();
        let (from, to) = (session.route.from.pd(), session.route.to.pd());
        let asked = runtime::now();
        if is_exact && let Ok((read_ts, target_ts)) = futures::try_join!(from.timestamp(), to.timestamp()) {
            let point = (ts, target_ts, survey.incomplete_keyspaces(ts), self.moment.clone());
            self.pending.push(point, read_ts);
            let lead_ms = (read_ts.physical_ms() + upstream_lead_ms).saturating_sub(target_ts.physical_ms());
            if runtime::now().since(asked) <= LEAD_ERROR_MAX {
                session.update(|state| state.tso_lead_ms = lead_ms);
            }
        }
        Ok(source_point)
    }

    /// Reaches the source's recovery point `ts` if that has stopped advancing, and then returns true.
    ///
    /// The feed cannot confirm such a point while later changes wait in the backlog, so the source's breaks are listed instead.
    async fn settle(&mut self, ts: Ts) -> Result<bool> {
        let session = self.session;
        if self.source_point.0 != ts {
            self.source_point = (ts, runtime::now());
        }
        if runtime::now().since(self.source_point.1) < STALLED_AFTER || self.applied.position < ts {
            return Ok(false);
        }
        if session.source_ts() < ts {
            if self.earliest > ts {
                return Err(Error::Recopy(
                    "the source is a standby that has stopped, and this one may be ahead of it".to_owned(),
                ));
            }
            let incomplete = session.survey().await?.incomplete_keyspaces(ts);
            if session.wait_for_snapshot().await?.ts != ts {
                return Ok(false);
            }
            let target_ts = session.route.to.pd().timestamp().await?;
            self.offer((ts, target_ts, incomplete, self.moment.clone())).await;
        }
        Ok(session.source_ts() >= ts)
    }

    async fn offer(&mut self, (source_ts, target_ts, incomplete, moment): (Ts, Ts, Vec<u32>, Moment)) {
        let source_time = self.clock.time_of(source_ts).await;
        self.first_ts.get_or_insert(source_ts);
        self.session.offer(Point {
            source_ts,
            source_time,
            target_ts: if self.session.route.to.is_txn() { target_ts } else { Ts(0) },
            incomplete,
            moment,
        });
    }

    async fn maybe_announce(&mut self) -> Result<()> {
        let session = self.session;
        if self.first_ts.is_some_and(|ts| ts <= session.source_ts()) && !std::mem::replace(&mut self.is_announced, true) {
            session.wait_for_tenants().await;
            session.lease.save().await?;
            if session.group.is_first(session.route) {
                session.notify(Notice::Following);
            }
        }
        Ok(())
    }
}

/// Returns the state of the source's standby whose recovery point is `ts`.
fn state_at(survey: &Survey, ts: Ts) -> Option<StandbyCheckpoint> {
    let standbys = survey.begun.iter().filter_map(|job| job.work.standby());
    standbys
        .filter(|state| state.target_ts == ts.0)
        .max_by_key(|state| state.tenants_ts)
        .cloned()
}
