//! Builds the layers that run raw and transactional requests on a store's regions.

use std::sync::Arc;

use ::txn::scheduler;
use engine::kv::Kv;
use kv_server::adapters::write_limits::RaftWriteLimits;
use kv_server::stats::load::LoadTrackingKv;
use kv_server::store_client::leaders::LeaderStores;
use kv_server::store_client::lock_resolver::LockResolver;
use kv_server::tasks::resolved_ts::StoreResolvedTs;
use storage::disk_reads::DiskReader;
use storage::offload::Scans;
use storage::raw::Raw;
use storage::read_pool::ReadPool;
use storage::throttle::Throttle;
use storage::txn::{self, Txn};
use tracing::info;

use super::Base;
use super::adapters::Cluster;
use super::replication::Replication;
use crate::config::{Config, MemoryBudgets};

pub struct Requests {
    /// The store's regions. Access through it counts as load.
    pub kv: Arc<dyn Kv>,
    pub raw: Arc<Raw>,
    pub txn: Arc<Txn>,
    pub read_pool: Arc<ReadPool>,
    pub cluster: Arc<Cluster>,
    pub leaders: Arc<LeaderStores>,
    pub resolved_ts: Arc<StoreResolvedTs>,
    pub resolver: Arc<LockResolver>,
}

impl Requests {
    pub(super) fn start(base: &Base<'_>, replication: &Replication) -> Requests {
        let (raft, link, dialer) = (&replication.raft, &base.pd.link, &base.security.dialer);
        let api = base.config.server.api_version;
        let cluster = Arc::new(Cluster {
            raft: raft.clone(),
            link: link.clone(),
            dialer: dialer.clone(),
            tenants: base.security.tenants.clone(),
            safe_point: base.registration.safe_point.clone(),
            saved_safe_points: Default::default(),
        });
        let kv: Arc<dyn Kv> = Arc::new(LoadTrackingKv::new(Arc::new(raft.clone()), replication.loads.clone()));
        let leaders = Arc::new(LeaderStores::new(raft.clone(), link.clone(), dialer.clone()));
        let budgets = base.config.memory_budgets();
        log_budgets(&budgets);
        net::limits::set_response_limits(budgets.responses.0 as usize, budgets.response_max.0 as usize);
        net::request_memory::set_budget(budgets.requests.0 as usize);
        let read_pool = Arc::new(ReadPool::new(budgets.read_pool.clone()));
        let scans = Scans::new(read_pool.clone(), disk_reader(base.config));
        let throttle = Throttle::new(RaftWriteLimits(raft.clone()));
        let txn = Arc::new(Txn::new(txn::Parts {
            kv: kv.clone(),
            engine: base.disk.engine.clone(),
            api,
            timestamps: base.clock.timestamps(),
            timestamp_ranges: base.clock.timestamp_ranges(),
            detectors: cluster.clone(),
            leaders: leaders.clone(),
            scheduler: scheduler::Config {
                bytes_max: budgets.commands.0,
                response_bytes_max: budgets.response_max.0,
                write_bytes_max: base.config.raft.entry_max.0,
                memory_lock_bytes_max: budgets.locks.0 as usize,
                ..scheduler::Config::default()
            },
            safe_point: base.registration.safe_point.clone(),
            scans: scans.clone(),
            throttle: throttle.clone(),
        }));
        txn.prefer_local_timestamps(base.clock.local_timestamps());
        txn.follow_level(base.level.shared());
        base.clock.attach_expiry_clock(txn.expiry_clock().clone());
        Requests {
            raw: Arc::new(Raw::with_limits(kv.clone(), api, scans, throttle)),
            resolved_ts: StoreResolvedTs::new(raft.clone(), txn.clone(), base.clock.timestamps(), leaders.clone()),
            resolver: Arc::new(LockResolver::new(base.pd.client.clone(), base.security.client.clone(), api)),
            kv,
            txn,
            read_pool,
            cluster,
            leaders,
        }
    }
}

fn disk_reader(config: &Config) -> DiskReader {
    if !config.engine.io_uring {
        return DiskReader::default();
    }
    DiskReader::with_io_uring(config.grpc_threads()).unwrap_or_else(|error| {
        info!(%error, "io_uring is not available; threads will read from the disk");
        DiskReader::default()
    })
}

fn log_budgets(budgets: &MemoryBudgets) {
    let (limit, total) = (budgets.limit, budgets.total());
    info!(%limit, %total, responses = %budgets.responses, read_pool = %budgets.read_pool.memory, "divided the memory");
}
