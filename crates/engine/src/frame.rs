//! Compresses the large records of both logs: Raft entries, and batches in the WAL.
//!
//! ```text
//! frame    the byte 0x7e, plain length (4, little endian), LZ4 block
//! ```
//!
//! No plain record starts with that byte. It is not the tag of a change in the WAL, and its wire type is invalid in protobuf. So
//! a record that is small or compresses badly is stored as it is. A frame has no checksum, because both logs have their own.

use std::sync::atomic::AtomicI32;
use std::sync::atomic::Ordering::Relaxed;

use crate::lz4;

const TAG: u8 = 0x7e;
const HEADER_BYTES: usize = 5;

/// A smaller record compresses worse, and its sync writes a whole page in any case.
const PLAIN_BYTES_MIN: usize = 2 << 10;
/// Twice the highest `raft.entry-max`.
const PLAIN_BYTES_MAX: usize = 128 << 20;
/// No LZ4 block expands more.
const EXPANSION_MAX: usize = 255;

/// The limit of a [`Compressor`]'s credit, and of the bytes for which one record counts.
const CREDIT_MAX: i32 = 256 << 10;
/// A byte that compresses pays for the attempts on this many that do not.
const REWARD: i32 = 4;
/// Of data that never compresses, about one byte in this many is tried.
const SAMPLING: i32 = 32;

/// Compresses the records of one log, and stops trying while that mostly fails.
///
/// A failed attempt costs credit, and a successful one earns more. Without credit, records are skipped, which slowly restores it.
/// For example, after a failure on 4 KiB of random bytes, the next 128 KiB are skipped. Credit counts bytes and not records,
/// because small commits that compress alternate with large prewrites that may not.
#[derive(Default)]
pub struct Compressor {
    /// Concurrent callers can lose an update, which only changes what is tried.
    credit: AtomicI32,
}

impl Compressor {
    /// Returns a frame, or `None` if the record should be stored as it is.
    pub fn compress(&self, plain: &[u8]) -> Option<Vec<u8>> {
        if !(PLAIN_BYTES_MIN..=PLAIN_BYTES_MAX).contains(&plain.len()) {
            return None;
        }
        let (credit, bytes) = (self.credit.load(Relaxed), CREDIT_MAX.min(plain.len() as i32));
        if credit < 0 {
            self.credit.store(credit + bytes / SAMPLING, Relaxed);
            return None;
        }
        let frame = encode(plain);
        let earned = if frame.is_some() { REWARD * bytes } else { -bytes };
        self.credit.store(CREDIT_MAX.min(credit + earned), Relaxed);
        frame
    }
}

pub fn is_frame(record: &[u8]) -> bool {
    record.first() == Some(&TAG)
}

/// Returns the length of any record before its compression.
pub fn plain_len(record: &[u8]) -> usize {
    split(record).map_or(record.len(), |(len, _)| len)
}

/// Returns `None` unless `frame` is a valid frame.
pub fn decompress(frame: &[u8]) -> Option<Vec<u8>> {
    let (len, block) = split(frame)?;
    lz4::decompress(block, len)
}

/// The entry point of the fuzz target `log_frame`. Reads `data` as a frame, and as a record to compress.
pub fn fuzz(data: &[u8]) {
    assert!(plain_len(data) <= EXPANSION_MAX * data.len());
    assert!(decompress(data).is_none_or(|plain| plain.len() == plain_len(data)));
    assert!(encode(data).is_none_or(|frame| decompress(&frame).as_deref() == Some(data)));
}

/// Returns `None` unless the frame saves a third. A log is deleted soon, so less is not worth the CPU time.
fn encode(plain: &[u8]) -> Option<Vec<u8>> {
    let block = lz4::compress(plain);
    let is_worthwhile = HEADER_BYTES + block.len() <= plain.len() / 3 * 2;
    is_worthwhile.then(|| [&[TAG][..], &(plain.len() as u32).to_le_bytes(), &block].concat())
}

/// Returns the plain length, if it is possible, and the block.
fn split(frame: &[u8]) -> Option<(usize, &[u8])> {
    let (len, block) = frame.strip_prefix(&[TAG])?.split_first_chunk()?;
    let len = u32::from_le_bytes(*len) as usize;
    (len <= PLAIN_BYTES_MAX.min(block.len().saturating_mul(EXPANSION_MAX))).then_some((len, block))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noise(bytes: usize) -> Vec<u8> {
        Vec::from_iter((0..bytes).map(|at| xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes()) as u8))
    }

    #[test]
    fn only_large_records_that_shrink_become_frames() {
        for (plain, is_compressed) in [
            (vec![0; PLAIN_BYTES_MIN - 1], false),
            (vec![0; PLAIN_BYTES_MIN], true),
            (vec![0; 8 << 20], true),
            (noise(2000).repeat(2), true),
            ([noise(3000), vec![0; 1000]].concat(), false),
        ] {
            let frame = Compressor::default().compress(&plain);
            let stored = frame.as_ref().unwrap_or(&plain);
            assert_eq!((is_frame(stored), plain_len(stored)), (is_compressed, plain.len()));
            assert_eq!(decompress(stored), is_compressed.then_some(plain));
        }
    }

    #[test]
    fn golden() {
        let frame = b"\x7e\x00\x04\x00\x00\x1fa\x01\x00\xff\xff\xff\xe9\x60aaaaaa";
        assert_eq!(decompress(frame), Some(vec![b'a'; 1024]));
    }

    #[test]
    fn a_corrupt_frame_fails_or_has_its_stated_length() {
        let frame = encode(&noise(100).repeat(20)).unwrap();
        assert!((0..frame.len()).all(|len| decompress(&frame[..len]).is_none()));
        for bit in 0..frame.len() * 8 {
            let mut flipped = frame.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            fuzz(&flipped);
            assert!(decompress(&flipped).is_none_or(|plain| bit / 8 >= HEADER_BYTES && plain.len() == 2000));
        }
    }

    #[test]
    fn attempts_follow_the_share_of_bytes_that_compress() {
        let (compressor, random) = (Compressor::default(), noise(32 << 10));
        let attempts_beside = |compressible_bytes| {
            let is_tried = |_: &u32| {
                compressor.compress(&vec![0; compressible_bytes]);
                let before = compressor.credit.load(Relaxed);
                assert_eq!(compressor.compress(&random), None);
                compressor.credit.load(Relaxed) < before
            };
            (0..330).filter(is_tried).count()
        };
        assert_eq!(attempts_beside(0), 10);
        assert!(attempts_beside(2 << 10) < 20);
        assert!(attempts_beside(16 << 10) > 290);
    }
}
