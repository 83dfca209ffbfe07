//! Builds Bloom filters in the format of the `lsm-tree` crate, whose own builder takes a 64-bit division for each bit.

use lsm_tree::file::MAGIC_BYTES;

const BITS_PER_KEY: usize = 10;
const PROBES: u64 = 6;
/// Derives the distance between the probes from a hash.
const STEP_FACTOR: u64 = 0x517c_c1b7_2722_0a95;

/// `hashes` must not be empty.
pub fn build(hashes: &[u64]) -> Vec<u8> {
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

#[cfg(test)]
mod tests {
    use lsm_tree::table::filter::standard_bloom::Builder;

    #[test]
    fn filters_equal_those_of_the_crate() {
        for count in (0..110u32).chain([3000, 20_001]) {
            let hashes = (0..count).map(|number| Builder::get_hash(&number.to_le_bytes()));
            let hashes: Vec<_> = hashes.chain([0, u64::MAX]).collect();
            let mut expected = Builder::with_bpk(hashes.len(), 10.0);
            hashes.iter().for_each(|hash| expected.set_with_hash(*hash));
            assert_eq!(super::build(&hashes), expected.build(), "{count}");
        }
    }
}
