//! Lets a [`Sorter`] move changes to a file instead of dropping them, so that a backlog of any size is fetched once.
//!
//! A full buffer gives up its newer half as a sorted *run*, which is stored in *chunks*. An index orders the chunks of all runs
//! by their first change. Nothing at or above the first chunk is delivered. When nothing else is ready, the first chunks return
//! to the buffer, which merges the runs and discards duplicates. If there are too many runs for that, the buffer overflows again,
//! and its newer half becomes one run that replaces parts of many.
//!
//! If the file is full, the last chunks are dropped and the ceiling moves below them, as it does for a buffer without a file.
//!
//! Invariants:
//!
//! - The first change of every chunk is between the floor and the ceiling.
//! - The first transaction in the buffer stays there if it fits, and the first change always does. So every pass makes progress.
//! - Range events stay in the buffer.
//! - One job runs at a time, and a chunk is read only after it was written.

use std::collections::BTreeMap;

use base::Ts;

use super::{Position, Sorter, TooLarge};
use crate::watch::Change;

/// A chunk ends at this size, or at a sixteenth of a small buffer.
const CHUNK_BYTES_MAX: usize = 256 << 10;
const CHUNKS_PER_READ: usize = 4;
/// The memory with which the index and the file keep track of a chunk, without its first key.
const ENTRY_BYTES: usize = 256;
/// The index may use as much memory as the buffer, and at least this.
const INDEX_BYTES_MIN: usize = 1 << 20;

/// Unique within a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::watch) struct ChunkId(pub u64);

/// One or more changes of keys, in the order of delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::watch) struct Chunk {
    pub id: ChunkId,
    pub changes: Vec<Change>,
}

/// Work on the file of a watch.
#[derive(Debug)]
pub(in crate::watch) enum SpillJob {
    /// Remove those of the `released` chunks that the file has, and then add `chunks`.
    Write { released: Vec<ChunkId>, chunks: Vec<Chunk> },
    /// Return these chunks, and remove them.
    Read(Vec<ChunkId>),
}

/// The result of a [`SpillJob`].
#[derive(Debug, PartialEq, Eq)]
pub(in crate::watch) enum Spilled {
    Written,
    /// Returns all chunks of the job.
    NotWritten(Vec<Chunk>),
    Read(Vec<Chunk>),
    NotRead,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Activity {
    Idle,
    Reading,
    Writing,
}

/// The changes that are outside the buffer.
pub(super) struct Spill {
    is_enabled: bool,
    /// The size of each chunk, by its first change.
    index: BTreeMap<(Position, ChunkId), ChunkSize>,
    bytes: usize,
    index_bytes: usize,
    /// What the file can hold in this pass. It is unlimited until a write fails.
    bytes_max: usize,
    /// True if this pass writes no more runs.
    has_stopped: bool,
    /// Chunks of the index that wait for the next job. The shell stops reading from the stores while there are any.
    unwritten: BTreeMap<ChunkId, Vec<Change>>,
    released: Vec<ChunkId>,
    activity: Activity,
    last_id: u64,
    /// The commit timestamp of a transaction that exceeds the buffer, and is delivered in parts.
    oversized: Option<Ts>,
}

struct ChunkSize {
    changes: usize,
    entry: usize,
}

impl Spill {
    pub fn new(is_enabled: bool) -> Spill {
        Spill {
            is_enabled,
            index: BTreeMap::new(),
            bytes: 0,
            index_bytes: 0,
            bytes_max: usize::MAX,
            has_stopped: false,
            unwritten: BTreeMap::new(),
            released: Vec::new(),
            activity: Activity::Idle,
            last_id: 0,
            oversized: None,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    /// Returns the position from which the buffer may lack changes.
    pub fn barrier(&self) -> Option<Position> {
        let first = self.first()?;
        Some(if self.oversized == Some(first.commit_ts) {
            first.clone()
        } else {
            Position::before(first.commit_ts)
        })
    }

    /// Drops the chunks that start at or above `ceiling`.
    pub fn drop_from(&mut self, ceiling: &Position) {
        while let Some(last) = self.index.keys().next_back().filter(|(first, _)| first >= ceiling).cloned() {
            self.remove(&last);
            if self.unwritten.remove(&last.1).is_none() {
                self.released.push(last.1);
            }
        }
    }

    /// Forgets the failures of the last pass, because the disk may have more space now.
    pub fn start_next_pass(&mut self) {
        (self.bytes_max, self.has_stopped) = (usize::MAX, false);
    }

    fn first(&self) -> Option<&Position> {
        self.index.keys().next().map(|(first, _)| first)
    }

    fn add_run(&mut self, run: impl Iterator<Item = Change>, chunk_bytes: usize) {
        let mut run = run.peekable();
        while let Some(first) = run.next() {
            let (position, entry, mut bytes) = (Position::of(&first), ENTRY_BYTES + first.key.len(), first.size());
            let mut changes = vec![first];
            while let Some(next) = run.next_if(|_| bytes < chunk_bytes) {
                bytes += next.size();
                changes.push(next);
            }
            self.last_id += 1;
            let id = ChunkId(self.last_id);
            self.bytes += bytes;
            self.index_bytes += entry;
            self.index.insert((position, id), ChunkSize { changes: bytes, entry });
            self.unwritten.insert(id, changes);
        }
    }

    fn remove(&mut self, key: &(Position, ChunkId)) {
        if let Some(size) = self.index.remove(key) {
            self.bytes -= size.changes;
            self.index_bytes -= size.entry;
        }
    }

    /// Removes chunks that return to the buffer. Some may have been dropped during their job.
    fn remove_all(&mut self, chunks: &[Chunk]) {
        for chunk in chunks {
            self.remove(&(Position::of(&chunk.changes[0]), chunk.id));
        }
    }
}

impl Sorter {
    /// Returns the next job for the file, unless one is running. Pass its result to [`Sorter::on_spilled`].
    pub fn next_spill_job(&mut self) -> Option<SpillJob> {
        if self.spill.activity != Activity::Idle {
            return None;
        }
        if !self.spill.unwritten.is_empty() || !self.spill.released.is_empty() {
            self.spill.activity = Activity::Writing;
            let chunks = std::mem::take(&mut self.spill.unwritten).into_iter();
            return Some(SpillJob::Write {
                released: std::mem::take(&mut self.spill.released),
                chunks: chunks.map(|(id, changes)| Chunk { id, changes }).collect(),
            });
        }
        if !self.has_resolved_chunk() || self.has_ready() {
            return None;
        }
        self.spill.activity = Activity::Reading;
        let chunks = self.spill.index.keys().take(CHUNKS_PER_READ);
        let resolved = chunks.filter(|(first, _)| first.commit_ts <= self.resolved);
        Some(SpillJob::Read(resolved.map(|(_, id)| *id).collect()))
    }

    /// Ends the running job.
    pub fn on_spilled(&mut self, result: Spilled) -> Result<(), TooLarge> {
        self.spill.activity = Activity::Idle;
        let chunks = match result {
            Spilled::Written => Vec::new(),
            Spilled::Read(chunks) => {
                self.spill.remove_all(&chunks);
                chunks
            }
            Spilled::NotWritten(chunks) => {
                self.spill.remove_all(&chunks);
                self.spill.released.extend(chunks.iter().map(|chunk| chunk.id));
                // The free quarter leaves space for the runs that merging writes.
                self.spill.bytes_max = self.spill.bytes / 4 * 3;
                self.spill.has_stopped |= self.spill.is_empty();
                self.limit_spill();
                chunks
            }
            Spilled::NotRead => {
                (self.spill.bytes_max, self.spill.has_stopped) = (0, true);
                self.limit_spill();
                Vec::new()
            }
        };
        for change in chunks.into_iter().flat_map(|chunk| chunk.changes) {
            self.add(change);
        }
        self.shrink()
    }

    /// Returns true while changes that have left the buffer are still in memory.
    pub fn is_spilling(&self) -> bool {
        self.spill.activity == Activity::Writing || !self.spill.unwritten.is_empty()
    }

    /// Returns true if a chunk has a change that will be ready once it is read.
    pub fn has_resolved_chunk(&self) -> bool {
        self.spill.first().is_some_and(|first| first.commit_ts <= self.resolved)
    }

    /// Turns the newer half of a buffer that is over its limit into a run.
    pub(super) fn maybe_spill(&mut self) {
        if self.bytes <= self.bytes_max || !self.spill.is_enabled || self.spill.has_stopped {
            return;
        }
        let first = self.changes.keys().next().expect("the buffer is over its limit").clone();
        let mut run = self.take_newest(|position| position.commit_ts > first.commit_ts);
        if self.bytes > self.bytes_max && self.may_split {
            self.spill.oversized = Some(first.commit_ts);
            run.extend(self.take_newest(|position| *position > first));
        }
        let chunk_bytes = (self.bytes_max / 16).min(CHUNK_BYTES_MAX);
        self.spill.add_run(run.into_iter().rev(), chunk_bytes);
        self.limit_spill();
    }

    /// Removes changes of keys, newest first, until the buffer is half empty or `may_take` returns false.
    fn take_newest(&mut self, may_take: impl Fn(&Position) -> bool) -> Vec<Change> {
        let (mut taken, mut ranges) = (Vec::new(), Vec::new());
        while self.bytes > self.bytes_max / 2
            && let Some(last) = self.changes.last_entry().filter(|last| may_take(last.key()))
        {
            let (position, change) = last.remove_entry();
            if change.kind.is_range() {
                ranges.push((position, change));
            } else {
                self.bytes -= change.size();
                taken.push(change);
            }
        }
        // With so many range events, each further run would be short and would have to pass them all.
        self.spill.has_stopped |= ranges.iter().map(|(_, range)| range.size()).sum::<usize>() > self.bytes_max / 4;
        self.changes.extend(ranges);
        taken
    }

    /// Drops the last chunks until the file and the index are within their limits.
    fn limit_spill(&mut self) {
        while self.spill.bytes > self.spill.bytes_max || self.spill.index_bytes > self.bytes_max.max(INDEX_BYTES_MIN) {
            let (last, _) = self.spill.index.keys().next_back().expect("the file is over its limit");
            let ceiling = if self.may_split && last.commit_ts == self.floor.commit_ts {
                last.clone()
            } else {
                Position::before(last.commit_ts)
            };
            self.is_catching_up = true;
            self.lower_ceiling(ceiling);
        }
    }
}
