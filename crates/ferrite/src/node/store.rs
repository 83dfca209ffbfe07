//! The store of a process: engine, raft log, raft threads, its link to the placement driver, its listener.
//!
//! Who the store is, is written before anything else; the first regions of a cluster before the placement driver hears of them.
//! A file `bootstrapping` stands while it is open whether the cluster took them: a crash in between is settled at the next start.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ::txn::gc::{Led, SafePoint, SafePoints};
use anyhow::Context;
use base::{ClusterId, RegionId, StoreId, WallTime, codec};
use bytes::Bytes;
use engine::staging::DirStaging;
use engine::{Batch, Cf, Engine, keys, kv};
use futures::FutureExt;
use futures::future::BoxFuture;
use kv_server::data_dir::{self, free_bytes};
use kv_server::debug::DebugService;
use kv_server::heartbeat::Heart;
use kv_server::leaders::LeaderStores;
use kv_server::load::{self, Counted, Loads};
use kv_server::operators::{Running, Started, on_news};
use kv_server::pd_client::{self, OnNews, PdLink, StorePd, deadline};
use kv_server::resolved_ts::ResolvedTs;
use kv_server::service::{Identity, ImportService, TikvService};
use kv_server::split::Splitter;
use kv_server::stale_peers::StalePeers;
use kv_server::transport::{Network, service};
use kv_server::unsafe_recovery::RescueService;
use kv_server::{addresses, disk_space, drain, forward};
use net::listen::{self, Listener};
use net::security::Security;
use pd::{Flow, RegionInfo};
use pd_server::service::CLUSTER_VERSION;
use prost::Message;
use proto::API_LABEL;
use proto::ferrite_raft::RegionState;
use proto::metapb::{Peer, Region, RegionEpoch, Store, StoreLabel};
use raftstore::log::{EngineLog, RaftLog};
use raftstore::peer::{Report, SplitWanted};
use raftstore::shell::{Parts, RaftStore, Reporter};
use raftstore::snapshot::FileSnapshots;
use raftstore::{RaftMessage, Transport, store};
use storage::import::{self, Importer};
use storage::raw::expiry;
use storage::txn::deadlock::{DeadlockService, Detectors};
use storage::txn::gc::Source as _;
use storage::txn::{self, Txn};
use tls::Dialer;
use tokio::task::JoinHandle;
use tracing::{info, warn};

use super::{STORE, blocking, end_process, random_id, with_address};
use crate::config::{ApiVersion, Config};
use crate::failure::Failure;
use crate::status::{Status, StoreReport};

/// Stands while it is open whether the cluster took this store's first regions.
const BOOTSTRAPPING: &str = "bootstrapping";
/// Holds the name of the API version that the data lies in.
const API_VERSION: &str = "api-version";

/// Where the placement driver is.
pub enum PdAt {
    /// In this process.
    Here(pd::Handle),
    /// At one of these addresses.
    There(Vec<String>),
}

/// A running store.
pub struct StoreNode {
    pub id: StoreId,
    /// Where clients and other stores dial it, `host:port`.
    pub address: String,
    running: Running,
    network: Network,
    listener: Listener,
    heart: Heart,
    heartbeats: JoinHandle<()>,
    /// Background tasks that are aborted when the store stops.
    tasks: Vec<JoinHandle<()>>,
}

impl StoreNode {
    /// Starts on the data in `dir`, or as a new store of the cluster at `pd`, and serves on `port`.
    pub async fn start(
        config: &Config,
        security: &Security,
        dir: &Path,
        pd: PdAt,
        port: std::net::TcpListener,
        status: &Status,
    ) -> anyhow::Result<StoreNode> {
        let address = with_address(&config.server.advertise_addr, port.local_addr()?);
        let disk = Disk::open(config, dir).await?;
        let started = Started::default();
        let splitter: Arc<OnceLock<Splitter>> = Arc::default();
        let news = on_news(started.clone(), splitter.clone());
        let link: Arc<dyn PdLink> = Arc::new(connect(pd, news, dir, &disk, &security.dialer).await?);
        let splits = splitter.get_or_init(|| Splitter::new(link.clone(), started.clone())).clone();
        let id = disk.identify(&*link).await?;
        let meta = Store {
            id: id.0,
            address: address.clone(),
            peer_address: address.clone(),
            status_address: config.server.advertised_status_addr().to_owned(),
            version: CLUSTER_VERSION.to_owned(),
            git_hash: crate::COMMIT.to_owned(),
            start_timestamp: WallTime::now().seconds() as i64,
            labels: labels(config),
            deploy_path: std::env::current_exe().map_or_else(|_| String::new(), |path| path.display().to_string()),
            ..Store::default()
        };
        super::copy_guard::check(&*link, &security.dialer, &meta, dir).await?;
        check_cluster_api(&*link, id, config.server.api_version).await?;
        note_api_version(&disk.dir, config.server.api_version)?;
        disk.maybe_bootstrap(config, &*link, &meta).await?;
        link.put_store(meta, deadline())
            .await
            .context("register the store with the placement driver")?;

        // Before anybody reads, or is sent data: an earlier life may have collected up to there.
        let safe_point = SafePoint::default();
        safe_point.raise_each(&link.gc_safe_point(deadline()).await.context("get the GC safe point")?);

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
        let loads: Arc<Loads> = Arc::default();
        let parts = Parts {
            store: id,
            cluster,
            config: config.raft.clone(),
            engine: disk.engine.clone(),
            log: disk.log.clone(),
            snapshots: disk.snapshots.clone(),
            staging: disk.staging.clone(),
            transport: transport.clone(),
            reporter: Arc::new(ToPd {
                link: link.clone(),
                splits: splits.clone(),
                stale: StalePeers::new(link.clone(), transport),
                loads: loads.clone(),
            }),
            answer: Box::new(move |answer| drop(runtime.spawn(async move { answer() }))),
            garbage: ::txn::gc::garbage,
            seed: random_id(),
            fatal: Box::new(|error| end_process(STORE, error)),
        };
        let raft = blocking(move || Ok(RaftStore::start(parts)?)).await?;

        let into = raft.clone();
        let deliver: service::Deliver = Arc::new(move |messages| into.on_messages(messages));
        let into = raft.clone();
        let begin: service::Begin = Arc::new(move |message| into.receive_snapshot(message));
        let receiver = service::Receiver::new(cluster, id, safe_point.clone(), deliver, begin, &config.transport);
        let (_, health) = tonic_health::server::health_reporter();
        let api = config.server.api_version;
        let asks = Arc::new(Cluster {
            raft: raft.clone(),
            link: link.clone(),
            dialer: security.dialer.clone(),
        });
        let kv: Arc<dyn kv::Kv> = Arc::new(Counted::new(Arc::new(raft.clone()), loads.clone()));
        let stores = Arc::new(LeaderStores::new(raft.clone(), link.clone(), security.dialer.clone()));
        let txn = Arc::new(Txn::new(txn::Parts {
            kv: kv.clone(),
            engine: disk.engine.clone(),
            api,
            timestamps: timestamps(link.clone()),
            detectors: asks.clone(),
            leaders: stores.clone(),
            scheduler: Default::default(),
            safe_point,
        }));
        let running = Running {
            raft: raft.clone(),
            txn: txn.clone(),
        };
        assert!(started.set(running.clone()).is_ok(), "a store is started once");
        // What the placement driver wanted to know before could reach nobody.
        raft.report_all();
        let tikv =
            TikvService::new(kv.clone(), txn.clone(), Identity { cluster, store: id }, api).with_splits(Arc::new(splits.clone()));
        let tikv = tikv.with_read_pool(config.read_pool.clone());
        let tikv = tikv.with_resolved_ts(ResolvedTs::new(raft.clone(), txn.clone(), link.clone(), stores.clone()));
        let raw = tikv.raw();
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
        });
        let imports = ImportService::new(importer, backups.clone(), Identity { cluster, store: id });
        let routes = tonic::service::Routes::new(tikv.replica_reads())
            .add_service(receiver.clone().into_service())
            .add_service(imports.server())
            .add_service(imports.peer_server())
            .add_service(crate::diagnostics::server())
            .add_service(backups.server())
            .add_service(backups.br_server())
            .add_service(DeadlockService(txn.clone()).into_server())
            .add_service(RescueService::new(raft.clone(), link.clone()).into_server())
            .add_service(DebugService::server(raft.engine().clone()))
            .add_service(health)
            .into_axum_router()
            .merge(status.node_routes())
            .route("/tikvpb.Tikv/{rpc}", forward::route(link.clone(), security.dialer.clone()))
            .fallback(listen::unknown_route);
        let served = listen::Served {
            routes,
            tikv: Some(tikv.into_server()),
            beside: Some(receiver.into_protocol()),
            policy: config.access_policy(),
        };
        let listener = listen::serve(port, served, config.server.connections_max, security.acceptor.clone());
        let listener = listener.context("serve the store")?;
        status.agent.add_store(dashboard::LocalStore {
            raft: raft.clone(),
            txn: txn.clone(),
            loads: loads.clone(),
        });
        let source = asks.clone();
        let led = move || source.regions().into_iter().map(|led| led.ctx).collect();
        let collector = tokio::spawn(txn::gc::run(txn, asks));
        let sweeper = tokio::spawn(expiry::run(raw, led, config.server.expired_sweep.0));
        let divider = tokio::spawn(load::watch(loads, busy_limits(config), divide_busy(raft.clone(), splits)));
        let heart = Heart {
            link,
            raft: raft.clone(),
            dir: disk.dir.clone(),
            capacity: config.server.capacity,
            started: WallTime::now(),
        };
        let heartbeats = tokio::spawn(heart.clone().run());
        let room = tokio::spawn(disk_space::watch(
            raft.clone(),
            disk.dir.clone(),
            config.server.disk_reserve,
            config.server.capacity,
        ));
        info!(store_id = id.0, %address, cluster_id = cluster.0, regions = raft.counts().0, "store started");
        let node = StoreNode {
            id,
            address,
            running,
            network,
            listener,
            heart,
            heartbeats,
            tasks: vec![room, collector, sweeper, divider, tokio::spawn(imports.sweep())],
        };
        node.tell(status, config.server.api_version, disk.dir);
        status.part_ready(STORE);
        Ok(node)
    }

    fn tell(&self, status: &Status, api_version: ApiVersion, dir: PathBuf) {
        let (raft, address) = (self.running.raft.clone(), self.address.clone());
        status.add_part(move |mut report| {
            report.cluster_id = raft.cluster_id().to_string();
            report.stores.push(store_report(&raft, &address, api_version, &dir));
            async move { report }
        });
    }

    /// Hands the regions that it leads to other stores, ahead of a stop.
    pub async fn hand_over(&self) {
        // To the placement driver it would seem to be the store that leads least, and be given them back.
        self.heartbeats.abort();
        self.heart.last().await;
        drain::regions(&self.running).await;
    }

    /// Lets running requests end, then makes everything durable.
    pub async fn stop(self, drain: Duration) -> anyhow::Result<()> {
        self.listener.stop(drain).await;
        self.heartbeats.abort();
        self.tasks.iter().for_each(JoinHandle::abort);
        self.network.stop();
        let raft = self.running.raft;
        info!(leaders = raft.counts().1, "store is stopping");
        blocking(move || Ok(raft.stop()?)).await.context("stop the store")
    }
}

/// Labels as the configuration has them, `key=value`, and those of our own.
fn labels(config: &Config) -> Vec<StoreLabel> {
    let label = |(key, value): (&str, &str)| StoreLabel {
        key: key.to_owned(),
        value: value.to_owned(),
    };
    let given = config.server.labels.iter().filter_map(|text| text.split_once('='));
    let labels = given.chain([(API_LABEL, config.server.api_version.name())]).map(label);
    labels
        .chain([pd::lease_label(config.raft.lease.0, config.raft.lease_max())])
        .collect()
}

/// A store of another API version than the cluster's would take keys and values for what they are not, and sweep away some of them.
async fn check_cluster_api(link: &dyn PdLink, own: StoreId, wanted: ApiVersion) -> Result<(), Failure> {
    // While nobody leads there is nobody to compare with.
    let Ok(Some(leader)) = link.leader_of(Bytes::new(), deadline()).await else {
        return Ok(());
    };
    let Ok(other) = link.store(leader, deadline()).await else {
        return Ok(());
    };
    match other.labels.into_iter().find(|label| label.key == API_LABEL) {
        Some(label) if leader != own && label.value != wanted.name() => Err(Failure::ClusterApiVersion {
            found: label.value,
            wanted: wanted.name(),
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

/// What a store keeps on disk.
struct Disk {
    dir: PathBuf,
    engine: Arc<dyn Engine>,
    log: Arc<dyn RaftLog>,
    snapshots: Arc<FileSnapshots>,
    staging: Arc<DirStaging>,
}

impl Disk {
    async fn open(config: &Config, dir: &Path) -> anyhow::Result<Disk> {
        let (dir, config) = (dir.to_owned(), config.clone());
        blocking(move || {
            std::fs::create_dir_all(&dir).map_err(|source| {
                Failure::DataDir(data_dir::Error::Dir {
                    act: "create directory",
                    path: dir.clone(),
                    source,
                })
            })?;
            check_api_version(&dir, config.server.api_version)?;
            let engine = engine::open(&dir.join("engine"), &config.engine)?;
            kv_server::migrate::run(&*engine, &dir)?;
            let log = Arc::new(EngineLog::open(
                &dir.join("raft-log"),
                &config.raft_log,
                Box::new(|error| end_process(STORE, error)),
            )?);
            let snapshots = FileSnapshots::open(&dir.join("snapshots"));
            let snapshots = snapshots.map_err(|source| {
                Failure::DataDir(data_dir::Error::Dir {
                    act: "open raft snapshots in",
                    path: dir.clone(),
                    source,
                })
            })?;
            let staging = DirStaging::open(&dir, config.server.disk_reserve).context("open the ingestion directory")?;
            Ok(Disk {
                dir,
                engine,
                log,
                snapshots: Arc::new(snapshots),
                staging: Arc::new(staging),
            })
        })
        .await
    }

    /// Who the store is: as written at its first start, else a new member of the cluster, written before anything else.
    async fn identify(&self, link: &dyn PdLink) -> anyhow::Result<StoreId> {
        let cluster = link.cluster();
        if let Some(ident) = store::read_ident(&*self.engine)? {
            let found = ClusterId(ident.cluster_id);
            if found != cluster {
                return Err(Failure::WrongCluster {
                    dir: self.dir.clone(),
                    found,
                    wanted: cluster,
                }
                .into());
            }
            return Ok(StoreId(ident.store_id));
        }
        let id = StoreId(link.alloc_ids(1, deadline()).await.context("allocate a store id")?);
        let engine = self.engine.clone();
        blocking(move || Ok(store::write_ident(&*engine, cluster, id)?)).await?;
        info!(store_id = id.0, cluster_id = cluster.0, "new store");
        Ok(id)
    }

    /// Makes the cluster's first regions if there are none yet.
    async fn maybe_bootstrap(&self, config: &Config, link: &dyn PdLink, meta: &Store) -> anyhow::Result<()> {
        let bootstrapped = link
            .is_bootstrapped(deadline())
            .await
            .context("check whether the cluster is bootstrapped")?;
        let (id, was_begun) = (StoreId(meta.id), self.dir.join(BOOTSTRAPPING).exists());
        if bootstrapped {
            return if was_begun { self.settle(link, id).await } else { Ok(()) };
        }
        // What an interrupted start sent may still be on its way, and be taken any time: it is sent again as it was.
        let mut regions = if was_begun { self.written().await? } else { Vec::new() };
        if regions.is_empty() {
            regions = first_regions(config, link, id).await?;
            self.write(id, regions.clone()).await?;
        }
        match link.bootstrap(meta.clone(), regions, deadline()).await {
            Ok(()) => self.close_bootstrap()?,
            // Another store was first, or the answer to an earlier try was lost.
            Err(pd_client::Error::AlreadyBootstrapped) => self.settle(link, id).await?,
            Err(error) => {
                if matches!(error, pd_client::Error::Refused { .. }) {
                    // So they would be again.
                    self.erase(self.log.regions()).await?;
                }
                return Err(error).context("bootstrap the cluster");
            }
        }
        info!("cluster is bootstrapped");
        Ok(())
    }

    /// Writes the first regions of a cluster, and before them that it is open whether it takes them.
    async fn write(&self, id: StoreId, regions: Vec<Region>) -> anyhow::Result<()> {
        std::fs::File::create(self.dir.join(BOOTSTRAPPING))
            .and_then(|file| file.sync_all())
            .and_then(|()| sync_dir(&self.dir))
            .context("create the bootstrap marker")?;
        let (engine, log) = (self.engine.clone(), self.log.clone());
        blocking(move || Ok(store::write_regions(&*engine, &*log, id, &regions)?)).await
    }

    /// The first regions as an interrupted start wrote them; none if it did not get that far, and what it left is erased.
    async fn written(&self) -> anyhow::Result<Vec<Region>> {
        let (ids, mut regions) = (self.log.regions(), Vec::new());
        for id in &ids {
            if let Some(state) = self.engine.get(Cf::Local, &keys::region_state(*id))? {
                regions.extend(RegionState::decode(state)?.region);
            }
        }
        if regions.len() < ids.len() {
            self.erase(ids).await?;
            regions.clear();
        }
        Ok(regions)
    }

    /// Keeps the first regions that this store wrote if the cluster took them, erases them otherwise.
    async fn settle(&self, link: &dyn PdLink, id: StoreId) -> anyhow::Result<()> {
        for region in self.log.regions() {
            let known = link.region(region, deadline()).await.context("look up a region")?;
            if !known.is_some_and(|known| known.peers.iter().any(|peer| peer.store_id == id.0)) {
                self.erase(vec![region]).await?;
            }
        }
        self.close_bootstrap()
    }

    async fn erase(&self, regions: Vec<RegionId>) -> anyhow::Result<()> {
        let (engine, log) = (self.engine.clone(), self.log.clone());
        blocking(move || {
            regions
                .into_iter()
                .try_for_each(|region| erase_region(&*engine, &*log, region))
        })
        .await
    }

    /// Durably: a note that came back would have regions looked at that serve by then.
    fn close_bootstrap(&self) -> anyhow::Result<()> {
        std::fs::remove_file(self.dir.join(BOOTSTRAPPING))
            .and_then(|()| sync_dir(&self.dir))
            .context("remove the bootstrap marker")
    }
}

fn sync_dir(dir: &Path) -> std::io::Result<()> {
    std::fs::File::open(dir)?.sync_all()
}

/// Takes back a region that nobody but this store knows: state first, so that no state is left without its log.
fn erase_region(engine: &dyn Engine, log: &dyn RaftLog, region: RegionId) -> anyhow::Result<()> {
    let mut batch = Batch::new();
    batch.delete(Cf::Local, keys::region_state(region));
    batch.delete(Cf::Local, keys::apply_state(region));
    engine.write(batch)?;
    engine.sync()?;
    Ok(log.remove(region)?)
}

/// Data of one API version must not be read as another's.
fn check_api_version(dir: &Path, wanted: ApiVersion) -> Result<(), Failure> {
    let path = dir.join(API_VERSION);
    match std::fs::read_to_string(&path) {
        Ok(found) if found.trim() == wanted.name() => Ok(()),
        Ok(found) => Err(Failure::ApiVersion {
            dir: dir.to_owned(),
            found: found.trim().to_owned(),
            wanted: wanted.name(),
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(source) => Err(Failure::DataDir(data_dir::Error::Dir {
            act: "read",
            path,
            source,
        })),
    }
}

/// The first start notes which it is, before there is data.
fn note_api_version(dir: &Path, version: ApiVersion) -> Result<(), Failure> {
    let path = dir.join(API_VERSION);
    if path.exists() {
        return Ok(());
    }
    let temporary = path.with_extension("tmp");
    let write = || {
        std::fs::write(&temporary, format!("{}\n", version.name()))?;
        std::fs::File::open(&temporary)?.sync_all()?;
        std::fs::rename(&temporary, &path)?;
        sync_dir(dir)
    };
    write().map_err(|source| {
        Failure::DataDir(data_dir::Error::Dir {
            act: "write",
            path: path.clone(),
            source,
        })
    })
}

/// The regions of a new cluster, all on `store`: one over all keys, or split at `pd.split-keys` and `pd.split-txn-keys`.
async fn first_regions(config: &Config, link: &dyn PdLink, store: StoreId) -> anyhow::Result<Vec<Region>> {
    let raw = config.pd.split_keys.iter().map(|key| border(key, config.server.api_version));
    let txn = config.pd.split_txn_keys.iter().map(|key| encoded(key));
    let mut borders: Vec<Bytes> = raw.chain(txn).collect();
    borders.sort();
    borders.dedup();
    let starts: Vec<Bytes> = std::iter::once(Bytes::new()).chain(borders.iter().cloned()).collect();
    let ends = borders.into_iter().chain([Bytes::new()]);
    let first = link
        .alloc_ids(2 * starts.len() as u32, deadline())
        .await
        .context("allocate region ids")?;
    let region = |(at, (start_key, end_key)): (usize, (Bytes, Bytes))| {
        let id = first + 2 * at as u64;
        Region {
            id,
            start_key,
            end_key,
            region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
            peers: vec![Peer {
                id: id + 1,
                store_id: store.0,
                ..Peer::default()
            }],
            ..Region::default()
        }
    };
    Ok(starts.into_iter().zip(ends).enumerate().map(region).collect())
}

/// A border as regions have it: raw keys of V1 lie as they are, those of V2 encoded.
fn border(key: &str, api: ApiVersion) -> Bytes {
    match api {
        ApiVersion::V1 | ApiVersion::V1Ttl => Bytes::copy_from_slice(key.as_bytes()),
        ApiVersion::V2 => encoded(key),
    }
}

fn encoded(key: &str) -> Bytes {
    codec::encode_bytes(key.as_bytes()).into()
}

/// Finds the placement driver. A store that was in a cluster waits for it as long as it takes; a new one gives up, as its user
/// has probably mistyped the address.
async fn connect(pd: PdAt, on_news: OnNews, dir: &Path, disk: &Disk, dialer: &Dialer) -> anyhow::Result<StorePd> {
    let endpoints = match pd {
        PdAt::Here(handle) => return Ok(StorePd::local(handle, on_news)),
        PdAt::There(endpoints) => endpoints,
    };
    let is_known = store::read_ident(&*disk.engine)?.is_some();
    loop {
        match StorePd::connect(&endpoints, dialer, on_news.clone(), deadline()).await {
            Ok(link) => return Ok(link),
            Err(error) if is_known => {
                warn!(data_dir = %dir.display(), error = %base::log::chain(&error), "wait for the placement driver")
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Timestamps for whoever must know that time has passed a point.
fn timestamps(link: Arc<dyn PdLink>) -> txn::Timestamps {
    Arc::new(move |deadline| {
        let link = link.clone();
        async move {
            let asked = link.timestamp(deadline).await;
            asked
                .inspect_err(|error| warn!(error = %base::log::chain(error), "get a timestamp"))
                .ok()
        }
        .boxed()
    })
}

/// What transactions ask about the cluster: where deadlocks are detected, which is where the region with the first key is led, and
/// what may be collected.
struct Cluster {
    raft: RaftStore,
    link: Arc<dyn PdLink>,
    dialer: Dialer,
}

impl Detectors for Cluster {
    fn here(&self) -> Option<(RegionId, u64)> {
        self.raft.led_first()
    }

    fn dialer(&self) -> Dialer {
        self.dialer.clone()
    }

    fn there(&self) -> BoxFuture<'static, Option<String>> {
        let (link, own) = (self.link.clone(), self.raft.store_id());
        async move {
            let leader = link.leader_of(Bytes::new(), deadline()).await.ok()??;
            let store = link.store(leader, deadline()).await.ok()?;
            // The placement driver may not know yet that this store leads no longer.
            (leader != own).then_some(store.address)
        }
        .boxed()
    }
}

impl txn::gc::Source for Cluster {
    fn safe_point(&self) -> BoxFuture<'_, SafePoints> {
        // Asked again soon.
        async { self.link.gc_safe_point(deadline()).await.unwrap_or_default() }.boxed()
    }

    fn regions(&self) -> Vec<Led> {
        let led = |region: Arc<Region>| Led {
            applied: self.raft.applied(RegionId(region.id)),
            ctx: kv::Context {
                region: RegionId(region.id),
                epoch: region.region_epoch.unwrap_or_default(),
                ..kv::Context::default()
            },
        };
        self.raft.led_regions().into_iter().map(led).collect()
    }
}

/// When a region is busy.
fn busy_limits(config: &Config) -> load::Limits {
    load::Limits {
        requests: config.server.split_qps,
        bytes: config.server.split_byte_rate.0,
        cpu: config.server.split_cpu,
    }
}

/// Divides a busy region, if it is led here.
fn divide_busy(raft: RaftStore, splits: Splitter) -> impl Fn(RegionId, Bytes) {
    move |region, key| {
        if let Some(led) = raft.led(region) {
            let (region, keys) = ((*led).clone(), vec![key]);
            splits.begin(SplitWanted { region, keys }, "load");
        }
    }
}

struct ToPd {
    link: Arc<dyn PdLink>,
    splits: Splitter,
    stale: StalePeers,
    loads: Arc<Loads>,
}

impl Reporter for ToPd {
    fn report(&self, report: Report) {
        let read = self.loads.take_reads(RegionId(report.region.id));
        let down = |(peer, down_seconds)| pd::DownPeer { peer, down_seconds };
        self.link.region_heartbeat(RegionInfo {
            region: report.region,
            leader: report.leader,
            term: report.term,
            down_peers: report.down.into_iter().map(down).collect(),
            pending_peers: report.pending,
            approximate_bytes: report.bytes,
            approximate_keys: report.keys,
            flow: Flow {
                written_bytes: report.put_bytes,
                written_keys: report.put_keys,
                read_bytes: read.bytes,
                read_keys: read.keys,
                millis: u32::try_from(report.since.as_millis()).unwrap_or(u32::MAX),
            },
        });
    }

    fn split_wanted(&self, wanted: SplitWanted) {
        self.splits.begin(wanted, "size");
    }

    // The directory learns from whoever leads the region next.
    fn forget(&self, _region: RegionId) {}

    fn ask_membership(&self, question: RaftMessage) {
        self.stale.ask(question);
    }
}

#[cfg(test)]
mod tests;
