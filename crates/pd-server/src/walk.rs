//! Reads many regions from PD without delaying its other requests.

use std::sync::Arc;

use bytes::Bytes;
use pd::{ClusterRequest, Handle, KeyRange, RegionInfo, Reply};

use crate::service;

/// The number of regions per request to PD.
const PAGE: usize = 1000;

/// Iterates over the regions of a range, one page at a time.
pub struct Walk {
    pub handle: Handle,
    left: Option<KeyRange>,
}

impl Walk {
    /// An empty `end` is unbounded.
    pub fn new(handle: Handle, start: Bytes, end: Bytes) -> Walk {
        let left = Some(KeyRange { start, end });
        Walk { handle, left }
    }

    /// Returns the next page, which is empty after the last one.
    pub async fn next(&mut self) -> Result<Vec<Arc<RegionInfo>>, pd::Error> {
        let Some(range) = self.left.take() else {
            return Ok(Vec::new());
        };
        let end = range.end.clone();
        let request = ClusterRequest::Scan {
            ranges: vec![range],
            limit: Some(PAGE),
            no_gaps: false,
        };
        let found = match service::ask(&self.handle, request).await? {
            Reply::Scanned(found) => found,
            other => unreachable!("unexpected reply type: {other:?}"),
        };
        let last = found.last().filter(|_| found.len() == PAGE);
        let start = last.map(|info| info.region.end_key.clone());
        let start = start.filter(|start| !start.is_empty() && (end.is_empty() || *start < end));
        self.left = start.map(|start| KeyRange { start, end });
        Ok(found)
    }

    /// Calls `visit` for each remaining region, in key order.
    pub async fn for_each(mut self, mut visit: impl FnMut(&RegionInfo)) -> Result<(), pd::Error> {
        while self.left.is_some() {
            self.next().await?.iter().for_each(|info| visit(info));
        }
        Ok(())
    }
}
