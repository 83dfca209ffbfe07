//! Lets the compaction pieces of an [inline](super::inline) engine overlap, as they do with threads.
//!
//! A piece is *suspended* after it has taken its inputs, like a thread that is descheduled at that point. Other pieces, flushes,
//! ingestions and range deletions then change the tree before it merges and commits. The order depends only on the calls.

use xxhash_rust::xxh3::xxh3_64;

use super::levels::{Start, Task};
use super::workers::{Next, Progress};
use super::{Core, LsmEngine};
use crate::Result;

#[derive(Default)]
pub struct Overlap {
    is_enabled: bool,
    suspended: Vec<(Task, Start)>,
    resumed_count: u64,
}

impl LsmEngine {
    /// From now on, an inline engine starts as many pieces as its threads would, and finishes them in a shuffled order. The
    /// first pieces after a pause wait for the next change of the SSTs, or for the next [tick](LsmEngine::tick).
    pub fn overlap_compactions(&self) {
        assert!(self.core.is_inline, "the pieces of an engine with threads overlap anyway");
        self.core.overlap.lock().is_enabled = true;
    }
}

impl Core {
    pub(super) fn overlaps_pieces(&self) -> bool {
        self.overlap.lock().is_enabled
    }

    pub(super) fn has_suspended_pieces(&self) -> bool {
        !self.overlap.lock().suspended.is_empty()
    }

    /// Starts and suspends all pieces that the schedule allows.
    pub(super) fn suspend_new_pieces(&self) -> Result<()> {
        for pick in self.picks() {
            while let Next::Piece(task, start) = self.next_piece(pick)? {
                self.overlap.lock().suspended.push((task, start));
            }
        }
        Ok(())
    }

    /// Runs one of the suspended pieces, if there are any.
    pub(super) fn resume_piece(&self) -> Option<Result<Progress>> {
        let mut overlap = self.overlap.lock();
        let index = xxh3_64(&overlap.resumed_count.to_le_bytes()).checked_rem(overlap.suspended.len() as u64)?;
        overlap.resumed_count += 1;
        let (task, start) = overlap.suspended.remove(index as usize);
        drop(overlap);
        Some(self.run_task(&task, start))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use base::ByteSize;
    use bytes::Bytes;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use crate::{Batch, Cf, Engine, EngineConfig, LsmEngine};

    const CFS: [Cf; 2] = [Cf::Default, Cf::RawDefault];

    fn key(number: u32) -> Bytes {
        format!("{number:05}").into()
    }

    /// Checks random changes against a model. Returns the number of suspended pieces and the size of the SSTs after each.
    fn run() -> Vec<(u64, u64)> {
        let config = EngineConfig {
            memtable_size: ByteSize::kib(8),
            compaction_threads: 6,
            ..EngineConfig::default()
        };
        let (dir, mut rng) = (tempfile::tempdir().unwrap(), SmallRng::seed_from_u64(1));
        let (engine, mut model) = (
            LsmEngine::open_inline(dir.path(), &config).unwrap(),
            BTreeMap::<Bytes, Bytes>::new(),
        );
        engine.overlap_compactions();
        let step = |round: u32| {
            engine.core.files.disk.set_short_of_space(round >= 40);
            let first = rng.random_range(0..2_000);
            let (start, end) = (key(first), key(first + 300));
            if round % 23 == 22 {
                CFS.into_iter().for_each(|cf| engine.compact_range(cf, &start, &end).unwrap());
            } else if round % 7 == 6 {
                CFS.into_iter().for_each(|cf| engine.delete_range(cf, &start, &end).unwrap());
                model.retain(|key, _| !(&start..&end).contains(&key));
            } else {
                let mut batch = Batch::new();
                for _ in 0..60 {
                    let (key, value) = (key(rng.random_range(0..2_000)), Bytes::from(format!("{round:070}")));
                    if round >= 35 && rng.random_bool(0.05) {
                        CFS.into_iter().for_each(|cf| batch.delete(cf, key.clone()));
                        model.remove(&key);
                        continue;
                    }
                    CFS.into_iter().for_each(|cf| batch.put(cf, key.clone(), value.clone()));
                    model.insert(key, value);
                }
                engine.write(batch).unwrap();
            }
            for cf in CFS {
                let mut cursor = engine.snapshot().cursor(cf, b"", b"").unwrap();
                assert!(
                    std::iter::from_fn(|| cursor.next().unwrap()).eq(model.clone()),
                    "round {round}"
                );
            }
            (engine.running_compactions(), engine.core.files.bytes())
        };
        (0..60).map(step).collect()
    }

    #[test]
    fn overlapping_pieces_keep_the_data_and_repeat_exactly() {
        let states = run();
        assert!(states.iter().any(|(running, _)| *running >= 2), "{states:?}");
        assert_eq!(states, run());
    }
}
