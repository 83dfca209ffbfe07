//! [`RegionQueue`]: divides keyspaces into their parts in the regions that a store leads, for its reports to PD.

use std::collections::VecDeque;
use std::sync::Arc;

use base::KeyRange;
use base::codec::encode_bytes;
use bytes::Bytes;
use net::tenants::keyspace_ranges;
use proto::ferrite_tenant::RegionSpace;
use proto::metapb::Region;

/// Limits a report, and the time to measure it. Further parts wait for the next one.
const REPORT_BYTES_MAX: usize = 256 << 10;
/// What a part counts besides its keys.
const PART_BYTES: usize = 32;

/// The keyspaces that wait to be measured, each at most once.
#[derive(Default)]
pub struct RegionQueue {
    keyspaces: VecDeque<u32>,
    /// Where the first keyspace continues.
    from: Bytes,
}

impl RegionQueue {
    pub fn push(&mut self, keyspace: u32) {
        if !self.keyspaces.contains(&keyspace) {
            self.keyspaces.push_back(keyspace);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.keyspaces.is_empty()
    }

    /// Returns the parts for the next report, without their sizes.
    pub fn take(&mut self, mut led: Vec<Arc<Region>>) -> Vec<RegionSpace> {
        led.sort_by(|a, b| a.start_key.cmp(&b.start_key));
        let (mut parts, mut bytes) = (Vec::new(), 0);
        while let Some(&keyspace) = self.keyspaces.front() {
            let from = std::mem::take(&mut self.from);
            let ranges = keyspace_ranges(keyspace).into_iter().flat_map(|range| divide(&range, &led));
            for KeyRange { start, end } in ranges.filter(|range| range.end > from) {
                if bytes >= REPORT_BYTES_MAX {
                    self.from = start;
                    return parts;
                }
                bytes += PART_BYTES + start.len() + end.len();
                parts.push(RegionSpace {
                    keyspace,
                    start,
                    end,
                    space_bytes: 0,
                });
            }
            self.keyspaces.pop_front();
        }
        parts
    }
}

/// Returns the parts of a range of client keys that are in `regions`, as region boundaries. `regions` must be sorted.
fn divide(range: &KeyRange, regions: &[Arc<Region>]) -> Vec<KeyRange> {
    let range = KeyRange::from(encode_bytes(&range.start)..encode_bytes(&range.end));
    let first = regions
        .partition_point(|region| region.start_key <= range.start)
        .saturating_sub(1);
    let near = regions[first..].iter().take_while(|region| region.start_key < range.end);
    near.filter_map(|region| KeyRange::new(&region.start_key, &region.end_key).intersection(&range))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyspace_with_many_regions_takes_several_reports() {
        let boundary = |number: u16| Bytes::from(encode_bytes(&[&b"x\0\0\x01"[..], &number.to_be_bytes(), &[0; 1000]].concat()));
        let region = |start_key, end_key| {
            Arc::new(Region {
                start_key,
                end_key,
                ..Region::default()
            })
        };
        // Another store leads the region before these.
        let mut led = Vec::from_iter((0..150).map(|number| region(boundary(number), boundary(number + 1))));
        led.push(region(boundary(150), Bytes::new()));
        led.reverse();
        let mut queue = RegionQueue::default();
        [1, 2, 1].into_iter().for_each(|keyspace| queue.push(keyspace));

        let (first, second) = (queue.take(led.clone()), queue.take(led));
        assert!(queue.is_empty() && (100..150).contains(&first.len()), "{}", first.len());
        let parts = [first, second].concat();
        assert_eq!((parts.len(), &parts[0].start), (152, &boundary(0)));
        assert!(parts.windows(2).all(|pair| pair[0].end == pair[1].start));
        assert_eq!((parts[150].keyspace, parts[151].keyspace), (1, 2));
        assert_eq!(parts[151].end, encode_bytes(b"x\0\0\x03"));
    }
}
