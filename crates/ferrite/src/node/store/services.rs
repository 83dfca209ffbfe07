//! Serves the gRPC services and HTTP routes of a store's port.

use std::net::TcpListener;
use std::sync::Arc;

use anyhow::Context;
use entry::LocalStore;
use kv_server::adapters::flashback::StoreFlashbackHost;
use kv_server::service::debug::DebugService;
use kv_server::service::unsafe_recovery::UnsafeRecoveryService;
use kv_server::service::{FeedService, StoreParts, TikvService, forward};
use kv_server::tasks::tenants::Enforcer;
use net::listen::{self, Listener};
use storage::feed::Feeds;
use storage::txn::deadlock::DeadlockService;

use super::Base;
use super::backups::Backups;
use super::replication::Replication;
use super::requests::Requests;

pub(super) fn serve(
    base: &Base<'_>,
    replication: &Replication,
    requests: &Requests,
    enforcer: &Enforcer,
    feeds: &Arc<Feeds>,
    backups: &Backups,
    port: TcpListener,
) -> anyhow::Result<(Listener, LocalStore)> {
    let Base {
        config,
        security,
        status,
        ..
    } = base;
    let (Replication { raft, receiver, .. }, link) = (replication, &base.pd.link);
    let tikv = tikv_service(base, replication, requests, enforcer);
    let (marks, api) = (base.registration.marks.clone(), config.server.api_version);
    let unsafe_recovery = UnsafeRecoveryService::new(raft.clone(), link.clone(), feeds.clone(), marks, api);
    let feeds = FeedService::new(feeds.clone(), base.identity());
    let routes = tonic::service::Routes::new(tikv.replica_reads())
        .add_service(receiver.clone().into_service())
        .add_service(backups.imports.server())
        .add_service(backups.imports.peer_server())
        .add_service(feeds.change_data_server())
        .add_service(feeds.admin_server())
        .add_service(crate::diagnostics::server())
        .add_service(backups.service.server())
        .add_service(backups.service.br_server())
        .add_service(DeadlockService(requests.txn.clone()).into_server())
        .add_service(unsafe_recovery.into_server())
        .add_service(DebugService::server(raft.engine().clone()))
        .add_service(status.grpc_health())
        .add_service(net::tenants::confirm_server(security.tenants.clone()))
        .into_axum_router()
        .merge(status.node_routes())
        .merge(base.level.routes())
        .merge(base.disk.encrypted.register(&base.address, status));
    let routes = forward::extend(routes, base.pd.client.clone(), security.dialer.clone()).fallback(listen::unknown_route);
    let local = LocalStore {
        id: base.registration.id,
        tikv: tikv.into_server(),
        // This builds the router's services once, and not for each request.
        routes: routes.with_state(()),
    };
    let served = listen::Served {
        routes: local.routes.clone(),
        tikv: Some(local.tikv.clone()),
        extra_protocol: Some(receiver.clone().into_protocol(raft.poller().clone())),
        policy: config.access_policy(security),
        ..listen::Served::default()
    };
    let listener = listen::serve(port, served, config.server.connections_max, security.acceptor.clone());
    Ok((listener.context("serve the store")?, local))
}

fn tikv_service(base: &Base<'_>, replication: &Replication, requests: &Requests, enforcer: &Enforcer) -> TikvService {
    let (splits, raft) = (Arc::new(base.pd.splits.clone()), replication.raft.clone());
    TikvService::for_store(StoreParts {
        identity: base.identity(),
        api: base.config.server.api_version,
        raw: requests.raw.clone(),
        txn: requests.txn.clone(),
        read_pool: requests.read_pool.clone(),
        splits: splits.clone(),
        resolved_ts: Some(requests.resolved_ts.clone()),
        flashback: Box::new(StoreFlashbackHost {
            engine: raft.engine().clone(),
            set_state: Box::new(move |ctx, start_ts, reply| raft.set_flashback(ctx, start_ts, reply)),
            pd: base.pd.client.clone(),
            splits,
            tls: base.security.client.clone(),
        }),
        tenants: base.security.tenants.clone(),
        quotas: enforcer.quotas(),
        resolver: requests.resolver.clone(),
    })
}
