//! [`SpillFile`]: the temporary file for the changes that exceed a watch's buffer.
//!
//! The file has no name, and is encrypted with a key that exists only in memory. It is divided into blocks, which later chunks
//! reuse. It is closed whenever it is empty, which returns its space.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use prost::Message;
use proto::cdcpb::event::Entries;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};

use super::order::{Chunk, ChunkId, SpillJob, Spilled};
use super::wire;

const BLOCK_BYTES: usize = 16 << 10;

#[derive(Default)]
pub(super) struct SpillFile {
    open: Option<OpenFile>,
    has_warned: bool,
}

struct OpenFile {
    file: File,
    key: LessSafeKey,
    chunks: BTreeMap<ChunkId, StoredChunk>,
    /// The offsets of the unused blocks below `end`.
    free: Vec<u64>,
    end: u64,
}

struct StoredChunk {
    offsets: Vec<u64>,
    bytes: usize,
}

impl SpillFile {
    /// Runs a job. It blocks.
    pub fn run(&mut self, job: SpillJob) -> Spilled {
        let result = match job {
            SpillJob::Write { released, chunks } => match self.write(&released, &chunks) {
                Ok(()) => Spilled::Written,
                Err(error) => self.fail(&error, Spilled::NotWritten(chunks)),
            },
            SpillJob::Read(ids) => match self.read(&ids) {
                Ok(chunks) => Spilled::Read(chunks),
                Err(error) => self.fail(&error, Spilled::NotRead),
            },
        };
        self.open.take_if(|open| open.chunks.is_empty());
        result
    }

    fn write(&mut self, released: &[ChunkId], chunks: &[Chunk]) -> io::Result<()> {
        let open = match self.open.take() {
            Some(open) => open,
            None if chunks.is_empty() => return Ok(()),
            None => OpenFile::create()?,
        };
        let open = self.open.insert(open);
        released.iter().for_each(|id| open.release(*id));
        chunks.iter().try_for_each(|chunk| open.write(chunk))
    }

    fn read(&mut self, ids: &[ChunkId]) -> io::Result<Vec<Chunk>> {
        let open = self.open.as_mut().expect("a chunk is read only after it was written");
        ids.iter().map(|id| open.take(*id)).collect()
    }

    fn fail(&mut self, error: &io::Error, result: Spilled) -> Spilled {
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                directory = %std::env::temp_dir().display(),
                %error,
                "a watch cannot spill its backlog, and will fetch parts of it again: set TMPDIR to a disk with more space"
            );
        }
        result
    }
}

impl OpenFile {
    fn create() -> io::Result<OpenFile> {
        let mut secret = [0; 32];
        let filled = SystemRandom::new().fill(&mut secret);
        filled.map_err(|_| io::Error::other("the system provides no random numbers"))?;
        Ok(OpenFile {
            file: tempfile::tempfile()?,
            key: LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &secret).expect("the key has 256 bits")),
            chunks: BTreeMap::new(),
            free: Vec::new(),
            end: 0,
        })
    }

    /// A chunk whose write fails keeps its blocks until it is released.
    fn write(&mut self, chunk: &Chunk) -> io::Result<()> {
        let entries = chunk.changes.iter().map(wire::committed).collect();
        let mut sealed = Entries { entries }.encode_to_vec();
        let result = self.key.seal_in_place_append_tag(nonce(chunk.id), Aad::empty(), &mut sealed);
        result.expect("a chunk is far below GCM's limit of 64 GiB");
        let (offsets, bytes) = (self.allocate(sealed.len().div_ceil(BLOCK_BYTES))?, sealed.len());
        let mut blocks = sealed.chunks(BLOCK_BYTES).zip(offsets.clone());
        self.chunks.insert(chunk.id, StoredChunk { offsets, bytes });
        blocks.try_for_each(|(block, offset)| self.file.write_all_at(block, offset))
    }

    fn take(&mut self, id: ChunkId) -> io::Result<Chunk> {
        let stored = self.chunks.get(&id).expect("a chunk is read only after it was written");
        let mut sealed = vec![0; stored.bytes];
        for (block, offset) in sealed.chunks_mut(BLOCK_BYTES).zip(&stored.offsets) {
            self.file.read_exact_at(block, *offset)?;
        }
        self.release(id);
        let plain = self.key.open_in_place(nonce(id), Aad::empty(), &mut sealed);
        let plain_bytes = plain.map_err(|_| io::Error::other("the file is corrupt"))?.len();
        sealed.truncate(plain_bytes);
        let rows = Entries::decode(Bytes::from(sealed)).map_err(io::Error::other)?;
        let changes: Result<Vec<_>, String> = rows.entries.iter().map(wire::change).collect();
        let changes = changes.map_err(io::Error::other)?;
        Ok(Chunk { id, changes })
    }

    fn release(&mut self, id: ChunkId) {
        if let Some(stored) = self.chunks.remove(&id) {
            self.free.extend(stored.offsets);
        }
    }

    /// Returns the offsets of unused blocks. The file leaves as much free space as it takes, because a store may share its disk.
    fn allocate(&mut self, blocks: usize) -> io::Result<Vec<u64>> {
        if self.free.len() < blocks {
            let end = self.end + ((blocks - self.free.len()) * BLOCK_BYTES) as u64;
            let space = rustix::fs::fstatvfs(&self.file)?;
            if end > space.f_bavail.saturating_mul(space.f_frsize) {
                return Err(io::Error::other("the file has taken half of the free space"));
            }
            self.free.extend((self.end..end).step_by(BLOCK_BYTES));
            self.end = end;
        }
        Ok(self.free.split_off(self.free.len() - blocks))
    }
}

/// A chunk is written once, so its ID is a unique nonce.
fn nonce(id: ChunkId) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..8].copy_from_slice(&id.0.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
mod tests {
    use base::Ts;

    use super::*;
    use crate::watch::{ChangeKind, Record};

    /// Returns a chunk of two blocks.
    fn chunk(id: u64) -> Chunk {
        let put = Record {
            value: "secret".repeat(3000).into(),
            old_value: Some(Bytes::new()),
            start_ts: Ts(4),
            expiry: base::expiry::Expiry::from_ms(9),
            is_expiry: true,
            ..Record::new(ChangeKind::Put, "a".into(), Ts(5))
        };
        Chunk {
            id: ChunkId(id),
            changes: vec![put, Record::new(ChangeKind::Delete, "b".into(), Ts(6))],
        }
    }

    fn must_write(file: &mut SpillFile, released: &[u64], ids: &[u64]) {
        let released = released.iter().copied().map(ChunkId).collect();
        let chunks = ids.iter().copied().map(chunk).collect();
        assert_eq!(file.run(SpillJob::Write { released, chunks }), Spilled::Written);
    }

    #[test]
    fn chunks_are_encrypted_and_reuse_the_blocks_of_others() {
        let mut file = SpillFile::default();
        must_write(&mut file, &[], &[1, 2, 3]);
        assert_eq!(file.run(SpillJob::Read(vec![ChunkId(2)])), Spilled::Read(vec![chunk(2)]));
        must_write(&mut file, &[1, 99], &[4, 5]);
        let open = file.open.as_ref().expect("it has chunks");
        assert_eq!(open.end, 6 * BLOCK_BYTES as u64);
        let mut stored = vec![0; BLOCK_BYTES];
        open.file.read_exact_at(&mut stored, 0).expect("read");
        assert!(!stored.windows(6).any(|part| part == b"secret"));

        let read = file.run(SpillJob::Read([3, 4, 5].map(ChunkId).into()));
        assert_eq!(read, Spilled::Read([3, 4, 5].map(chunk).into()));
        assert!(file.open.is_none());
    }

    #[test]
    fn a_corrupt_chunk_is_not_returned() {
        let mut file = SpillFile::default();
        must_write(&mut file, &[], &[1]);
        let open = file.open.as_ref().expect("it has a chunk");
        open.file.write_all_at(&[0; 16], 100).expect("write");
        assert_eq!(file.run(SpillJob::Read(vec![ChunkId(1)])), Spilled::NotRead);
    }
}
