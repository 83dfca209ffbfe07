//! [`get`]: reads one key at one timestamp.

use std::cell::Cell;

use base::Ts;
use bytes::Bytes;
use engine::Cf;
use engine::kv::RegionSnapshot;

use super::reader::{self, Versions};
use super::visibility::{Entry, Visibility};
use super::{Found, ReadOptions, ReadStats};
use crate::error::Result;
use crate::key::Key;
use crate::lock::{Lock, LockKind};

/// Returns the value of `key` that is visible under `options`.
pub fn get(snapshot: &dyn RegionSnapshot, key: &Key, options: &ReadOptions) -> Result<Option<Found>> {
    find(snapshot, key, options, &Cell::default())
}

/// Like [`get`], and adds the read to `stats`.
pub fn get_counted(
    snapshot: &dyn RegionSnapshot,
    key: &Key,
    options: &ReadOptions,
    stats: &mut ReadStats,
) -> Result<Option<Found>> {
    let found = find(snapshot, key, options, Cell::from_mut(stats))?;
    Ok(found.inspect(|found| *stats += ReadStats::of_value(key, &found.value)))
}

fn find(snapshot: &dyn RegionSnapshot, key: &Key, options: &ReadOptions, stats: &Cell<ReadStats>) -> Result<Option<Found>> {
    if options.checks_locks()
        && let Some(bytes) = snapshot.get(Cf::Lock, key.encoded())?
    {
        let lock = Lock::decode(&bytes)?;
        match options.visibility(Entry::Lock(key, &lock))? {
            Visibility::Hidden => {}
            Visibility::Put => return reader::value_of_lock(snapshot, key, &lock),
            Visibility::Delete { .. } => return Ok(None),
        }
    }
    let mut versions = Versions::open(snapshot, key, options.seek_ts())?.counted(stats);
    let Some((Visibility::Put, commit_ts, write)) = versions.visible(key, options)? else {
        return Ok(None);
    };
    reader::value_of_write(snapshot, key, commit_ts, write)
}

/// Returns the uncommitted value that the transaction `start_ts` has flushed to `key`. A delete is an empty value, as on the
/// wire.
pub fn get_flushed(snapshot: &dyn RegionSnapshot, key: &Key, start_ts: Ts) -> Result<Option<Bytes>> {
    let lock = snapshot
        .get(Cf::Lock, key.encoded())?
        .as_ref()
        .map(Lock::decode)
        .transpose()?;
    match lock.filter(|lock| lock.start_ts == start_ts) {
        Some(lock) if lock.kind == LockKind::Delete => Ok(Some(Bytes::new())),
        Some(lock) => Ok(reader::value_of_lock(snapshot, key, &lock)?.map(|found| found.value)),
        None => Ok(None),
    }
}
