//! Restricts an engine snapshot to one region, and validates requests against a region.

use std::sync::Arc;

use base::{RegionId, Ts};
use bytes::{Buf, Bytes};
use prost::Message;
use proto::ferrite_raft::ApplyState;
use proto::metapb::Region;

use super::{Context, Error, FeedState, Modify, RegionSnapshot, region_range};
use crate::dead_ranges::Stretch;
use crate::summary::Slice;
use crate::{Cf, Cursor, Result as EngineResult, Snapshot, VisitSize, keys};

/// Returns true if `region` contains a region key.
pub fn contains(region: &Region, key: &[u8]) -> bool {
    // Skip comparisons with empty keys. A `memcmp` that uses masked loads takes 150 ns on the dangling pointer of an empty slice.
    (region.start_key.is_empty() || *key >= *region.start_key) && (region.end_key.is_empty() || *key < *region.end_key)
}

/// Checks that `region` contains a region key.
pub fn check_key(region: &Region, key: &[u8]) -> Result<(), Error> {
    if contains(region, key) {
        return Ok(());
    }
    Err(Error::KeyNotInRegion {
        key: Bytes::copy_from_slice(key),
        region: region.clone(),
    })
}

/// Checks that a change stays within `region`. An empty range end means the region's end.
pub fn check_change(region: &Region, change: &Modify) -> Result<(), Error> {
    let (Modify::Put { key, .. } | Modify::Delete { key, .. } | Modify::DeleteRange { start: key, .. }) = change;
    check_key(region, key)?;
    match change {
        Modify::DeleteRange { end, .. } if !(end.is_empty() || region.end_key.is_empty() || *end <= region.end_key) => {
            Err(Error::KeyNotInRegion {
                key: end.clone(),
                region: region.clone(),
            })
        }
        _ => Ok(()),
    }
}

/// Checks the request's epoch. Only `version` counts, because clients expect requests to stay valid across membership changes.
pub fn check_epoch(region: &Region, ctx: &Context) -> Result<(), Error> {
    let version = region.region_epoch.as_ref().map_or(0, |epoch| epoch.version);
    if ctx.epoch.version == version {
        Ok(())
    } else {
        Err(Error::EpochNotMatch {
            current: vec![region.clone()],
        })
    }
}

/// Checks that `region` is not closed for a flashback.
pub fn check_open(region: &Region) -> Result<(), Error> {
    if !region.is_in_flashback {
        return Ok(());
    }
    Err(Error::FlashbackInProgress {
        region: RegionId(region.id),
        start_ts: Ts(region.flashback_start_ts),
    })
}

/// Bytes of all keys and values of a write.
pub fn changes_bytes(changes: &[Modify]) -> u64 {
    let bytes = |change: &Modify| match change {
        Modify::Put { key, value, .. } => key.len() + value.len(),
        Modify::Delete { key, .. } => key.len(),
        Modify::DeleteRange { start, end, .. } => start.len() + end.len(),
    };
    changes.iter().map(bytes).sum::<usize>() as u64
}

/// An engine snapshot that is limited to one region. Its keys have no engine prefix.
pub struct RegionView {
    snapshot: Arc<dyn Snapshot>,
    region: Arc<Region>,
    term: u64,
}

impl RegionView {
    /// `region` must be as it was when the snapshot was taken.
    pub fn new(snapshot: Arc<dyn Snapshot>, region: Arc<Region>, term: u64) -> RegionView {
        RegionView { snapshot, region, term }
    }

    /// Limits a range to the region.
    fn clip<'a>(&'a self, start: &'a [u8], end: &'a [u8]) -> (&'a [u8], &'a [u8]) {
        let end = match (end, &*self.region.end_key) {
            (b"", limit) => limit,
            (end, b"") => end,
            (end, limit) => end.min(limit),
        };
        (start.max(&self.region.start_key), end)
    }
}

impl RegionSnapshot for RegionView {
    fn region(&self) -> &Region {
        &self.region
    }

    fn term(&self) -> u64 {
        self.term
    }

    fn applied(&self) -> EngineResult<u64> {
        let state = self.snapshot.get(Cf::Local, &keys::apply_state(RegionId(self.region.id)))?;
        let state = state
            .map(ApplyState::decode)
            .transpose()
            .map_err(|error| crate::Error::Corrupt {
                what: format!("apply state of region {}: {error}", self.region.id),
            })?;
        Ok(state.map_or(0, |state| state.applied_index))
    }

    fn feed_state(&self) -> EngineResult<FeedState> {
        FeedState::read_with_store_events(&*self.snapshot, RegionId(self.region.id), &region_range(&self.region))
    }

    fn get(&self, cf: Cf, key: &[u8]) -> EngineResult<Option<Bytes>> {
        if !contains(&self.region, key) {
            return Ok(None);
        }
        keys::with_data_key(key, |key| self.snapshot.get(cf, key))
    }

    fn cursor(&self, cf: Cf, start: &[u8], end: &[u8]) -> EngineResult<Box<dyn Cursor>> {
        let (start, end) = self.clip(start, end);
        let inner = keys::with_data_key(start, |start| match end {
            b"" => self.snapshot.cursor(cf, start, &keys::data_end_key(end)),
            _ => keys::with_data_key(end, |end| self.snapshot.cursor(cf, start, end)),
        })?;
        Ok(Box::new(RegionCursor { inner, buf: Vec::new() }))
    }

    fn slices(&self, cf: Cf, start: &[u8], end: &[u8]) -> EngineResult<Vec<Slice>> {
        let (start, end) = self.clip(start, end);
        let mut slices = self.snapshot.slices(cf, &keys::data_key(start), &keys::data_end_key(end))?;
        for slice in &mut slices {
            slice.start.advance(1);
            slice.end.advance(1);
        }
        Ok(slices)
    }
}

/// Adds the engine prefix to seek keys, and removes it from results.
struct RegionCursor {
    inner: Box<dyn Cursor>,
    buf: Vec<u8>,
}

impl RegionCursor {
    fn prefixed(&mut self, key: &[u8]) {
        self.buf.clear();
        keys::data_key_to(key, &mut self.buf);
    }
}

fn stripped(pair: Option<(Bytes, Bytes)>) -> Option<(Bytes, Bytes)> {
    pair.map(|(mut key, value)| {
        key.advance(1);
        (key, value)
    })
}

impl Cursor for RegionCursor {
    fn seek(&mut self, key: &[u8]) -> EngineResult<Option<(Bytes, Bytes)>> {
        self.prefixed(key);
        self.inner.seek(&self.buf).map(stripped)
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> EngineResult<Option<(Bytes, Bytes)>> {
        self.prefixed(key);
        self.inner.seek_for_prev(&self.buf).map(stripped)
    }

    fn next(&mut self) -> EngineResult<Option<(Bytes, Bytes)>> {
        self.inner.next().map(stripped)
    }

    fn prev(&mut self) -> EngineResult<Option<(Bytes, Bytes)>> {
        self.inner.prev().map(stripped)
    }

    fn bypass_cache(&mut self) {
        self.inner.bypass_cache();
    }

    fn omit_values(&mut self) {
        self.inner.omit_values();
    }

    fn skip_versions_up_to(&mut self, ts: u64) {
        self.inner.skip_versions_up_to(ts);
    }

    fn skip_expiries_after(&mut self, time: base::expiry::Expiry, is_v2: bool) {
        self.inner.skip_expiries_after(time, is_v2);
    }

    fn dead_range_step(&self) -> usize {
        self.inner.dead_range_step()
    }

    fn pass_dead_ranges(&self, stretch: &Stretch<'_>) -> Option<Bytes> {
        let (from, to) = (stretch.from.map(keys::data_key), keys::data_key(stretch.to));
        let prefixed = Stretch {
            from: from.as_deref(),
            to: &to,
            ..*stretch
        };
        self.inner.pass_dead_ranges(&prefixed).as_ref().map(keys::region_key)
    }

    fn walk(&mut self, forward: bool, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> EngineResult<()> {
        self.inner.walk(forward, &mut |key, value| visit(&key[1..], value))
    }

    fn walk_sizes(&mut self, visit: &mut VisitSize<'_>) -> EngineResult<()> {
        self.inner
            .walk_sizes(&mut |key, value_bytes, tail| visit(&key[1..], value_bytes, tail))
    }
}
