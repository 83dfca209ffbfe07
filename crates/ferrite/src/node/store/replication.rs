//! Starts a store's Raft threads, and the transport that connects them to other stores.

use std::sync::Arc;

use anyhow::Context as _;
use kv_server::service::Identity;
use kv_server::stats::load::LoadStats;
use kv_server::tasks::stale_peers::StalePeers;
use kv_server::transport::service::{BeginSnapshot, Deliver, Receiver};
use kv_server::transport::{Network, OldStores, addresses};
use net::doorbell::Doorbell;
use raftstore::Transport;
use raftstore::shell::{Parts, RaftStore};

use super::Base;
use super::adapters::PdReporter;
use crate::node::{STORE, blocking, exit_on_fatal_error, random_id};

pub struct Replication {
    pub raft: RaftStore,
    /// Sends Raft messages and snapshots.
    pub network: Network,
    /// Receives them.
    pub receiver: Receiver,
    /// The stores that both leave out.
    pub old_stores: OldStores,
    /// The load of each region, which its heartbeats report.
    pub loads: Arc<LoadStats>,
}

impl Replication {
    pub(super) async fn start(base: &Base<'_>) -> anyhow::Result<Replication> {
        let Identity { cluster, store } = base.identity();
        let (config, safe_point) = (&base.config.transport, &base.registration.safe_point);
        let old_stores = OldStores::among(&base.registration.stores);
        let network = Network::new(
            cluster,
            safe_point.clone(),
            config,
            base.config.memory_budgets().transport,
            addresses::resolve(base.pd.link.clone(), old_stores.clone()),
            base.disk.snapshots.clone(),
            base.security.dialer.clone(),
        );
        let loads: Arc<LoadStats> = Arc::default();
        let doorbell = Doorbell::start().context("create the pipe to the network threads")?;
        let parts = raft_parts(base, Arc::new(network.clone()), loads.clone(), doorbell);
        let raft = blocking(move || Ok(RaftStore::start(parts)?)).await?;
        raft.start_disk_probes(base.disk.dir.join("raft-log"), base.disk.dir.join("engine"));

        let (for_messages, for_received, for_snapshots) = (raft.clone(), raft.clone(), raft.clone());
        let deliver: Deliver = Arc::new(move |messages| for_messages.post_messages(messages));
        let deliver_snapshot: Deliver = Arc::new(move |messages| for_received.on_messages(messages));
        let begin: BeginSnapshot = Arc::new(move |message| for_snapshots.receive_snapshot(message));
        let receiver = Receiver::new(cluster, store, safe_point.clone(), deliver, deliver_snapshot, begin, config);
        Ok(Replication {
            raft,
            network,
            receiver: receiver.without(old_stores.clone()),
            old_stores,
            loads,
        })
    }
}

fn raft_parts(base: &Base<'_>, transport: Arc<dyn Transport>, loads: Arc<LoadStats>, doorbell: Doorbell) -> Parts {
    let Base { config, disk, pd, .. } = base;
    let Identity { cluster, store } = base.identity();
    let marks = base.registration.marks.clone();
    Parts {
        store,
        cluster,
        config: config.raft.clone(),
        entry_memory: config.memory_budgets().entries,
        engine: disk.engine.clone(),
        log: disk.log.clone(),
        snapshots: disk.snapshots.clone(),
        staging: disk.staging.clone(),
        space: disk.guard.space(),
        transport: transport.clone(),
        reporter: Arc::new(PdReporter {
            link: pd.link.clone(),
            splits: pd.splits.clone(),
            stale: StalePeers::new(pd.link.clone(), transport),
            loads,
        }),
        answer: Box::new(move |answer| doorbell.run(answer)),
        garbage: txn::gc::garbage_filter,
        seed: random_id(),
        fatal: Box::new(move |error| {
            if matches!(error, raftstore::Error::LostEntries { .. }) {
                marks.set_behind();
            }
            exit_on_fatal_error(STORE, error);
        }),
    }
}
