//! [`Helper`]: a process that takes a part of a divided standby. It keeps no state, so it can be killed at any time.

use std::cell::RefCell;
use std::convert::Infallible;

use base::{Ts, runtime};
use client::AbortKind;
use futures::future::try_join_all;
use proto::ferrite_backup::{StandbyPart, StandbyReport};

use super::board::{Board, POLL_INTERVAL};
use super::part::Part;
use crate::Site;
use crate::follower::Stop;
use crate::lease::shorten;
use crate::standby::{Route, Scope, begun_jobs};
use crate::transfer::origin::Origin;
use crate::transfer::standby_job::latest_checkpoint;
use crate::transfer::{Error, Notify, Result};

/// Offers its help to the follower of a whole cluster, and follows the parts that it is given.
pub struct Helper<'a> {
    pub source: &'a Site,
    pub target: &'a Site,
    /// No other helper has had this ID. The follower prefers the lowest ones.
    pub id: u64,
    pub stop: &'a Stop,
    pub notify: Notify<'a>,
}

impl Helper<'_> {
    /// Runs until it is stopped. It fails after an error that may be its machine's, so that its keys move to other processes.
    pub async fn run(&self) -> Result<()> {
        let routes = Box::pin(Scope::All.connect(self.source, self.target)).await?;
        let work = try_join_all(routes.iter().map(|route| Box::pin(self.serve(route))));
        let outcome = tokio::select! {
            biased;
            () = self.stop.requested() => Ok(()),
            failed = work => failed.map(drop),
        };
        let leave = try_join_all(routes.iter().map(|route| Board(&route.to).remove_report(self.id)));
        let _expires_otherwise = runtime::timeout(self.target.timings.job_renewal, leave).await;
        outcome
    }

    async fn serve(&self, route: &Route) -> Result<Infallible> {
        let (board, origin) = (Board(&route.to), Origin::new(&route.from, &route.range));
        // Failing before the first report spares the follower a division.
        if let Some(state) = latest_checkpoint(&begun_jobs(&route.to.connections).await?.running, &route.span) {
            check_source(route, state.source_cluster_id)?;
        }
        let (idle, mut last_owner) = (RefCell::default(), 0);
        loop {
            let spec = tokio::select! {
                biased;
                failed = self.keep_reporting(route, &idle) => return failed,
                spec = self.next_part(board, last_owner) => spec?,
            };
            check_source(route, spec.source_cluster_id)?;
            last_owner = spec.fence_owner;
            let part = Part::new(route, &origin, spec, self.notify);
            tokio::select! {
                biased;
                failed = self.keep_reporting(route, &part.report) => return failed,
                replaced = relay_goals(board, &part, last_owner) => replaced?,
                failed = Box::pin(perform(&part)) => return failed,
            }
        }
    }

    /// Waits for a part from a later owner of the fence.
    async fn next_part(&self, board: Board<'_>, mut last_owner: u64) -> Result<StandbyPart> {
        loop {
            if let Some(goal) = board.goal().await?.filter(|goal| goal.fence_owner > last_owner) {
                last_owner = goal.fence_owner;
                if let Some(part) = board.part(last_owner, self.id).await? {
                    return Ok(part);
                }
            }
            runtime::sleep(self.target.timings.job_renewal / 2).await;
        }
    }

    /// Sends a reached goal at once, and anything else with the next heartbeat.
    async fn keep_reporting(&self, route: &Route, report: &RefCell<StandbyReport>) -> Result<Infallible> {
        loop {
            // A helper that is cut off from the source must count as lost, although its feed only waits.
            route.from.connections.timestamp().await?;
            let sent_ms = route.to.connections.timestamp().await?.physical_ms();
            let (next_heartbeat, mut sent) = (runtime::now() + self.target.timings.job_renewal, None);
            while sent.is_none() || runtime::now() < next_heartbeat {
                let current = StandbyReport {
                    sent_ms,
                    ..report.borrow().clone()
                };
                if sent.replace(current.reached_ts) != Some(current.reached_ts) {
                    Board(&route.to).report(self.id, &current).await?;
                }
                runtime::sleep(POLL_INTERVAL / 2).await;
            }
        }
    }
}

fn check_source(route: &Route, expected: u64) -> Result<()> {
    match route.from.pd().cluster_id() {
        found if found == expected => Ok(()),
        found => Err(Error::OtherSource { found, expected }),
    }
}

/// Returns when the follower has withdrawn the part.
async fn relay_goals(board: Board<'_>, part: &Part<'_>, fence_owner: u64) -> Result<()> {
    while let Some(goal) = board.goal().await?.filter(|goal| goal.fence_owner == fence_owner) {
        part.raise_goal(Ts(goal.ts));
        runtime::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// An error that any process would get goes into the report, and the follower deals with it.
async fn perform(part: &Part<'_>) -> Result<Infallible> {
    let Err(error) = part.run().await;
    let is_shared = match error.root() {
        Error::Client(error) => matches!(error.abort_kind(), Some(AbortKind::Fenced | AbortKind::BrokenHistory)),
        other => other.needs_copy() || matches!(other, Error::Unready(_)),
    };
    if !is_shared {
        return Err(error);
    }
    part.report.replace_with(|report| StandbyReport {
        error: shorten(Some(error.without_keys())),
        needs_copy: error.needs_copy(),
        ..report.clone()
    });
    std::future::pending().await
}
