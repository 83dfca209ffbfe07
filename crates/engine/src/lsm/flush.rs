//! Writes the sealed memtables to SSTs.
//!
//! On a large machine, temporary threads share the work: first by column family, and then by key range.

use std::sync::Arc;

use super::background::Sealed;
use super::layout::Destination;
use super::memtable::{Memtable, Newest};
use super::sst::Sst;
use super::{Core, log, parallel};
use crate::span::Span;
use crate::{Cf, Result, disk, metrics};

const THREAD_NAME: &str = "engine-flush";

impl Core {
    /// The crash-safety argument in the parent module depends on the order of the steps.
    pub(super) fn flush(&self, sealed: Sealed) -> Result<()> {
        let _timer = metrics::FLUSH_SECONDS.start_timer();
        // A flush may use reserved space, because the ingestion that holds the reservation may be waiting for it.
        self.check_room(sealed.bytes)?;
        // The last writers may still be inserting their batches.
        self.readers.visible.wait_for(sealed.last);
        let memory = self.readers.memory();
        let memtables = Cf::ALL.map(|cf| Some((cf, memory.sealed[cf as usize].as_ref()?)));
        let memtables: Vec<_> = memtables
            .into_iter()
            .flatten()
            .filter(|(_, memtable)| !memtable.is_empty())
            .collect();
        let ssts = parallel::map(THREAD_NAME, self.flush_threads(), &memtables, |(cf, memtable)| {
            Ok((*cf, self.flush_memtable(*cf, memtable)?))
        })?;
        self.add_ssts(&ssts, Some(sealed.last))?;
        let mut front = self.front.lock();
        front.log.set_flushed(sealed.last);
        front.memory = Arc::new(front.memory.without_sealed());
        self.readers.publish_memory(front.memory.clone());
        drop(front);
        // Until now, the pairs counted twice.
        for (cf, ssts) in &ssts {
            self.change_watch.on_resized(ssts.iter().map(|sst| (*cf, &sst.span)));
        }
        log::discard_until(&self.files.disk, &self.dir.join("log"), sealed.segment)?;
        let _closed_after_the_lock = self.front.lock().log.on_removed(sealed.segment);
        Ok(())
    }

    fn flush_threads(&self) -> usize {
        if self.is_inline {
            1
        } else {
            self.config.compaction_threads.div_ceil(2)
        }
    }

    /// Writes the last state of each key. Readers that need an earlier one still hold the memtable.
    fn flush_memtable(&self, cf: Cf, memtable: &Memtable) -> Result<Vec<Arc<Sst>>> {
        let table_bytes = self.picker.table_bytes(&self.readers.version()[cf]);
        memtable.with_newest(|entries| {
            let bytes: usize = entries
                .iter()
                .map(|entry| entry.key.len() + entry.value.map_or(0, <[u8]>::len))
                .sum();
            let threads = self.flush_threads().min(bytes.div_ceil(table_bytes as usize));
            let parts: Vec<_> = entries.chunks(entries.len().div_ceil(threads)).collect();
            let write = |part: &&[Newest<'_>]| disk::urgently(|| self.write_ssts(cf, part, bytes as u64));
            Ok(parallel::map(THREAD_NAME, threads, &parts, write)?.concat())
        })
    }

    /// `entries` are a part of a memtable with `pair_bytes`, and not empty.
    fn write_ssts(&self, cf: Cf, entries: &[Newest<'_>], pair_bytes: u64) -> Result<Vec<Arc<Sst>>> {
        let (version, span) = (
            self.readers.version(),
            Span::inclusive(entries[0].key, entries[entries.len() - 1].key),
        );
        let is_direct = self.picker.may_reach_bottom(&version[cf], &span, pair_bytes);
        let mut output = self.output(
            cf,
            if is_direct {
                Destination::LikelyBottom
            } else {
                Destination::Upper
            },
        );
        for entry in entries {
            // A key that was put and deleted again, as locks are, needs a tombstone only if an SST has an older value.
            if entry.value.is_some() || !entry.began_by_put || !matches!(version[cf].has_value(entry.key), Ok(false)) {
                output.add(entry.key, entry.value)?;
            }
        }
        output.take()
    }
}
