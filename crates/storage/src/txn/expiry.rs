//! Decides which puts have [expired](base::expiry) for a read.
//!
//! A snapshot's timestamp gives its time. A read of the latest version has no timestamp, and uses one that the TSO has reached
//! according to the store's last sample. That is less than a second behind. A get that finds a key close to its expiry takes a
//! new sample and reads again, so it does not return a key that an earlier snapshot has found expired. A read of several keys
//! always takes a new sample first.

use std::time::Duration;

use base::expiry::SharedExpiryClock;
use base::{MonoTime, Ts, WallTime};
use txn::mvcc::{Cutoff, Found, ReadOptions};

use super::Txn;
use crate::call::Call;

/// Covers the age of a sample.
const ESTIMATE_ERROR_MAX: Duration = Duration::from_secs(10);

impl Txn {
    /// The store must let this clock follow the jumps of the TSO.
    pub fn expiry_clock(&self) -> &SharedExpiryClock {
        self.concurrency.expiry_clock()
    }

    /// Returns a recent time that snapshots have reached at `now`. It does not ask PD.
    pub fn expiry_time(&self, now: MonoTime) -> WallTime {
        let reached = self.ts_validator.reached(now).max(self.concurrency.max_ts());
        self.expiry_clock().time_of(reached)
    }

    /// Validates and records the timestamp of a read of several keys. If it is the maximum, brings its cutoff up to date.
    pub(super) async fn record_wide_read(&self, call: &Call, ts: Ts) -> super::Result<()> {
        if ts == Ts::MAX {
            Box::pin(self.ts_validator.refresh(call.now)).await;
        }
        self.record_read(ts).await
    }

    /// Returns the cutoff of a read at `ts`, which must have been validated.
    pub(super) fn cutoff(&self, ts: Ts, now: MonoTime) -> Cutoff {
        let time = match ts {
            Ts::MAX => self.expiry_time(now),
            _ => self.expiry_clock().time_of(ts),
        };
        // A jump can still change the time of a timestamp that PD has not issued.
        let is_issued = ts <= self.concurrency.max_ts_limit();
        let since = if is_issued { ts } else { Ts::MAX };
        Cutoff { time, since }
    }
}

/// Returns true if a read of the latest version has found a value that may have expired by the time of the TSO.
pub(super) fn may_have_expired(found: Option<&Found>, options: &ReadOptions) -> bool {
    let latest = WallTime(options.cutoff.time.0 + ESTIMATE_ERROR_MAX.as_millis() as u64);
    options.ts == Ts::MAX && found.is_some_and(|found| found.expires_at.has_passed(latest))
}
