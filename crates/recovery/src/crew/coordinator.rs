//! [`Coordinator`]: keeps the shares of one kind of data in line with the load and the live helpers, and runs its rounds.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use backup::Result;
use base::{Ts, runtime};
use bytes::Bytes;
use proto::ferrite_backup::Family;

use super::planner::Planner;
use super::{Assignment, Board, Crew, Load, Member, Posted, Round, Worker};
use crate::injected_bugs::{self, Bug};

/// The number of helpers drops, and uneven ranges move, only after this many of a log's intervals.
const STEADY_INTERVALS: u32 = 30;
/// Only a finished round counts as progress, so a backlog is covered in rounds of about this duration. A round may always cover
/// this much time, or else the rounds would never reach the present.
const STEP_MIN: Duration = Duration::from_secs(60);

pub struct Coordinator<'a> {
    crew: &'a Crew,
    board: Board<'a>,
    planner: RefCell<Planner>,
    /// Of the only round that this process may replace. Check the job's lease between reading it and running a round.
    revision: Cell<i64>,
    /// The longest time that the next round may cover.
    step: Cell<Duration>,
}

impl<'a> Coordinator<'a> {
    pub fn new(crew: &'a Crew, board: Board<'a>) -> Coordinator<'a> {
        let steady = board.cluster.timings().scheduled_log * STEADY_INTERVALS;
        Coordinator {
            crew,
            planner: RefCell::new(Planner::new(board.span.clone(), steady, runtime::now())),
            board,
            revision: Cell::new(0),
            step: Cell::new(STEP_MIN),
        }
    }

    /// Takes over the board. Until the load is known, the ranges of the last round stand in for it, because one process alone
    /// might take very long to measure it.
    pub async fn take_over(&self) -> Result<()> {
        let Posted { round, revision, .. } = self.board.read().await?;
        self.revision.set(revision);
        if !self.crew.helpers().is_empty() && !self.planner.borrow().has_load() {
            let keys = Vec::from_iter(round.shares.into_iter().filter_map(|share| Some(share.span?.start)));
            let work = keys.len() as u64;
            self.set_load(vec![Load { work, keys }], work as f64);
        }
        Ok(())
    }

    /// Records that `loads` keep this many processes busy, and asks for the helpers. Their keys have the form of the span's
    /// bounds.
    pub fn set_load(&self, loads: Vec<Load>, processes: f64) {
        if let Some(helpers) = self.planner.borrow_mut().set_load(runtime::now(), loads, processes) {
            self.crew.request(self.board.span.family() == Family::Txn, helpers);
        }
    }

    /// Gives this helper no more shares.
    pub fn exclude(&self, id: u64) {
        self.planner.borrow_mut().exclude(id);
    }

    /// Returns the shares for the next round, or none if this process should work alone. The first is its own.
    ///
    /// A helper counts if PD lists its run and it has put itself on the board. So one that cannot work, or that belongs to a
    /// release with another protocol, never gets a share.
    pub async fn plan(&self) -> Result<Vec<Assignment>> {
        let mut helpers = self.crew.helpers();
        if let Some(&newest) = helpers.last() {
            let posted = self.board.read().await?;
            // IDs ascend, and a later one may have started since PD's last response.
            for &ended in posted.ready.iter().filter(|id| **id < newest && !helpers.contains(id)) {
                self.board.remove_helper(ended).await?;
            }
            helpers.retain(|id| posted.ready.contains(id));
            if !posted.round.shares.is_empty() && self.planner.borrow().is_undivided() {
                // The helpers close their feeds.
                self.post(&Round::default(), Bytes::new()).await?;
            }
        }
        Ok(self.planner.borrow_mut().plan(runtime::now(), helpers))
    }

    /// Returns the end of a round that starts at `after`.
    pub fn goal(&self, after: Ts, now: Ts) -> Ts {
        now.min(Ts::compose(after.physical_ms() + self.step.get().as_millis() as u64, 0))
    }

    /// Runs `round`, in which `own` has the first share, and returns the reports by ID. `on_progress` sees them as they arrive.
    ///
    /// Returns `None` if the round was given up, because a helper was lost or the round was replaced. Some processes may then
    /// still work on it, so the caller must make their work harmless.
    pub async fn run<W: Worker>(
        &self,
        own: &mut Member<W>,
        (round, details): (&Round, Bytes),
        on_progress: impl Fn(&Posted) -> Result<(), W::Error>,
    ) -> Result<Option<BTreeMap<u64, Bytes>>, W::Error> {
        let (started, posted) = (runtime::now(), self.post(round, details.clone()).await?);
        if posted.round != *round || posted.details != details {
            return Ok(None);
        }
        let collect = async {
            loop {
                runtime::sleep(self.board.poll_interval).await;
                let (news, live) = (self.board.read().await?, self.crew.helpers());
                let mut awaited = Vec::from_iter(round.shares.iter().map(|share| share.helper_id));
                awaited.retain(|id| !news.done.contains_key(id));
                if news.revision != posted.revision || awaited.iter().any(|id| *id > 0 && !live.contains(id)) {
                    return Ok(None);
                }
                on_progress(&news)?;
                let is_slow = round.until_ts > round.after_ts && runtime::now().since(started) > 20 * self.board.poll_interval;
                if awaited.is_empty() || (injected_bugs::on(Bug::StandbyIgnoresSlowPart) && is_slow) {
                    return Ok(Some(news.done));
                }
            }
        };
        let reports = own.work_until(self.board.share(&posted, 0), collect).await?;
        let covered = Duration::from_millis(
            Ts(round.until_ts)
                .physical_ms()
                .saturating_sub(Ts(round.after_ts).physical_ms()),
        );
        let is_quick = reports.is_some() && runtime::now().since(started) < STEP_MIN;
        self.step.set(STEP_MIN.max(if is_quick { covered * 2 } else { covered / 2 }));
        Ok(reports)
    }

    async fn post(&self, round: &Round, details: Bytes) -> Result<Posted> {
        let posted = self.board.post(self.revision.get(), round, details).await?;
        self.revision.set(posted.revision);
        Ok(posted)
    }
}
