//! [`Filters`] as `lsm-tree` wants them. Snapshots need not hold any: each keeps the tables that it began with.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use lsm_tree::compaction::filter::Context;
use lsm_tree::compaction::{CompactionFilter, Factory, ItemAccessor, Verdict};

use crate::filter::Filters;
use crate::{Cf, Pass};

pub fn factory(filters: &Arc<Filters>, cf: Cf) -> Arc<dyn Factory> {
    Arc::new(OfFamily(AssertUnwindSafe(filters.clone()), cf))
}

struct OfFamily(AssertUnwindSafe<Arc<Filters>>, Cf);

impl Factory for OfFamily {
    fn name(&self) -> &str {
        "ferrite"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(OfCompaction(self.0.begin(self.1)))
    }
}

struct OfCompaction(Pass);

impl CompactionFilter for OfCompaction {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        // A tombstone stays in its place down to the last level, or an older value of the key would show again.
        let drops = (self.0)(item.key(), &item.value()?);
        Ok(if drops { Verdict::Remove } else { Verdict::Keep })
    }
}
