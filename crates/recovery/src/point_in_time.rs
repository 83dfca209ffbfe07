//! [`PointInTime`]: converts between the times and the timestamps of a running cluster.

use base::{ClockMap, Ts, WallTime};
use client::Pd;

/// A moment in a cluster's history, as the operator has named it. Only that cluster's [`ClockMap`] relates the two forms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PointInTime {
    Time(WallTime),
    Ts(Ts),
}

impl PointInTime {
    /// A time selects the first timestamp of its millisecond, as in TiDB.
    pub fn ts(self, clock: &ClockMap) -> Ts {
        match self {
            PointInTime::Time(time) => clock.ts_at(time),
            PointInTime::Ts(ts) => ts,
        }
    }

    pub fn time(self, clock: &ClockMap) -> WallTime {
        match self {
            PointInTime::Time(time) => time,
            PointInTime::Ts(ts) => clock.time_of(ts),
        }
    }
}

/// Returns the timestamp of `point`, if there is one. Only a time needs a request to PD.
pub async fn resolve(point: Option<PointInTime>, pd: &Pd) -> Result<Option<Ts>, client::Error> {
    Ok(match point {
        None => None,
        Some(PointInTime::Ts(ts)) => Some(ts),
        Some(PointInTime::Time(time)) => Some(pd.clock_map().await?.ts_at(time)),
    })
}
