//! Reads the records that only the jobs of old releases have left in PD. Repeating such a job finishes it.
//!
//! Some old states need no code here:
//!
//! - A restore of a release before 0.4.0 has opened no break, and a standby has no fence. The repetition adds them.
//! - Before 0.6.0, a job on one keyspace held GC in the whole cluster. Its [`GcHold`](crate::gc_hold::GcHold) releases that hold
//!   when it takes the keyspace's.
//! - Before 0.6.0, a restore sorted its log into other pieces. Its checkpoint names them, so the repetition starts over if they
//!   differ.

use backup::Coverage;
use base::{Ts, WallTime};
use pd::jobs::{Job, Work};
use proto::ferrite_backup::{StandbyCheckpoint, StandbyLink};
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};

/// Returns the target's timestamp up to which no break has left the standby wrong.
pub(crate) fn checked_ts(state: &StandbyCheckpoint) -> Ts {
    match state.checked_ts {
        // Release 0.3.0 checks nothing. The ID is the timestamp at which the standby was created.
        0 => Ts(state.id.parse().unwrap_or(0)),
        ts => Ts(ts),
    }
}

/// Returns the time of a standby's recovery point on the source's clock. Release 0.3.0 records only its timestamp.
pub fn source_time(state: &StandbyCheckpoint) -> Option<WallTime> {
    pd::role::Entry::source_time(state)
}

/// Returns true if a standby's recovery point has passed the removal of one of its `removed_keyspaces`. Release 0.6.0 lists and
/// archives a keyspace however far its data lags. One that it has archived after the point keeps its keys.
pub(crate) fn has_passed_removal(state: &StandbyCheckpoint, keyspace: &KeyspaceMeta) -> bool {
    let point_seconds = source_time(state).unwrap_or_default().seconds() as i64;
    state.tenants_ts > 0 || (keyspace.state() == KeyspaceState::Archived && keyspace.state_changed_at < point_seconds)
}

/// Returns the link of a standby of these `keys` of its source. Releases before 0.6.0 record none.
pub(crate) fn link(state: &StandbyCheckpoint, keys: &Coverage) -> StandbyLink {
    state.link.clone().unwrap_or_else(|| StandbyLink {
        is_whole_cluster: *keys == Coverage::default() && state.carried.is_none(),
        ..StandbyLink::default()
    })
}

/// Returns true if `other` is a continuous backup of release 0.3.0 to the location of `job`. Its record does not identify its log.
pub(crate) fn is_old_follower_of_log(job: &Job, other: &Job) -> bool {
    matches!(&other.work, Work::Log(log) if log.place == 0) && job.subject == other.subject
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_checkpoint_has_its_times_in_its_timestamps() {
        let mut state = StandbyCheckpoint {
            id: "7".to_owned(),
            ..StandbyCheckpoint::default()
        };
        assert_eq!((checked_ts(&state), source_time(&state)), (Ts(7), None));
        state.source_ts = Ts::compose(5000, 1).0;
        assert_eq!(source_time(&state), Some(WallTime(5000)));
        (state.checked_ts, state.source_time_ms) = (9, 4000);
        assert_eq!((checked_ts(&state), source_time(&state)), (Ts(9), Some(WallTime(4000))));
    }

    #[test]
    fn an_old_standby_is_of_a_whole_cluster_if_it_has_all_keys_and_carries_no_grants() {
        let (mut state, all) = (StandbyCheckpoint::default(), Coverage::default());
        let keyspace = Coverage {
            keyspace_id: Some(1),
            ..Coverage::default()
        };
        assert!(link(&state, &all).is_whole_cluster && !link(&state, &keyspace).is_whole_cluster);
        state.carried = Some(Default::default());
        assert!(!link(&state, &all).is_whole_cluster);
    }

    #[test]
    fn an_old_standby_keeps_a_keyspace_that_it_has_archived_after_its_point() {
        let keyspace = KeyspaceMeta {
            state: KeyspaceState::Archived.into(),
            state_changed_at: 10,
            ..KeyspaceMeta::default()
        };
        let point_at = |source_time_ms| StandbyCheckpoint {
            source_time_ms,
            ..StandbyCheckpoint::default()
        };
        assert_eq!(
            [9000, 11_000].map(|ms| has_passed_removal(&point_at(ms), &keyspace)),
            [false, true]
        );
    }

    #[test]
    fn an_old_follower_is_recognized_by_its_location() {
        let follower = |subject: &str, place| {
            let log = pd::jobs::Log {
                place,
                ..Default::default()
            };
            Job::new(Work::Log(log), subject.to_owned(), Vec::new())
        };
        let found =
            [("a", 0), ("b", 0), ("a", 2)].map(|(to, place)| is_old_follower_of_log(&follower("a", 1), &follower(to, place)));
        assert_eq!(found, [true, false, false]);
    }
}
