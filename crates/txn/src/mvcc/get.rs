//! [`get`]: reads one key at one timestamp.

use base::Ts;
use bytes::Bytes;
use engine::Cf;
use engine::kv::RegionSnapshot;

use super::reader::{self, Versions};
use super::{Found, ReadOptions};
use crate::error::Result;
use crate::key::Key;
use crate::lock::{Lock, LockKind};

/// Returns the value of `key` that is visible under `options`.
pub fn get(snapshot: &dyn RegionSnapshot, key: &Key, options: &ReadOptions) -> Result<Option<Found>> {
    if options.checks_locks()
        && let Some(bytes) = snapshot.get(Cf::Lock, key.encoded())?
    {
        let lock = Lock::decode(&bytes)?;
        if let Err(locked) = options.check_lock(key, &lock) {
            return if options.reads_through(&lock) {
                reader::value_of_lock(snapshot, key, &lock)
            } else {
                Err(locked)
            };
        }
    }
    let Some((commit_ts, write)) = Versions::open(snapshot, key, options.seek_ts())?.version(key)? else {
        return Ok(None);
    };
    options.check_version(key, commit_ts, &write)?;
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
