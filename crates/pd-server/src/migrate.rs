//! Reads the job records of release 0.3.0.

use base::{ClockMap, Ts, WallTime};
use proto::ferrite_backup::StandbyCheckpoint;

/// Estimates the time of a standby's recovery point, which such a record lacks. The point is no later than either of its
/// timestamps, but raw data has only one.
pub fn standby_time(checkpoint: &StandbyCheckpoint, clock: &ClockMap) -> WallTime {
    let physical = WallTime(Ts(checkpoint.source_ts).physical_ms());
    match checkpoint.target_ts {
        0 => physical,
        target_ts => physical.min(clock.time_of(Ts(target_ts))),
    }
}
