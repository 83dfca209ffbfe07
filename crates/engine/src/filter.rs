//! Compaction filters, which drop obsolete pairs while a compaction rewrites them and so need no extra writes.
//!
//! The [`Filter`] decides which pairs are obsolete. The engine decides when to compact, and which keys.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::{Cf, metrics};

/// Visits the pairs of one compaction, and returns true to drop a pair.
///
/// Keys ascend strictly, but any may be missing, because they are in other SSTs. Each pair was the current value of its key when
/// the compaction began, so a pass may drop one pair because it has seen another.
///
/// In `default` and the raw column families, a pass may see only the [tail](crate::VALUE_TAIL_BYTES) of a value.
pub type Pass = Box<dyn FnMut(&[u8], &[u8]) -> bool + Send>;

/// Makes a [`Pass`] for each compaction.
pub type Filter = Arc<dyn Fn() -> Pass + Send + Sync>;

/// The filters of an engine, by column family.
#[derive(Default)]
pub(crate) struct Filters(Mutex<[Option<Filter>; Cf::ALL.len()]>);

impl Filters {
    pub fn set(&self, cf: Cf, filter: Filter) {
        self.0.lock()[cf as usize] = Some(filter);
    }

    /// Starts a pass for a compaction of `cf`.
    pub fn begin(&self, cf: Cf) -> Pass {
        self.maybe_begin(cf).unwrap_or_else(|| Box::new(|_, _| false))
    }

    /// As [`Filters::begin`], but returns `None` if no filter is in force.
    pub fn maybe_begin(&self, cf: Cf) -> Option<Pass> {
        let filter = self.0.lock()[cf as usize].clone()?;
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
    fn the_latest_filter_of_a_family_is_asked_about_each_key_once() {
        let filters = Filters::default();
        filters.set(Cf::Write, up_to(b"a"));
        assert_eq!(dropped(&filters, Cf::Write), 1);
        filters.set(Cf::Write, up_to(b"c"));
        assert_eq!((dropped(&filters, Cf::Write), dropped(&filters, Cf::Default)), (3, 0));
    }
}
