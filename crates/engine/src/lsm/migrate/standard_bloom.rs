//! Reads the Bloom filters of formats 1 to 5, which have the layout of the `lsm-tree` crate.
//!
//! A filter starts with the magic number of blocks and two zeros. The numbers of its bits and of the probes for a key follow as
//! little-endian 64-bit integers, and then the bits, with the highest of each byte first.

use crate::lsm::sst::{BLOCK_MAGIC, take};

const STEP_FACTOR: u64 = 0x517c_c1b7_2722_0a95;

/// Returns false only if the key of `hash` was not added, and `None` if `block` is no such filter.
pub fn probe(block: &[u8], hash: u64) -> Option<bool> {
    let mut bytes = block.strip_prefix(&BLOCK_MAGIC)?.strip_prefix(&[0, 0])?;
    let bits = u64::from_le_bytes(take(&mut bytes)?);
    let probes = u64::from_le_bytes(take(&mut bytes)?);
    let (mut position, mut step) = (hash, (hash >> 32).wrapping_mul(STEP_FACTOR));
    for probe in 1..=probes {
        let bit = position.checked_rem(bits)? as usize;
        if bytes.get(bit / 8)? & (0x80 >> (bit % 8)) == 0 {
            return Some(false);
        }
        (position, step) = (position.wrapping_add(step), step.wrapping_mul(probe));
    }
    Some(true)
}

#[cfg(test)]
mod tests {
    use lsm_tree::table::filter::standard_bloom::{Builder, StandardBloomFilterReader};

    use super::*;
    use crate::lsm::sst::key_hash;

    #[test]
    fn every_answer_equals_that_of_the_crate() {
        let keys = Vec::from_iter((0..5000u32).map(u32::to_le_bytes));
        for (count, bits_per_key) in [(1, 10.0), (7, 10.0), (3000, 10.0), (3000, 3.0)] {
            let mut builder = Builder::with_bpk(count, bits_per_key);
            keys[..count]
                .iter()
                .for_each(|key| builder.set_with_hash(Builder::get_hash(key)));
            let block = builder.build();
            let oracle = StandardBloomFilterReader::new(&block).unwrap();
            for key in &keys {
                assert_eq!(probe(&block, key_hash(key)), Some(oracle.contains(key)), "{count} {key:?}");
            }
        }
    }

    #[test]
    fn a_malformed_filter_has_no_answer() {
        let filter = |bits: u64| [&BLOCK_MAGIC[..], &[0, 0], &bits.to_le_bytes(), &6u64.to_le_bytes(), &[0xff]].concat();
        assert_eq!([8, 0, 800].map(|bits| probe(&filter(bits), 100)), [Some(true), None, None]);
        assert!((0..filter(8).len()).all(|length| probe(&filter(8)[..length], 100).is_none()));
    }
}
