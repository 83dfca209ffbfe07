//! Opens the Raft logs that faults of releases up to 0.5.0 have left behind.
//!
//! # Logs that release 0.5.0 has failed to open
//!
//! A power cut tore a batch B that was not synced, and the release did not notice that, because another batch followed it. Each
//! failed start then synced a ledger behind B, so B now counts as synced, and PD may know the ledger's mark. The file cannot be
//! cut. But B is a copy that `EngineLog::reseal` made, and the originals still exist. It is blanked if the earlier batches prove
//! that: B repeats one region's state and indexes, and Raft cannot have replaced the entries at those indexes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use base::durable;
use prost::Message;
use proto::ferrite_raft::RaftState;

use crate::log_file::batches::{self, Batch, Item};
use crate::log_file::{HEAD_BYTES_MAX, Name, Queue, STATE};

/// Finds the torn copies that count as synced.
#[derive(Default)]
pub struct TornCopies {
    has_entries: bool,
    /// The regions of the batches that fail their checksum.
    damaged: BTreeSet<u64>,
}

/// What the batches so far have written for a region, including compacted entries.
#[derive(Default)]
struct Written {
    indexes: Range<u64>,
    last_term: Option<u64>,
    values: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// Returns the file number and the length up to which a `record` of the synced marker proves the queue durable.
///
/// Releases up to 0.5.0 recorded a header before its file had a durable name. That only proves the previous file complete.
pub fn synced_end(dir: &Path, queue: Queue, record: (u64, u64)) -> (u64, u64) {
    let (next @ 1.., ..=HEAD_BYTES_MAX) = record else {
        return record;
    };
    let number = next - 1;
    let previous = dir.join(Name { queue, number }.to_string()).metadata();
    (number, previous.map_or(0, |meta| meta.len()))
}

impl TornCopies {
    /// Call it for each synced batch of the newest file of [`Queue::Append`].
    pub fn on_synced(&mut self, batch: &Batch<'_>) {
        self.has_entries |= batch.has_entries();
        if batch.fails_checksum() {
            self.damaged.extend(batch.items().map(|(region, _)| region));
        }
    }

    /// Blanks the copies. The files of each queue must be in ascending order.
    pub fn blank(mut self, dir: &Path, rewrites: &[Name], appends: &[Name]) -> io::Result<()> {
        // The ledger of a failed start can have begun a new file.
        if let [.., previous, _] = appends
            && !self.has_entries
        {
            batches::read(dir, *previous, |batch| self.on_synced(batch))?;
        }
        if self.damaged.is_empty() {
            return Ok(());
        }
        blank_torn_copies(dir, &[rewrites, appends].concat(), &self.damaged)
    }
}

/// Replays the footers of `files` for `regions`.
fn blank_torn_copies(dir: &Path, files: &[Name], regions: &BTreeSet<u64>) -> io::Result<()> {
    let mut written = BTreeMap::from_iter(regions.iter().map(|region| (*region, Written::default())));
    for name in files {
        let mut blanks = Vec::new();
        batches::read(dir, *name, |batch| {
            let intact = (!batch.fails_checksum()).then_some(batch);
            if name.queue == Queue::Append && intact.is_none() && batch.has_hole() && is_copy(batch, &written) {
                tracing::warn!(file = %name, offset = batch.offset, "dropping a torn copy of entries that the raft log still has");
                blanks.push((batch.offset, batch.to_blank()));
                return;
            }
            for (region, item) in batch.items() {
                written.entry(region).and_modify(|written| written.apply(item, intact));
            }
        })?;
        if !blanks.is_empty() {
            overwrite(dir, *name, &blanks)?;
        }
    }
    Ok(())
}

fn is_copy(batch: &Batch<'_>, written: &BTreeMap<u64, Written>) -> bool {
    let Some((region, _)) = batch.items().find(|(_, item)| matches!(item, Item::Put { key: STATE, .. })) else {
        return false;
    };
    (written.get(&region)).is_some_and(|written| batch.items().all(|(of, item)| of == region && written.has(&item)))
}

/// Replaces parts of a file atomically.
fn overwrite(dir: &Path, name: Name, parts: &[(u64, Vec<u8>)]) -> io::Result<()> {
    let path = dir.join(name.to_string());
    let temporary = path.with_extension(engine::disk::NEW);
    let write = |file: &mut File| {
        let mut original = File::open(&path)?;
        file.set_permissions(original.metadata()?.permissions())?;
        io::copy(&mut original, file)?;
        parts.iter().try_for_each(|(offset, bytes)| file.write_all_at(bytes, *offset))
    };
    Ok(durable::replace_with(&path, &temporary, &durable::overwriting(), write)?)
}

impl Written {
    /// `intact` is the item's batch, unless its entries are damaged.
    fn apply(&mut self, item: Item<'_>, intact: Option<&Batch<'_>>) {
        match item {
            Item::Entries { indexes, last } => {
                if !(self.indexes.start..=self.indexes.end).contains(&indexes.start) {
                    self.indexes.start = indexes.start;
                }
                self.indexes.end = indexes.end;
                self.last_term = intact.and_then(|batch| batch.entry(last)).map(|entry| entry.term);
            }
            Item::Put { key, value } => drop(self.values.insert(key.to_vec(), value.to_vec())),
            Item::Compact => {}
            Item::Clean => *self = Written::default(),
        }
    }

    /// A leader replaces no committed entry, and none in a log that ends with an entry of its own term.
    fn is_final(&self, index: u64) -> bool {
        let state = self.values.get(STATE).and_then(|state| RaftState::decode(&state[..]).ok());
        state.is_some_and(|state| index <= state.commit || self.last_term == Some(state.term))
    }

    fn has(&self, item: &Item<'_>) -> bool {
        match item {
            Item::Entries { indexes, .. } => {
                self.indexes.start <= indexes.start && self.indexes.end == indexes.end && self.is_final(indexes.start)
            }
            Item::Put { key, value } => self.values.get(*key).is_some_and(|stored| stored == value),
            Item::Compact | Item::Clean => false,
        }
    }
}
