//! Key ranges in etcd's notation, and the construction of range responses.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::{RangeRequest, RangeResponse};
use proto::mvccpb::KeyValue;

use super::header;

/// One key, `[start, end)`, or all keys from `start` on. Unlike in a [`base::KeyRange`], an empty end means one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdRange {
    start: Bytes,
    end: Bound<Bytes>,
}

impl EtcdRange {
    /// Decodes the wire form: an empty `end` means one key, and a single zero byte means all keys from `key` on.
    pub fn new(key: &Bytes, end: &Bytes) -> EtcdRange {
        EtcdRange {
            start: key.clone(),
            end: match &end[..] {
                [] => Bound::Included(key.clone()),
                [0] => Bound::Unbounded,
                _ => Bound::Excluded(end.clone()),
            },
        }
    }

    pub fn all() -> EtcdRange {
        EtcdRange {
            start: Bytes::new(),
            end: Bound::Unbounded,
        }
    }

    /// Returns true if the range can contain no key.
    pub fn is_empty(&self) -> bool {
        matches!(&self.end, Bound::Excluded(end) if *end <= self.start)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        std::ops::RangeBounds::<[u8]>::contains(&self.bounds(), key)
    }

    /// Returns the bounds. Check [`EtcdRange::is_empty`] first: `BTreeMap::range` panics on reversed bounds.
    pub fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (Bound::Included(&self.start), self.end.as_ref().map(|key| &key[..]))
    }
}

/// Builds the response at `revision` from the pairs in the range, which must be in key order.
pub fn answer<'a>(request: &RangeRequest, pairs: impl Iterator<Item = &'a Arc<KeyValue>>, revision: i64) -> RangeResponse {
    let mut count = 0;
    let pairs = pairs.inspect(|_| count += 1);
    let mut found: Vec<_> = pairs
        .filter(|pair| !request.count_only && matches_revision_filters(request, pair))
        .collect();
    sort(request, &mut found);
    let limit = usize::try_from(request.limit).ok().filter(|&limit| limit > 0);
    let more = limit.is_some_and(|limit| found.len() > limit);
    found.truncate(limit.unwrap_or(usize::MAX));
    let to_response = |pair: &Arc<KeyValue>| {
        let mut pair = KeyValue::clone(pair);
        if request.keys_only {
            pair.value.clear();
        }
        pair
    };
    RangeResponse {
        header: header(revision),
        kvs: found.into_iter().map(to_response).collect(),
        more,
        count,
    }
}

fn matches_revision_filters(request: &RangeRequest, pair: &KeyValue) -> bool {
    let within = |revision: i64, min: i64, max: i64| (min == 0 || revision >= min) && (max == 0 || revision <= max);
    within(pair.mod_revision, request.min_mod_revision, request.max_mod_revision)
        && within(pair.create_revision, request.min_create_revision, request.max_create_revision)
}

/// Sorts stably, so that ties stay in key order.
fn sort(request: &RangeRequest, pairs: &mut [&Arc<KeyValue>]) {
    let (order, target) = (request.sort_order(), request.sort_target());
    if target == SortTarget::Key && order != SortOrder::Descend {
        return;
    }
    pairs.sort_by(|a, b| {
        let ascending = match target {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        };
        match order {
            SortOrder::Descend => ascending.reverse(),
            _ => ascending,
        }
    });
}
