//! The two formats of Bloom filters.
//!
//! The *standard* format, that of the `lsm-tree` crate, spreads the bits of a key over the whole filter. A conflict check probes
//! up to 20 runs, and misses the CPU cache about three times in each. From engine format 6 on, filters are *blocked*: all bits of
//! a key are in one cache line. That raises the false positives from about 0.85% to 1%.

use lsm_tree::file::MAGIC_BYTES;

const BITS_PER_KEY: usize = 10;
const PROBES: u64 = 6;
const LINE_BYTES: usize = 64;
const LINE_BITS: usize = 8 * LINE_BYTES;
/// Derives the probes from a hash.
const STEP_FACTOR: u64 = 0x517c_c1b7_2722_0a95;

/// `hashes` must not be empty.
pub fn build_blocked(hashes: &[u64]) -> Vec<u8> {
    let mut lines = vec![[0; LINE_BYTES]; (hashes.len() * BITS_PER_KEY).div_ceil(LINE_BITS)];
    for hash in hashes {
        let number = line_of(*hash, lines.len());
        let line = &mut lines[number];
        bits_of(*hash).for_each(|bit| line[bit / 8] |= 1 << (bit % 8));
    }
    lines.into_flattened()
}

/// Returns false only if the key of `hash` was not added.
#[inline]
pub fn probe_blocked(filter: &[u8], hash: u64) -> bool {
    let (lines, _) = filter.as_chunks::<LINE_BYTES>();
    // Stopping at the first zero would be a branch that the CPU cannot predict.
    let has_all = |line: &[u8; LINE_BYTES]| bits_of(hash).fold(1, |all, bit| all & (line[bit / 8] >> (bit % 8))) == 1;
    lines.get(line_of(hash, lines.len())).is_none_or(has_all)
}

/// `hashes` must not be empty. The crate's own builder takes a 64-bit division for each bit.
pub fn build_standard(hashes: &[u64]) -> Vec<u8> {
    let bytes = (hashes.len() * BITS_PER_KEY).div_ceil(8);
    let bits = 8 * bytes as u64;
    // The zeros are the types of the filter and of the hash.
    let mut block = [&MAGIC_BYTES[..], &[0, 0], &bits.to_le_bytes(), &PROBES.to_le_bytes()].concat();
    let start = block.len();
    block.resize(start + bytes, 0);
    let (filter, inverse) = (&mut block[start..], u128::from(u64::MAX / bits));
    for mut hash in hashes.iter().copied() {
        let mut step = (hash >> 32).wrapping_mul(STEP_FACTOR);
        for probe in 0..PROBES {
            // Barrett's reduction gives `hash % bits`. Its quotient is exact or one too low.
            let rest = hash - ((u128::from(hash) * inverse) >> 64) as u64 * bits;
            let bit = rest.min(rest.wrapping_sub(bits)) as usize;
            filter[bit / 8] |= 0x80 >> (bit % 8);
            (hash, step) = (hash.wrapping_add(step), step.wrapping_mul(probe + 1));
        }
    }
    block
}

#[inline]
fn line_of(hash: u64, lines: usize) -> usize {
    ((u128::from(hash) * lines as u128) >> 64) as usize
}

#[inline]
fn bits_of(hash: u64) -> impl Iterator<Item = usize> {
    let mixed = hash.wrapping_mul(STEP_FACTOR);
    (0..PROBES as u32).map(move |probe| (mixed >> (probe * LINE_BITS.ilog2())) as usize % LINE_BITS)
}

#[cfg(test)]
mod tests {
    use lsm_tree::table::filter::standard_bloom::Builder;

    use super::*;

    #[test]
    fn a_blocked_filter_passes_its_keys_and_a_hundredth_of_the_others() {
        let hashes = Vec::from_iter((0..53_000u32).map(|number| Builder::get_hash(&number.to_le_bytes())));
        let (added, others) = hashes.split_at(3000);
        let filter = build_blocked(added);
        let passed = [added, others].map(|hashes| hashes.iter().filter(|hash| probe_blocked(&filter, **hash)).count());
        assert!(matches!(passed, [3000, 400..560]), "{passed:?}");
    }

    #[test]
    fn a_blocked_filter_matches_the_format_reference() {
        let filter = build_blocked(&[0x9123_4567_89ab_cdef; 120]);
        let bits = (0..8 * filter.len()).filter(|bit| filter[bit / 8] & (1 << (bit % 8)) > 0);
        assert_eq!(
            (filter.len(), Vec::from_iter(bits)),
            (192, vec![537, 539, 610, 626, 682, 947])
        );
    }

    #[test]
    fn standard_filters_equal_those_of_the_crate() {
        for count in (0..110u32).chain([3000, 20_001]) {
            let hashes = (0..count).map(|number| Builder::get_hash(&number.to_le_bytes()));
            let hashes: Vec<_> = hashes.chain([0, u64::MAX]).collect();
            let mut expected = Builder::with_bpk(hashes.len(), 10.0);
            hashes.iter().for_each(|hash| expected.set_with_hash(*hash));
            assert_eq!(build_standard(&hashes), expected.build(), "{count}");
        }
    }
}
