//! Runs the store of a process. [`StoreNode::start`] lists its parts, and each part is built in a module of its own.

mod adapters;
mod admission;
mod backups;
mod bootstrap;
mod connection;
mod copy;
mod disk;
mod duplicate;
mod feeds;
mod level;
mod prepared;
mod registration;
mod replication;
mod requests;
mod rollback;
mod services;
mod tasks;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use base::{ClusterId, StoreId};
use engine::Resources;
use kv_server::disk::data_dir::free_bytes;
use kv_server::disk::disk_space::SpaceGuard;
use kv_server::disk::fingerprint::Fingerprint;
use kv_server::disk::migrate;
use kv_server::service::Identity;
use kv_server::tasks::clock::ClockFollower;
use kv_server::tasks::operators::RunningStore;
use kv_server::tasks::tenants::Enforcer;
use kv_server::tasks::{breaks, drain};
use kv_server::transport::Network;
use net::listen::Listener;
use net::security::Security;
use raftstore::shell::RaftStore;
use storage::feed::Feeds;
use tracing::info;

pub(super) use self::admission::{ClusterView, check as check_admission};
use self::backups::Backups;
use self::connection::PdConnection;
pub use self::connection::PdLocation;
use self::disk::Disk;
pub(super) use self::disk::check_api_version;
use self::level::LevelFollower;
pub use self::prepared::PreparedStore;
pub(super) use self::prepared::stored_cluster;
use self::registration::Registration;
use self::replication::Replication;
use self::requests::Requests;
use self::tasks::Tasks;
use super::{STORE, blocking};
use crate::config::{ApiVersion, Config};
use crate::status::metrics::StoreMetrics;
use crate::status::{Status, StoreReport};

/// A running store.
pub struct StoreNode {
    pub id: StoreId,
    /// The `host:port` that clients and other stores connect to.
    pub address: String,
    pub cluster: ClusterId,
    /// Its services, for an entry port of the same process.
    pub local: entry::LocalStore,
    running: RunningStore,
    network: Network,
    feeds: Arc<Feeds>,
    listener: Listener,
    space: Arc<SpaceGuard>,
    fingerprint: Fingerprint,
    tasks: Tasks,
    _metrics: StoreMetrics,
}

/// What every part of a store is built on.
struct Base<'a> {
    config: &'a Config,
    security: &'a Security,
    status: &'a Arc<Status>,
    address: String,
    disk: Disk,
    pd: PdConnection,
    registration: Registration,
    fingerprint: Fingerprint,
    level: LevelFollower,
    clock: Arc<ClockFollower>,
}

impl StoreNode {
    /// Starts the store from its data, or as a new store of the cluster at `pd`. If the cluster does not admit the store, its
    /// directory stays as it was.
    pub async fn start(
        config: &Config,
        security: &Security,
        mut prepared: PreparedStore,
        pd: PdLocation,
        status: &Arc<Status>,
    ) -> anyhow::Result<StoreNode> {
        log_sizes(config);
        let pd = PdConnection::open(pd, &prepared, &security.dialer).await?;
        let view = ClusterView::ask(&*pd.link, &prepared).await?;
        admission::check(config, security, &prepared, &view).await?;

        let disk = Disk::open(config, &prepared.dir, prepared.staged.take(), &status.encryption).await?;
        let registration = Registration::new(config, &prepared, &view, &disk, &*pd.link, security).await?;
        breaks::date_offline_breaks(&*pd.link, disk.engine.clone()).await?;
        let engine = disk.engine.clone();
        let knows_safe_point = blocking(move || migrate::knows_safe_point(&*engine)).await?;
        let safe_point = registration.safe_point.clone();
        let clock = ClockFollower::start(pd.link.clone(), disk.engine.clone(), safe_point.clone(), knows_safe_point).await?;
        // The migrations above depend on the level that the store had recorded before, so they must be durable first.
        let level = LevelFollower::start(pd.link.clone(), disk.engine.clone(), disk.log_files.clone()).await?;
        let base = Base {
            config,
            security,
            status,
            fingerprint: Fingerprint::of(&prepared.dir),
            address: prepared.address,
            disk,
            pd,
            registration,
            level,
            clock,
        };
        let enforcer = base.load_grants().await?;
        let replication = Replication::start(&base).await?;
        let metrics = StoreMetrics::export(replication.raft.clone(), safe_point, base.clock.shared());
        let requests = Requests::start(&base, &replication);
        let running = base.pd.attach(&replication.raft, &requests.txn);
        let feeds = feeds::new(&base, &replication, &requests);
        base.clock.attach(&feeds);
        let backups = Backups::new(&base, &replication, &requests, &feeds, prepared.port.local_addr()?);
        let (listener, local) = services::serve(&base, &replication, &requests, &enforcer, &feeds, &backups, prepared.port)?;
        let tasks = Tasks::spawn(&base, &replication, &requests, enforcer, &feeds, backups);
        base.report_started(&replication, &requests, &feeds);
        Ok(StoreNode {
            id: base.registration.id,
            cluster: base.pd.link.cluster(),
            address: base.address,
            local,
            running,
            network: replication.network,
            feeds,
            listener,
            space: base.disk.guard,
            fingerprint: base.fingerprint,
            tasks,
            _metrics: metrics,
        })
    }

    /// Transfers the leadership of its regions to other stores before a shutdown.
    pub async fn transfer_leadership(&self) {
        self.tasks.end_heartbeats().await;
        drain::regions(&self.running).await;
    }

    /// Drains the requests in flight, and then makes all data durable.
    pub async fn stop(self, drain: Duration) -> anyhow::Result<()> {
        self.feeds.stop();
        drop(self.local);
        self.listener.stop(drain).await;
        self.tasks.abort();
        self.network.stop();
        let raft = self.running.raft;
        info!(leaders = raft.counts().1, "store is stopping");
        raft.begin_stop();
        self.space.close();
        blocking(move || Ok(raft.stop()?)).await.context("stop the store")?;
        self.fingerprint.renew_unblocked().await;
        Ok(())
    }
}

impl Base<'_> {
    fn identity(&self) -> Identity {
        Identity {
            cluster: self.pd.link.cluster(),
            store: self.registration.id,
        }
    }

    async fn load_grants(&self) -> anyhow::Result<Enforcer> {
        let (link, tenants) = (self.pd.link.clone(), self.security.tenants.clone());
        let data = (self.disk.engine.clone(), self.config.server.api_version);
        Enforcer::start(self.registration.id, link, tenants, data, &self.disk.dir).await
    }

    /// Adds the store to the dashboard and to `/status`, and marks it as ready.
    fn report_started(&self, replication: &Replication, requests: &Requests, feeds: &Arc<Feeds>) {
        let (raft, address, status) = (replication.raft.clone(), self.address.clone(), self.status);
        status.gateway.add_local(&address);
        status.agent.add_store(dashboard::LocalStore {
            address: address.clone(),
            raft: raft.clone(),
            txn: requests.txn.clone(),
            loads: replication.loads.clone(),
            feeds: feeds.clone(),
        });
        let Identity { cluster, store } = self.identity();
        info!(store_id = store.0, %address, cluster_id = cluster.0, regions = raft.counts().0, "store started");
        let (api_version, dir) = (self.config.server.api_version, self.disk.dir.clone());
        status.add_part(move |mut report| {
            report.cluster_id = raft.cluster_id().to_string();
            report.stores.push(store_report(&raft, &address, api_version, &dir));
            async move { report }
        });
        status.part_ready(STORE);
    }
}

fn log_sizes(config: &Config) {
    let Resources { cores, memory_bytes } = Resources::get();
    info!(
        cores,
        memory_mib = memory_bytes >> 20,
        cache_size = %config.engine.cache_size,
        memtable_size = %config.engine.memtable_size,
        disk_reserve = %config.server.disk_reserve,
        raft_threads = config.raft.raft_threads,
        apply_threads = config.raft.apply_threads,
        "sized the store"
    );
}

fn store_report(raft: &RaftStore, address: &str, api_version: ApiVersion, dir: &Path) -> StoreReport {
    let (regions, leaders) = raft.counts();
    StoreReport {
        id: raft.store_id().0,
        address: address.to_owned(),
        api_version,
        regions: regions as u64,
        leaders: leaders as u64,
        hibernating: raft.hibernating() as u64,
        disk_bytes: raft.engine().disk_bytes() + raft.raft_log().disk_bytes(),
        disk_free_bytes: free_bytes(dir).map_or(0, |free| free.0),
    }
}
