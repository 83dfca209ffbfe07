//! Decides how many processes share a standby, and which ones. Any change starts a new attempt, with a new owner of the fence.

use std::convert::Infallible;
use std::time::Duration;

use base::{ClusterLevel, runtime};

use super::Session;
use super::board::Board;
use crate::standby::fence::Fence;
use crate::transfer::cuts::Cuts;
use crate::transfer::{Client, Error, Result};

const PARTS_MAX: u64 = 32;
/// A count lists all regions of the source, so the pause after it is this multiple of its duration, up to the following limit.
const COUNT_PAUSE_FACTOR: u32 = 100;
const COUNT_PAUSE_MAX: Duration = Duration::from_secs(3600);

/// How a follower gets [`Helper`](super::Helper)s.
#[derive(Clone, Copy)]
pub struct Division<'a> {
    /// One process is enough for this many regions of the source, of one kind of data.
    pub regions_per_part: u64,
    /// Receives the number of processes that the follower can use, including its own, whenever that grows.
    pub request: &'a dyn Fn(u32),
}

impl Session<'_> {
    /// Stops the helpers of an earlier attempt. The new fence rejects their writes, but a transaction with locks could commit.
    pub(super) async fn end_division(&self) -> Result<()> {
        if !self.state.borrow().is_divided {
            return Ok(());
        }
        let to = &self.route.to;
        Board(to).clear_before(to.fence_token()).await?;
        if let Client::Txn(client) = &to.client {
            client
                .resolve_locks(self.route.range.clone(), to.pd().timestamp().await?)
                .await?;
        }
        self.update(|state| state.is_divided = false);
        Ok(())
    }

    /// Returns the running helpers that this route can use, and forgets the silent ones.
    pub(super) async fn choose_helpers(&self) -> Result<Vec<u64>> {
        let Some(division) = self.group.division else {
            return Ok(Vec::new());
        };
        let (board, mut helpers) = (Board(&self.route.to), Vec::new());
        let is_small = self
            .cuts
            .borrow()
            .as_ref()
            .is_none_or(|cuts| cuts.regions() <= division.regions_per_part);
        if is_small || self.fence.get() != Some(Fence::Held) {
            return Ok(helpers);
        }
        let now_ms = self.connections.timestamp().await?.physical_ms();
        for (id, report) in board.reports().await? {
            if Duration::from_millis(now_ms.saturating_sub(report.sent_ms)) < self.connections.timings().job_lease {
                helpers.push(id);
            } else {
                board.remove_report(id).await?;
            }
        }
        helpers.truncate(self.group.processes.get() as usize - 1);
        Ok(helpers)
    }

    /// Returns only if a new attempt is needed.
    pub(super) async fn keep_checking_helpers(&self, current: &[u64]) -> Error {
        let Some(division) = self.group.division else {
            return std::future::pending().await;
        };
        let check = async {
            let mut previous = current.to_vec();
            loop {
                runtime::sleep(self.connections.timings().job_renewal).await;
                let chosen = match self.choose_helpers().await {
                    Ok(chosen) => chosen,
                    Err(error) => return error,
                };
                // Helpers often start together, so new ones wait until no more arrive.
                if chosen != current && (chosen == previous || !chosen.starts_with(current)) {
                    return Error::HelpersChanged;
                }
                previous = chosen;
            }
        };
        tokio::select! {
            biased;
            error = check => error,
            never = self.keep_counting(division) => match never {},
        }
    }

    async fn keep_counting(&self, division: Division<'_>) -> Infallible {
        loop {
            let started = runtime::now();
            // The attempt itself reports a cluster that is unavailable.
            let took = self.count_regions(division).await.map(|()| runtime::now().since(started));
            let pause = took.unwrap_or_default() * COUNT_PAUSE_FACTOR;
            runtime::sleep(pause.clamp(self.connections.timings().job_lease, COUNT_PAUSE_MAX)).await;
        }
    }

    async fn count_regions(&self, division: Division<'_>) -> Result<()> {
        if self.connections.level().await? < ClusterLevel::V0_6 {
            return Ok(());
        }
        let cuts = Cuts::read(&self.route.from, &self.route.range).await?;
        let parts = cuts.regions().div_ceil(division.regions_per_part).min(PARTS_MAX) as u32;
        self.cuts.replace(Some(cuts));
        if parts > self.group.processes.get() {
            self.group.processes.set(parts);
            (division.request)(parts);
        }
        Ok(())
    }
}
