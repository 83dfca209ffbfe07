//! Divides a log or a standby among several processes by key range (RFC 40).
//!
//! The follower becomes the [`Coordinator`] of a [`Crew`] of helpers. All advance in *rounds*, each of which covers the changes
//! between two timestamps. Every process has one [`Share`] of the keys, and a round ends when all have reported.
//!
//! ```text
//!                 keys      round from 10 to 20    round from 20 to 30    round from 20 to 30 again
//! coordinator     a to g    |-- works --| waits    |-- works --| waits    a to m  |-- works ----|
//! helper 7        g to p    |-- works ---------|   |-- is killed
//! helper 8        p to z    |-- works -| waits     |-- works ---| waits   m to z  |-- works --|
//! ```
//!
//! The `board` holds the round in PD, the `planner` turns a `load` into shares, and each [`Member`] performs its own. A log and a
//! standby differ in their [`Worker`], in how they measure their load, and in how they shut out the processes of a round that was
//! given up.

mod board;
mod coordinator;
mod load;
mod member;
mod planner;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::time::Duration;

use base::{TimeSpan, runtime};
pub(crate) use proto::ferrite_backup::{LogLoad as Load, LogRound as Round, LogShare as Assignment};

pub(crate) use self::board::{Board, Posted, Share, forget_boards};
pub(crate) use self::coordinator::Coordinator;
pub(crate) use self::load::{Meter, shorten_key};
pub(crate) use self::member::{Member, Worker};

/// A process gives up if its feed or its storage is silent for this long. Another one may be able to reach them.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// The helpers that PD runs for a coordinator. Its heartbeats carry the request to PD, and bring the list of helpers back.
#[derive(Default)]
pub struct Crew {
    /// For the raw and for the transactional data. Each helper serves both.
    requests: [Cell<Option<u32>>; 2],
    helpers: RefCell<Vec<u64>>,
}

impl Crew {
    /// Asks for this many helpers. PD starts at most one on each other agent.
    fn request(&self, is_txn: bool, helpers: usize) {
        self.requests[usize::from(is_txn)].set(Some(helpers as u32));
    }

    /// Returns the ascending IDs of the helpers' runs. One that has left this list never returns, but may only be paused.
    fn helpers(&self) -> Vec<u64> {
        self.helpers.borrow().clone()
    }

    pub(crate) fn dismiss(&self) {
        self.requests.iter().for_each(|request| request.set(Some(0)));
    }

    /// Without a request, PD keeps the helpers of the previous coordinator.
    pub(crate) fn requested(&self) -> Option<u32> {
        self.requests.iter().filter_map(Cell::get).max()
    }

    pub(crate) fn set_helpers(&self, mut ids: Vec<u64>) {
        ids.sort_unstable();
        self.helpers.replace(ids);
    }
}

/// Limits a wait for a feed, which waits for unreachable stores without an error.
pub(crate) async fn unless_feed_stalls<T>(wait: impl Future<Output = T>) -> backup::Result<T> {
    let outcome = runtime::timeout(STALL_TIMEOUT, wait).await;
    outcome.map_err(|_| backup::Error::FeedStalled(TimeSpan(STALL_TIMEOUT)))
}
