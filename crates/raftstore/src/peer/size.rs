//! A leader's estimate of its region's size: the last measurement, plus the puts since then.
//!
//! The leader measures again when the estimate asks for a split, or when a quarter of it may be gone. It learns that from the
//! deletes that it applies, and from [`Event::Shrunk`](super::Event::Shrunk). A hibernated leader measures without waking.

use base::MonoTime;
use bytes::Bytes;
use proto::metapb::Region;

use super::{Effects, Peer};
use crate::data::size::{Limits, Measured};
use crate::region;

/// The ticks after which a region is measured again if its split has not happened.
const RETRY_TICKS: u64 = 100;
/// A growing region is measured again only after this fraction of the split size has been written.
const GROWTH_FRACTION: u64 = 16;
/// A shrinking region is measured again when it may have lost this fraction of its size.
const LOSS_FRACTION: u64 = 4;
/// Below this fraction of the split size, it does not matter to PD how small a region is.
const NEGLIGIBLE_FRACTION: u64 = 128;

/// A request to split a region at these keys.
#[derive(Clone, Debug, PartialEq)]
pub struct SplitWanted {
    pub region: Region,
    pub keys: Vec<Bytes>,
}

#[derive(Default)]
pub(super) struct Size {
    /// The last measurement. `put_bytes` and `put_keys` count the writes since it was requested.
    bytes: u64,
    keys: u64,
    is_known: bool,
    put_bytes: u64,
    put_keys: u64,
    /// What the region may have lost since then.
    dropped_bytes: u64,
    deleted_keys: u64,
    /// Another measurement is due, and the estimate is reported until then.
    is_stale: bool,
    /// The amount written since the last report.
    flow_bytes: u64,
    flow_keys: u64,
    measuring: bool,
    /// The earliest tick of the next measurement, while a requested split has not happened. Otherwise zero.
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

    /// Returns true if the size is unknown, may exceed the limits, or may have fallen much.
    pub fn needs_scan(&self, limits: &Limits) -> bool {
        !self.is_known || self.is_stale || self.may_exceed(limits) || self.may_have_shrunk(limits)
    }

    fn may_exceed(&self, limits: &Limits) -> bool {
        let (bytes, keys) = self.estimate();
        let grew = self.put_bytes >= limits.bytes / GROWTH_FRACTION || self.put_keys >= limits.keys.div_ceil(GROWTH_FRACTION);
        grew && limits.exceeds(bytes, keys)
    }

    fn may_have_shrunk(&self, limits: &Limits) -> bool {
        let (bytes, keys) = self.estimate();
        (self.dropped_bytes > bytes / LOSS_FRACTION || self.deleted_keys > keys / LOSS_FRACTION)
            && (bytes > limits.bytes / NEGLIGIBLE_FRACTION || keys > limits.keys / NEGLIGIBLE_FRACTION)
    }

    /// Resets the counts, because the measurement may miss any later change.
    fn on_requested(&mut self) {
        self.bytes += std::mem::take(&mut self.put_bytes);
        self.keys += std::mem::take(&mut self.put_keys);
        (self.dropped_bytes, self.deleted_keys) = (0, 0);
        (self.measuring, self.is_stale) = (true, false);
    }

    fn on_measured(&mut self, measured: &Measured) {
        (self.bytes, self.keys) = (measured.bytes, measured.keys);
        (self.is_known, self.next_scan) = (true, 0);
    }

    /// Returns true if the region has grown, or has requested a split. An unknown size does not count, because a store takes some
    /// time to measure all regions that it has begun to lead.
    pub fn may_need_split(&self, limits: &Limits) -> bool {
        self.next_scan > 0 || self.may_exceed(limits)
    }

    pub fn on_deleted(&mut self, keys: u64) {
        self.deleted_keys = self.deleted_keys.saturating_add(keys);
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

    /// Invalidates the estimate, and any running measurement, after a merge or a Raft snapshot.
    pub fn forget(&mut self) {
        (self.is_known, self.is_stale, self.next_scan) = (false, true, 0);
    }

    /// Divides the estimate after a split into `parts` regions. They need not be equal, so the region is measured again.
    pub fn on_split_applied(&mut self, parts: u64) {
        for count in [&mut self.bytes, &mut self.keys, &mut self.put_bytes, &mut self.put_keys] {
            *count /= parts;
        }
        (self.is_stale, self.next_scan) = (true, 0);
    }
}

impl Peer {
    /// Requests a measurement if one is due.
    pub(super) fn maybe_scan(&mut self, fx: &mut Effects) {
        let size = &mut self.size;
        if self.is_published && !size.measuring && self.ticks >= size.next_scan && size.needs_scan(&Limits::of(&self.config)) {
            size.on_requested();
            fx.measure = Some(self.region.clone());
        }
    }

    pub(super) fn on_shrunk(&mut self, bytes: u64, fx: &mut Effects) {
        self.size.dropped_bytes = self.size.dropped_bytes.saturating_add(bytes);
        self.maybe_scan(fx);
    }

    /// Handles a measurement, which is `None` if it failed.
    pub(super) fn on_measured(&mut self, now: MonoTime, measured: Option<Measured>, fx: &mut Effects) {
        self.size.measuring = false;
        let version = region::epoch(&self.region).version;
        let Some(measured) = measured.filter(|measured| measured.version == version) else {
            self.size.is_stale = true;
            return;
        };
        let (before, _) = self.size.estimate();
        self.size.on_measured(&measured);
        // Measure again in case the split does not happen, for example because PD is unreachable.
        self.size.is_stale |= !measured.cuts.is_empty();
        if !self.is_leader() {
            return;
        }
        // PD does not schedule a region of unknown size, and must not merge one that is much larger than it has heard.
        let change_min = (before / 2).max(self.config.region_split_size.0 / NEGLIGIBLE_FRACTION);
        if before == 0 || before.abs_diff(measured.bytes) > change_min {
            self.report(now, fx);
        }
        if measured.cuts.is_empty() {
            return;
        }
        self.size.next_scan = self.ticks + RETRY_TICKS;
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

    #[test]
    fn a_region_is_measured_again_when_it_may_be_too_large_or_much_smaller() {
        let rows_until_due = |change: fn(&mut Size)| {
            let mut size = Size::default();
            size.on_measured(&measured(9600));
            (1..100).find(|_| {
                change(&mut size);
                size.needs_scan(&LIMITS)
            })
        };
        assert_eq!(rows_until_due(|size| size.on_put(100, 1)), Some(49));
        assert_eq!(rows_until_due(|size| size.on_deleted(1)), Some(25));
    }

    #[test]
    fn changes_during_a_measurement_still_count() {
        let mut size = Size::default();
        size.on_put(700, 7);
        size.on_requested();
        size.on_put(100, 1);
        size.on_deleted(u64::MAX);
        size.on_measured(&measured(5000));
        assert_eq!((size.estimate(), size.needs_scan(&LIMITS)), ((5100, 51), true));
    }
}
