//! The log's copy of the jumps of the TSO, which relates its timestamps to the times on the source's clock.
//!
//! The newest file `CLOCK_TS` has all jumps. The follower writes another one whenever they change, and deletes the older ones.

use base::clock_map::Jump;
use base::{ClockMap, Ts, WallTime};
use proto::ferrite_backup::LogClock;

use super::{IDENTITY, newest};
use crate::directory::Directory;
use crate::ownership::{Branch, Term};
use crate::{Error, Result};

pub(crate) const PREFIX: &str = "CLOCK_";

/// Formats the time of a timestamp, such as `2026-03-01T12:00:00.250Z`. As a `--to-time`, it selects `ts` or an earlier one.
pub fn time(clock: &ClockMap, ts: Ts) -> String {
    format(last_time(clock, ts))
}

/// Like [`time`], but the result selects `ts` or a later one.
pub fn time_from(clock: &ClockMap, ts: Ts) -> String {
    format(first_time(clock, ts))
}

pub fn first_time(clock: &ClockMap, ts: Ts) -> WallTime {
    clock.time_of(Ts(ts.0.saturating_add(Ts::compose(1, 0).0 - 1)))
}

/// Converts a time of a keyspace's record.
pub fn of_seconds(seconds: i64) -> WallTime {
    WallTime(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000))
}

pub fn format(time: WallTime) -> String {
    let time = jiff::Timestamp::from_millisecond(i64::try_from(time.0).unwrap_or(i64::MAX));
    format!("{:.3}", time.unwrap_or(jiff::Timestamp::MAX))
}

/// Returns the map of the log in `directory`. An old log without an identity has no jumps.
pub async fn read(directory: &Directory, term: Term) -> Result<ClockMap> {
    let jumps = |stored: LogClock| Vec::from_iter(pd::tso::decode_jumps(&stored.jumps));
    if term.number > 0 {
        if let Some(stored) = newest::read(directory, &term.branch().prefix(PREFIX)).await? {
            return Ok(ClockMap::new(jumps(stored)));
        }
        // The parent's later jumps are those of another copy of the cluster.
        let inherited = newest::read(directory, &term.parent.prefix(PREFIX))
            .await?
            .unwrap_or_default();
        let is_shared = |jump: &Jump| jump.from_ms <= term.fork_ts.physical_ms();
        return Ok(ClockMap::new(jumps(inherited).into_iter().filter(is_shared)));
    }
    // The identity is written after the first map.
    let is_required = directory.exists(IDENTITY).await?;
    match newest::read::<LogClock>(directory, PREFIX).await? {
        Some(stored) => Ok(ClockMap::new(jumps(stored))),
        None if is_required => Err(Error::Missing {
            path: directory.show(&format!("{PREFIX}*")),
        }),
        None => Ok(ClockMap::default()),
    }
}

/// Replaces the map of the log in `directory`. `now` is a new timestamp.
pub async fn write(directory: &Directory, branch: Branch, clock: &ClockMap, now: Ts) -> Result<()> {
    let jumps = pd::tso::encode_jumps(clock.jumps());
    newest::write(directory, &branch.prefix(PREFIX), &LogClock { jumps }, now).await
}

/// Returns PD's jumps, and those of the log that PD has forgotten or lost.
pub fn merge(logged: &ClockMap, of_pd: &ClockMap) -> ClockMap {
    let overlaps = |old: &Jump, new: &Jump| old.from_ms < new.to_ms && new.from_ms < old.to_ms;
    let is_kept = |old: &Jump| !of_pd.jumps().iter().any(|new| overlaps(old, new));
    of_pd.with(logged.jumps().iter().copied().filter(is_kept), Ts(0))
}

/// All timestamps that a jump has skipped share one time, which selects the last of them.
pub fn last_time(clock: &ClockMap, ts: Ts) -> WallTime {
    let time = clock.time_of(ts);
    if clock.ts_at(time) <= ts {
        time
    } else {
        WallTime(time.0.saturating_sub(1))
    }
}

#[cfg(test)]
mod tests {
    use base::clock_map::JumpCause;

    use super::*;
    use crate::Location;

    fn jump(from_ms: u64, to_ms: u64) -> Jump {
        Jump {
            from_ms,
            to_ms,
            time: WallTime(from_ms),
            cause: JumpCause::Recovery,
        }
    }

    #[test]
    fn a_printed_time_selects_no_later_timestamp() {
        let clock = ClockMap::new([jump(1_000, 9_000)]);
        for ts in [500, 999, 1_000, 5_000, 9_000, 9_001, 9_700, 70_000].map(|ms| Ts::compose(ms, 3)) {
            assert!(clock.ts_at(last_time(&clock, ts)) <= ts, "{ts}");
        }
        assert_eq!(time(&clock, Ts::compose(9_700, 3)), "1970-01-01T00:00:01.800Z");
    }

    #[test]
    fn the_log_keeps_the_jumps_that_pd_has_lost() {
        let logged = ClockMap::new([jump(10, 20), jump(30, 40), jump(70, 80)]);
        let merged = merge(&logged, &ClockMap::new([jump(35, 50), jump(70, 80)]));
        assert_eq!(merged.jumps(), [jump(10, 20), jump(35, 50), jump(70, 80)]);
    }

    #[tokio::test]
    async fn only_a_log_without_an_identity_may_lack_its_clock() {
        let path = tempfile::tempdir().unwrap();
        let directory = Directory::open(Location::parse(path.path().to_str().unwrap()).unwrap()).unwrap();
        assert_eq!(read(&directory, Term::default()).await.unwrap(), ClockMap::default());
        std::fs::write(path.path().join(IDENTITY), "").unwrap();
        assert!(matches!(read(&directory, Term::default()).await, Err(Error::Missing { .. })));

        let clock = ClockMap::new([jump(10, 20)]);
        write(&directory, Branch(0), &ClockMap::default(), Ts(9)).await.unwrap();
        write(&directory, Branch(0), &clock, Ts(10)).await.unwrap();
        assert_eq!(read(&directory, Term::default()).await.unwrap(), clock);
        assert_eq!(directory.names().await.unwrap().files.len(), 2);
    }
}
