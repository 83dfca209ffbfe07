//! Builds a store's change feeds.

use std::sync::Arc;

use kv_server::adapters::feed::StoreReplicas;
use kv_server::service::Identity;
use storage::feed::{Feeds, Parts};

use super::Base;
use super::replication::Replication;
use super::requests::Requests;

pub(super) fn new(base: &Base<'_>, replication: &Replication, requests: &Requests) -> Arc<Feeds> {
    let (Identity { cluster, store }, raft) = (base.identity(), &replication.raft);
    raft.tap().follow_level(base.level.shared());
    Feeds::new(Parts {
        cluster,
        store,
        api: base.config.server.api_version,
        memory_bytes: base.config.memory_budgets().feeds.0 as usize,
        kv: Arc::new(raft.clone()),
        engine: base.disk.engine.clone(),
        tap: raft.tap().clone(),
        replicas: Arc::new(StoreReplicas {
            raft: raft.clone(),
            resolved_ts: requests.resolved_ts.clone(),
            resolver: requests.resolver.clone(),
        }),
        raw: requests.raw.clone(),
        txn: requests.txn.clone(),
    })
}
