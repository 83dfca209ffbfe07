//! Lists a track while its follower keeps writing.
//!
//! A listing that overlaps a write may have a segment without its change files or its predecessor, which looks like a lost file.
//! It may also lack both the last idle segment and the one that replaces it, so that the track seems to have ended long ago.

use super::FileSet;
use super::name::{SegmentKind, SegmentName};
use crate::Result;
use crate::directory::{Consistency, Directory, Names};

/// Each pass over a changing directory is another chance to see its last segment.
const PASSES_MAX: usize = 6;

/// The files of a track. A file that is absent between two of them does not exist.
pub struct Files {
    pub names: FileSet,
    /// If this is false, the track is being written, and may be much longer than it seems.
    pub is_end_known: bool,
}

/// Combines consecutive listings.
#[derive(Default)]
struct Passes {
    count: usize,
    /// The segment that ends last.
    last: Option<SegmentName>,
}

pub async fn read(directory: &Directory) -> Result<Files> {
    let mut passes = Passes::default();
    loop {
        if let Some(files) = passes.add(directory.collect_names().await?) {
            return Ok(files);
        }
    }
}

impl Passes {
    /// Returns `None` if another listing is needed.
    fn add(&mut self, listed: Names<FileSet>) -> Option<Files> {
        let Names { mut files, consistency } = listed;
        self.count += 1;
        let (is_exact, passes_max) = match consistency {
            Consistency::Snapshot => (true, 1),
            Consistency::Ordered => (files.segments().all(|name| files.missing_file(&name).is_none()), 2),
            Consistency::Torn => (false, PASSES_MAX),
        };
        if !is_exact {
            if self.count < passes_max {
                self.last = files.segments().chain(self.last.take()).max_by_key(|name| name.to);
                return None;
            }
            self.cut(&mut files);
        }
        Some(Files {
            names: files,
            is_end_known: consistency != Consistency::Torn,
        })
    }

    /// Ends `files` at the last segment of the earlier listings. All that precedes it existed before `files` was listed.
    fn cut(&self, files: &mut FileSet) {
        files.retain_segments(|name| self.last.as_ref().is_some_and(|last| name.to <= last.to));
        // It may have been replaced since, but what its name states is still true.
        let idle = self.last.as_ref().filter(|last| last.kind == SegmentKind::Idle);
        files.extend(idle.map(ToString::to_string));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &str = "00000000000000000020_10_19_a_0.segment";
    const IDLE: &str = "00000000000000000030_20_29_b_0.idle";
    const LONGER_IDLE: &str = "00000000000000000040_20_39_c_0.idle";
    const CHANGES: &str = "00000000000000000040_d_0.changes";
    const SECOND: &str = "00000000000000000050_40_49_d_1.segment";
    const THIRD: &str = "00000000000000000060_50_59_e_1.segment";

    /// Also checks that exactly these listings are needed.
    fn combine(listings: &[(Consistency, &[&str])]) -> (Vec<String>, bool) {
        let (mut passes, mut result) = (Passes::default(), None);
        for &(consistency, files) in listings {
            assert!(result.is_none());
            let files = files.iter().map(ToString::to_string).collect();
            result = passes.add(Names { files, consistency });
        }
        let Files { names, is_end_known } = result.unwrap();
        (names.names().collect(), is_end_known)
    }

    #[test]
    fn a_changed_directory_is_listed_again() {
        let (names, is_end_known) = combine(&[(Consistency::Torn, &[FIRST]), (Consistency::Snapshot, &[FIRST, LONGER_IDLE])]);
        assert_eq!(names, [FIRST, LONGER_IDLE]);
        assert!(is_end_known);
    }

    #[test]
    fn a_directory_that_keeps_changing_has_no_false_hole() {
        let mut listings: [(Consistency, &[&str]); PASSES_MAX] = [(Consistency::Torn, &[FIRST]); PASSES_MAX];
        listings[1].1 = &[FIRST, IDLE];
        listings[PASSES_MAX - 1].1 = &[FIRST, THIRD];
        let (names, is_end_known) = combine(&listings);
        assert_eq!(names, [FIRST, IDLE]);
        assert!(!is_end_known);
    }

    #[test]
    fn a_change_file_between_two_pages_of_a_bucket_is_found() {
        let (names, is_end_known) = combine(&[
            (Consistency::Ordered, &[LONGER_IDLE, SECOND]),
            (Consistency::Ordered, &[LONGER_IDLE, CHANGES, SECOND, THIRD]),
        ]);
        assert_eq!(names, [CHANGES, LONGER_IDLE, SECOND]);
        assert!(is_end_known);
    }
}
