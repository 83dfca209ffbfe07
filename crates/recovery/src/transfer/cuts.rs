//! [`Cuts`]: keys that cut a range into slices of about the same size, in bounded memory.

use base::codec;
use bytes::Bytes;
use client::KeyRange;
use proto::ferrite_backup::Span;

use super::{Dataset, Result};

/// Of all cuts, each of which counts [`CUT_OVERHEAD_BYTES`] more than its key. So there are at most 4,096.
const BYTES_MAX: usize = 1 << 20;
const CUT_OVERHEAD_BYTES: usize = 256;

/// An even sample of the region boundaries within a range, as user keys.
#[derive(Clone)]
pub(crate) struct Cuts {
    range: KeyRange,
    /// Every `stride`th boundary, in ascending order.
    keys: Vec<Bytes>,
    stride: u64,
    boundaries: u64,
    bytes: usize,
}

impl Cuts {
    /// Treats the range as one region.
    pub fn new(range: KeyRange) -> Cuts {
        Cuts {
            range,
            keys: Vec::new(),
            stride: 1,
            boundaries: 0,
            bytes: 0,
        }
    }

    /// Lists all regions of the range.
    pub async fn read(dataset: &Dataset, range: &KeyRange) -> Result<Cuts> {
        let mode = if dataset.is_txn() { b'x' } else { b'r' };
        // A very high key stands in for an unbounded end, which would include the regions of later keyspaces.
        let all = if dataset.has_all_keyspaces {
            KeyRange::from(vec![mode, 0, 0, 0]..vec![mode + 1])
        } else {
            KeyRange::from(Vec::new()..vec![0xff_u8; 16])
        };
        let mut cuts = Cuts::new(range.clone());
        let Some(inner) = range.intersection(&all) else {
            return Ok(cuts);
        };
        let span = Span {
            start: dataset.boundary(inner.start.clone()),
            end: dataset.boundary(inner.end.clone()),
            ..Span::default()
        };
        let scan = dataset.connections.scan_regions(&span, |found| {
            let key = found.region.and_then(|region| user_key(dataset, region.start_key));
            if let Some(key) = key.filter(|key| inner.start < *key && *key < inner.end) {
                cuts.push(&key);
            }
            Ok(())
        });
        scan.await?;
        Ok(cuts)
    }

    pub fn regions(&self) -> u64 {
        self.boundaries + 1
    }

    /// Returns about how many regions end at or before `key`.
    pub fn regions_before(&self, key: &Bytes) -> u64 {
        self.keys.partition_point(|cut| cut <= key) as u64 * self.stride
    }

    /// Returns adjacent ranges that make up the whole one.
    pub fn slices(&self) -> Vec<KeyRange> {
        let bounds = Vec::from_iter([&self.range.start].into_iter().chain(&self.keys).chain([&self.range.end]));
        bounds.array_windows().map(|[start, end]| KeyRange::new(start, end)).collect()
    }

    fn push(&mut self, key: &[u8]) {
        // Regions can merge between two pages of the list.
        if self.keys.last().is_some_and(|last| **last >= *key) {
            return;
        }
        self.boundaries += 1;
        if self.boundaries.is_multiple_of(self.stride) {
            // A slice would keep the whole page in memory.
            self.keys.push(Bytes::copy_from_slice(key));
            self.bytes += key.len() + CUT_OVERHEAD_BYTES;
        }
        while self.bytes > BYTES_MAX {
            self.keys = self.keys.iter().skip(1).step_by(2).cloned().collect();
            self.bytes = self.keys.iter().map(|key| key.len() + CUT_OVERHEAD_BYTES).sum();
            self.stride *= 2;
        }
    }
}

/// Returns the first user key at or above a region boundary, or `None` if that is outside of the dataset's keyspaces.
fn user_key(dataset: &Dataset, boundary: Bytes) -> Option<Bytes> {
    let first = dataset.boundary(Bytes::new());
    if first.is_empty() {
        // Raw keys of API V1 are not encoded.
        return Some(boundary);
    }
    let key = codec::first_key_from(&boundary);
    let key = key.strip_prefix(codec::first_key_from(&first).as_slice())?;
    (!dataset.has_all_keyspaces || key.len() >= super::target::PREFIX_BYTES).then(|| Bytes::copy_from_slice(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_of_regions_is_divided_evenly_in_bounded_memory() {
        for (regions, key_bytes) in [(100_000_u32, 4), (2_000, 8 << 10)] {
            let mut cuts = Cuts::new(KeyRange::default());
            (1..regions).for_each(|region| cuts.push(&region.to_be_bytes().repeat(key_bytes / 4)));
            assert_eq!(cuts.regions(), u64::from(regions));
            assert!(cuts.keys.len() <= 4096 && cuts.keys.len() * key_bytes <= BYTES_MAX);
            let slices = cuts.slices();
            assert!(slices[0].start.is_empty() && slices[slices.len() - 1].end.is_empty());
            for ([slice, next], count) in slices.array_windows().zip(1..) {
                assert_eq!(slice.end, next.start);
                let region = u32::from_be_bytes(slice.end[..4].try_into().unwrap());
                assert!(
                    region.abs_diff(regions * count / slices.len() as u32) < regions / 50,
                    "{region}"
                );
            }
        }
    }

    #[test]
    fn no_slice_is_empty() {
        let mut cuts = Cuts::new(("a".."z").into());
        ["a1", "b1", "b1", "b2"].iter().for_each(|key| cuts.push(key.as_bytes()));
        assert_eq!(
            cuts.slices(),
            ["a".."a1", "a1".."b1", "b1".."b2", "b2".."z"].map(KeyRange::from)
        );
    }
}
