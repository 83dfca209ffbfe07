//! What the jobs that follow a change feed share: the continuous backup and the standby.

use std::cell::Cell;
use std::collections::VecDeque;
use std::time::Duration;

use base::{Ts, runtime};
use client::Pd;
use tokio::sync::watch;

/// How often an idle feed reports its checkpoint. A point is confirmed by the next report, so this adds to the lag.
pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The pause before a follower starts again after a failure.
pub const RESTART_PAUSE: Duration = Duration::from_secs(2);
/// How long a follower tries to catch up after a request to stop.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// What has been received must reach the log even if the cluster is lost, so PD is not awaited for long.
pub(crate) const PD_TIMEOUT: Duration = Duration::from_secs(2);
const PENDING_MAX: usize = 1024;

/// Recovery points that may still turn out to be incomplete.
///
/// A range deletion destroys history. If a follower reads the changes up to 10 at time 30, a deletion at 20 has removed some of
/// them, but the feed reports that deletion only later. The point 10 is therefore *confirmed* only once the feed has reached 30.
pub struct Pending<T> {
    /// Each point with the time by which it had been read.
    points: VecDeque<(T, Ts)>,
}

impl<T> Default for Pending<T> {
    fn default() -> Pending<T> {
        Pending { points: VecDeque::new() }
    }
}

impl<T> Pending<T> {
    /// `read_ts` is a timestamp of the source, taken after all data of the point was received.
    pub fn push(&mut self, point: T, read_ts: Ts) {
        if self.points.len() == PENDING_MAX {
            self.points.pop_back();
        }
        self.points.push_back((point, read_ts));
    }

    /// Returns the latest point that the feed's checkpoint confirms. Handle the deletions up to the checkpoint first.
    pub fn confirm(&mut self, checkpoint: Ts) -> Option<T> {
        let confirmed = self.points.partition_point(|(_, read_ts)| *read_ts <= checkpoint);
        self.points.drain(..confirmed).next_back().map(|(point, _)| point)
    }
}

/// A request to stop once everything that was committed before it is recoverable.
pub struct Stop {
    is_requested: watch::Sender<bool>,
    /// The source's time of the request.
    goal: Cell<Ts>,
}

impl Default for Stop {
    fn default() -> Stop {
        Stop {
            is_requested: watch::Sender::new(false),
            goal: Cell::new(Ts::MAX),
        }
    }
}

impl Stop {
    pub fn request(&self) {
        self.is_requested.send_replace(true);
    }

    pub fn is_requested(&self) -> bool {
        *self.is_requested.borrow()
    }

    pub async fn requested(&self) {
        let mut receiver = self.is_requested.subscribe();
        drop(receiver.wait_for(|is_requested| *is_requested).await);
    }

    /// Returns true if a follower that can recover `ts` is done.
    pub fn is_reached(&self, ts: Ts) -> bool {
        ts >= self.goal.get()
    }

    /// Runs `work`, which ends at [`Stop::is_reached`]. Returns false if it was cancelled instead, because the source was
    /// unreachable or too far ahead.
    pub async fn drain<E>(&self, source: &Pd, work: impl Future<Output = Result<(), E>>) -> Result<bool, E> {
        let set_goal = async {
            if let Ok(now) = source.timestamp().await {
                self.goal.set(now);
                std::future::pending().await
            }
        };
        let give_up = async {
            self.requested().await;
            let _either_way = runtime::timeout(DRAIN_TIMEOUT, set_goal).await;
        };
        tokio::select! {
            biased;
            () = give_up => Ok(false),
            outcome = work => outcome.map(|()| true),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_is_confirmed_when_the_feed_passes_the_time_of_its_read() {
        let mut pending = Pending::default();
        [(10, 30), (15, 31), (20, 40)]
            .into_iter()
            .for_each(|(point, read_ts)| pending.push(point, Ts(read_ts)));
        let confirmed = [29, 31, 39, 40].map(|checkpoint| pending.confirm(Ts(checkpoint)));
        assert_eq!(confirmed, [None, Some(15), None, Some(20)]);
    }

    #[test]
    fn a_long_backlog_keeps_its_oldest_points_and_its_newest() {
        let mut pending = Pending::default();
        (1..=5000).for_each(|point| pending.push(point, Ts(point)));
        assert_eq!(pending.points.len(), PENDING_MAX);
        assert_eq!([7, 5000].map(|ts| pending.confirm(Ts(ts))), [Some(7), Some(5000)]);
    }
}
