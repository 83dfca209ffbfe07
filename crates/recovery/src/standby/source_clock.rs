//! Gives the source's timestamps their times on its clock. The target's PD cannot, and a promotion does not contact the source.

use std::time::Duration;

use base::{ClockMap, Ts, WallTime, runtime};
use client::Pd;

/// A map is reused for this span of timestamps, which bounds the error right after a jump.
const REUSE_MS: u64 = 500;
/// A source that is failing must not delay its last recovery point.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct SourceClock<'a> {
    pd: &'a Pd,
    map: ClockMap,
    /// A timestamp after this millisecond needs a new map.
    valid_until_ms: u64,
}

impl<'a> SourceClock<'a> {
    pub async fn new(pd: &'a Pd) -> Result<SourceClock<'a>, client::Error> {
        Ok(SourceClock {
            pd,
            map: pd.clock_map().await?,
            valid_until_ms: 0,
        })
    }

    /// Uses the previous map if the source does not respond.
    pub async fn time_of(&mut self, ts: Ts) -> WallTime {
        if ts.physical_ms() > self.valid_until_ms {
            self.valid_until_ms = ts.physical_ms() + REUSE_MS;
            if let Some(map) = fetch(self.pd).await {
                self.map = map;
            }
        }
        self.map.time_of(ts)
    }
}

/// Formats a timestamp of the source for a message: as a time if the source responds.
pub(super) async fn describe(pd: &Pd, ts: Ts) -> String {
    match fetch(pd).await {
        Some(map) => backup::log::clock::format(map.time_of(ts)),
        None => format!("timestamp {ts}"),
    }
}

async fn fetch(pd: &Pd) -> Option<ClockMap> {
    runtime::timeout(FETCH_TIMEOUT, pd.clock_map()).await.ok()?.ok()
}
