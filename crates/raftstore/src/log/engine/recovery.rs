//! Removes what a power cut has torn, before `raft-engine` reads the log.
//!
//! A disk may keep any of the blocks that were not synced. The crate stops at the first batch with a bad header or footer, but it
//! verifies the entries only of the last batch. Given unsynced batches A, B and C, it would accept a B that lacks a block in its
//! middle, and every read of those entries would fail. So each batch beyond [`SyncedMarker`] is verified here, and the file is
//! cut before B. Only the newest file of each queue can have such batches.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use crate::log::synced_marker::SyncedMarker;
use crate::log_file::batches::{self, Batch};
use crate::log_file::{Name, Queue};
use crate::migrate::raft_log::TornCopies;

/// Leaves all other damage for the crate to report. The crate's own recovery makes a truncation durable.
pub(super) fn remove_torn_batches(dir: &Path, marker: &SyncedMarker) -> io::Result<()> {
    let (rewrites, appends) = (list(dir, Queue::Rewrite)?, list(dir, Queue::Append)?);
    let mut copies = TornCopies::default();
    if let Some(newest) = rewrites.last() {
        truncate_torn_tail(dir, *newest, marker, |_| {})?;
    }
    if let Some(newest) = appends.last() {
        truncate_torn_tail(dir, *newest, marker, |batch| copies.on_synced(batch))?;
    }
    copies.blank(dir, &rewrites, &appends)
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
    let mut file = File::options().read(true).write(true).open(dir.join(name.to_string()))?;
    let size = marker.prepare_cut(name, &mut file, offset)?;
    file.set_len(size)
}
