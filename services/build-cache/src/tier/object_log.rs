//! The object store's log of purges, which every server applies to its own disk, like the cluster's (`purge_log`).
//!
//! The log is one object with the latest [`ENTRIES_MAX`] entries. Following it takes one `GET`, so it also works without the
//! right to list a bucket, and on an HTTP server. A server remembers which entries it has applied, so no clock decides what it
//! sees.
//!
//! - An append reads the object and replaces it, conditionally if the store can. In a store that cannot, two appends can
//!   overwrite each other. A server therefore writes the recent entries that it knows again if it finds them missing.
//! - The log names the last entry that it has dropped. A server that has not applied that entry cannot know what it has missed,
//!   and empties its disk.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use base::WallTime;
use blob_store::Store;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::lane::Lane;
use super::object::StoredLog;
use super::purge_log::{OVERLAP, decode, encode, replace_file, stamp};
use super::{Error, Objects, Purge, Tier as _, Tiers};
use crate::cache;

const ENTRIES_MAX: usize = 1024;
/// No instance with a longer name can have blobs.
const INSTANCE_LEN_MAX: usize = 255;
/// Attempts to append while other servers append too.
const APPEND_ATTEMPTS_MAX: usize = 8;

/// One server's view of the log.
pub(super) struct ObjectLog {
    objects: Arc<Objects>,
    lane: Arc<Lane>,
    store: Store,
    /// The file that holds `applied`, so that a restart neither misses nor repeats purges.
    path: PathBuf,
    applied: Mutex<Applied>,
    /// The object as it was last read.
    last_read: Mutex<Option<StoredLog>>,
    /// Lets this server's appends take turns, so that they do not overwrite each other.
    turn: Semaphore,
}

/// The content of the object, as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Log {
    /// The latest entry that was dropped, or nothing.
    dropped: String,
    entries: BTreeSet<String>,
}

/// The entries that this server has applied.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Applied {
    /// The store that they are from.
    location: String,
    log: Log,
    #[serde(skip)]
    is_unsaved: bool,
}

impl ObjectLog {
    /// Restores the applied entries from `folder`. Without them, the whole log is applied.
    pub(super) fn open(objects: Arc<Objects>, lane: Arc<Lane>, store: Store, folder: &Path) -> ObjectLog {
        let (path, location) = (folder.join("objects.purges.json"), objects.location());
        let saved = fs::read(&path)
            .ok()
            .and_then(|bytes| serde_json::from_slice::<Applied>(&bytes).ok());
        let applied = saved.filter(|saved| saved.location == location).unwrap_or(Applied {
            location,
            ..Applied::default()
        });
        ObjectLog {
            objects,
            lane,
            store,
            path,
            applied: Mutex::new(applied),
            last_read: Mutex::default(),
            turn: Semaphore::new(1),
        }
    }

    /// Reports a purge to the other servers. The caller removes this server's blobs.
    pub(super) async fn append(&self, what: Purge<'_>) -> Result<(), Error> {
        if !self.lane.is_writable() || matches!(what, Purge::Instance(name) if name.len() > INSTANCE_LEN_MAX) {
            return Ok(());
        }
        let mut own = None;
        self.update(|log| {
            // An entry that sorted before the others could be dropped at once.
            let entry = own.get_or_insert_with(|| encode(WallTime::now().0.max(log.latest_ms().saturating_add(1)), what));
            self.applied.lock().insert(entry);
            log.entries.insert(entry.clone());
        })
        .await
    }

    /// Applies the new entries. It may be cancelled, and the next call continues.
    pub(super) async fn catch_up(&self, tiers: &Tiers) -> anyhow::Result<()> {
        let applied = self.apply_new(tiers).await;
        let saved = self.save().await;
        applied?;
        saved.with_context(|| format!("write {}", self.path.display()))
    }

    async fn apply_new(&self, tiers: &Tiers) -> Result<(), Error> {
        let known = self.last_read.lock().clone();
        let stored = self.lane.with_timeout(0, self.objects.read_log(known)).await?;
        self.last_read.lock().clone_from(&stored);
        let Some(stored) = stored else { return Ok(()) };
        let log = Log::decode(&stored.bytes).ok_or(Error::Corrupt("the log of purges is damaged; the next purge replaces it"))?;
        let has_missed = self.applied.lock().log.has_missed(&log);
        if has_missed {
            tracing::info!("the object store's log lacks purges that this server has missed; emptying the local disk");
            let store = self.store.clone();
            cache::blocking(move || store.clear()).await.map_err(Error::Local)?;
            let mut applied = self.applied.lock();
            (applied.log, applied.is_unsaved) = (log.clone(), true);
        }
        let new: Vec<String> = log.entries.difference(&self.applied.lock().log.entries).cloned().collect();
        let mut failure = None;
        for entry in &new {
            let Some(what) = decode(entry) else { continue };
            tiers.stop_fetches(what).await;
            // On a full disk, a removal takes effect but is not durable. It is repeated, and must not hold up later ones.
            match cache::purge_store(&self.store, what).await {
                Ok(_) => self.applied.lock().insert(entry),
                Err(error) => failure = Some(Error::Local(error)),
            }
        }
        failure.map_or(Ok(()), Err)?;
        let recent = stamp(WallTime::now().0.saturating_sub(OVERLAP.as_millis() as u64));
        let lost = self.applied.lock().log.follow(&log, &recent);
        if self.lane.is_writable() && !lost.is_empty() {
            self.update(|log| log.entries.extend(lost.iter().cloned())).await?;
        }
        Ok(())
    }

    /// Changes the log in the store.
    async fn update(&self, mut change: impl FnMut(&mut Log)) -> Result<(), Error> {
        let wait = async { Ok(self.turn.acquire().await.expect("the semaphore is never closed")) };
        let _turn = self.lane.with_timeout(1, wait).await?;
        for _ in 0..APPEND_ATTEMPTS_MAX {
            let stored = self.lane.with_timeout(0, self.objects.read_log(None)).await?;
            let log = stored.as_ref().map(|stored| Log::decode(&stored.bytes));
            // What this server has applied replaces a damaged log.
            let mut log = log.map_or_else(Log::default, |log| log.unwrap_or_else(|| self.applied.lock().log.clone()));
            change(&mut log);
            log.truncate();
            let bytes = serde_json::to_vec(&log).expect("a log is plain values");
            match self.lane.with_timeout(1, self.objects.write_log(bytes.into(), stored)).await {
                Err(Error::Exists) => {}
                written => return written,
            }
        }
        Err(Error::Exists)
    }

    async fn save(&self) -> std::io::Result<()> {
        let unsaved = self.applied.lock().take_unsaved();
        let Some(bytes) = unsaved else { return Ok(()) };
        let path = self.path.clone();
        let written = tokio::task::spawn_blocking(move || replace_file(&path, &bytes)).await;
        let written = written.expect("a panic ends the process");
        written.inspect_err(|_| self.applied.lock().is_unsaved = true)
    }
}

impl Log {
    fn decode(bytes: &Bytes) -> Option<Log> {
        serde_json::from_slice(bytes).ok()
    }

    fn latest_ms(&self) -> u64 {
        let stamp = self.entries.last().and_then(|entry| entry.split('/').next());
        stamp.and_then(|stamp| u64::from_str_radix(stamp, 16).ok()).unwrap_or(0)
    }

    fn truncate(&mut self) {
        while self.entries.len() > ENTRIES_MAX {
            let oldest = self.entries.pop_first().expect("the log is not empty");
            self.dropped = oldest.max(std::mem::take(&mut self.dropped));
        }
    }

    /// Returns true if `stored` has dropped entries that are not among these applied ones.
    fn has_missed(&self, stored: &Log) -> bool {
        stored.dropped > self.dropped && !self.entries.contains(&stored.dropped)
    }

    /// Forgets the applied entries that `stored` no longer has, except for those that it has lost since `recent`. Returns these.
    fn follow(&mut self, stored: &Log, recent: &str) -> Vec<String> {
        let is_lost = |entry: &&String| entry.as_str() >= recent && **entry > stored.dropped;
        let lost: Vec<String> = self.entries.difference(&stored.entries).filter(is_lost).cloned().collect();
        self.entries
            .retain(|entry| stored.entries.contains(entry) || lost.binary_search(entry).is_ok());
        self.dropped.clone_from(&stored.dropped);
        lost
    }
}

impl Applied {
    fn insert(&mut self, entry: &str) {
        self.is_unsaved |= self.log.entries.insert(entry.to_owned());
    }

    fn take_unsaved(&mut self) -> Option<Vec<u8>> {
        std::mem::take(&mut self.is_unsaved).then(|| serde_json::to_vec(&*self).expect("a position is plain values"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(time_ms: u64) -> String {
        encode(time_ms, Purge::Instance("ci"))
    }

    fn log(times: impl IntoIterator<Item = u64>) -> Log {
        let mut log = Log {
            dropped: String::new(),
            entries: times.into_iter().map(entry).collect(),
        };
        log.truncate();
        log
    }

    #[test]
    fn a_server_has_missed_purges_only_if_the_log_has_dropped_one_that_it_lacks() {
        let stored = log(0..ENTRIES_MAX as u64 + 3);
        assert_eq!((&stored.dropped, stored.latest_ms()), (&entry(2), ENTRIES_MAX as u64 + 2));
        assert!(log(0..2).has_missed(&stored) && Log::default().has_missed(&stored));
        assert!(!log(0..3).has_missed(&stored) && !stored.has_missed(&stored));
        assert!(!Log::default().has_missed(&log(0..5)));
    }

    #[test]
    fn only_recent_entries_are_written_again() {
        let mut applied = log([1, 5, 8, 9]);
        assert_eq!(applied.follow(&log([5, 9]), &stamp(7)), [entry(8)]);
        assert_eq!(applied, log([5, 8, 9]));
    }

    #[test]
    fn the_stored_form_is_stable() {
        let stored = r#"{"dropped":"","entries":["0000000000000005/instance/ci"]}"#;
        assert_eq!(Log::decode(&stored.into()), Some(log([5])));
        assert_eq!(serde_json::to_string(&log([5])).expect("plain values"), stored);
    }
}
