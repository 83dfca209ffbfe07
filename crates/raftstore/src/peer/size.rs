//! A leader's estimate of its region's size: the result of the last scan, plus the writes since then.

use bytes::Bytes;
use proto::metapb::Region;

use super::{Effects, Peer};
use crate::region;
use crate::size::{Limits, Measured};

/// The ticks between size checks, and the minimum between two scans.
const CHECK_TICKS: u64 = 10;
/// A region is scanned again only after this fraction of the split size has been written.
const SCAN_FRACTION: u64 = 16;

/// A request to split a region at these keys.
#[derive(Clone, Debug, PartialEq)]
pub struct SplitWanted {
    pub region: Region,
    pub keys: Vec<Bytes>,
}

#[derive(Default)]
pub(super) struct Size {
    /// The result of the last scan. `put_bytes` and `put_keys` count the writes since then.
    bytes: u64,
    keys: u64,
    is_known: bool,
    put_bytes: u64,
    put_keys: u64,
    /// The amount written since the last report.
    flow_bytes: u64,
    flow_keys: u64,
    measuring: bool,
    /// The earliest tick of the next scan, while a requested split has not happened. Otherwise zero.
    next_scan: u64,
}

impl Size {
    /// Returns the approximate bytes and keys. The bytes are zero exactly if the size is unknown.
    pub fn estimate(&self) -> (u64, u64) {
        if self.is_known {
            ((self.bytes + self.put_bytes).max(1), self.keys + self.put_keys)
        } else {
            (0, 0)
        }
    }

    /// Returns true if the size is unknown or may exceed the limits.
    fn needs_scan(&self, limits: &Limits) -> bool {
        let (bytes, keys) = (self.bytes + self.put_bytes, self.keys + self.put_keys);
        let grew = self.put_bytes >= limits.bytes / SCAN_FRACTION || self.put_keys >= limits.keys.div_ceil(SCAN_FRACTION);
        !self.is_known || (grew && limits.exceeds(bytes, keys))
    }

    /// Returns true if the region has grown, or a scan has requested a split. An unknown size does not count, because a store may
    /// take very long to scan all regions that it has begun to lead.
    pub fn may_need_split(&self, limits: &Limits) -> bool {
        self.next_scan > 0 || (self.is_known && self.needs_scan(limits))
    }

    pub fn on_put(&mut self, bytes: u64, keys: u64) {
        self.put_bytes += bytes;
        self.put_keys += keys;
        self.flow_bytes += bytes;
        self.flow_keys += keys;
    }

    /// Returns the bytes and keys written since the last call.
    pub fn take_flow(&mut self) -> (u64, u64) {
        (std::mem::take(&mut self.flow_bytes), std::mem::take(&mut self.flow_keys))
    }

    /// Invalidates the estimate after a merge.
    pub fn on_merged(&mut self) {
        (self.is_known, self.next_scan) = (false, 0);
    }

    /// Divides the estimate after a split into `parts` regions of about equal size.
    pub fn on_split_applied(&mut self, parts: u64) {
        for count in [&mut self.bytes, &mut self.keys, &mut self.put_bytes, &mut self.put_keys] {
            *count /= parts;
        }
        // The scan that caused the split is recent enough.
        (self.is_known, self.next_scan) = (self.bytes > 0, 0);
    }
}

impl Peer {
    pub(super) fn tick_size(&mut self, fx: &mut Effects) {
        if self.ticks.is_multiple_of(CHECK_TICKS) {
            self.maybe_scan(fx);
        }
    }

    /// Requests a scan if the region may have grown too large.
    pub(super) fn maybe_scan(&mut self, fx: &mut Effects) {
        let size = &mut self.size;
        if self.is_published && !size.measuring && self.ticks >= size.next_scan && size.needs_scan(&Limits::of(&self.config)) {
            size.measuring = true;
            fx.measure = Some(self.region.clone());
        }
    }

    /// Handles the result of a scan, which is `None` if it failed.
    pub(super) fn on_measured(&mut self, measured: Option<Measured>, fx: &mut Effects) {
        self.size.measuring = false;
        let version = region::epoch(&self.region).version;
        let Some(measured) = measured.filter(|measured| measured.version == version) else {
            return;
        };
        self.size = Size {
            bytes: measured.bytes,
            keys: measured.keys,
            is_known: true,
            flow_bytes: self.size.flow_bytes,
            flow_keys: self.size.flow_keys,
            ..Size::default()
        };
        if measured.cuts.is_empty() || !self.is_leader() {
            return;
        }
        // Scan again later in case the split does not happen, for example because PD is unreachable.
        self.size.is_known = false;
        self.size.next_scan = self.ticks + 10 * CHECK_TICKS;
        fx.split_wanted = Some(SplitWanted {
            region: (*self.region).clone(),
            keys: measured.cuts,
        });
    }
}
