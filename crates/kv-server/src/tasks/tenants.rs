//! Keeps a store's grants, keyspace states and quotas current, and reports to PD what each keyspace uses (RFC 18).
//!
//! A store loads the policy before it serves, and keeps the last one while PD is unreachable. `service::guard` enforces it.

mod logs;
mod meter;
mod regions;
mod space;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use base::{MonoTime, StoreId};
use engine::Engine;
use net::tenants::Registry;
use proto::ferrite_tenant::{Enforcement, RegionSpace, SyncRequest, Usage};
use raftstore::shell::RaftStore;
use storage::ApiVersion;
use storage::txn::Txn;
use tracing::{debug, warn};

use self::logs::LogEraser;
pub use self::meter::Quotas;
pub(crate) use self::meter::{Lane, Meter, Meters};
use self::regions::RegionQueue;
use crate::pd_client::{self, PdLink, deadline};

/// The interval between reports to PD, which is also how long a change takes to arrive.
const INTERVAL: Duration = Duration::from_secs(1);
/// The number of keyspaces with a quota that are measured per interval, in turn.
const MEASURED_MAX: usize = 16;
/// An empty file that exists while the store enforces grants.
const MARKER: &str = "grants-enforced";

/// A store's side of the policy.
pub struct Enforcer {
    store: StoreId,
    link: Arc<dyn PdLink>,
    registry: Registry,
    quotas: Arc<Quotas>,
    /// Absent unless the store has keyspaces. On API V1, their keys are ordinary keys.
    engine: Option<Arc<dyn Engine>>,
    dir: PathBuf,
    has_marker: bool,
    /// The latest measurement of each keyspace.
    space: BTreeMap<u32, u64>,
    regions: RegionQueue,
    /// The keyspaces that PD has asked to measure.
    requested: Vec<u32>,
    /// The first id of the next turn of keyspaces with a quota.
    next_measured: u32,
    reported_at: MonoTime,
}

/// Makes `registry` enforce grants if the store in `dir` did when it last ran.
pub fn recall(dir: &Path, registry: &Registry) {
    if dir.join(MARKER).exists() {
        registry.assume_enforced();
    }
}

/// Fails if the cluster enforces grants and this node cannot.
pub fn check_can_enforce(registry: &Registry) -> anyhow::Result<()> {
    match registry.obstacle() {
        Some(obstacle) if registry.is_enforced() => {
            bail!("the cluster enforces grants, but {obstacle}: correct the section [security], see docs/operate/tenants.md")
        }
        _ => Ok(()),
    }
}

impl Enforcer {
    /// Loads the policy from PD. Call it before the store serves requests.
    pub async fn start(
        store: StoreId,
        link: Arc<dyn PdLink>,
        registry: Registry,
        (engine, api): (Arc<dyn Engine>, ApiVersion),
        dir: &Path,
    ) -> anyhow::Result<Enforcer> {
        recall(dir, &registry);
        let mut enforcer = Enforcer {
            store,
            link,
            registry,
            quotas: Arc::default(),
            engine: (api == ApiVersion::V2).then_some(engine),
            dir: dir.to_owned(),
            has_marker: dir.join(MARKER).exists(),
            space: BTreeMap::new(),
            regions: RegionQueue::default(),
            requested: Vec::new(),
            next_measured: 0,
            reported_at: MonoTime::now(),
        };
        enforcer.sync(None).await.context("get the grants from PD")?;
        check_can_enforce(&enforcer.registry)?;
        Ok(enforcer)
    }

    pub fn quotas(&self) -> Arc<Quotas> {
        self.quotas.clone()
    }

    /// Runs until aborted.
    pub async fn run(mut self, txn: Arc<Txn>, raft: RaftStore) {
        let reclaimer = self.engine.clone().map(|engine| {
            let eraser = LogEraser::open(raft.clone(), &self.dir);
            space::reclaim(engine, txn, eraser, self.registry.clone(), self.quotas())
        });
        let syncs = async {
            loop {
                tokio::time::sleep(INTERVAL).await;
                if let Err(error) = self.sync(Some(&raft)).await {
                    // The store's heartbeats already warn about an unreachable PD.
                    debug!(error = %base::log::chain(&error), "get the grants from PD");
                }
            }
        };
        futures::future::join(syncs, futures::future::OptionFuture::from(reclaimer)).await;
    }

    /// `raft` is absent while the store starts.
    async fn sync(&mut self, raft: Option<&RaftStore>) -> Result<(), pd_client::Error> {
        let known = self.registry.rules();
        let request = SyncRequest {
            cluster_id: self.link.cluster().0,
            store_id: self.store.0,
            version: known.policy().version,
            was_enforced: known.is_enforced(),
            usage: self.usage().await,
            regions: self.measure_regions(raft).await,
            ..SyncRequest::default()
        };
        let response = self.link.sync_tenants(request, deadline()).await?;
        let policy = response.policy.as_ref().unwrap_or(known.policy());
        // The marker and the quotas come first, because installing a policy confirms it.
        let is_enforced = match policy.enforcement() {
            Enforcement::Unset => known.is_enforced(),
            set => set == Enforcement::On,
        };
        self.update_marker(is_enforced).await;
        self.quotas.update(policy, &response.allowances);
        self.registry.install(policy);
        self.requested = response.measure;
        Ok(())
    }

    async fn usage(&mut self) -> Vec<Usage> {
        let Some(engine) = self.engine.clone() else {
            return Vec::new();
        };
        let mut due: BTreeSet<u32> = std::mem::take(&mut self.requested).into_iter().collect();
        due.extend(self.take_turn());
        due.iter().for_each(|keyspace| self.regions.push(*keyspace));
        if !due.is_empty() {
            let keyspaces = due.clone();
            let measure = move || {
                keyspaces
                    .into_iter()
                    .filter_map(|id| Some((id, space::measure(&*engine, id).ok()?)))
                    .collect()
            };
            let measured: Vec<(u32, u64)> = tokio::task::spawn_blocking(measure).await.unwrap_or_default();
            self.space.extend(measured);
        }
        let now = MonoTime::now();
        let seconds = now
            .since(std::mem::replace(&mut self.reported_at, now))
            .max(INTERVAL)
            .as_secs_f64();
        let counts = self.quotas.take_counts();
        due.extend(counts.keys());
        let usage = |keyspace| {
            let (requests, throttled) = counts.get(&keyspace).copied().unwrap_or_default();
            // A report replaces the previous one, so it must not guess the space.
            Some(Usage {
                keyspace,
                space_bytes: *self.space.get(&keyspace)?,
                requests_per_second: requests as f64 / seconds,
                throttled_per_second: throttled as f64 / seconds,
            })
        };
        let usage = due.iter().copied().filter_map(usage).collect();
        self.requested
            .extend(due.into_iter().filter(|id| !self.space.contains_key(id)));
        usage
    }

    async fn measure_regions(&mut self, raft: Option<&RaftStore>) -> Vec<RegionSpace> {
        let (Some(engine), Some(raft), false) = (self.engine.clone(), raft, self.regions.is_empty()) else {
            return Vec::new();
        };
        let parts = self.regions.take(raft.led_regions()).into_iter();
        let measure = move || Vec::from_iter(parts.filter_map(|part| space::measure_part(&*engine, part).ok()));
        tokio::task::spawn_blocking(measure).await.unwrap_or_default()
    }

    /// Returns the next keyspaces that have a quota.
    fn take_turn(&mut self) -> Vec<u32> {
        let rules = self.registry.rules();
        let limited = rules.policy().keyspaces.iter().filter(|keyspace| keyspace.quota.is_some());
        let mut rest = limited.map(|keyspace| keyspace.id).filter(|id| *id >= self.next_measured);
        let turn = rest.by_ref().take(MEASURED_MAX).collect();
        self.next_measured = rest.next().unwrap_or(0);
        turn
    }

    /// After a failure, the next call tries again.
    async fn update_marker(&mut self, is_enforced: bool) {
        let dir = self.dir.clone();
        if is_enforced == self.has_marker {
            return;
        }
        match tokio::task::spawn_blocking(move || set_marker(&dir, is_enforced)).await {
            Ok(Ok(())) => self.has_marker = is_enforced,
            Ok(Err(error)) => warn!(%error, file = MARKER, "failed to record whether grants are enforced"),
            // The runtime is shutting down.
            Err(_) => {}
        }
    }
}

fn set_marker(dir: &Path, exists: bool) -> io::Result<()> {
    let path = dir.join(MARKER);
    if exists {
        File::create(path)?.sync_all()?;
    } else if path.exists() {
        fs::remove_file(path)?;
    }
    File::open(dir)?.sync_all()
}
