//! [`Rounds`]: leads the parts of a divided standby from one recovery point to the next.
//!
//! A recovery point is one timestamp of the target for all keys, so the parts advance in rounds. Each applies the changes up to the
//! round's goal, and then waits. The follower takes the target's timestamp while all are waiting.
//!
//! ```text
//! follower   goal 20               point (20, 120), goal 30
//! part a..m     |-- applies --| waits  |-- applies ------|
//! part m..z     |-- applies -----------|-- applies --| waits
//! ```
//!
//! The feeds keep reading while their parts wait. The follower runs the first part itself.

use std::time::Duration;

use base::{Ts, runtime};
use client::KeyRange;
use proto::ferrite_backup::{StandbyGoal, StandbyPart, StandbyReport};

use super::apply::Applied;
use super::board::{Board, KEY_BYTES_MAX, POLL_INTERVAL};
use super::host::Host;
use super::part::Part;
use super::{CopyPlan, Session, replay};
use crate::follower::PROGRESS_INTERVAL;
use crate::injected_bugs::{self, Bug};
use crate::standby::uncopied::to_wire;
use crate::transfer::{Error, Notice, Result};

/// A backlog is applied in rounds of about this duration, because only a finished round is stored as progress.
const ROUND: Duration = Duration::from_secs(60);
/// More than an idle round ever takes. Otherwise the goals would never reach the present.
const STEP_MS_MIN: u64 = 60_000;

pub(super) struct Rounds<'a> {
    session: &'a Session<'a>,
    own: &'a Part<'a>,
    helpers: &'a [u64],
    fence_owner: u64,
    applied: Applied,
    goal: Ts,
    /// The span of the source's time that the next round covers at most.
    step_ms: u64,
}

/// Divides the keys between this process and `helpers`, and then copies and follows them.
pub(super) async fn run(session: &Session<'_>, helpers: &[u64], plan: Option<CopyPlan>) -> Result<()> {
    let (route, position) = (session.route, session.applied_ts());
    let cuts = session.cuts.borrow().clone().expect("helpers are chosen after a count");
    let (ranges, fence_owner) = (cuts.divide(helpers.len() + 1, KEY_BYTES_MAX), route.to.fence_token().0);
    assert!(fence_owner > 0, "only the fence can stop a helper");
    let spec = |range: &KeyRange| {
        let uncopied = plan.iter().flat_map(|plan| &plan.ranges);
        StandbyPart {
            fence_owner,
            source_cluster_id: route.from.pd().cluster_id(),
            range: Some(to_wire(range.clone())),
            keeps_ttl: session.keeps_ttl(),
            applied_ts: position.0,
            uncopied: uncopied.filter_map(|left| left.intersection(range)).map(to_wire).collect(),
            copy_ts: plan.as_ref().map_or(0, |plan| plan.snapshot.ts.0),
        }
    };
    session.update(|state| state.is_divided = true);
    session.lease.save().await?;
    for (helper, range) in helpers.iter().zip(&ranges[1..]) {
        Board(&route.to).assign(*helper, &spec(range)).await?;
    }
    let (is_txn, parts) = (route.to.is_txn(), ranges.len());
    session.notify(Notice::Divided { is_txn, parts });
    runtime::reach("divided standby");

    let own = Part::new(route, session.origin, spec(&ranges[0]), session.group.notify);
    let rounds = Rounds {
        session,
        own: &own,
        helpers: &helpers[..parts - 1],
        fence_owner,
        applied: Applied {
            position,
            ..Applied::default()
        },
        goal: position,
        step_ms: STEP_MS_MIN,
    };
    let lead = async {
        rounds.wait_for_copy(&ranges).await?;
        session.set_phase("follow");
        replay::run(session, replay::Writer::Divided(rounds), plan).await
    };
    tokio::select! {
        biased;
        outcome = Box::pin(lead) => outcome,
        failed = Box::pin(own.run()) => failed.map(|never| match never {}),
    }
}

impl Rounds<'_> {
    pub async fn choose_goal(&mut self) -> Result<()> {
        let now = self.session.route.from.pd().timestamp().await?;
        let backlog_ms = now.physical_ms().saturating_sub(self.applied.position.physical_ms());
        self.goal = if backlog_ms > self.step_ms {
            Ts::compose(self.applied.position.physical_ms() + self.step_ms, 0)
        } else {
            now
        };
        Ok(())
    }

    /// Returns when all parts have reached the goal, or `limit` if that is earlier.
    pub async fn apply(&mut self, limit: Ts) -> Result<Applied> {
        let (goal, started) = (self.goal.min(limit), runtime::now());
        if goal <= self.applied.position {
            runtime::sleep(PROGRESS_INTERVAL).await;
            return Ok(self.applied);
        }
        let covered_ms = goal.physical_ms() - self.applied.position.physical_ms();
        self.applied = self.wait_for(goal, |reports| combine(reports, goal)).await?;
        let is_fast = runtime::now().since(started) < ROUND;
        self.step_ms = STEP_MS_MIN.max(if is_fast { covered_ms * 2 } else { covered_ms / 2 });
        Ok(self.applied)
    }

    async fn wait_for_copy(&self, ranges: &[KeyRange]) -> Result<()> {
        let record = |reports: &[StandbyReport]| {
            for (range, report) in ranges.iter().zip(reports) {
                self.session.on_copied(range, report.uncopied.as_ref());
            }
            reports.iter().all(|report| report.uncopied.is_none()).then_some(())
        };
        self.wait_for(self.goal, record).await
    }

    /// Announces a goal, and passes the reports of all parts to `check` until it has a result.
    async fn wait_for<T>(&self, goal: Ts, check: impl Fn(&[StandbyReport]) -> Option<T>) -> Result<T> {
        let (board, fence_owner, mut next_announcement) = (Board(&self.session.route.to), self.fence_owner, runtime::now());
        self.own.raise_goal(goal);
        loop {
            if runtime::now() >= next_announcement {
                self.session.lease.check().await?;
                board.set_goal(StandbyGoal { fence_owner, ts: goal.0 }).await?;
                next_announcement = runtime::now() + self.session.connections.timings().job_renewal;
            }
            runtime::sleep(POLL_INTERVAL).await;
            let mut posted = board.reports().await?;
            posted.retain(|_, report| report.fence_owner == fence_owner);
            let mut reports = vec![self.own.report.borrow().clone()];
            reports.extend(self.helpers.iter().filter_map(|helper| posted.remove(helper)));
            if let Some(failed) = reports.iter().find(|report| !report.error.is_empty()) {
                let error = failed.error.clone();
                return Err(if failed.needs_copy {
                    Error::Recopy(error)
                } else {
                    Error::Helper(error)
                });
            }
            if reports.len() == self.helpers.len() + 1
                && let Some(result) = check(&reports)
            {
                return Ok(result);
            }
        }
    }
}

/// Returns the state of all keys, once the slowest part has reached `goal`.
fn combine(reports: &[StandbyReport], goal: Ts) -> Option<Applied> {
    let positions = reports.iter().map(|report| Ts(report.reached_ts));
    let position = if injected_bugs::on(Bug::StandbyIgnoresSlowPart) {
        positions.max()?
    } else {
        positions.min()?
    };
    (position == goal).then_some(Applied {
        position,
        earliest: reports.iter().map(|report| Ts(report.earliest_ts)).max()?,
        is_restoring: reports.iter().any(|report| report.is_restoring),
        disruptions: reports.iter().map(|report| report.disruptions).sum(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_ends_with_the_slowest_part_and_has_the_obstacles_of_all() {
        let report = |reached_ts, earliest_ts, is_restoring| StandbyReport {
            reached_ts,
            earliest_ts,
            is_restoring,
            disruptions: 1,
            ..StandbyReport::default()
        };
        assert_eq!(combine(&[report(20, 18, false), report(10, 9, false)], Ts(20)), None);
        let expected = Applied {
            position: Ts(20),
            earliest: Ts(25),
            is_restoring: true,
            disruptions: 2,
        };
        assert_eq!(
            combine(&[report(20, 18, true), report(20, 25, false)], Ts(20)),
            Some(expected)
        );
    }
}
