//! Measures the space of keyspaces, destroys the data of deleted ones, and compacts full ones.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use base::codec::encode_bytes;
use bytes::Bytes;
use engine::keys::data_key;
use engine::{Cf, Engine};
use net::tenants::{Registry, keyspace_ranges};
use proto::ferrite_tenant::RegionSpace;
use proto::keyspacepb::KeyspaceState;
use storage::txn::Txn;
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use super::logs::LogEraser;
use super::{INTERVAL, Quotas};
use crate::tasks::blocking;

/// How often deleted keyspaces are checked again. A Raft snapshot or a replayed log can bring some of their data back.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The number that are checked each time, in turn.
const RECHECKED_MAX: usize = 256;
/// The pause after a failure, which a full disk or an unreachable PD causes.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after compacting full keyspaces is this multiple of its duration, and at least [`PAUSE_MIN`].
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_secs(5);

/// Compacts full keyspaces. Deleted keys take space until a compaction, and a full keyspace writes too little to cause one.
struct Compactor {
    engine: Arc<dyn Engine>,
    /// The space of each full keyspace after its last compaction.
    compacted: BTreeMap<u32, u64>,
}

/// Estimates the bytes of a keyspace in all replicas of this store. The raw journal does not count, because it exists for
/// feeds and backups that the keyspace's clients do not control.
fn measure(engine: &dyn Engine, keyspace: u32) -> engine::Result<u64> {
    spans(keyspace)
        .map(|(cf, start, end)| engine.approximate_size(cf, &start, &end))
        .sum()
}

/// Estimates the bytes of a keyspace's part of a region.
pub fn measure_part(engine: &dyn Engine, part: &RegionSpace) -> engine::Result<u64> {
    let (start, end) = (data_key(&part.start), data_key(&part.end));
    let families = if part.start.starts_with(b"r") { Cf::RAW } else { Cf::TXN };
    families.into_iter().map(|cf| engine.approximate_size(cf, &start, &end)).sum()
}

/// Runs until aborted.
pub async fn reclaim(engine: Arc<dyn Engine>, txn: Arc<Txn>, eraser: LogEraser, registry: Registry, quotas: Arc<Quotas>) {
    tokio::join!(
        destroy_deleted(&engine, &txn, eraser, &registry),
        compact_full(&engine, &quotas)
    );
}

async fn destroy_deleted(engine: &Arc<dyn Engine>, txn: &Txn, mut eraser: LogEraser, registry: &Registry) {
    let (mut checked_version, mut recheck_at) = (0, MonoTime::default());
    let (mut known, mut turns) = (BTreeSet::new(), VecDeque::new());
    loop {
        tokio::time::sleep(INTERVAL).await;
        if eraser.is_due(MonoTime::now()) {
            // An error means that the runtime is shutting down.
            let Ok(returned) = spawn_blocking(move || eraser.step()).await else {
                return;
            };
            eraser = returned;
        }
        let (rules, now) = (registry.rules(), MonoTime::now());
        let policy = rules.policy();
        let mut due = Vec::new();
        if std::mem::replace(&mut checked_version, policy.version) != policy.version {
            let deleted = policy
                .keyspaces
                .iter()
                .filter(|each| each.state() == KeyspaceState::Tombstone);
            let deleted = BTreeSet::from_iter(deleted.map(|each| each.id));
            due.extend(deleted.difference(&known).copied());
            // A PD that was rebuilt may use an ID again.
            turns.retain(|keyspace| deleted.contains(keyspace));
            known = deleted;
        }
        if now >= recheck_at {
            recheck_at = now + RECHECK_INTERVAL;
            due.extend(turns.drain(..turns.len().min(RECHECKED_MAX)));
        }
        for keyspace in due {
            match destroy_keyspace(engine, txn, keyspace).await {
                Ok(had_data) => {
                    if had_data {
                        info!(keyspace, "destroyed the data of a deleted keyspace");
                    }
                    eraser.on_destroyed(keyspace, had_data);
                    turns.push_back(keyspace);
                }
                Err(error) => {
                    recheck_at = now + RETRY_INTERVAL;
                    turns.push_front(keyspace);
                    let error = format!("{error:#}");
                    warn!(keyspace, error, "failed to destroy a deleted keyspace; will retry");
                }
            }
        }
    }
}

async fn compact_full(engine: &Arc<dyn Engine>, quotas: &Quotas) {
    let mut compactor = Compactor {
        engine: engine.clone(),
        compacted: BTreeMap::new(),
    };
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (full, started) = (quotas.full_keyspaces(), MonoTime::now());
        compactor.compacted.retain(|keyspace, _| full.contains(keyspace));
        if full.is_empty() {
            continue;
        }
        // An error means that the runtime is shutting down.
        let Ok(returned) = spawn_blocking(move || compactor.compact(&full)).await else {
            return;
        };
        compactor = returned;
        tokio::time::sleep(PAUSE_MIN.max(MonoTime::now().since(started) * PAUSE_FACTOR)).await;
    }
}

impl Compactor {
    fn compact(mut self, full: &BTreeSet<u32>) -> Compactor {
        for &keyspace in full {
            if let Err(error) = self.compact_if_changed(keyspace) {
                warn!(keyspace, error = %base::log::chain(&error), "failed to compact a full keyspace");
            }
        }
        self
    }

    fn compact_if_changed(&mut self, keyspace: u32) -> engine::Result<()> {
        let engine = &*self.engine;
        if self.compacted.get(&keyspace) != Some(&measure(engine, keyspace)?) {
            spans(keyspace).try_for_each(|(cf, start, end)| engine.compact_range(cf, &start, &end))?;
            self.compacted.insert(keyspace, measure(engine, keyspace)?);
        }
        Ok(())
    }
}

/// Deletes the data of a keyspace from this store, without Raft. Returns true if there was any. The raw journal is left
/// to GC, because a continuous backup may not have read it yet.
pub async fn destroy_keyspace(engine: &Arc<dyn Engine>, txn: &Txn, keyspace: u32) -> anyhow::Result<bool> {
    let (searched, compacted) = (engine.clone(), engine.clone());
    let find = move || {
        // A corrupt range is deleted too.
        let has_data = |(cf, start, end): &(Cf, Bytes, Bytes)| {
            let cursor = searched.snapshot().cursor(*cf, start, end);
            !matches!(cursor.and_then(|mut cursor| cursor.next()), Ok(None))
        };
        Ok(Vec::from_iter(spans(keyspace).filter(has_data)))
    };
    let occupied = blocking(find).await?;
    if occupied.is_empty() {
        return Ok(false);
    }
    // Feeds must learn of the deletion, or they would wait forever for the locks that it removes.
    for range in keyspace_ranges(keyspace) {
        txn.destroy_deleted_keyspace(&range.start, &range.end).await?;
    }
    let compact = move || {
        occupied
            .iter()
            .try_for_each(|(cf, start, end)| Ok(compacted.compact_range(*cf, start, end)?))
    };
    blocking(compact).await?;
    Ok(true)
}

/// Returns the engine's ranges that hold a keyspace.
fn spans(keyspace: u32) -> impl Iterator<Item = (Cf, Bytes, Bytes)> {
    let families = keyspace_ranges(keyspace).into_iter().zip([Cf::RAW, Cf::TXN]);
    families.flat_map(|(range, families)| {
        let [start, end] = [range.start, range.end].map(|bound| data_key(&encode_bytes(&bound)));
        families.map(|cf| (cf, start.clone(), end.clone()))
    })
}
