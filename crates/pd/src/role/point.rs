//! The recovery point of a range: its latest snapshot that holds a state which applications have produced.

use base::{ClockMap, KeyRange, Ts, WallTime, codec};
use proto::ferrite_backup::Family;

use super::{Entry, Role, Roles};

/// What a stale read of a range sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Point {
    pub ts: Ts,
    /// When the primary had this state, or `None` if all keys are a primary here.
    pub time: Option<WallTime>,
}

/// Why a range has no recovery point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoPoint {
    #[error("the standby has no complete copy of its source yet; see `ferrite ctl standby status`")]
    Uncopied,
    #[error("the keys belong to several standbys with different recovery points; read the keys of one")]
    Several,
    #[error("the raw keys of a standby have no snapshot; read them in the primary, which `ferrite ctl status` names")]
    Raw,
    #[error("the standby has only a part of keyspace {0}, because a restore or a standby is writing that in its source")]
    Incomplete(u32),
}

impl Roles {
    /// Returns the recovery point of a range of region keys. `now` was issued before the roles were read.
    pub fn point_of(&self, raw: bool, range: &KeyRange, now: Ts, clock: &ClockMap) -> Result<Point, NoPoint> {
        let overlaps = |start: &[u8], end: &[u8]| KeyRange::from(start.to_vec()..end.to_vec()).intersection(range).is_some();
        let is_read =
            |entry: &&Entry| (entry.span.family() != Family::Txn) == raw && overlaps(&entry.span.start, &entry.span.end);
        let (mut standby_ts, mut times) = (None, Vec::new());
        for entry in self.entries.iter().filter(is_read) {
            if entry.role == Role::Fenced {
                // Fenced keys no longer change, so the present has their last state.
                times.push(clock.time_of(entry.final_ts.unwrap_or(now)));
                continue;
            }
            let state = &entry.state;
            let is_incomplete = |id: &&u32| {
                let [start, end] =
                    [0, 1].map(|next| codec::encode_bytes(&(u32::from(b'x') << 24 | **id).wrapping_add(next).to_be_bytes()));
                overlaps(&start, &end)
            };
            match state.incomplete_keyspaces.iter().find(is_incomplete) {
                _ if raw => return Err(NoPoint::Raw),
                _ if state.source_ts == 0 => return Err(NoPoint::Uncopied),
                Some(id) => return Err(NoPoint::Incomplete(*id)),
                None if standby_ts.replace(Ts(state.target_ts)).is_some() => return Err(NoPoint::Several),
                None => times.extend(Entry::source_time(state)),
            }
        }
        Ok(Point {
            ts: standby_ts.unwrap_or(now),
            time: times.into_iter().min(),
        })
    }
}

#[cfg(test)]
mod tests {
    use proto::ferrite_backup::{Span, StandbyCheckpoint};

    use super::*;
    use crate::jobs::{Fence, FencePhase, Job, Jobs, Work};

    fn standby(family: Family, keys: &'static str, source_ts: u64) -> Job {
        let (start, end) = keys.split_once('-').unwrap();
        let state = StandbyCheckpoint {
            source_ts,
            source_time_ms: source_ts,
            target_ts: source_ts + 1,
            incomplete_keyspaces: vec![7],
            ..StandbyCheckpoint::default()
        };
        let (family, start, end) = (family.into(), start.into(), end.into());
        Job::new(
            Work::Standby(Some(state.into())),
            String::new(),
            vec![Span { family, start, end }],
        )
    }

    #[test]
    fn a_range_has_the_point_of_its_only_standby() {
        let fenced = Job {
            work: Work::Fence(Fence {
                standby_id: String::new(),
                link: None,
                phase: FencePhase::HandedOver(Ts::compose(5, 0)),
            }),
            ..standby(Family::Txn, "m-n", 0)
        };
        let unfinished = vec![
            standby(Family::Txn, "b-d", 10),
            standby(Family::Txn, "d-f", 20),
            standby(Family::Txn, "g-h", 0),
            standby(Family::Txn, "x-", 30),
            standby(Family::RawDefault, "a-b", 40),
            fenced,
        ];
        let roles = Roles::of(&Jobs {
            unfinished,
            ..Jobs::default()
        });
        let point = |ts, time: Option<u64>| {
            let (ts, time) = (Ts(ts), time.map(WallTime));
            Ok(Point { ts, time })
        };
        for (raw, start, end, expected) in [
            (false, "a", "b", point(99, None)),
            (false, "a", "c", point(11, Some(10))),
            (false, "a", "e", Err(NoPoint::Several)),
            (false, "g", "i", Err(NoPoint::Uncopied)),
            (false, "i", "p", point(99, Some(5))),
            (false, "x", "y", Err(NoPoint::Incomplete(7))),
            (false, "y", "", point(31, Some(30))),
            (true, "a", "c", Err(NoPoint::Raw)),
            (true, "b", "", point(99, None)),
        ] {
            let found = roles.point_of(raw, &KeyRange::from(start..end), Ts(99), &ClockMap::default());
            assert_eq!(found, expected, "{start}-{end}");
        }
    }
}
