//! Compaction filters: pairs that nobody needs any more go while their tables are rewritten anyway, at no cost of a write.
//!
//! What is needed is the affair of whoever sets a [`Filter`]; when and over which keys an engine compacts is the engine's.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::{Cf, metrics};

/// Goes over the pairs of one compaction and tells of each whether it is dropped.
///
/// Keys ascend strictly, but any may be missing, because they are in other SSTs. Each pair was the current value of its key
/// when the compaction began, so a pass may drop one pair because it has seen another. RocksDB does not guarantee this: its
/// passes can also see pairs that were deleted or overwritten.
pub type Pass = Box<dyn FnMut(&[u8], &[u8]) -> bool + Send>;

/// Makes a [`Pass`] for each compaction.
pub type Filter = Arc<dyn Fn() -> Pass + Send + Sync>;

/// The filters of all families at one time. Whoever holds it keeps later ones from coming into force.
pub(crate) type Generation = Arc<[Option<Filter>; Cf::ALL.len()]>;

/// The filters of an engine.
pub(crate) struct Filters {
    /// Oldest first, never empty. Those that nobody holds go with each change.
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

    /// For a snapshot that compactions reach into.
    #[cfg(any(test, feature = "rocksdb"))]
    pub fn hold(&self) -> Generation {
        self.generations.lock().back().expect("never empty").clone()
    }

    /// A pass for a compaction of `cf` that begins now.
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
            // Tables hold older values of a key for snapshots; they follow the newest.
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
