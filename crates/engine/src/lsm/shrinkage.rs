//! Where compactions and range deletions have removed pairs. See [`Engine::take_shrunk`](crate::Engine::take_shrunk).
//!
//! One compaction can cover all regions and drop pairs in only a few. The amounts are therefore kept for each interval between
//! two [boundaries](super::boundaries).

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::span::Span;
use crate::{Cf, Shrunk};

/// With more intervals, the further ones are added to a neighbor.
const INTERVALS_MAX: usize = 1 << 16;

/// By the start of the interval. No other lock is taken under this one.
#[derive(Default)]
pub struct Shrinkage(Mutex<BTreeMap<Bytes, (Span, u64)>>);

/// What one step of a compaction has dropped, in key order.
#[derive(Default)]
pub struct Drops(Vec<Dropped>);

struct Dropped {
    interval: Bytes,
    first_key: Vec<u8>,
    last_key: Vec<u8>,
    bytes: u64,
}

impl Drops {
    /// `interval` is the last boundary at or before `key`.
    pub fn add(&mut self, interval: &[u8], key: &[u8], bytes: u64) {
        match self.0.last_mut().filter(|last| *last.interval == *interval) {
            Some(last) => {
                key.clone_into(&mut last.last_key);
                last.bytes += bytes;
            }
            None => self.0.push(Dropped {
                interval: Bytes::copy_from_slice(interval),
                first_key: key.to_vec(),
                last_key: key.to_vec(),
                bytes,
            }),
        }
    }
}

impl Shrinkage {
    /// Call it once new snapshots lack the pairs.
    pub fn on_compacted(&self, cf: Cf, drops: Drops) {
        for dropped in drops.0 {
            self.add(
                cf,
                dropped.interval,
                Span::inclusive(&dropped.first_key, &dropped.last_key),
                dropped.bytes,
            );
        }
    }

    pub fn on_range_deleted(&self, cf: Cf, span: Span) {
        self.add(cf, span.start.clone(), span, u64::MAX);
    }

    pub fn take(&self) -> Vec<Shrunk> {
        let taken = std::mem::take(&mut *self.0.lock()).into_values();
        taken
            .map(|(Span { start, end }, bytes)| Shrunk { start, end, bytes })
            .collect()
    }

    fn add(&self, cf: Cf, mut interval: Bytes, span: Span, bytes: u64) {
        if cf == Cf::Local {
            return;
        }
        let mut intervals = self.0.lock();
        if intervals.len() >= INTERVALS_MAX {
            let previous = intervals.range(..=interval).next_back();
            interval = previous.map(|(start, _)| start.clone()).unwrap_or_default();
        }
        let (hull, total) = intervals.entry(interval).or_insert_with(|| (span.clone(), 0));
        (*hull, *total) = (hull.hull(&span), total.saturating_add(bytes));
    }
}
