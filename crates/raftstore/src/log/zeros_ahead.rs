//! Makes the sync of a new log file as cheap as that of a recycled one.

use std::io::{self, Seek, SeekFrom, Write};
use std::ops::Range;

use raft_engine::env::WriteExt;

/// The zeros that are written at once. Dozens of later syncs benefit from the one that writes them.
static ZEROS: [u8; 128 << 10] = [0; 128 << 10];
/// The mean size of a write follows about this many writes.
const MEAN_WRITES: usize = 8;

/// Writes zeros into preallocated space ahead of small writes.
///
/// Preallocated space reads as zeros, but the file system marks it as unwritten, and must update that mark whenever a sync
/// reaches a new block. On ext4 that is a second disk write, and 40% of the sync's time.
pub(super) struct ZerosAhead<W> {
    file: W,
    /// The range that is allocated but not written yet.
    fresh: Range<u64>,
    /// A moving average of the size of a write.
    mean_bytes: usize,
}

impl<W: Write + Seek> ZerosAhead<W> {
    pub fn new(file: W) -> ZerosAhead<W> {
        ZerosAhead {
            file,
            fresh: 0..0,
            mean_bytes: 0,
        }
    }
}

impl<W: Write + Seek> Write for ZerosAhead<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let start = self.file.stream_position()?;
        let end = start + bytes.len() as u64;
        self.mean_bytes = (self.mean_bytes * (MEAN_WRITES - 1) + bytes.len()) / MEAN_WRITES;
        // Large writes amortize the cost over many entries, and zeroing would double their I/O. So would the zeros of a few
        // small writes between them.
        if self.fresh.contains(&end) && bytes.len().max(self.mean_bytes) < ZEROS.len() / 4 {
            let count = ZEROS.len().min((self.fresh.end - end) as usize);
            self.file.seek(SeekFrom::Start(end))?;
            let written = self.file.write_all(&ZEROS[..count]);
            self.file.seek(SeekFrom::Start(start))?;
            written?;
            self.fresh.start = end + count as u64;
        }
        self.file.write_all(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl<W: Seek> Seek for ZerosAhead<W> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

impl<W: WriteExt> WriteExt for ZerosAhead<W> {
    fn truncate(&mut self, offset: usize) -> io::Result<()> {
        self.fresh = 0..0;
        self.file.truncate(offset)
    }

    fn allocate(&mut self, offset: usize, size: usize) -> io::Result<()> {
        self.file.allocate(offset, size)?;
        self.fresh = offset as u64..(offset + size) as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_writes_between_large_ones_get_no_zeros() {
        let mut file = ZerosAhead::new(io::Cursor::new(Vec::new()));
        file.fresh = 0..u64::MAX;
        for bytes in [400_000, 100, 20_000, 200_000, 20_000] {
            file.write_all(&vec![7; bytes]).expect("memory takes it");
            assert_eq!(file.file.get_ref().last(), Some(&7));
        }
    }

    /// The buffer starts as ones, which mark the bytes that were never written.
    #[test]
    fn zeros_precede_small_writes_within_allocated_space() {
        let (allocated, step) = (2 * ZEROS.len() + 5000, 1000);
        let mut file = ZerosAhead::new(io::Cursor::new(vec![1; allocated + 100]));
        file.fresh = 0..allocated as u64;
        file.write_all(&vec![7; ZEROS.len()]).expect("memory takes it");
        assert!(!file.file.get_ref().contains(&0), "none ahead of a large write");
        for end in (ZEROS.len() + step..allocated).step_by(step) {
            file.write_all(&vec![7; step]).expect("memory takes it");
            let bytes = file.file.get_ref();
            assert!(
                bytes[..end].iter().all(|byte| *byte == 7),
                "what was written before {end} changed"
            );
            assert_eq!((bytes[end], bytes[allocated]), (0, 1), "at {end}");
        }
    }
}
