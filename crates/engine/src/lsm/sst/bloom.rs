//! Blocked Bloom filters: all bits of a key are in one cache line.
//!
//! A conflict check probes up to 20 runs. If the bits of a key were spread over the whole filter, it would miss the CPU cache
//! about three times in each. Blocking raises the false positives from about 0.85% to 1%.

const BITS_PER_KEY: usize = 10;
const PROBES: u64 = 6;
const LINE_BYTES: usize = 64;
const LINE_BITS: usize = 8 * LINE_BYTES;
/// Derives the probes from a hash.
const STEP_FACTOR: u64 = 0x517c_c1b7_2722_0a95;

/// `hashes` must not be empty.
pub fn build(hashes: &[u64]) -> Vec<u8> {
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
pub fn probe(filter: &[u8], hash: u64) -> bool {
    let (lines, _) = filter.as_chunks::<LINE_BYTES>();
    // Stopping at the first zero would be a branch that the CPU cannot predict.
    let has_all = |line: &[u8; LINE_BYTES]| bits_of(hash).fold(1, |all, bit| all & (line[bit / 8] >> (bit % 8))) == 1;
    lines.get(line_of(hash, lines.len())).is_none_or(has_all)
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
    use super::*;
    use crate::lsm::sst::key_hash;

    #[test]
    fn a_blocked_filter_passes_its_keys_and_a_hundredth_of_the_others() {
        let hashes = Vec::from_iter((0..53_000u32).map(|number| key_hash(&number.to_le_bytes())));
        let (added, others) = hashes.split_at(3000);
        let filter = build(added);
        let passed = [added, others].map(|hashes| hashes.iter().filter(|hash| probe(&filter, **hash)).count());
        assert!(matches!(passed, [3000, 400..560]), "{passed:?}");
    }

    #[test]
    fn a_blocked_filter_matches_the_format_reference() {
        let filter = build(&[0x9123_4567_89ab_cdef; 120]);
        let bits = (0..8 * filter.len()).filter(|bit| filter[bit / 8] & (1 << (bit % 8)) > 0);
        assert_eq!(
            (filter.len(), Vec::from_iter(bits)),
            (192, vec![537, 539, 610, 626, 682, 947])
        );
    }
}
