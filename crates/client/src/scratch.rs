//! [`Scratch`]: the temporary file in which an external sort keeps its runs. Watches and the restores of logs use it.
//!
//! The file has no name, so a crash leaves nothing behind, and it is encrypted with a key that exists only in memory. It is divided
//! into blocks. A write first reuses the blocks of released contents, and appends the rest.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};

const BLOCK_BYTES: usize = 16 << 10;

/// The size of all files with [`Limit::HalfOfFreeSpace`].
static LIMITED_BYTES: AtomicU64 = AtomicU64::new(0);

/// All methods that return an I/O error block.
pub struct Scratch {
    file: File,
    key: Box<LessSafeKey>,
    limit: Limit,
    /// The number of writes so far, which is a unique nonce.
    writes: u64,
    /// The offsets of the unused blocks below `end`.
    free: Vec<u64>,
    end: u64,
}

/// How far a [`Scratch`] may grow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// Together with the other such files of the process, it leaves as much free space as they take.
    HalfOfFreeSpace,
    None,
}

/// Where a [`Scratch`] has the content of one write.
pub struct Extent {
    nonce: u64,
    /// With the cipher's tag.
    bytes: usize,
    /// The offsets of the first blocks, which were reused.
    reused: Vec<u64>,
    /// The following blocks.
    appended: std::ops::Range<u64>,
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if self.limit == Limit::HalfOfFreeSpace {
            LIMITED_BYTES.fetch_sub(self.end, Relaxed);
        }
    }
}

impl Scratch {
    pub fn new(dir: &Path, limit: Limit) -> io::Result<Scratch> {
        let mut secret = [0; 32];
        let filled = SystemRandom::new().fill(&mut secret);
        filled.map_err(|_| io::Error::other("the system provides no random numbers"))?;
        let key = UnboundKey::new(&AES_256_GCM, &secret).expect("the key has 256 bits");
        Ok(Scratch {
            file: tempfile::tempfile_in(dir)?,
            key: Box::new(LessSafeKey::new(key)),
            limit,
            writes: 0,
            free: Vec::new(),
            end: 0,
        })
    }

    /// Returns the encrypted file, for tests.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// A write that fails keeps no blocks.
    pub fn write(&mut self, mut content: Vec<u8>) -> io::Result<Extent> {
        self.writes += 1;
        let sealed = self
            .key
            .seal_in_place_append_tag(nonce(self.writes), Aad::empty(), &mut content);
        sealed.expect("the content is far below GCM's limit of 64 GiB");
        let extent = self.allocate(content.len())?;
        let written = extent
            .parts(&mut content)
            .try_for_each(|(part, offset)| self.file.write_all_at(part, offset));
        match written {
            Ok(()) => Ok(extent),
            Err(error) => {
                self.release(extent);
                Err(error)
            }
        }
    }

    /// Fails if the file has changed since the write.
    pub fn read(&self, extent: &Extent) -> io::Result<Vec<u8>> {
        let mut content = vec![0; extent.bytes];
        for (part, offset) in extent.parts(&mut content) {
            self.file.read_exact_at(part, offset)?;
        }
        let opened = self.key.open_in_place(nonce(extent.nonce), Aad::empty(), &mut content);
        let bytes = opened.map_err(|_| io::Error::other("the temporary file is corrupt"))?.len();
        content.truncate(bytes);
        Ok(content)
    }

    /// Lets later writes reuse the blocks.
    pub fn release(&mut self, extent: Extent) {
        self.free.extend(extent.reused);
        self.free.extend(extent.appended.step_by(BLOCK_BYTES));
    }

    fn allocate(&mut self, bytes: usize) -> io::Result<Extent> {
        let blocks = bytes.div_ceil(BLOCK_BYTES);
        let reused = blocks.min(self.free.len());
        let appended = self.end..self.end + ((blocks - reused) * BLOCK_BYTES) as u64;
        if self.limit == Limit::HalfOfFreeSpace && !appended.is_empty() {
            let space = rustix::fs::fstatvfs(&self.file)?;
            let (free, more) = (space.f_bavail.saturating_mul(space.f_frsize), appended.end - appended.start);
            let added = LIMITED_BYTES.try_update(Relaxed, Relaxed, |taken| Some(taken + more).filter(|sum| *sum <= free));
            added.map_err(|_| io::Error::other("temporary files have taken half of the free space"))?;
        }
        self.end = appended.end;
        Ok(Extent {
            nonce: self.writes,
            bytes,
            reused: self.free.split_off(self.free.len() - reused),
            appended,
        })
    }
}

impl Extent {
    /// Cuts `content` into the parts that are contiguous in the file, and returns each with its offset.
    fn parts<'a>(&self, content: &'a mut [u8]) -> impl Iterator<Item = (&'a mut [u8], u64)> {
        let (first, rest) = content.split_at_mut(self.bytes.min(self.reused.len() * BLOCK_BYTES));
        let reused = first.chunks_mut(BLOCK_BYTES).zip(self.reused.iter().copied());
        reused.chain([(rest, self.appended.start)])
    }
}

fn nonce(number: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..8].copy_from_slice(&number.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn scratch() -> Scratch {
        Scratch::new(&std::env::temp_dir(), Limit::HalfOfFreeSpace).expect("a temporary file")
    }

    #[test]
    fn contents_survive_while_others_reuse_blocks() {
        let (mut scratch, mut random) = (scratch(), StdRng::seed_from_u64(1));
        let (mut live, mut blocks_max) = (Vec::new(), 0);
        for fill in 0..200 {
            // Some contents end just before, at or after the end of a block.
            let bytes = (random.random_range(0..4) * BLOCK_BYTES + random.random_range(0..3)).saturating_sub(17);
            live.push((scratch.write(vec![fill; bytes]).expect("write"), vec![fill; bytes]));
            blocks_max = blocks_max.max(live.iter().map(|(extent, _)| extent.bytes.div_ceil(BLOCK_BYTES)).sum());
            assert_eq!(scratch.end, (blocks_max * BLOCK_BYTES) as u64);
            if live.len() > 5 {
                let (extent, content) = live.swap_remove(random.random_range(0..live.len()));
                assert!(scratch.read(&extent).expect("read") == content);
                scratch.release(extent);
            }
        }
    }

    #[test]
    fn the_file_has_no_plain_text_and_its_damage_is_detected() {
        let (mut scratch, mut stored) = (scratch(), Vec::new());
        let [first, second] = [(); 2].map(|()| scratch.write("secret".repeat(100).into()).expect("write"));
        scratch.file().read_to_end(&mut stored).expect("read");
        assert!(!stored.windows(6).any(|part| part == b"secret"));
        assert_ne!(stored[..first.bytes], stored[BLOCK_BYTES..], "each write has its own nonce");
        scratch.file.write_all_at(&[!stored[0]], 0).expect("write");
        assert!(scratch.read(&first).is_err() && scratch.read(&second).is_ok());
    }
}
