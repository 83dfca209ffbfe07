//! Decides how many processes share a standby, and which ones. Any change starts a new attempt, with a new owner of the fence.

use std::convert::Infallible;
use std::time::Duration;

use base::{Timings, runtime};

use super::Session;
use super::board::Board;
use crate::crew::Crew;
use crate::standby::fence::Fence;
use crate::transfer::cuts::Cuts;
use crate::transfer::{Client, Error, Result};

const PARTS_MAX: u64 = 32;
/// One process is enough for this many regions of one kind of data, or about 50 GB. Tests divide any two.
const REGIONS_PER_PART: u64 = 512;
const PACE_INTERVAL: Duration = Duration::from_secs(300);
/// A count lists all regions of the source, so the pause after it is this multiple of its duration, up to the following limit.
const COUNT_PAUSE_FACTOR: u32 = 100;
const COUNT_PAUSE_MAX: Duration = Duration::from_secs(3600);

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
        let Some(crew) = self.group.crew else {
            return Ok(Vec::new());
        };
        let (board, mut helpers) = (Board(&self.route.to), Vec::new());
        if self.parts.get() == 1 || self.fence.get() != Some(Fence::Held) {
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
        let running = crew.helpers();
        helpers.retain(|id| running.contains(id));
        helpers.truncate(self.parts.get() as usize - 1);
        Ok(helpers)
    }

    /// Returns only if a new attempt is needed.
    pub(super) async fn keep_checking_helpers(&self, current: &[u64]) -> Error {
        let Some(crew) = self.group.crew else {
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
            never = self.keep_counting(crew) => match never {},
            never = self.keep_pace(crew, current.len() as u64 + 1) => match never {},
        }
    }

    async fn keep_counting(&self, crew: &Crew) -> Infallible {
        loop {
            let started = runtime::now();
            // The attempt itself reports a cluster that is unavailable.
            let took = self.count_regions(crew).await.map(|()| runtime::now().since(started));
            let pause = took.unwrap_or_default() * COUNT_PAUSE_FACTOR;
            runtime::sleep(pause.clamp(self.connections.timings().job_lease, COUNT_PAUSE_MAX)).await;
        }
    }

    async fn count_regions(&self, crew: &Crew) -> Result<()> {
        let cuts = Cuts::read(&self.route.from, &self.route.range).await?;
        let is_test = runtime::is_simulated() || self.connections.timings() == Timings::SHORT;
        let parts = cuts.regions().div_ceil(if is_test { 1 } else { REGIONS_PER_PART });
        self.cuts.replace(Some(cuts));
        self.request_parts(crew, parts);
        Ok(())
    }

    /// Doubles the processes of a standby that falls behind, because its source is small but busy.
    async fn keep_pace(&self, crew: &Crew, parts: u64) -> Infallible {
        loop {
            let before = self.applied_ts();
            runtime::sleep(PACE_INTERVAL).await;
            let advance_ms = self.applied_ts().physical_ms().saturating_sub(before.physical_ms());
            // One that has not advanced at all is copying, or waits for its source.
            if advance_ms > 0 && Duration::from_millis(advance_ms) < PACE_INTERVAL * 3 / 4 {
                self.request_parts(crew, 2 * parts);
            }
        }
    }

    fn request_parts(&self, crew: &Crew, parts: u64) {
        let regions = self.cuts.borrow().as_ref().map_or(1, Cuts::regions);
        self.parts.set(self.parts.get().max(parts.min(regions).min(PARTS_MAX) as u32));
        // Both kinds of data share the helpers, so a small one must not dismiss those of the previous follower.
        if self.parts.get() - 1 > crew.requested().unwrap_or(0) {
            crew.request(self.parts.get() - 1);
        }
    }
}
