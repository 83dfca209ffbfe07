//! Measures the space of keyspaces, destroys the data of deleted ones, and compacts full ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use base::codec::encode_bytes;
use bytes::Bytes;
use engine::keys::data_key;
use engine::{Cf, Engine};
use net::tenants::{Registry, keyspace_ranges};
use proto::keyspacepb::KeyspaceState;
use tracing::{info, warn};

use super::{INTERVAL, Quotas};

/// How often deleted keyspaces are checked again. A Raft snapshot or a replayed log can bring some of their data back.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after compacting full keyspaces is this multiple of its duration, and at least [`PAUSE_MIN`].
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_secs(5);

struct Reclaimer {
    engine: Arc<dyn Engine>,
    /// The policy version and the time of the last check of the deleted keyspaces.
    checked: Option<(u64, MonoTime)>,
    /// The space of each full keyspace after its last compaction.
    compacted: BTreeMap<u32, u64>,
    compact_at: MonoTime,
}

/// Estimates the bytes of a keyspace in all replicas of this store.
pub fn measure(engine: &dyn Engine, keyspace: u32) -> engine::Result<u64> {
    spans(keyspace)
        .map(|(cf, start, end)| engine.approximate_size(cf, &start, &end))
        .sum()
}

/// Runs until aborted.
pub async fn reclaim(engine: Arc<dyn Engine>, registry: Registry, quotas: Arc<Quotas>) {
    let mut reclaimer = Reclaimer {
        engine,
        checked: None,
        compacted: BTreeMap::new(),
        compact_at: MonoTime::default(),
    };
    loop {
        tokio::time::sleep(INTERVAL).await;
        if !registry.limits_keyspaces() {
            continue;
        }
        let (rules, full) = (registry.rules(), quotas.full_keyspaces());
        let round = move || {
            let policy = rules.policy();
            let deleted = policy
                .keyspaces
                .iter()
                .filter(|keyspace| keyspace.state() == KeyspaceState::Tombstone);
            reclaimer.maybe_destroy(policy.version, deleted.map(|keyspace| keyspace.id));
            reclaimer.maybe_compact(&full);
            reclaimer
        };
        // An error means that the runtime is shutting down.
        let Ok(returned) = tokio::task::spawn_blocking(round).await else {
            return;
        };
        reclaimer = returned;
    }
}

impl Reclaimer {
    fn maybe_destroy(&mut self, version: u64, deleted: impl Iterator<Item = u32>) {
        let now = MonoTime::now();
        if self
            .checked
            .is_some_and(|(checked, at)| checked == version && now.since(at) < RECHECK_INTERVAL)
        {
            return;
        }
        self.checked = Some((version, now));
        for keyspace in deleted {
            match destroy(&*self.engine, keyspace) {
                Ok(true) => info!(keyspace, "destroyed the data of a deleted keyspace"),
                Ok(false) => {}
                Err(error) => {
                    warn!(keyspace, error = %base::log::chain(&error), "failed to destroy a deleted keyspace; will retry")
                }
            }
        }
    }

    /// Deleted keys take space until a compaction, and a full keyspace writes too little to cause one.
    fn maybe_compact(&mut self, full: &[u32]) {
        self.compacted.retain(|keyspace, _| full.contains(keyspace));
        let started = MonoTime::now();
        if full.is_empty() || started < self.compact_at {
            return;
        }
        for &keyspace in full {
            if let Err(error) = self.compact_if_changed(keyspace) {
                warn!(keyspace, error = %base::log::chain(&error), "failed to compact a full keyspace");
            }
        }
        let now = MonoTime::now();
        self.compact_at = now + PAUSE_MIN.max(now.since(started) * PAUSE_FACTOR);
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

/// Deletes the data of a keyspace from this store, without Raft. Returns true if there was any.
fn destroy(engine: &dyn Engine, keyspace: u32) -> engine::Result<bool> {
    let mut had_data = false;
    for (cf, start, end) in spans(keyspace) {
        // A corrupt range is deleted too.
        let first = engine
            .snapshot()
            .cursor(cf, &start, &end)
            .and_then(|mut cursor| cursor.next());
        if !matches!(first, Ok(None)) {
            had_data = true;
            engine.delete_range(cf, &start, &end)?;
            engine.compact_range(cf, &start, &end)?;
        }
    }
    if had_data {
        engine.sync()?;
    }
    Ok(had_data)
}

/// Returns the engine's ranges that hold a keyspace.
fn spans(keyspace: u32) -> impl Iterator<Item = (Cf, Bytes, Bytes)> {
    let families = keyspace_ranges(keyspace).into_iter().zip([Cf::RAW, Cf::TXN]);
    families.flat_map(|(range, families)| {
        let [start, end] = [range.start, range.end].map(|bound| data_key(&encode_bytes(&bound)));
        families.map(|cf| (cf, start.clone(), end.clone()))
    })
}
