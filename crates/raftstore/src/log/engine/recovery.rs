//! Removes what a power cut has torn, before `raft-engine` reads the log.
//!
//! A disk may keep any of the blocks that were not synced. The crate stops at the first batch with a bad header or footer, but it
//! verifies the entries only of the last batch. Given unsynced batches A, B and C, it would accept a B that lacks a block in its
//! middle, and every read of those entries would fail. So each batch beyond [`SyncedMarker`] is verified here, and the file is
//! cut before B. Only the newest file of each queue can have such batches.
//!
//! # Logs that release 0.5.0 has failed to open
//!
//! Each failed start synced a ledger behind B, so B now counts as synced, and PD may know the ledger's mark. The file cannot be
//! cut. But B is a copy that [`EngineLog::reseal`](super::EngineLog::reseal) made, and the originals still exist. It is blanked
//! if the earlier batches prove that: B repeats one region's state and indexes, and Raft cannot have replaced the entries at
//! those indexes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use base::durable;
use prost::Message;
use proto::ferrite_raft::RaftState;

use super::STATE;
use super::batches::{self, Batch, Item};
use crate::log::synced_marker::{Name, Queue, SyncedMarker};

/// What the batches so far have written for a region, including compacted entries.
#[derive(Default)]
struct Written {
    indexes: Range<u64>,
    last_term: Option<u64>,
    values: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// Leaves all other damage for the crate to report. The crate's own recovery makes a truncation durable.
pub(super) fn remove_torn_batches(dir: &Path, marker: &SyncedMarker) -> io::Result<()> {
    let (rewrites, appends) = (list(dir, Queue::Rewrite)?, list(dir, Queue::Append)?);
    let (mut has_entries, mut damaged) = (false, BTreeSet::new());
    let mut note_damage = |batch: &Batch<'_>| {
        if batch.fails_checksum() {
            damaged.extend(batch.items().map(|(region, _)| region));
        }
    };
    if let Some(newest) = rewrites.last() {
        truncate_torn_tail(dir, *newest, marker, |_| {})?;
    }
    if let Some((newest, older)) = appends.split_last() {
        truncate_torn_tail(dir, *newest, marker, |batch| {
            has_entries |= batch.has_entries();
            note_damage(batch);
        })?;
        // The ledger of a failed start can have begun a new file.
        if let Some(previous) = older.last().filter(|_| !has_entries) {
            batches::read(dir, *previous, note_damage)?;
        }
    }
    if damaged.is_empty() {
        return Ok(());
    }
    blank_torn_copies(dir, &[rewrites, appends].concat(), &damaged)
}

/// Returns the files of a queue, oldest first. Like the crate, it ignores those before a gap, which were waiting to be recycled.
fn list(dir: &Path, queue: Queue) -> io::Result<Vec<Name>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        names.extend(Name::of(&entry?.path()).filter(|name| name.queue == queue));
    }
    names.sort_by_key(|name| name.number);
    let newest = names.chunk_by(|a, b| b.number - a.number == 1).next_back();
    Ok(newest.unwrap_or_default().to_vec())
}

fn truncate_torn_tail(dir: &Path, name: Name, marker: &SyncedMarker, mut on_synced: impl FnMut(&Batch<'_>)) -> io::Result<()> {
    let mut end = None;
    batches::read(dir, name, |batch| {
        if marker.is_synced(name, batch.offset) {
            on_synced(batch);
        } else if end.is_none() && (batch.fails_checksum() || batch.has_foreign_entries()) {
            end = Some(batch.offset);
        }
    })?;
    let Some(offset) = end else { return Ok(()) };
    tracing::info!(file = %name, offset, "truncating the raft log");
    File::options().write(true).open(dir.join(name.to_string()))?.set_len(offset)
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
