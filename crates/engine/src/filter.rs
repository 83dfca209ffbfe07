//! Compaction filters, which drop obsolete pairs while a compaction rewrites them and so need no extra writes.
//!
//! The [`Filter`] decides which pairs are obsolete. The engine decides when to compact, and which keys.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::{Cf, metrics};

/// Visits the pairs of one compaction, and returns true to drop a pair.
///
/// Keys ascend strictly, but any may be missing, because they are in other SSTs. Each pair was the current value of its key when
/// the compaction began, so a pass may drop one pair because it has seen another. RocksDB does not guarantee this: its passes can
/// also see pairs that were deleted or overwritten.
///
/// In `default` and the raw column families, a pass may see only the [tail](crate::VALUE_TAIL_BYTES) of a value.
pub type Pass = Box<dyn FnMut(&[u8], &[u8]) -> bool + Send>;

/// Makes a [`Pass`] for each compaction.
pub type Filter = Arc<dyn Fn() -> Pass + Send + Sync>;

/// The filters of all column families at one moment. While it is held, later filters do not take effect.
pub(crate) type Generation = Arc<[Option<Filter>; Cf::ALL.len()]>;

/// The filters of an engine.
pub(crate) struct Filters {
    /// Oldest first, and never empty. Each change removes the generations that are not held.
    generations: Mutex<VecDeque<Generation>>,
}

impl Default for Filters {
    fn default() -> Filters {
        Filters {
            generations: Mutex::new(VecDeque::from([Generation::default()])),
        }
    }
}

impl Filters {
    pub fn set(&self, cf: Cf, filter: Filter) {
        let mut generations = self.generations.lock();
        let mut next = (**generations.back().expect("never empty")).clone();
        next[cf as usize] = Some(filter);
        generations.retain(is_held);
        generations.push_back(Arc::new(next));
    }

    /// Pins the current generation, for a snapshot that compactions can affect.
    #[cfg(any(test, feature = "rocksdb"))]
    pub fn hold(&self) -> Generation {
        self.generations.lock().back().expect("never empty").clone()
    }

    /// Starts a pass for a compaction of `cf`.
    pub fn begin(&self, cf: Cf) -> Pass {
        self.maybe_begin(cf).unwrap_or_else(|| Box::new(|_, _| false))
    }

    /// As [`Filters::begin`], but returns `None` if no filter is in force.
    pub fn maybe_begin(&self, cf: Cf) -> Option<Pass> {
        let generations = self.generations.lock();
        let in_force = generations.iter().find(|generation| is_held(generation));
        let filter = in_force.or(generations.back()).expect("never empty")[cf as usize].as_ref()?;
        let (mut pass, mut last) = (filter(), Vec::new());
        Some(Box::new(move |key, value| {
            // An SST can keep older values of a key for snapshots. They follow the newest one.
            if key == last {
                return false;
            }
            key.clone_into(&mut last);
            let drops = pass(key, value);
            if drops {
                metrics::FILTERED.inc();
            }
            drops
        }))
    }
}

fn is_held(generation: &Generation) -> bool {
    Arc::strong_count(generation) > 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn up_to(last: &'static [u8]) -> Filter {
        Arc::new(move || Box::new(move |key, _| key <= last))
    }

    fn dropped(filters: &Filters, cf: Cf) -> usize {
        let mut pass = filters.begin(cf);
        [b"a", b"a", b"b", b"c"].into_iter().filter(|key| pass(*key, b"")).count()
    }

    #[test]
    fn a_filter_comes_into_force_once_older_snapshots_are_gone() {
        let filters = Filters::default();
        let before_any = filters.hold();
        filters.set(Cf::Write, up_to(b"a"));
        let of_first = filters.hold();
        filters.set(Cf::Write, up_to(b"b"));
        filters.set(Cf::Write, up_to(b"c"));
        assert_eq!(dropped(&filters, Cf::Write), 0);
        drop(before_any);
        assert_eq!(dropped(&filters, Cf::Write), 1, "each key is asked about once");
        drop(of_first);
        assert_eq!((dropped(&filters, Cf::Write), dropped(&filters, Cf::Default)), (3, 0));
    }
}
