//! Runs the store of a process: its engine, Raft log, Raft threads, PD connection and listener.

mod adapters;
mod bootstrap;
mod disk;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ::txn::gc::SafePoint;
use anyhow::Context;
use base::{StoreId, WallTime};
use bytes::Bytes;
use engine::{Resources, kv};
use kv_server::adapters::feed::StoreReplicas;
use kv_server::adapters::flashback::StoreFlashbackHost;
use kv_server::adapters::write_limits::RaftWriteLimits;
use kv_server::disk::data_dir::free_bytes;
use kv_server::disk::disk_space;
use kv_server::pd_client::{PdEventHandler, PdLink, StorePd, deadline};
use kv_server::service::debug::DebugService;
use kv_server::service::forward;
use kv_server::service::unsafe_recovery::UnsafeRecoveryService;
use kv_server::service::{FeedService, Identity, ImportService, TikvService};
use kv_server::stats::load::{self, LoadStats, LoadTrackingKv};
use kv_server::store_client::leaders::LeaderStores;
use kv_server::store_client::lock_resolver::LockResolver;
use kv_server::tasks::drain;
use kv_server::tasks::heartbeat::StoreHeartbeat;
use kv_server::tasks::operators::{RunningStore, RunningStoreCell, on_pd_event};
use kv_server::tasks::resolved_ts::StoreResolvedTs;
use kv_server::tasks::split::Splitter;
use kv_server::tasks::stale_peers::StalePeers;
use kv_server::tasks::tenants::Enforcer;
use kv_server::transport::addresses;
use kv_server::transport::{Network, service};
use net::listen::{self, Listener};
use net::security::Security;
use proto::API_LABEL;
use proto::metapb::{Store, StoreLabel};
use raftstore::Transport;
use raftstore::shell::{Parts, RaftStore};
use storage::feed::{self, Feeds};
use storage::import::{self, Importer};
use storage::raw::expiry;
use storage::throttle::Throttle;
use storage::txn::deadlock::DeadlockService;
use storage::txn::gc::Source as _;
use storage::txn::{self, Txn};
use tls::Dialer;
use tokio::task::JoinHandle;
use tracing::{info, warn};

use self::adapters::{Cluster, PdReporter, hot_region_limits, split_hot_region, timestamps};
use self::disk::{Disk, record_api_version};
pub(super) use self::disk::{stored_cluster, upgrade};
use super::{STORE, advertised_address, blocking, exit_on_fatal_error, random_id};
use crate::config::{ApiVersion, Config};
use crate::failure::Failure;
use crate::status::metrics::StoreMetrics;
use crate::status::{Status, StoreReport, probes};

/// How the store reaches PD.
pub enum PdLocation {
    /// In this process.
    Local(pd::Handle),
    /// At one of these addresses.
    Remote(Vec<String>),
}

/// A running store.
pub struct StoreNode {
    pub id: StoreId,
    /// The `host:port` that clients and other stores connect to.
    pub address: String,
    running: RunningStore,
    network: Network,
    feeds: Arc<Feeds>,
    listener: Listener,
    heartbeat: StoreHeartbeat,
    space: Arc<disk_space::SpaceGuard>,
    heartbeats: JoinHandle<()>,
    /// Background tasks that are aborted when the store stops.
    tasks: Vec<JoinHandle<()>>,
    _metrics: StoreMetrics,
}

impl StoreNode {
    /// Starts the store from the data in `dir`, or as a new store of the cluster at `pd`, and serves on `port`.
    pub async fn start(
        config: &Config,
        security: &Security,
        dir: &Path,
        pd: PdLocation,
        port: std::net::TcpListener,
        status: &Arc<Status>,
    ) -> anyhow::Result<StoreNode> {
        let address = advertised_address(&config.server.advertise_addr, port.local_addr()?);
        kv_server::disk::private_dir::enforce(dir);
        log_sizes(config);
        let disk = Disk::open(config, dir, &status.encryption).await?;
        let started = RunningStoreCell::default();
        let splitter: Arc<OnceLock<Splitter>> = Arc::default();
        let pd_events = on_pd_event(started.clone(), splitter.clone());
        let pd = Arc::new(connect(pd, pd_events, dir, &disk, &security.dialer).await?);
        let link: Arc<dyn PdLink> = pd.clone();
        let splits = splitter.get_or_init(|| Splitter::new(link.clone(), started.clone())).clone();
        let id = disk.identify(&*link).await?;
        let meta = Store {
            id: id.0,
            address: address.clone(),
            peer_address: address.clone(),
            status_address: config.server.advertised_status_addr().to_owned(),
            version: config.server.tikv_version.clone(),
            git_hash: crate::COMMIT.to_owned(),
            start_timestamp: WallTime::now().seconds() as i64,
            labels: labels(config),
            deploy_path: std::env::current_exe().map_or_else(|_| String::new(), |path| path.display().to_string()),
            ..Store::default()
        };
        super::duplicate_store::check(&*link, &security.dialer, &meta, dir).await?;
        check_cluster_api(&*link, id, config.server.api_version).await?;
        record_api_version(&disk.dir, config.server.api_version)?;
        disk.maybe_bootstrap(config, &*link, &meta).await?;
        let is_upgrading = kv_server::adapters::feed::upgrade::check(&*link, disk.engine.clone()).await?;
        link.put_store(meta, deadline())
            .await
            .context("register the store with the placement driver")?;

        // Load the safe point before serving reads or receiving data, because a previous run may have garbage-collected up to it.
        let safe_point = SafePoint::default();
        safe_point.raise_each(&link.gc_safe_point(deadline()).await.context("get the GC safe point")?);

        let data = (disk.engine.clone(), config.server.api_version);
        let enforcer = Enforcer::start(id, link.clone(), security.tenants.clone(), data, dir).await?;

        let cluster = link.cluster();
        let network = Network::new(
            cluster,
            safe_point.clone(),
            &config.transport,
            addresses::resolve(link.clone()),
            disk.snapshots.clone(),
            security.dialer.clone(),
        );
        let transport: Arc<dyn Transport> = Arc::new(network.clone());
        let runtime = tokio::runtime::Handle::current();
        let loads: Arc<LoadStats> = Arc::default();
        let parts = Parts {
            store: id,
            cluster,
            config: config.raft.clone(),
            engine: disk.engine.clone(),
            log: disk.log.clone(),
            snapshots: disk.snapshots.clone(),
            staging: disk.staging.clone(),
            space: disk.guard.space(),
            transport: transport.clone(),
            reporter: Arc::new(PdReporter {
                link: link.clone(),
                splits: splits.clone(),
                stale: StalePeers::new(link.clone(), transport),
                loads: loads.clone(),
            }),
            answer: Box::new(move |answer| drop(runtime.spawn(async move { answer() }))),
            garbage: ::txn::gc::garbage_filter,
            seed: random_id(),
            fatal: Box::new(|error| exit_on_fatal_error(STORE, error)),
        };
        let raft = blocking(move || Ok(RaftStore::start(parts)?)).await?;

        let receiver_raft = raft.clone();
        let deliver: service::Deliver = Arc::new(move |messages| receiver_raft.on_messages(messages));
        let receiver_raft = raft.clone();
        let begin: service::BeginSnapshot = Arc::new(move |message| receiver_raft.receive_snapshot(message));
        let receiver = service::Receiver::new(cluster, id, safe_point.clone(), deliver, begin, &config.transport);
        let metrics = StoreMetrics::export(raft.clone(), safe_point.clone());
        let api = config.server.api_version;
        let cluster_view = Arc::new(Cluster {
            raft: raft.clone(),
            link: link.clone(),
            dialer: security.dialer.clone(),
        });
        let kv: Arc<dyn kv::Kv> = Arc::new(LoadTrackingKv::new(Arc::new(raft.clone()), loads.clone()));
        let stores = Arc::new(LeaderStores::new(raft.clone(), link.clone(), security.dialer.clone()));
        let txn = Arc::new(Txn::new(txn::Parts {
            kv: kv.clone(),
            engine: disk.engine.clone(),
            api,
            timestamps: timestamps(link.clone()),
            detectors: cluster_view.clone(),
            leaders: stores.clone(),
            scheduler: Default::default(),
            safe_point,
        }));
        let running = RunningStore {
            raft: raft.clone(),
            txn: txn.clone(),
        };
        assert!(started.set(running.clone()).is_ok(), "a store is started once");
        // Report all regions now, because any earlier request from PD was dropped while the store was starting.
        raft.report_all();
        let tikv =
            TikvService::new(kv.clone(), txn.clone(), Identity { cluster, store: id }, api).with_splits(Arc::new(splits.clone()));
        let tikv = tikv.with_read_pool(config.read_pool.clone());
        let resolved_ts = StoreResolvedTs::new(raft.clone(), txn.clone(), link.clone(), stores.clone());
        let tikv = tikv.with_resolved_ts(resolved_ts.clone());
        let tikv = tikv.with_flashback(StoreFlashbackHost {
            raft: raft.clone(),
            pd: pd.clone(),
            splits: Arc::new(splits.clone()),
            tls: security.client.clone(),
        });
        let resolver = Arc::new(LockResolver::new(pd, security.client.clone(), api));
        let tikv = tikv.with_tenants(security.tenants.clone(), enforcer.quotas(), resolver.clone());
        let raw = tikv.raw();
        let feeds = Feeds::new(feed::Parts {
            cluster,
            store: id,
            api,
            memory_bytes: feed_memory_bytes(),
            kv: Arc::new(raft.clone()),
            engine: disk.engine.clone(),
            tap: raft.tap().clone(),
            replicas: Arc::new(StoreReplicas {
                raft: raft.clone(),
                resolved_ts,
                resolver,
            }),
            raw: raw.clone(),
            txn: txn.clone(),
        });
        let feed_upgrade =
            is_upgrading.then(|| tokio::spawn(kv_server::adapters::feed::upgrade::wait(link.clone(), feeds.clone())));
        let feed_service = FeedService::new(feeds.clone(), link.clone(), Identity { cluster, store: id });
        Throttle::connect(&[&raw.throttle, &txn.throttle], RaftWriteLimits(raft.clone()));
        let importer = Arc::new(Importer::new(import::Parts {
            store: id,
            api,
            kv,
            engine: disk.engine.clone(),
            staging: disk.staging.clone(),
            replication: stores,
            raw: raw.clone(),
            txn: txn.clone(),
        }));
        let leader = raft.clone();
        let (measured, dir, capacity) = (raft.clone(), disk.dir.clone(), config.server.capacity);
        let backups = backup::store::BackupService::new(backup::store::Parts {
            config: config.backup.clone(),
            // Another advertised address implies a proxy in front of the listener.
            is_loopback: port.local_addr()?.ip().is_loopback()
                && net::addr::listen_addr(&address).is_ok_and(|addr| addr.ip().is_loopback()),
            cluster,
            api,
            kv: Arc::new(raft.clone()),
            txn: txn.clone(),
            importer: importer.clone(),
            led_regions: Box::new(move || leader.led_regions()),
            free_space: Box::new(move || Ok(disk_space::usage(&measured, &dir, capacity)?.free)),
            disk_reserve: config.server.disk_reserve,
            entry_max: config.raft.entry_max,
        });
        let imports = ImportService::new(importer, backups.clone(), Identity { cluster, store: id });
        let routes = tonic::service::Routes::new(tikv.replica_reads())
            .add_service(receiver.clone().into_service())
            .add_service(imports.server())
            .add_service(imports.peer_server())
            .add_service(feed_service.change_data_server())
            .add_service(feed_service.admin_server())
            .add_service(crate::diagnostics::server())
            .add_service(backups.server())
            .add_service(backups.br_server())
            .add_service(DeadlockService(txn.clone()).into_server())
            .add_service(UnsafeRecoveryService::new(raft.clone(), link.clone()).into_server())
            .add_service(DebugService::server(raft.engine().clone()))
            .add_service(status.grpc_health())
            .add_service(net::tenants::confirm_server(security.tenants.clone()))
            .into_axum_router()
            .merge(status.node_routes())
            .merge(disk.encrypted.register(&address, status))
            .route("/tikvpb.Tikv/{rpc}", forward::route(link.clone(), security.dialer.clone()))
            .fallback(listen::unknown_route);
        let (outgoing, incoming, mut changes) = (network.clone(), receiver.clone(), status.config());
        let rate_updater = tokio::spawn(async move {
            changes.mark_changed();
            while changes.changed().await.is_ok() {
                let config = changes.borrow_and_update();
                outgoing.set_snapshot_rate(config.transport.snapshot_rate);
                incoming.set_snapshot_rate(config.transport.snapshot_rate);
                backups.set_rate_limit(config.backup.rate_limit);
            }
        });
        let served = listen::Served {
            routes,
            tikv: Some(tikv.into_server()),
            extra_protocol: Some(receiver.into_protocol()),
            policy: config.access_policy(security),
        };
        let listener = listen::serve(port, served, config.server.connections_max, security.acceptor.clone());
        let listener = listener.context("serve the store")?;
        status.gateway.add_local(&address);
        let probe = tokio::spawn(probes::watch_store(status.readiness.clone(), link.clone()));
        status.agent.add_store(dashboard::LocalStore {
            raft: raft.clone(),
            txn: txn.clone(),
            loads: loads.clone(),
            feeds: feeds.clone(),
        });
        let source = cluster_view.clone();
        let led = move || source.regions().into_iter().map(|led| led.ctx).collect();
        let collector = tokio::spawn(txn::gc::run(txn.clone(), cluster_view));
        let sweeper = tokio::spawn(expiry::run(raw, led, config.server.expired_sweep.0));
        let current = status.config();
        let load_splitter = tokio::spawn(load::split_hot_regions(
            loads,
            move || hot_region_limits(&current.borrow()),
            split_hot_region(raft.clone(), splits),
        ));
        let heartbeat = StoreHeartbeat {
            link,
            raft: raft.clone(),
            dir: disk.dir.clone(),
            capacity: config.server.capacity,
            started: WallTime::now(),
        };
        let heartbeats = tokio::spawn(heartbeat.clone().run());
        let watcher = disk_space::Watcher {
            raft: raft.clone(),
            disk: disk.files.clone(),
            guard: disk.guard.clone(),
            reserve: config.server.disk_reserve,
            capacity: config.server.capacity,
        };
        let space_watcher = tokio::spawn(watcher.run());
        info!(store_id = id.0, %address, cluster_id = cluster.0, regions = raft.counts().0, "store started");
        let mut node = StoreNode {
            id,
            address,
            running,
            network,
            feeds: feeds.clone(),
            listener,
            heartbeat,
            space: disk.guard.clone(),
            heartbeats,
            tasks: vec![
                space_watcher,
                collector,
                sweeper,
                load_splitter,
                rate_updater,
                probe,
                tokio::spawn(feeds.run()),
                tokio::spawn(disk.encrypted.clone().maintain(status.clone())),
                tokio::spawn(imports.sweep()),
                tokio::spawn(enforcer.run(txn)),
            ],
            _metrics: metrics,
        };
        node.tasks.extend(feed_upgrade);
        node.register_status(status, config.server.api_version, disk.dir);
        status.part_ready(STORE);
        Ok(node)
    }

    fn register_status(&self, status: &Status, api_version: ApiVersion, dir: PathBuf) {
        let (raft, address) = (self.running.raft.clone(), self.address.clone());
        status.add_part(move |mut report| {
            report.cluster_id = raft.cluster_id().to_string();
            report.stores.push(store_report(&raft, &address, api_version, &dir));
            async move { report }
        });
    }

    /// Transfers the leadership of its regions to other stores before a shutdown.
    pub async fn transfer_leadership(&self) {
        // Stop the heartbeats first. Otherwise PD would see a store with few leaders and transfer them back.
        self.heartbeats.abort();
        self.heartbeat.send_final().await;
        drain::regions(&self.running).await;
    }

    /// Drains the requests in flight, and then makes all data durable.
    pub async fn stop(self, drain: Duration) -> anyhow::Result<()> {
        self.feeds.stop();
        self.listener.stop(drain).await;
        self.heartbeats.abort();
        self.tasks.iter().for_each(JoinHandle::abort);
        self.network.stop();
        let raft = self.running.raft;
        info!(leaders = raft.counts().1, "store is stopping");
        raft.begin_stop();
        self.space.close();
        blocking(move || Ok(raft.stop()?)).await.context("stop the store")
    }
}

/// Returns the limit on the unsent events of change feeds: 1/32 of the machine's memory, from 64 MiB to 512 MiB.
fn feed_memory_bytes() -> usize {
    (Resources::get().memory_bytes / 32).clamp(64 << 20, 512 << 20) as usize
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

/// Returns the configured `key=value` labels, plus Ferrite's internal labels.
fn labels(config: &Config) -> Vec<StoreLabel> {
    let label = |(key, value): (&str, &str)| StoreLabel {
        key: key.to_owned(),
        value: value.to_owned(),
    };
    let given = config.server.labels.iter().filter_map(|text| text.split_once('='));
    let own = [
        (API_LABEL, config.server.api_version.name()),
        (pd::upgrade::VERSION_LABEL, crate::VERSION),
    ];
    let labels = given.chain(own).map(label);
    labels
        .chain([
            pd::lease_label(config.raft.lease.0, config.raft.lease_max()),
            pd::upgrade::store_level_label(),
        ])
        .collect()
}

/// Rejects a store whose API version differs from the cluster's. It would misinterpret keys and values, and delete some of them
/// as expired.
async fn check_cluster_api(link: &dyn PdLink, own: StoreId, expected: ApiVersion) -> Result<(), Failure> {
    // If the first region has no leader, there is no store to compare with.
    let Ok(Some(leader)) = link.leader_of(Bytes::new(), deadline()).await else {
        return Ok(());
    };
    let Ok(other) = link.store(leader, deadline()).await else {
        return Ok(());
    };
    match other.labels.into_iter().find(|label| label.key == API_LABEL) {
        Some(label) if leader != own && label.value != expected.name() => Err(Failure::ClusterApiVersion {
            found: label.value,
            expected: expected.name(),
        }),
        _ => Ok(()),
    }
}

fn store_report(raft: &RaftStore, address: &str, api_version: ApiVersion, dir: &Path) -> StoreReport {
    let (regions, leaders) = raft.counts();
    StoreReport {
        id: raft.store_id().0,
        address: address.to_owned(),
        engine: raft.engine().name(),
        api_version,
        regions: regions as u64,
        leaders: leaders as u64,
        hibernating: raft.hibernating() as u64,
        disk_bytes: raft.engine().disk_bytes() + raft.raft_log().disk_bytes(),
        disk_free_bytes: free_bytes(dir).map_or(0, |free| free.0),
    }
}

/// Connects to PD. An existing store retries indefinitely. A new store gives up, because the address is probably mistyped.
async fn connect(
    pd: PdLocation,
    on_pd_event: PdEventHandler,
    dir: &Path,
    disk: &Disk,
    dialer: &Dialer,
) -> anyhow::Result<StorePd> {
    let endpoints = match pd {
        PdLocation::Local(handle) => return Ok(StorePd::local(handle, on_pd_event)),
        PdLocation::Remote(endpoints) => endpoints,
    };
    let cluster = disk::cluster_of(&*disk.engine)?;
    loop {
        match StorePd::connect_to(cluster, &endpoints, dialer, on_pd_event.clone(), deadline()).await {
            Ok(link) => return Ok(link),
            Err(kv_server::pd_client::Error::WrongCluster { expected, found }) => {
                let (dir, found, expected) = (dir.to_owned(), expected, found);
                return Err(Failure::WrongCluster { dir, found, expected }.into());
            }
            Err(error) if cluster.is_some() => {
                warn!(data_dir = %dir.display(), error = %base::log::chain(&error), "wait for the placement driver")
            }
            Err(error) => return Err(error.into()),
        }
    }
}
