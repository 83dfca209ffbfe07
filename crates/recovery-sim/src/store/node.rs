//! Builds the services of one store, as the server's `node::store` does, and runs its background tasks.

use std::sync::Arc;
use std::time::Duration;

use backup::BackupConfig;
use backup::store::BackupService;
use base::level::SharedLevel;
use base::{ByteSize, Timings, runtime};
use engine::{Cf, Engine};
use kv_server::adapters::flashback::StoreFlashbackHost;
use kv_server::pd_client::{PdLink, deadline};
use kv_server::service::{FeedService, Identity, ImportService, StoreParts, TikvService};
use kv_server::tasks::clock::ClockFollower;
use kv_server::tasks::tenants::destroy_keyspace;
use net::tenants::Registry;
use proto::ferrite_tenant::SyncRequest;
use proto::keyspacepb::KeyspaceState;
use proto::pdpb::StoreStats;
use storage::feed::Feeds;
use storage::import::{self, Importer};
use storage::raw::Raw;
use storage::read_pool::ReadPool;
use storage::txn::replica::NoLeaders;
use storage::txn::{Txn, gc, sweep};
use tonic::service::Routes;
use txn::gc::SafePoint;
use txn::scheduler;

use super::host::Host;

/// As in a real store.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const CAPACITY: ByteSize = ByteSize::mib(1 << 20);
const MEMORY: ByteSize = ByteSize::mib(64);

/// A running store.
pub struct Served {
    pub address: String,
    pub routes: Routes,
    /// The policy that the store has received from PD.
    pub tenants: Registry,
}

#[derive(Clone)]
struct Node {
    host: Arc<Host>,
    identity: Identity,
    level: SharedLevel,
    tenants: Registry,
    raw: Arc<Raw>,
    txn: Arc<Txn>,
}

pub(super) async fn start(
    host: Arc<Host>,
    address: String,
    clock: Arc<ClockFollower>,
    safe_point: SafePoint,
) -> anyhow::Result<Served> {
    let node = Node::new(host.clone(), &clock, safe_point);
    let (feeds, importer) = (node.feeds(), node.importer());
    clock.attach_expiry_clock(node.txn.expiry_clock().clone());
    clock.attach(&feeds);
    node.sync_level().await?;
    node.sync_policy().await?;
    node.heartbeat().await?;

    let backups = node.backups(importer.clone(), feeds.clone());
    let feed_service = FeedService::new(feeds.clone(), node.identity);
    runtime::spawn(backups.clone().sweep_journals());
    let routes = Routes::new(node.tikv().into_server())
        .add_service(backups.server())
        .add_service(ImportService::new(importer, backups, node.identity, node.tenants.clone()).server())
        .add_service(feed_service.change_data_server())
        .add_service(feed_service.admin_server())
        .add_service(net::tenants::confirm_server(node.tenants.clone()));

    runtime::spawn(clock.run());
    runtime::spawn(gc::run(node.txn.clone(), host.clone()));
    runtime::spawn(feeds.sweep().run(host, sweep::INTERVAL_MAX));
    runtime::spawn(feeds.run());
    runtime::spawn(node.clone().follow_pd());
    runtime::spawn(node.clone().maintain());
    Ok(Served {
        address,
        routes,
        tenants: node.tenants,
    })
}

impl Node {
    fn new(host: Arc<Host>, clock: &Arc<ClockFollower>, safe_point: SafePoint) -> Node {
        let member = host.member();
        let txn = Txn::new(storage::txn::Parts {
            kv: host.clone(),
            engine: member.engine.clone(),
            api: host.api,
            timestamps: clock.timestamps(),
            timestamp_ranges: clock.timestamp_ranges(),
            detectors: host.clone(),
            leaders: Arc::new(NoLeaders),
            scheduler: scheduler::Config {
                stripes: 1,
                ..Default::default()
            },
            safe_point,
            scans: Default::default(),
            throttle: Default::default(),
        });
        let level = SharedLevel::default();
        txn.follow_level(level.clone());
        member.registry.tap().follow_level(level.clone());
        Node {
            identity: Identity {
                cluster: member.link.cluster(),
                store: member.id,
            },
            level,
            tenants: Registry::default(),
            raw: Arc::new(Raw::new(host.clone(), host.api)),
            txn: Arc::new(txn),
            host,
        }
    }

    fn feeds(&self) -> Arc<Feeds> {
        let (host, member) = (&self.host, self.host.member());
        Feeds::new(storage::feed::Parts {
            cluster: self.identity.cluster,
            store: member.id,
            api: host.api,
            memory_bytes: MEMORY.0 as usize,
            kv: host.clone(),
            engine: member.engine.clone(),
            tap: member.registry.tap().clone(),
            replicas: host.clone(),
            raw: self.raw.clone(),
            txn: self.txn.clone(),
        })
    }

    fn importer(&self) -> Arc<Importer> {
        let (host, member) = (&self.host, self.host.member());
        let importer = Arc::new(Importer::new(import::Parts {
            store: member.id,
            api: host.api,
            kv: host.clone(),
            engine: member.engine.clone(),
            staging: member.staging.clone(),
            replication: host.clone(),
            raw: self.raw.clone(),
            txn: self.txn.clone(),
        }));
        member
            .importer
            .set(Arc::downgrade(&importer))
            .expect("a store has one importer");
        importer
    }

    fn backups(&self, importer: Arc<Importer>, feeds: Arc<Feeds>) -> BackupService {
        let host = self.host.clone();
        BackupService::new(backup::store::Parts {
            requires_encryption: Box::new(|| false),
            // A rate limit would block the simulator's thread.
            config: BackupConfig {
                rate_limit: ByteSize(0),
                ..BackupConfig::default()
            },
            is_loopback: false,
            cluster: self.identity.cluster,
            api: host.api,
            kv: host.clone(),
            txn: self.txn.clone(),
            importer,
            feeds,
            led_regions: Box::new(move || host.led().map(|led| led.region).collect()),
            free_space: Box::new(|| Ok(CAPACITY)),
            disk_reserve: ByteSize(0),
            entry_max: raftstore::Config::default().entry_max,
            download_cache: MEMORY,
            scratch_dir: std::env::temp_dir(),
            dialer: tls::Dialer::plain(),
            store_address: kv_server::adapters::backups::store_address(self.host.member().link.clone()),
        })
    }

    fn tikv(&self) -> TikvService {
        let (host, member) = (self.host.clone(), self.host.member());
        TikvService::for_store(StoreParts {
            identity: self.identity,
            api: host.api,
            raw: self.raw.clone(),
            txn: self.txn.clone(),
            read_pool: Arc::new(ReadPool::new(Default::default())),
            splits: host.clone(),
            resolved_ts: None,
            tenants: self.tenants.clone(),
            quotas: Arc::default(),
            resolver: host.resolver.clone(),
            flashback: Box::new(StoreFlashbackHost {
                engine: member.engine.clone(),
                pd: member.link.clone(),
                splits: host.clone(),
                tls: None,
                set_state: Box::new(move |ctx, start_ts, reply| host.set_flashback(&ctx, start_ts, reply)),
            }),
        })
    }

    async fn follow_pd(self) {
        loop {
            runtime::sleep(POLL_INTERVAL).await;
            self.sync_level().await.expect("PD runs as long as its stores");
            self.sync_policy().await.expect("PD runs as long as its stores");
        }
    }

    /// Sends heartbeats, and runs the compactions through which GC drops versions.
    async fn maintain(self) {
        loop {
            runtime::sleep(Timings::DEFAULT.store_heartbeat).await;
            self.heartbeat().await.expect("PD runs as long as its stores");
            self.host.member().engine.compact(Cf::Write, |_| true);
        }
    }

    async fn sync_level(&self) -> anyhow::Result<()> {
        self.level.raise(self.host.member().link.cluster_level(deadline()).await?);
        Ok(())
    }

    /// Adopts PD's policy, and destroys the data of deleted keyspaces. Quotas are not metered.
    async fn sync_policy(&self) -> anyhow::Result<()> {
        let (member, known) = (self.host.member(), self.tenants.rules());
        let mut request = SyncRequest {
            cluster_id: self.identity.cluster.0,
            store_id: member.id.0,
            version: known.policy().version,
            was_enforced: known.is_enforced(),
            ..SyncRequest::default()
        };
        let Some(policy) = member.link.sync_tenants(&mut request, deadline()).await?.policy else {
            return Ok(());
        };
        self.tenants.install(&policy);
        let engine: Arc<dyn Engine> = member.engine.clone();
        for keyspace in policy.keyspaces {
            if keyspace.state() == KeyspaceState::Tombstone {
                destroy_keyspace(&engine, &self.txn, keyspace.id).await?;
            }
        }
        Ok(())
    }

    async fn heartbeat(&self) -> anyhow::Result<()> {
        let stats = StoreStats {
            store_id: self.identity.store.0,
            capacity: CAPACITY.0,
            available: CAPACITY.0,
            region_count: self.host.regions.count() as u32,
            ..StoreStats::default()
        };
        self.host.member().link.store_heartbeat(stats, deadline()).await?;
        Ok(())
    }
}
