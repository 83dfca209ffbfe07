//! Finds the *holes* of a track: the intervals that no whole segment covers, although the track continues after them.

use base::Ts;

use super::Interval;
use super::name::SegmentName;

/// Times whose changes a track lacks. No base before them leads to a time after them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hole {
    pub times: Interval,
    /// `txn` or `raw`.
    pub data: &'static str,
    /// The follower could not resume, and started again. Otherwise files were lost.
    pub is_interruption: bool,
}

impl Hole {
    pub fn cause(&self) -> &'static str {
        if self.is_interruption {
            "an interruption of the follower"
        } else {
            "missing files"
        }
    }
}

/// `whole` ascends by start. `end` is the end of the last segment, even if that one is missing or lacks a change file.
pub fn find(whole: &[SegmentName], end: Ts, data: &'static str) -> Vec<Hole> {
    let Some(mut covered) = whole.first().map(|name| name.to) else {
        return Vec::new();
    };
    let hole = |after: Ts, to, is_interruption| Hole {
        times: Interval {
            from: Ts(after.0 + 1),
            to,
        },
        data,
        is_interruption,
    };
    let mut holes = Vec::new();
    for name in whole {
        if name.from > covered {
            holes.push(hole(covered, name.from, name.is_start()));
        }
        covered = covered.max(name.to);
    }
    holes.extend((end > covered).then(|| hole(covered, end, false)));
    holes
}

#[cfg(test)]
mod tests {
    use super::super::name::SegmentKind;
    use super::*;

    /// Each segment is its start, its end and its confirmed timestamp.
    fn holes(segments: &[[u64; 3]], end: u64) -> Vec<(u64, u64, bool)> {
        let names = segments.iter().map(|&[from, to, confirmed]| SegmentName {
            from: Ts(from),
            to: Ts(to),
            confirmed: Ts(confirmed),
            id: String::new(),
            files: 0,
            kind: SegmentKind::Plain,
        });
        let found = find(&Vec::from_iter(names), Ts(end), "txn");
        Vec::from_iter(
            found
                .iter()
                .map(|hole| (hole.times.from.0, hole.times.to.0, hole.is_interruption)),
        )
    }

    #[test]
    fn lost_files_and_interruptions_leave_holes() {
        let log = [[10, 20, 18], [30, 40, 38], [50, 50, 0], [50, 60, 58]];
        assert_eq!(holes(&log, 70), [(21, 30, false), (41, 50, true), (61, 70, false)]);
        assert_eq!(holes(&[], 70), []);
        assert_eq!(holes(&[[10, 20, 18], [50, 50, 50]], 50), [(21, 50, true)]);
    }

    #[test]
    fn a_segment_that_was_written_again_closes_a_hole() {
        assert_eq!(holes(&[[10, 20, 18], [20, 55, 53], [30, 40, 38], [55, 60, 58]], 60), []);
    }
}
