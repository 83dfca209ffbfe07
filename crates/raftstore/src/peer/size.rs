//! A leader's estimate of its region's size: the result of the last scan, plus the writes since then.

use bytes::Bytes;
use proto::metapb::Region;

use super::{Effects, Peer};
use crate::data::size::{Limits, Measured};
use crate::region;

/// The ticks after which a region is scanned again if its split has not happened.
const RESCAN_TICKS: u64 = 100;
/// A region is scanned again only after this fraction of the split size has been written.
const SCAN_FRACTION: u64 = 16;
/// Overwrites do not grow a region. At most this many written bytes count as one, which limits how late a split can come.
const WRITES_PER_GROWTH_MAX: u64 = 4;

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
    /// The ratio of writes to growth between the last two scans, or zero if it is unknown.
    writes_per_growth: u64,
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
            let (bytes, keys) = self.growth();
            ((self.bytes + bytes).max(1), self.keys + keys)
        } else {
            (0, 0)
        }
    }

    /// Returns the bytes and keys that the writes since the last scan have probably added.
    fn growth(&self) -> (u64, u64) {
        let divisor = self.writes_per_growth.max(1);
        (self.put_bytes / divisor, self.put_keys / divisor)
    }

    /// Returns true if the size is unknown or may exceed the limits.
    pub fn needs_scan(&self, limits: &Limits) -> bool {
        let (bytes, keys) = self.growth();
        let grew = bytes >= limits.bytes / SCAN_FRACTION || keys >= limits.keys.div_ceil(SCAN_FRACTION);
        !self.is_known || (grew && limits.exceeds(self.bytes + bytes, self.keys + keys))
    }

    /// Replaces the estimate with the result of a scan.
    fn on_measured(&mut self, measured: &Measured) {
        let ratio = |written: u64, before: u64, after: u64| written / after.saturating_sub(before).max(1);
        let writes_per_growth = ratio(self.put_bytes, self.bytes, measured.bytes)
            .min(ratio(self.put_keys, self.keys, measured.keys))
            .min(if self.is_known { WRITES_PER_GROWTH_MAX } else { 0 });
        *self = Size {
            bytes: measured.bytes,
            keys: measured.keys,
            is_known: true,
            writes_per_growth,
            flow_bytes: self.flow_bytes,
            flow_keys: self.flow_keys,
            ..Size::default()
        };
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
        self.size.on_measured(&measured);
        if measured.cuts.is_empty() || !self.is_leader() {
            return;
        }
        // Scan again later in case the split does not happen, for example because PD is unreachable.
        self.size.is_known = false;
        self.size.next_scan = self.ticks + RESCAN_TICKS;
        fx.split_wanted = Some(SplitWanted {
            region: (*self.region).clone(),
            keys: measured.cuts,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        bytes: 9600,
        bytes_max: 14_400,
        keys: u64::MAX,
        keys_max: u64::MAX,
    };

    fn measured(bytes: u64) -> Measured {
        Measured {
            bytes,
            keys: bytes / 100,
            ..Measured::default()
        }
    }

    /// Writes rows of 100 bytes until a scan is due, and returns their number.
    fn rows_until_scan(size: &mut Size) -> u64 {
        let mut rows = 0;
        while !size.needs_scan(&LIMITS) {
            size.on_put(100, 1);
            rows += 1;
        }
        rows
    }

    #[test]
    fn a_region_is_scanned_less_often_while_its_writes_are_overwrites() {
        let mut size = Size::default();
        size.on_measured(&measured(9600));
        assert_eq!(rows_until_scan(&mut size), 49);
        size.on_measured(&measured(9600));
        assert_eq!(rows_until_scan(&mut size), 193);

        // Those rows were inserts. The split leaves parts of a third.
        size.on_measured(&measured(28_900));
        size.on_split_applied(3);
        assert_eq!(rows_until_scan(&mut size), 48);
    }
}
