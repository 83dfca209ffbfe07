//! Takes the timestamp of a read that comes without one, which saves its client a round trip to PD (RFC 52).
//!
//! PD issues the timestamp after the request has arrived, so the read sees every commit that was acknowledged before it was sent.
//! No other request gets that timestamp, so the client can start its transaction with it.

use std::time::Duration;

use base::Ts;
use txn::mvcc::ReadOptions;

use super::Txn;
use crate::call::Call;
use crate::injected_bugs::{self, Bug};
use crate::trace::{self, Stage};

/// After this, the client asks PD itself. It may reach a PD that this store does not.
const WAIT_MAX: Duration = Duration::from_millis(500);

impl Txn {
    /// Sets the timestamp of a read that `takes_ts`, and returns the response's `ferrite_read_ts`. Returns `None` if the read must
    /// not run.
    pub async fn begin_read(&self, call: &Call, takes_ts: bool, options: &mut ReadOptions) -> Option<u64> {
        if !takes_ts {
            return Some(0);
        }
        options.ts = self
            .take_timestamps(1, call.now + WAIT_MAX.min(call.deadline.since(call.now) / 2))
            .await?;
        if injected_bugs::on(Bug::FirstReadReusesTimestamp) {
            options.ts = self.concurrency.max_ts();
        }
        base::runtime::reach("store_took_read_ts");
        Some(options.ts.0)
    }

    /// Returns the first of `count` new timestamps for reads, if that needs no wait.
    pub fn try_take_timestamps(&self, count: u32) -> Option<Ts> {
        let first = self.shell.timestamp_queue.try_take(count)?;
        self.concurrency.raise_max_ts_limit(Ts(first.0 + u64::from(count) - 1));
        Some(first)
    }

    /// Returns the first of `count` new timestamps.
    pub(super) async fn take_timestamps(&self, count: u32, deadline: base::MonoTime) -> Option<Ts> {
        let first = trace::wait(Stage::Tso, std::pin::pin!(self.shell.timestamp_queue.take(count, deadline))).await?;
        self.concurrency.raise_max_ts_limit(Ts(first.0 + u64::from(count) - 1));
        Some(first)
    }
}
