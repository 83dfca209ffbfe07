//! [`Sorter`]: reduces the changes of a log to the latest one of each key, in key order, with bounded memory.
//!
//! It is an external merge sort. The sorted runs and the result are in one temporary file, which has no name. If the backup has a
//! key, that file is encrypted with it.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use backup::data_file::Encoder;
use backup::error::Defect;
use backup::log::changes::{self, Change};
use backup::{envelope, invariants};
use bytes::Bytes;
use crypto::MasterKey;
use proto::ferrite_backup::{DataFile, Family, Span};

/// The changes in memory become a run at this size.
pub const MEMORY_BYTES: usize = 256 << 20;
/// The merge holds this much of each run.
const RUN_CHUNK_BYTES: u64 = 256 << 10;
/// A file of the result travels within a request.
const RESULT_CHUNK_BYTES: u64 = 4 << 20;
/// Appears only in messages.
const NAME: &str = "sorted-changes";

/// A data file within the temporary file.
#[derive(Clone)]
pub struct Chunk {
    pub file: DataFile,
    spill: Arc<Spill>,
    offset: u64,
    stored_bytes: usize,
}

/// The temporary file.
struct Spill {
    file: File,
    key: Option<MasterKey>,
}

pub struct Sorter {
    family: Family,
    memory: Vec<Change>,
    memory_bytes: usize,
    memory_bytes_max: usize,
    runs: Vec<Vec<Chunk>>,
    spill: Arc<Spill>,
    spill_bytes: u64,
}

impl Chunk {
    pub fn read(&self) -> io::Result<Bytes> {
        let mut stored = vec![0; self.stored_bytes];
        self.spill.file.read_exact_at(&mut stored, self.offset)?;
        let decrypted = envelope::decrypt(self.spill.key.as_ref(), NAME, &stored).map_err(corrupt)?;
        Ok(decrypted.unwrap_or(stored).into())
    }
}

impl Sorter {
    pub fn new(family: Family, memory_bytes_max: usize, key: Option<MasterKey>) -> io::Result<Sorter> {
        let file = tempfile::tempfile()?;
        Ok(Sorter {
            family,
            memory: Vec::new(),
            memory_bytes: 0,
            memory_bytes_max,
            runs: Vec::new(),
            spill: Arc::new(Spill { file, key }),
            spill_bytes: 0,
        })
    }

    /// Of two changes with the same key and timestamp, the one that is added later wins. Blocks.
    pub fn extend(&mut self, changes: Vec<Change>) -> io::Result<()> {
        for change in changes {
            self.memory_bytes += change.memory_bytes();
            self.memory.push(change);
            if self.memory_bytes >= self.memory_bytes_max {
                let run = self.take_memory().into_iter().map(Ok);
                let chunks = self.write(run, Family::Txn, RUN_CHUNK_BYTES, &[])?;
                self.runs.push(chunks.into_iter().map(|(_, chunk)| chunk).collect());
            }
        }
        Ok(())
    }

    /// Returns data files and their spans. No span crosses one of the ascending `boundaries`. Blocks.
    pub fn finish(mut self, boundaries: &[Bytes]) -> io::Result<Vec<(Span, Chunk)>> {
        let mut runs = Vec::from_iter(std::mem::take(&mut self.runs).into_iter().map(read_run));
        runs.push(Box::new(self.take_memory().into_iter().map(Ok)));
        let merged = Merge::new(runs)?;
        self.write(merged, self.family, RESULT_CHUNK_BYTES, boundaries)
    }

    fn take_memory(&mut self) -> Vec<Change> {
        let mut changes = std::mem::take(&mut self.memory);
        self.memory_bytes = 0;
        changes.reverse();
        changes.sort_by(|a, b| a.key.cmp(&b.key).then(b.commit_ts.cmp(&a.commit_ts)));
        changes.dedup_by(|older, newest| older.key == newest.key);
        changes
    }

    fn write(
        &mut self,
        changes: impl Iterator<Item = io::Result<Change>>,
        layout: Family,
        chunk_bytes: u64,
        boundaries: &[Bytes],
    ) -> io::Result<Vec<(Span, Chunk)>> {
        let (mut changes, mut chunks) = (changes.peekable(), Vec::new());
        while let Some(mut last) = changes.next().transpose()? {
            let (start, mut encoder) = (Bytes::copy_from_slice(&last.key), Encoder::new(layout));
            let limit = boundaries.get(boundaries.partition_point(|boundary| *boundary <= start));
            let fits = |next: &io::Result<Change>| next.as_ref().is_ok_and(|next| limit.is_none_or(|limit| next.key < *limit));
            encoder.push(last.version());
            while encoder.bytes() < chunk_bytes
                && let Some(next) = changes.next_if(fits)
            {
                last = next?;
                encoder.push(last.version());
            }
            let (file, content) = encoder.finish(NAME.to_owned()).expect("it has a change");
            let span = Span {
                family: self.family.into(),
                start,
                end: [&last.key[..], &[0]].concat().into(),
            };
            chunks.push((span, self.append(file, &content)?));
        }
        invariants::check_sorted_changes(chunks.iter().map(|(span, _)| span), boundaries);
        Ok(chunks)
    }

    fn append(&mut self, file: DataFile, content: &[u8]) -> io::Result<Chunk> {
        let encrypted = self.spill.key.as_ref().map(|key| envelope::encrypt(key, NAME, content));
        let (stored, offset) = (encrypted.as_deref().unwrap_or(content), self.spill_bytes);
        self.spill.file.write_all_at(stored, offset)?;
        self.spill_bytes += stored.len() as u64;
        Ok(Chunk {
            file,
            spill: self.spill.clone(),
            offset,
            stored_bytes: stored.len(),
        })
    }
}

/// Changes with strictly ascending keys.
type Run = Box<dyn Iterator<Item = io::Result<Change>>>;

fn read_run(chunks: Vec<Chunk>) -> Run {
    let read = |chunk: Chunk| {
        let content = chunk.read()?;
        let decoded = envelope::open(&content).and_then(|(body, _)| changes::decode(body, |_| true));
        decoded.map_err(corrupt)
    };
    Box::new(chunks.into_iter().flat_map(move |chunk| match read(chunk) {
        Ok(changes) => Vec::from_iter(changes.into_iter().map(Ok)),
        Err(error) => vec![Err(error)],
    }))
}

fn corrupt(defect: Defect) -> io::Error {
    io::Error::other(format!("it {defect}"))
}

/// Yields the latest change of each key. A later run wins a tie.
struct Merge {
    runs: Vec<Run>,
    heads: Vec<Option<Change>>,
    /// The key of each head, with the index of its run.
    order: BinaryHeap<Reverse<(Bytes, usize)>>,
}

impl Merge {
    fn new(runs: Vec<Run>) -> io::Result<Merge> {
        let mut merge = Merge {
            heads: vec![None; runs.len()],
            order: BinaryHeap::new(),
            runs,
        };
        (0..merge.runs.len()).try_for_each(|run| merge.advance(run).map(drop))?;
        Ok(merge)
    }

    /// Returns the run's previous head.
    fn advance(&mut self, run: usize) -> io::Result<Option<Change>> {
        let next = self.runs[run].next().transpose()?;
        self.order.extend(next.as_ref().map(|next| Reverse((next.key.clone(), run))));
        Ok(std::mem::replace(&mut self.heads[run], next))
    }

    fn try_next(&mut self) -> io::Result<Option<Change>> {
        let mut latest: Option<Change> = None;
        while let Some(&Reverse((ref key, run))) = self.order.peek()
            && latest.as_ref().is_none_or(|latest| latest.key == *key)
        {
            self.order.pop();
            let head = self.advance(run)?;
            latest = latest.into_iter().chain(head).max_by_key(|change| change.commit_ts);
        }
        Ok(latest)
    }
}

impl Iterator for Merge {
    type Item = io::Result<Change>;

    fn next(&mut self) -> Option<io::Result<Change>> {
        self.try_next().transpose()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;
    use backup::span;

    #[test]
    fn with_a_key_the_temporary_file_has_no_plain_text() {
        // Compression leaves text without repetitions as it is.
        const VALUE: &str = "qZ3k8VwLr5TnB0xHf7GdYs2M";
        for key in [None, MasterKey::from_bytes(&[7; 32])] {
            let changes = Vec::from(["a", "b"].map(|key| Change::for_test(key, Some(VALUE), 2)));
            let mut sorter = Sorter::new(Family::Txn, 1, key.clone()).unwrap();
            sorter.extend(changes.clone()).unwrap();
            let (_, chunk) = sorter.finish(&[]).unwrap().remove(0);
            let stored = io::Read::bytes(io::BufReader::new(&chunk.spill.file));
            let text = String::from_iter(stored.map(|byte| char::from(byte.unwrap())));
            assert_eq!(text.contains(VALUE), key.is_none());
            assert_eq!(Vec::from_iter(read_run(vec![chunk]).map(Result::unwrap)), changes);
        }
    }

    #[test]
    fn the_result_is_the_same_with_any_amount_of_memory() {
        let mut random = StdRng::seed_from_u64(1);
        let changes = Vec::from_iter((0..2000).map(|n| {
            let (key, value) = (format!("k{:03}", random.random_range(0..300)), n.to_string());
            Change::for_test(&key, (n % 5 > 0).then_some(value.as_str()), random.random_range(2..12))
        }));
        let mut expected = BTreeMap::new();
        for change in &changes {
            let latest = expected.entry(&change.key).or_insert(change);
            if change.commit_ts >= latest.commit_ts {
                *latest = change;
            }
        }
        for memory_bytes in [1000, 20_000, MEMORY_BYTES] {
            let mut sorter = Sorter::new(Family::Txn, memory_bytes, None).unwrap();
            sorter.extend(changes.clone()).unwrap();
            let chunks = sorter
                .finish(&["k100".into(), "k1000".into(), "k200".into(), "z".into()])
                .unwrap();
            assert_eq!(chunks.len(), 4);
            let mut found = Vec::new();
            for (span, chunk) in chunks {
                let changes = Vec::from_iter(read_run(vec![chunk]).map(Result::unwrap));
                assert!(changes.iter().all(|change| span::contains(&span, &change.key)));
                found.extend(changes);
            }
            assert!(found.iter().eq(expected.values().copied()), "{memory_bytes}");
        }
    }
}
