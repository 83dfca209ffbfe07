//! LZW decompression for TIFF (TIFF 6.0, section 13).
//!
//! Every string in the code table is an earlier string plus the byte that followed it, so it already occurs in the output. The
//! table therefore stores only positions and lengths, and decoding a code is one copy. In photos most strings have one to three
//! bytes, and this is about three times as fast as the `tiff` crate's decoder.

const CLEAR: usize = 256;
const END: usize = 257;
const FIRST_FREE: usize = 258;
const CODES: usize = 4096;
/// Strings up to this length are copied as a block of constant size.
const BLOCK: usize = 16;
/// The buffer starts with all byte values, so that literals are copied like any other string.
const LITERALS: usize = 256;

/// Decompresses exactly `len` bytes. Returns `None` if the data is corrupt or too short.
pub fn decompress(data: &[u8], len: usize) -> Option<Vec<u8>> {
    let end = LITERALS + len;
    // The table stores positions in 32 bits.
    u32::try_from(end).ok()?;
    let mut buffer = vec![0; end + BLOCK];
    let mut table = [(0u32, 0u32); CODES];
    for literal in 0..LITERALS {
        (buffer[literal], table[literal]) = (literal as u8, (literal as u32, 1));
    }
    let (mut at, mut bit, mut next) = (LITERALS, 0, FIRST_FREE);
    while at < end {
        // Each code defines the entry for its string plus the first byte of the next string. Codes grow one entry early.
        let width = (next.ilog2() + 1).min(12) as usize;
        let code = read_code(data, bit, width)?;
        bit += width;
        if code == CLEAR {
            next = FIRST_FREE;
            continue;
        }
        if code == END || code >= next {
            return None;
        }
        let (from, count) = (table[code].0 as usize, table[code].1 as usize);
        if count <= BLOCK && from + count <= at {
            buffer.copy_within(from..from + BLOCK, at);
        } else {
            // The last byte of the newest entry is the first byte of this string, so it is copied after the others.
            let count = count.min(end - at);
            buffer.copy_within(from..from + count - 1, at);
            buffer[at + count - 1] = buffer[from + count - 1];
        }
        if next < CODES {
            table[next] = (at as u32, count as u32 + 1);
            next += 1;
        }
        at += count;
    }
    buffer.truncate(end);
    buffer.drain(..LITERALS);
    Some(buffer)
}

#[inline]
fn read_code(data: &[u8], bit: usize, width: usize) -> Option<usize> {
    let rest = data.get(bit / 8..)?;
    let word = match rest.first_chunk() {
        Some(bytes) => u32::from_be_bytes(*bytes),
        None if bit + width <= 8 * data.len() => u32::from_be_bytes([0, 1, 2, 3].map(|at| rest.get(at).copied().unwrap_or(0))),
        None => return None,
    };
    Some((word << (bit % 8) >> (32 - width)) as usize)
}

#[cfg(test)]
mod tests {
    use tiff::encoder::compression::{CompressionAlgorithm as _, Lzw};

    use super::*;

    fn compress(bytes: &[u8]) -> Vec<u8> {
        let mut data = Vec::new();
        Lzw.write_to(&mut data, bytes).expect("compresses");
        data
    }

    /// Returns `len` bytes in runs of `run`, with `values` different values.
    fn sample(len: u32, run: u32, values: u32) -> Vec<u8> {
        let value = |number: u32| number.wrapping_mul(number).wrapping_mul(0x9e37_79b9) >> 20;
        (0..len).map(|at| (value(at / run) % values) as u8).collect()
    }

    #[test]
    fn decompresses_what_the_library_compresses() {
        for (len, run, values) in [(1, 1, 9), (30_000, 1, 256), (30_000, 1, 3), (30_000, 70, 5), (30_000, 1, 1)] {
            let bytes = sample(len, run, values);
            let data = compress(&bytes);
            for len in [bytes.len(), bytes.len() / 2 + 1] {
                assert!(
                    decompress(&data, len).as_deref() == Some(&bytes[..len]),
                    "{len} bytes, runs of {run}, {values} values"
                );
            }
            assert_eq!(decompress(&data, bytes.len() + 1), None);
            assert_eq!(decompress(&data[..data.len() / 2], bytes.len()), None);
        }
    }

    #[test]
    fn corrupt_input_does_not_panic() {
        let data = compress(&sample(600, 9, 3));
        for bit in 0..8 * data.len() {
            let mut corrupt = data.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(decompress(&corrupt, 600).is_none_or(|bytes| bytes.len() == 600));
        }
    }
}
