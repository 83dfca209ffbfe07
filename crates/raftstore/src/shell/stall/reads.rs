//! [`Sampler`] reads random blocks of a store's files from the disk.
//!
//! A block that was just written says little about reads. The device may have cached it, and a volume that was restored from a
//! snapshot is slow only for old blocks.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const BLOCK_BYTES: u64 = 4096;
/// How many blocks are drawn from one listing of the directory.
const SAMPLES: usize = 32;
/// How many levels of subdirectories are listed.
const DEPTH_MAX: u32 = 3;

/// Direct I/O needs an aligned buffer.
#[repr(align(4096))]
struct Block([u8; BLOCK_BYTES as usize]);

pub(super) struct Sampler {
    dir: PathBuf,
    rng: SmallRng,
    /// The files and offsets to read next.
    samples: Vec<(PathBuf, u64)>,
}

impl Sampler {
    pub fn new(dir: PathBuf, seed: u64) -> Sampler {
        let (rng, samples) = (SmallRng::seed_from_u64(seed), Vec::new());
        Sampler { dir, rng, samples }
    }

    /// Reads one block, and bypasses the page cache if the file system allows that. Returns the number of bytes read.
    pub fn read_block(&mut self) -> io::Result<usize> {
        if self.samples.is_empty() {
            self.draw();
        }
        let Some((path, offset)) = self.samples.pop() else {
            return Ok(0);
        };
        let mut block = Block([0; BLOCK_BYTES as usize]);
        platform::file::open_uncached(&path)?.read_at(&mut block.0, offset)
    }

    /// Draws each whole block with the same probability. That never opens a lock file, whose lock a close could release.
    fn draw(&mut self) {
        let mut files = Vec::new();
        list(&self.dir, 0, &mut files);
        let Some(&(_, blocks @ 1..)) = files.last() else { return };
        for _ in 0..SAMPLES {
            let block = self.rng.random_range(0..blocks);
            let (path, end) = &files[files.partition_point(|(_, end)| *end <= block)];
            self.samples.push((path.clone(), (end - 1 - block) * BLOCK_BYTES));
        }
    }
}

/// Adds the files under `dir`, each with the number of whole blocks in it and in all files before it.
fn list(dir: &Path, depth: u32, files: &mut Vec<(PathBuf, u64)>) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(meta) if meta.is_file() => {
                let before = files.last().map_or(0, |(_, end)| *end);
                files.push((entry.path(), before + meta.len() / BLOCK_BYTES));
            }
            Ok(meta) if meta.is_dir() && depth < DEPTH_MAX => list(&entry.path(), depth + 1, files),
            Ok(_) | Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_blocks_are_read_also_in_subdirectories() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let mut sampler = Sampler::new(dir.path().to_owned(), 1);
        fs::write(dir.path().join("LOCK"), "1")?;
        assert_eq!(sampler.read_block()?, 0);
        fs::create_dir(dir.path().join("tables"))?;
        fs::write(dir.path().join("tables/1"), [1; 10_000])?;
        fs::write(dir.path().join("tables/2"), [2; 5000])?;
        for _ in 0..2 * SAMPLES {
            assert_eq!(sampler.read_block()? as u64, BLOCK_BYTES);
        }
        Ok(())
    }
}
