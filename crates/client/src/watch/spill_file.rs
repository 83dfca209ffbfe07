//! [`SpillFile`]: the temporary file for the changes that exceed a watch's buffer.
//!
//! It is closed whenever it is empty, which returns its space.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use prost::Message;
use proto::cdcpb::event::Entries;

use super::order::{Chunk, ChunkId, SpillJob, Spilled};
use super::wire;
use crate::scratch::{Extent, Limit, Scratch};

#[derive(Default)]
pub(super) struct SpillFile {
    open: Option<OpenFile>,
    has_warned: bool,
}

struct OpenFile {
    scratch: Scratch,
    chunks: BTreeMap<ChunkId, Extent>,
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
        Ok(OpenFile {
            // A store may share the disk.
            scratch: Scratch::new(&std::env::temp_dir(), Limit::HalfOfFreeSpace)?,
            chunks: BTreeMap::new(),
        })
    }

    fn write(&mut self, chunk: &Chunk) -> io::Result<()> {
        let entries = chunk.changes.iter().map(wire::committed).collect();
        let extent = self.scratch.write(Entries { entries }.encode_to_vec())?;
        self.chunks.insert(chunk.id, extent);
        Ok(())
    }

    fn take(&mut self, id: ChunkId) -> io::Result<Chunk> {
        let extent = self.chunks.get(&id).expect("a chunk is read only after it was written");
        let content = self.scratch.read(extent);
        self.release(id);
        let rows = Entries::decode(Bytes::from(content?)).map_err(io::Error::other)?;
        let changes: Result<Vec<_>, String> = rows.entries.iter().map(wire::change).collect();
        let changes = changes.map_err(io::Error::other)?;
        Ok(Chunk { id, changes })
    }

    fn release(&mut self, id: ChunkId) {
        if let Some(extent) = self.chunks.remove(&id) {
            self.scratch.release(extent);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use base::Ts;

    use super::*;
    use crate::watch::{Change, ChangeKind};

    fn chunk(id: u64) -> Chunk {
        let put = Change {
            value: "secret".repeat(3000).into(),
            old_value: Some(Bytes::new()),
            start_ts: Ts(4),
            expires_at: base::expiry::Expiry::from_ms(9).time(),
            is_expiry: true,
            ..Change::new(ChangeKind::Put, "a".into(), Ts(5))
        };
        Chunk {
            id: ChunkId(id),
            changes: vec![put, Change::new(ChangeKind::Delete, "b".into(), Ts(6))],
        }
    }

    fn must_write(file: &mut SpillFile, released: &[u64], ids: &[u64]) {
        let released = released.iter().copied().map(ChunkId).collect();
        let chunks = ids.iter().copied().map(chunk).collect();
        assert_eq!(file.run(SpillJob::Write { released, chunks }), Spilled::Written);
    }

    #[test]
    fn chunks_reuse_the_space_of_those_that_were_read_or_released() {
        let mut file = SpillFile::default();
        must_write(&mut file, &[], &[1, 2, 3]);
        let size = |file: &SpillFile| {
            file.open
                .as_ref()
                .map(|open| open.scratch.file().metadata().expect("a file").len())
        };
        let before = size(&file);
        assert_eq!(file.run(SpillJob::Read(vec![ChunkId(2)])), Spilled::Read(vec![chunk(2)]));
        must_write(&mut file, &[1, 99], &[4, 5]);
        assert_eq!(size(&file), before);

        let read = file.run(SpillJob::Read([3, 4, 5].map(ChunkId).into()));
        assert_eq!(read, Spilled::Read([3, 4, 5].map(chunk).into()));
        assert!(file.open.is_none());
    }

    #[test]
    fn a_corrupt_chunk_is_not_returned() {
        let mut file = SpillFile::default();
        must_write(&mut file, &[], &[1]);
        let open = file.open.as_ref().expect("it has a chunk");
        open.scratch.file().write_all_at(&[0; 16], 100).expect("write");
        assert_eq!(file.run(SpillJob::Read(vec![ChunkId(1)])), Spilled::NotRead);
    }
}
