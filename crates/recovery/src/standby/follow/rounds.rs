//! Divides a standby among a [crew](crate::crew), and leads its parts from one recovery point to the next.
//!
//! A recovery point is one timestamp of the target for all keys. The follower takes it between two rounds, while no part writes.
//! Any change of the shares starts a new attempt with a new owner of the fence, so the stores reject a paused helper.

use std::convert::Infallible;
use std::time::Duration;

use base::{Timings, Ts, runtime};
use client::KeyRange;
use prost::Message;
use proto::ferrite_backup::{Span, StandbyPart, StandbyReport};

use super::apply::Applied;
use super::host::Host;
use super::part::Part;
use super::{CopyPlan, Session, replay};
use crate::crew::{Assignment, Board, Coordinator, Load, Member, Posted, Round, shorten_key};
use crate::follower::PROGRESS_INTERVAL;
use crate::standby::Route;
use crate::standby::fence::Fence;
use crate::standby::uncopied::to_wire;
use crate::transfer::cuts::Cuts;
use crate::transfer::{Client, Error, Notice, Result};

/// A round takes about twice this longer than its work.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROCESSES_MAX: u64 = 32;
/// One process is enough for this many regions of one kind of data, or about 50 GB. Tests divide any two.
const REGIONS_PER_PROCESS: u64 = 512;
const PACE_INTERVAL: Duration = Duration::from_secs(300);
/// A count lists all regions of the source, so the pause after it is this multiple of its duration, up to the following limit.
const COUNT_PAUSE_FACTOR: u32 = 100;
const COUNT_PAUSE_MAX: Duration = Duration::from_secs(3600);

/// The rounds of one attempt.
pub(super) struct Rounds<'a> {
    session: &'a Session<'a>,
    coordinator: &'a Coordinator<'a>,
    shares: &'a [Assignment],
    own: Member<&'a Part<'a>>,
    applied: Applied,
    goal: Ts,
}

/// The bounds of its shares are user keys.
pub(super) fn board(route: &Route) -> Board<'_> {
    let KeyRange { start, end } = route.range.clone();
    Board {
        cluster: &route.to.connections,
        prefix: format!("/ferrite/standby/{}/", if route.to.is_txn() { "txn" } else { "raw" }),
        span: Span {
            start,
            end,
            ..route.span.clone()
        },
        poll_interval: POLL_INTERVAL,
    }
}

/// Copies and follows all keys, with one process for each of the `shares`.
pub(super) async fn run(session: &Session<'_>, shares: &[Assignment], plan: Option<CopyPlan>) -> Result<()> {
    session.update(|state| state.is_divided = true);
    session.lease.save().await?;
    let (is_txn, parts, position) = (session.route.to.is_txn(), shares.len(), session.applied_ts());
    session.notify(Notice::Divided { is_txn, parts });
    runtime::reach("divided standby");
    let part = Part::new(session.route, session.group.notify);
    let mut rounds = Rounds {
        session,
        coordinator: session.coordinator().expect("only a coordinator has shares"),
        shares,
        own: Member::new(&part),
        applied: Applied {
            position,
            ..Applied::default()
        },
        goal: position,
    };
    if let Some(plan) = &plan {
        Box::pin(rounds.run(position, Some(plan))).await?;
    }
    session.set_phase("follow");
    Box::pin(replay::run(session, replay::Writer::Divided(rounds), plan)).await
}

impl Rounds<'_> {
    pub async fn choose_goal(&mut self) -> Result<()> {
        let now = self.session.route.from.pd().timestamp().await?;
        self.goal = self.coordinator.goal(self.applied.position, now);
        Ok(())
    }

    /// Returns when all parts have reached the goal, or `limit` if that is earlier.
    pub async fn apply(&mut self, limit: Ts) -> Result<Applied> {
        match self.goal.min(limit) {
            goal if goal > self.applied.position => Box::pin(self.run(goal, None)).await?,
            _ => runtime::sleep(PROGRESS_INTERVAL).await,
        }
        Ok(self.applied)
    }

    async fn run(&mut self, until: Ts, copy: Option<&CopyPlan>) -> Result<()> {
        let (session, route) = (self.session, self.session.route);
        let round = Round {
            after_ts: self.applied.position.0,
            until_ts: until.0,
            shares: self.shares.to_vec(),
            ..Round::default()
        };
        let details = StandbyPart {
            fence_owner: route.to.fence_token().0,
            source_cluster_id: route.from.pd().cluster_id(),
            keeps_ttl: session.keeps_ttl(),
            uncopied: copy.iter().flat_map(|plan| &plan.ranges).cloned().map(to_wire).collect(),
            copy_ts: copy.map_or(0, |plan| plan.snapshot.ts.0),
        };
        assert!(details.fence_owner > 0, "only the fence can stop a helper");
        let on_progress = |posted: &Posted| {
            posted.done.values().try_for_each(|entry| report(entry).map(drop))?;
            for Assignment { helper_id, span } in round.shares.iter().filter(|_| copy.is_some()) {
                let Span { start, end, .. } = span.clone().unwrap_or_default();
                let reached = posted.notes.get(helper_id).unwrap_or(&start);
                let next = (!posted.done.contains_key(helper_id)).then_some(reached);
                session.on_copied(&KeyRange::new(&start, &end), next);
            }
            Ok(())
        };
        session.lease.check().await?;
        let run = self
            .coordinator
            .run(&mut self.own, (&round, details.encode_to_vec().into()), on_progress);
        let done = run.await?.ok_or(Error::HelpersChanged)?;
        let reports = done.values().map(|entry| report(entry));
        self.applied = combine(&reports.collect::<Result<Vec<_>>>()?, until);
        Ok(())
    }
}

impl<'a> Session<'a> {
    /// Stops the helpers of an earlier attempt. The new fence rejects their writes, but a transaction with locks could commit.
    pub(super) async fn end_division(&self) -> Result<()> {
        if !self.state.borrow().is_divided {
            return Ok(());
        }
        if let Client::Txn(client) = &self.route.to.client {
            let now = self.route.to.pd().timestamp().await?;
            client.resolve_locks(self.route.range.clone(), now).await?;
        }
        self.update(|state| state.is_divided = false);
        Ok(())
    }

    /// Returns the shares of a new attempt, or none if this process follows alone.
    pub(super) async fn choose_shares(&self) -> Result<Vec<Assignment>> {
        let Some(coordinator) = self.coordinator() else {
            return Ok(Vec::new());
        };
        coordinator.take_over().await?;
        Ok(coordinator.plan().await?)
    }

    /// Returns only if a new attempt is needed.
    pub(super) async fn keep_checking_helpers(&self, shares: &[Assignment]) -> Error {
        let Some(coordinator) = self.coordinator() else {
            return std::future::pending().await;
        };
        let check = async {
            let mut processes = shares.len();
            loop {
                runtime::sleep(self.connections.timings().job_renewal).await;
                match coordinator.plan().await {
                    Ok(planned) if planned == shares => {}
                    // Helpers often start together, so new ones wait until no more arrive.
                    Ok(planned) if planned.len() > processes => processes = planned.len(),
                    Ok(_) => return Error::HelpersChanged,
                    Err(error) => return error.into(),
                }
            }
        };
        tokio::select! {
            biased;
            error = check => error,
            never = self.keep_counting(coordinator) => match never {},
            never = self.keep_pace(coordinator, shares.len().max(1) as u64) => match never {},
        }
    }

    fn coordinator(&self) -> Option<&Coordinator<'a>> {
        self.coordinator.as_ref().filter(|_| self.fence.get() == Some(Fence::Held))
    }

    async fn keep_counting(&self, coordinator: &Coordinator<'_>) -> Infallible {
        loop {
            let pause = self.count_regions(coordinator).await.unwrap_or_default() * COUNT_PAUSE_FACTOR;
            runtime::sleep(pause.clamp(self.connections.timings().job_lease, COUNT_PAUSE_MAX)).await;
        }
    }

    /// Doubles the processes of a standby that falls behind, because its source is small but busy.
    async fn keep_pace(&self, coordinator: &Coordinator<'_>, processes: u64) -> Infallible {
        loop {
            let before = self.applied_ts();
            runtime::sleep(PACE_INTERVAL).await;
            let advance_ms = self.applied_ts().physical_ms().saturating_sub(before.physical_ms());
            // One that has not advanced at all is copying, or waits for its source.
            if advance_ms > 0 && Duration::from_millis(advance_ms) < PACE_INTERVAL * 3 / 4 {
                self.processes_min.update(|min| min.max(2 * processes));
                self.count_regions(coordinator).await;
            }
        }
    }

    /// The load of a standby is its size. Returns the duration of the count. The attempt itself reports an unavailable source.
    async fn count_regions(&self, coordinator: &Coordinator<'_>) -> Option<Duration> {
        let (started, cuts) = (runtime::now(), Cuts::read(&self.route.from, &self.route.range).await.ok()?);
        let is_test = runtime::is_simulated() || self.connections.timings() == Timings::SHORT;
        let by_size = cuts.regions().div_ceil(if is_test { 1 } else { REGIONS_PER_PROCESS });
        let processes = by_size.max(self.processes_min.get()).min(cuts.regions()).min(PROCESSES_MAX);
        let keys = Vec::from_iter(cuts.slices().iter().map(|slice| shorten_key(&slice.start)));
        let work = keys.len() as u64;
        coordinator.set_load(vec![Load { work, keys }], processes as f64);
        Some(runtime::now().since(started))
    }
}

/// Decodes a helper's entry on the board, and passes on the error that it has met.
fn report(entry: &[u8]) -> Result<StandbyReport> {
    match StandbyReport::decode(entry).map_err(|error| Error::Helper(error.to_string()))? {
        report if report.error.is_empty() => Ok(report),
        report if report.needs_copy => Err(Error::Recopy(report.error)),
        report => Err(Error::Helper(report.error)),
    }
}

/// Returns the state of all keys after a round.
fn combine(reports: &[StandbyReport], position: Ts) -> Applied {
    Applied {
        position,
        earliest: Ts(reports.iter().map(|report| report.earliest_ts).max().unwrap_or(0)),
        is_restoring: reports.iter().any(|report| report.is_restoring),
        disruptions: reports.iter().map(|report| report.disruptions).sum(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_has_the_obstacles_of_all_parts() {
        let report = |earliest_ts, is_restoring| StandbyReport {
            earliest_ts,
            is_restoring,
            disruptions: 1,
            ..StandbyReport::default()
        };
        let expected = Applied {
            position: Ts(20),
            earliest: Ts(25),
            is_restoring: true,
            disruptions: 2,
        };
        assert_eq!(combine(&[report(18, true), report(25, false)], Ts(20)), expected);
    }
}
