//! The sketches of TiDB's statistics, and their hash function.

use std::collections::BTreeSet;

use crate::{Error, Result, tipb};

/// Counters in a count-min sketch. TiDB stores at most about 1.3 million.
const COUNTERS_MAX: usize = 1 << 22;

/// Estimates the number of distinct values. It keeps the hashes whose low bits are zero, and tests more bits as it fills.
#[derive(Clone)]
pub struct DistinctSketch {
    mask: u64,
    hashes: BTreeSet<u64>,
    capacity: usize,
}

impl DistinctSketch {
    pub fn new(capacity: i64) -> DistinctSketch {
        DistinctSketch {
            mask: 0,
            hashes: BTreeSet::new(),
            capacity: capacity.max(1) as usize,
        }
    }

    pub fn insert(&mut self, bytes: &[u8]) {
        let (hash, _) = murmur3(bytes);
        if hash & self.mask == 0 && self.hashes.insert(hash) && self.hashes.len() > self.capacity {
            self.mask = self.mask << 1 | 1;
            self.hashes.retain(|hash| hash & self.mask == 0);
        }
    }

    pub fn memory_bytes(&self) -> usize {
        2 * size_of::<u64>() * self.hashes.len()
    }

    pub fn to_pb(&self) -> tipb::FmSketch {
        tipb::FmSketch {
            mask: self.mask,
            hashset: self.hashes.iter().copied().collect(),
        }
    }
}

/// A count-min sketch, which estimates how often a value occurs.
#[derive(Clone)]
pub struct FrequencySketch {
    pub rows: Vec<tipb::CmSketchRow>,
}

impl FrequencySketch {
    /// Returns a sketch without rows if a dimension is not positive.
    pub fn new(depth: i32, width: i32) -> Result<FrequencySketch> {
        let (depth, width) = if depth > 0 && width > 0 {
            (depth as usize, width as usize)
        } else {
            (0, 0)
        };
        if depth.saturating_mul(width) > COUNTERS_MAX {
            return Err(Error::limit("a count-min sketch", COUNTERS_MAX, "counters"));
        }
        let row = tipb::CmSketchRow {
            counters: vec![0; width],
        };
        Ok(FrequencySketch { rows: vec![row; depth] })
    }

    pub fn add(&mut self, bytes: &[u8], count: i64) {
        let (first, step) = murmur3(bytes);
        for (index, row) in self.rows.iter_mut().enumerate() {
            let column = first.wrapping_add(step.wrapping_mul(index as u64)) % row.counters.len() as u64;
            let counter = &mut row.counters[column as usize];
            *counter = counter.wrapping_add(count as u32);
        }
    }

    pub fn memory_bytes(&self) -> usize {
        self.rows.len() * self.rows.first().map_or(0, |row| size_of_val(row.counters.as_slice()))
    }
}

/// MurmurHash3, x64 variant, 128 bits, seed 0. TiDB looks values up in a count-min sketch with the same function.
fn murmur3(bytes: &[u8]) -> (u64, u64) {
    const C1: u64 = 0x87c3_7b91_1142_53d5;
    const C2: u64 = 0x4cf5_ad43_2745_937f;
    let scramble = |block: [u8; 16]| {
        let block = u128::from_le_bytes(block);
        let low = (block as u64).wrapping_mul(C1).rotate_left(31).wrapping_mul(C2);
        (low, ((block >> 64) as u64).wrapping_mul(C2).rotate_left(33).wrapping_mul(C1))
    };
    let avalanche = |mut hash: u64| {
        hash = (hash ^ hash >> 33).wrapping_mul(0xff51_afd7_ed55_8ccd);
        hash = (hash ^ hash >> 33).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
        hash ^ hash >> 33
    };
    let cross = |a: u64, b: u64| (a.wrapping_add(b), a.wrapping_add(b).wrapping_add(b));
    let (blocks, tail) = bytes.as_chunks();
    let (mut a, mut b) = (0u64, 0u64);
    for (low, high) in blocks.iter().copied().map(scramble) {
        a = (a ^ low)
            .rotate_left(27)
            .wrapping_add(b)
            .wrapping_mul(5)
            .wrapping_add(0x52dc_e729);
        b = (b ^ high)
            .rotate_left(31)
            .wrapping_add(a)
            .wrapping_mul(5)
            .wrapping_add(0x3849_5ab5);
    }
    let mut last = [0; 16];
    last[..tail.len()].copy_from_slice(tail);
    let (low, high) = scramble(last);
    let (a, b) = cross(a ^ low ^ bytes.len() as u64, b ^ high ^ bytes.len() as u64);
    cross(avalanche(a), avalanche(b))
}
