//! The invariants of a [`Version`], which are checked before each one is written to the manifest.
//!
//! Release builds check each run as a whole, and `Run` checks the order of the extents that a change has touched. Debug builds
//! also check every extent of a small version. Nothing here depends on the contents of a file: loading a manifest that breaks the
//! order of a run is an error.

use super::{BOTTOM, Family, Run, Version};
use crate::Cf;

/// Debug builds check every extent while there are at most this many.
const FULL_CHECK_MAX: usize = 4096;

impl Version {
    /// Panics unless this version may replace `previous`.
    pub fn assert_follows(&self, previous: &Version) {
        for cf in Cf::ALL {
            self[cf].assert_follows(&previous[cf], cf);
        }
        if cfg!(debug_assertions) && self.extent_count() <= FULL_CHECK_MAX {
            self.0
                .iter()
                .flat_map(Family::runs)
                .for_each(|(_, run)| assert_consistent(run));
        }
    }
}

impl Family {
    fn assert_follows(&self, previous: &Family, cf: Cf) {
        assert!(
            self.flushed >= previous.flushed,
            "{cf:?}: a lower flushed sequence number would replay batches twice after a crash"
        );
        assert!(
            self.generation >= previous.generation,
            "{cf:?}: a lower generation would make stale rows in the row cache valid again"
        );
        assert!(
            self.last_run_number >= previous.last_run_number,
            "{cf:?}: a lower run number would put new data below older data"
        );
        for position in self.runs.keys() {
            let number = position.number.0;
            let is_valid = match position.level {
                0 => (1..=self.last_run_number).contains(&number),
                level => level <= BOTTOM && number == 0,
            };
            assert!(
                is_valid,
                "{cf:?}: {position:?} is neither reserved in level 0 nor the only run of its level"
            );
            assert!(
                number <= previous.last_run_number || self.generation > previous.generation,
                "{cf:?}: a new run must invalidate the row cache"
            );
        }
    }
}

fn assert_consistent(run: &Run) {
    assert!(
        Run::is_ordered(run.extents()),
        "the extents of a run must be sorted and disjoint"
    );
    let totals = run
        .extents()
        .fold((0, 0), |(count, bytes), extent| (count + 1, bytes + extent.bytes));
    assert_eq!(
        (run.count(), run.bytes),
        totals,
        "the totals of a run must be those of its extents"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsm::made_up::MadeUp;

    #[test]
    #[should_panic(expected = "a new run must invalidate the row cache")]
    fn a_new_run_needs_a_new_generation() {
        let mut version = Version::default();
        let position = version[Cf::Write].new_level0_position();
        version[Cf::Write].insert(position, MadeUp::new().extents(0..3, 3, 1));
        version.assert_follows(&Version::default());
    }
}
