//! A snapshot for reading several key ranges later, on another thread. It takes the same steps as [`Txn::scan`].

use base::codec;
use bytes::Bytes;
use engine::kv::{self, SnapshotRef, view};
use proto::kvrpcpb::KeyRange;
use txn::mvcc::{self, BatchScanner, ReadOptions};

use super::read::region;
use super::{Result, Txn};
use crate::call::Call;

/// Key ranges of one region, and a snapshot that is valid for reading them.
pub struct RangeView {
    snapshot: SnapshotRef,
    ranges: Vec<(Bytes, Bytes)>,
    options: ReadOptions,
}

impl RangeView {
    /// With `needs_commit_ts`, the scanner reports the locks of committed transactions instead of reading values from them.
    pub fn into_scanner(mut self, scan: mvcc::Scan, needs_commit_ts: bool) -> BatchScanner {
        if needs_commit_ts {
            self.options.require_commit_ts();
        }
        BatchScanner::new(self.snapshot, self.ranges, scan, self.options)
    }
}

impl Txn {
    /// Prepares a read of `ranges` of user keys, on the leader or as a follower or stale read. An empty end is open.
    ///
    /// Fails if a range extends beyond the region, because the client would take a partial result for the whole.
    pub async fn view_ranges(&self, call: &Call, ranges: &[(&Bytes, &Bytes)], mut options: ReadOptions) -> Result<RangeView> {
        let keys = self.keys(call)?;
        let non_empty = ranges.iter().filter(|(start, end)| end.is_empty() || start < end);
        let ranges = non_empty
            .map(|(start, end)| keys.range(start, end))
            .collect::<Result<Vec<_>>>()?;
        self.record_wide_read(call, options.ts).await?;
        for (start, end) in &ranges {
            self.wait_for_memory_locks(call, start, end, &options).await?;
        }
        let to_wire = |(start_key, end_key)| KeyRange { start_key, end_key };
        let snapshot = self
            .read_view(call, &mut options, || ranges.iter().cloned().map(to_wire).collect())
            .await?;
        let bounds = snapshot.region();
        for (start, end) in &ranges {
            view::check_key(bounds, start).map_err(region)?;
            // Clients see a boundary of raw keys as the next transactional key.
            if codec::is_encoded(&bounds.end_key) && (end.is_empty() || *end > bounds.end_key) {
                let (key, bounds) = (bounds.end_key.clone(), bounds.clone());
                return Err(region(kv::Error::KeyNotInRegion { key, region: bounds }));
            }
        }
        Ok(RangeView {
            snapshot,
            ranges,
            options,
        })
    }
}
