//! Decides how far a log continues a backup, from the names of its segments. It is pure.

use base::Ts;
use proto::ferrite_backup::Manifest;

use crate::log::name::{SegmentKind, SegmentName};
use crate::log::{Interval, Log, Track, intervals};
use crate::span;
use crate::stored::Entry;

/// How a track continues a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reach {
    /// The changes after this timestamp must be applied to the backup.
    pub start: Ts,
    /// The latest time that can be restored.
    pub end: Ts,
}

impl Log {
    /// How far each track continues a backup. Returns `None` unless the backup has all of the log's keys.
    pub fn reaches(&self, backup: &Manifest) -> Option<Vec<Reach>> {
        let of_track = |track: &Track| {
            let is_covered = span::select(&track.span, &backup.spans).as_ref() == Some(&track.span);
            reach(&track.segments, Ts(backup.snapshot_ts)).filter(|_| is_covered)
        };
        let is_same_history = backup.cluster_id == self.header.cluster_id && self.ownership.has_backup(backup);
        self.tracks
            .iter()
            .map(of_track)
            .collect::<Option<_>>()
            .filter(|_| is_same_history)
    }

    /// The times that can be restored from `base`. They start once it can show nothing that happened later.
    pub fn window(&self, base: &Entry) -> Option<Interval> {
        let header = base.restorable_header().filter(|header| header.finished_ts > 0)?;
        let (from, to) = (
            Ts(header.finished_ts),
            self.reaches(header)?.iter().map(|reach| reach.end).min()?,
        );
        (from <= to).then_some(Interval { from, to })
    }

    pub fn windows(&self, backups: &[Entry]) -> Vec<Interval> {
        intervals::union(backups.iter().filter_map(|base| self.window(base)).collect())
    }
}

/// Returns `None` if the log starts after the snapshot. `segments` ascend by their start.
///
/// Replay starts before the snapshot. A raw write, a range deletion or an ingestion can have an earlier timestamp than a backup
/// and still be missing from it, because a backup does not wait for them. It does contain every change that the follower had
/// received before the snapshot was taken. Applying a change twice is harmless.
fn reach(segments: &[SegmentName], snapshot_ts: Ts) -> Option<Reach> {
    // An idle segment may be replaced by a longer one, so relying on it would let pruning delete too much.
    let earlier = segments
        .iter()
        .filter(|name| name.to <= snapshot_ts && name.kind != SegmentKind::Idle);
    let start = earlier.map(|name| name.confirmed).max().filter(|ts| *ts > Ts(0))?;
    let (mut covered, mut end) = (start, start);
    for name in segments.iter().filter(|name| name.to > start) {
        if name.from > covered {
            break;
        }
        (covered, end) = (covered.max(name.to), end.max(name.confirmed));
    }
    Some(Reach { start, end })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Location;
    use crate::directory::Directory;

    /// Each segment is its start, its end and its confirmed timestamp.
    fn names(segments: &[[u64; 3]]) -> Vec<SegmentName> {
        let names = segments.iter().map(|&[from, to, confirmed]| SegmentName {
            from: Ts(from),
            to: Ts(to),
            confirmed: Ts(confirmed),
            id: String::new(),
            files: 0,
            kind: SegmentKind::Plain,
        });
        names.collect()
    }

    fn reach_of(segments: &[[u64; 3]], snapshot_ts: u64) -> Option<(u64, u64)> {
        reach(&names(segments), Ts(snapshot_ts)).map(|reach| (reach.start.0, reach.end.0))
    }

    #[test]
    fn replay_starts_at_what_was_confirmed_before_the_snapshot() {
        let log = [[10, 10, 0], [10, 20, 18], [20, 30, 28], [30, 40, 38]];
        assert_eq!(reach_of(&log, 15), None);
        assert_eq!(reach_of(&log, 29), Some((18, 38)));
        assert_eq!(reach_of(&log, 30), Some((28, 38)));
    }

    #[test]
    fn pruning_keeps_the_segment_that_has_confirmed_the_start() {
        let segments = names(&[[10, 20, 18], [20, 30, 30], [30, 50, 48]]);
        let before = reach(&segments, Ts(40)).unwrap();
        let mut track = Track {
            span: Default::default(),
            directory: Directory::open(Location::parse("/unused").unwrap()).unwrap(),
            files: segments.iter().map(SegmentName::to_string).collect(),
            segments,
            is_end_known: true,
            stated: Default::default(),
        };
        let [pruned, _] = track.files_up_to(before.start);
        track.segments.retain(|name| !pruned.contains(&name.to_string()));
        assert_eq!((pruned.names().count(), reach(&track.segments, Ts(40))), (1, Some(before)));
    }

    #[test]
    fn a_missing_segment_ends_the_reach() {
        let log = [[10, 20, 18], [20, 30, 28], [40, 50, 48], [50, 60, 58]];
        assert_eq!(reach_of(&log, 25), Some((18, 28)));
        assert_eq!(reach_of(&log, 45), Some((28, 28)));
        assert_eq!(reach_of(&log, 55), Some((48, 58)));
        // The follower was still catching up, and the changes after 18 were pruned.
        assert_eq!(reach_of(&[[30, 40, 18], [40, 50, 48]], 45), Some((18, 18)));
    }

    #[test]
    fn segments_of_a_replaced_follower_may_overlap() {
        let log = [[10, 20, 18], [20, 25, 23], [20, 30, 28], [30, 40, 38]];
        assert_eq!(reach_of(&log, 21), Some((18, 38)));
    }
}
