//! Divides a track's feed among several processes by key range (RFC 40).
//!
//! The recorder stays the only writer of segments. Instead of one batch of its feed, it gets the result of one *round*:
//!
//! ```text
//!                   keys      round from 10 to 20         round from 20 to 30
//! coordinator       a to g    file 1                      file 0
//! helper 7          g to p    files 0 and 3, a report     (killed)
//! helper 8          p to z    file 2, a report            file 1, a report
//!                             The segment lists 4 files.  It is repeated without helper 7, under another segment ID.
//! ```
//!
//! `balance` chooses the ranges, `board` holds the round in PD, and each process reads its `share`.

mod balance;
mod board;
mod coordinator;
mod helper;
mod share;

use std::cell::Cell;
use std::time::Duration;

use backup::directory::Directory;
use backup::log::name;
use backup::{Error, Result};
use base::{Timings, Ts, runtime};
use proto::ferrite_backup::{Family, LogRound};

pub(crate) use self::board::forget_rounds;
pub(super) use self::coordinator::Coordinator;
pub(crate) use self::helper::Helper;
use crate::crew::Crew;

/// A process gives up if its feed or its storage is silent for this long. Another one may be able to reach them.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// Lets the log of a schedule use helpers.
pub(crate) struct Division<'a> {
    schedule: &'a str,
    crew: &'a Crew,
    /// The helpers that the transactional and the raw track can use. Each helper serves both.
    requests: [Cell<u32>; 2],
}

impl<'a> Division<'a> {
    pub fn new(schedule: &'a str, crew: &'a Crew) -> Division<'a> {
        Division {
            schedule,
            crew,
            requests: Default::default(),
        }
    }

    fn request(&self, family: Family, helpers: usize) {
        let [txn, raw] = &self.requests;
        let own = if family == Family::Txn { txn } else { raw };
        own.set(helpers as u32);
        self.crew.request(txn.get().max(raw.get()));
    }
}

/// A prune deletes a report that was left behind, because its name starts like that of a change file.
fn report_name(round: &LogRound, helper_id: u64) -> String {
    let from = name::prefix(Ts(round.segment_from_ts));
    format!("{from}_{}_{}_{helper_id}.report", round.segment_id, round.until_ts)
}

/// Limits a call to `directory`. A helper that hangs in its storage still sends heartbeats, and would keep its keys.
async fn unless_stalled<T>(directory: &Directory, call: impl Future<Output = Result<T>>) -> Result<T> {
    runtime::timeout(STALL_TIMEOUT, call).await.map_err(|_| Error::Storage {
        path: directory.location.to_string(),
        reason: format!("it has not responded for {}", base::TimeSpan(STALL_TIMEOUT)),
        is_denied: false,
    })?
}

fn poll_interval(timings: Timings) -> Duration {
    timings.job_renewal / 4
}
