//! The cluster's log of purges, which every server applies to its own disk.
//!
//! A server would otherwise go on serving an entry that another one has purged, and could send it to a tier again. An entry of
//! the log is `TIME/key/KEY` or `TIME/instance/NAME`, with the time in Unix milliseconds as 16 hexadecimal digits. It is written
//! after the tiers have removed the blobs, so a server that applies it cannot fetch them again.
//!
//! Entries can appear out of order, because clocks differ and writes take time. Each read therefore starts [`OVERLAP`] before the
//! previous one, and skips the entries that were applied. The store does not know when it received a blob, so an entry also
//! removes newer local blobs. Those that have reached a tier are fetched again.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::Context as _;
use base::WallTime;
use blob_store::{Content, Key, Store};
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{Error, Ferrite, Id, Purge, Tiers};
use crate::cache;

/// The pause between two reads of the log.
const POLL_EVERY: Duration = Duration::from_secs(2);
/// How late an entry may appear, by the reader's clock, and still be applied.
pub(super) const OVERLAP: Duration = Duration::from_mins(10);
/// The maximum number of entries that are read again. A burst of purges shortens the overlap.
const APPLIED_MAX: usize = 10_000;

/// One server's view of the log.
pub(super) struct PurgeLog {
    cluster: Arc<Ferrite>,
    /// False if the cluster's mode is `read`.
    is_writable: bool,
    store: Store,
    /// The file that holds the position, so that a restart neither misses nor repeats purges.
    path: PathBuf,
    position: Mutex<Position>,
}

/// The entries that this server has applied.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Position {
    /// All entries that sort before this are applied.
    from: String,
    /// The applied entries that do not sort before `from`.
    applied: BTreeSet<String>,
    /// The file lacks an applied entry.
    #[serde(skip)]
    is_unsaved: bool,
}

impl PurgeLog {
    /// Restores the position from `folder`. Without a readable one, the whole log is applied.
    pub(super) fn open(cluster: Arc<Ferrite>, is_writable: bool, store: Store, folder: &Path) -> PurgeLog {
        let path = folder.join("purges.json");
        let position = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        PurgeLog {
            cluster,
            is_writable,
            store,
            path,
            position: Mutex::new(position.unwrap_or_default()),
        }
    }

    /// Reports a purge to the other servers. The caller removes this server's blobs.
    pub(super) async fn append(&self, what: Purge<'_>) -> Result<(), Error> {
        if !self.is_writable {
            return Ok(());
        }
        let entry = encode(WallTime::now().0, what);
        self.position.lock().insert(entry.clone());
        self.cluster.append_purge(&entry).await
    }

    /// Applies the new entries. It may be cancelled, and the next call continues.
    pub(super) async fn catch_up(&self, tiers: &Tiers) -> anyhow::Result<()> {
        let applied = self.apply_new(tiers).await;
        let saved = self.save().await;
        applied?;
        saved.with_context(|| format!("write {}", self.path.display()))
    }

    async fn apply_new(&self, tiers: &Tiers) -> Result<(), Error> {
        let now_ms = WallTime::now().0;
        let settled = stamp(now_ms.saturating_sub(OVERLAP.as_millis() as u64));
        let from = self.position.lock().start(now_ms);
        let mut entries = self.cluster.purges_from(&from).await?;
        let mut failure = None;
        while let Some(entry) = entries.try_next().await? {
            let is_new = !self.position.lock().applied.contains(&entry);
            let Some(what) = decode(&entry).filter(|_| is_new) else {
                continue;
            };
            tiers.stop_fetches(what).await;
            // On a full disk, a removal takes effect but is not durable. It is repeated, and must not hold up later ones.
            if let Err(error) = cache::purge_store(&self.store, what).await {
                failure = Some(Error::Local(error));
            } else if failure.is_none() {
                let mut position = self.position.lock();
                position.advance(entry.as_str().min(settled.as_str()));
                position.insert(entry);
            }
        }
        failure.map_or(Ok(()), Err)?;
        self.position.lock().finish(&settled);
        Ok(())
    }

    async fn save(&self) -> io::Result<()> {
        let unsaved = self.position.lock().take_unsaved();
        let Some(bytes) = unsaved else { return Ok(()) };
        let path = self.path.clone();
        let written = tokio::task::spawn_blocking(move || replace_file(&path, &bytes)).await;
        let written = written.expect("a panic ends the process");
        written.inspect_err(|_| self.position.lock().is_unsaved = true)
    }
}

impl Position {
    /// Returns where a read of the log starts. That is never in the future, even if the clock has been set back.
    fn start(&mut self, now_ms: u64) -> String {
        self.from = stamp(now_ms).min(self.from.clone());
        self.from.clone()
    }

    fn insert(&mut self, entry: String) {
        self.applied.insert(entry);
        self.is_unsaved = true;
    }

    /// Records that all entries before `from` are applied.
    fn advance(&mut self, from: &str) {
        if from > self.from.as_str() {
            self.applied = self.applied.split_off(from);
            self.from = from.to_owned();
        }
    }

    /// Ends a complete read of the log. No further entries are expected before `settled`.
    fn finish(&mut self, settled: &str) {
        self.advance(settled);
        if let Some(oldest) = self.applied.iter().nth_back(APPLIED_MAX - 1).cloned() {
            self.advance(&oldest);
        }
    }

    fn take_unsaved(&mut self) -> Option<Vec<u8>> {
        std::mem::take(&mut self.is_unsaved).then(|| serde_json::to_vec(&*self).expect("a position is plain values"))
    }
}

/// Keeps applying the new entries of the log in `tier`.
pub(super) async fn follow<F: Future<Output = anyhow::Result<()>>>(tier: &'static str, catch_up: impl Fn() -> F) {
    let mut is_failing = false;
    loop {
        tokio::time::sleep(POLL_EVERY).await;
        let outcome = catch_up().await;
        match (&outcome, is_failing) {
            (Ok(()), true) => tracing::info!(tier, "the purges of other servers are applied again"),
            (Err(error), false) => {
                tracing::warn!(
                    tier,
                    error = format!("{error:#}"),
                    "failed to apply the purges of other servers; retrying"
                );
            }
            _ => (),
        }
        is_failing = outcome.is_err();
    }
}

/// The file is not synced: if it is lost, purges are applied again.
pub(super) fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if let Some(folder) = path.parent() {
        blob_store::private::create_dir(folder)?;
    }
    let new = path.with_extension("new");
    fs::write(&new, bytes)?;
    fs::rename(&new, path)
}

pub(super) fn stamp(time_ms: u64) -> String {
    format!("{time_ms:016x}")
}

pub(super) fn encode(time_ms: u64, what: Purge<'_>) -> String {
    match what {
        Purge::Blob(id) => format!("{}/key/{}", stamp(time_ms), id.key),
        Purge::Instance(instance) => format!("{}/instance/{instance}", stamp(time_ms)),
    }
}

pub(super) fn decode(entry: &str) -> Option<Purge<'_>> {
    let (_time, what) = entry.split_once('/')?;
    match what.split_once('/')? {
        // The key alone identifies a local blob.
        ("key", key) => Some(Purge::Blob(Id {
            key: Key::from_hex(key)?,
            content: Content::Named,
            instance: "",
        })),
        ("instance", instance) => Some(Purge::Instance(instance)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(time_ms: u64) -> String {
        encode(time_ms, Purge::Instance("ci/main"))
    }

    #[test]
    fn a_restart_reads_the_overlap_again_and_knows_what_was_applied() {
        assert!(matches!(decode(&entry(5)), Some(Purge::Instance("ci/main"))));
        let mut position = Position::default();
        position.insert(entry(5));
        position.insert(entry(20));
        position.finish(&stamp(10));
        let saved = position.take_unsaved().expect("has changed");
        assert!(position.take_unsaved().is_none());
        let mut position: Position = serde_json::from_slice(&saved).expect("parses");
        assert_eq!(position.applied, BTreeSet::from([entry(20)]));
        assert_eq!(position.start(30), stamp(10));
        assert_eq!(position.start(7), stamp(7), "the clock was set back");
    }

    #[test]
    fn a_burst_shortens_the_overlap() {
        let mut position = Position::default();
        (0..APPLIED_MAX as u64 + 3).for_each(|time_ms| position.insert(entry(time_ms)));
        position.finish(&stamp(0));
        assert_eq!((position.applied.len(), position.from), (APPLIED_MAX, entry(3)));
    }

    #[test]
    fn the_entries_and_the_position_of_release_0_4_0_round_trip() {
        let of_blob = format!("000001a000000001/key/{}", "ab".repeat(32));
        for released in [of_blob.as_str(), "000001a000000001/instance/ci/main"] {
            assert_eq!(encode(0x1a0_0000_0001, decode(released).expect("an entry")), released);
        }
        let released = r#"{"from":"000000000000000a","applied":["0000000000000014/instance/ci/main"]}"#;
        let position: Position = serde_json::from_str(released).expect("parses");
        assert_eq!(serde_json::to_string(&position).expect("plain values"), released);
        assert_eq!((position.from, position.applied), (stamp(10), BTreeSet::from([entry(20)])));
    }
}
