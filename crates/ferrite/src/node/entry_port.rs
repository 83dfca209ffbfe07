//! Runs the entry port of a process, which serves the whole cluster under one address.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use entry::{Entry, Options};
use http_api::HttpApi;
use net::listen::{self, Listener, Served};
use net::security::Security;
use tracing::info;

use super::{PdNode, StoreNode};
use crate::config::Config;
use crate::status::{self, Status};

/// A running entry port.
pub struct EntryPort {
    entry: Entry,
    http_api: HttpApi,
    listener: Listener,
}

impl EntryPort {
    /// Serves `port` for the cluster of a running PD member or store. `members` are the addresses of some PD members.
    pub fn start(
        config: &Config,
        security: &Security,
        port: TcpListener,
        members: Vec<String>,
        (pd, store): (Option<&PdNode>, Option<&StoreNode>),
        status: &Arc<Status>,
    ) -> anyhow::Result<EntryPort> {
        let cluster = store.map(|store| store.cluster).or(pd.map(|pd| pd.handle().cluster()));
        let memory_bytes = config.memory_budgets().requests.0 as usize;
        // A process without a store has not set it yet.
        net::request_memory::set_budget(memory_bytes);
        let own_routes = tonic::service::Routes::new(status.grpc_health()).into_axum_router();
        let entry = Entry::start(Options {
            cluster: cluster.expect("a process runs PD or a store"),
            members,
            dialer: security.dialer.clone(),
            local: store.map(|store| store.local.clone()),
            own_routes: own_routes.fallback_service(status::router(status.clone())),
            memory_bytes,
        });
        let (relay, http_api) = (entry.served(), HttpApi::start(memory_bytes, entry.is_cut_off()));
        let served = Served {
            routes: http_api.mount(relay.routes),
            policy: config.access_policy(security),
            ..relay
        };
        let listener = listen::serve(port, served, config.server.connections_max, security.acceptor.clone());
        let listener = listener.context("serve the entry port")?;
        tokio::spawn(status::probes::watch_entry(status.readiness.clone(), entry.is_cut_off()));
        info!(address = %listener.address, "entry port started");
        Ok(EntryPort {
            entry,
            http_api,
            listener,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.listener.address
    }

    /// Ends the watches and the change feeds, and waits for the other requests in flight.
    pub async fn stop(self, drain: Duration) {
        drop((self.http_api, self.entry));
        self.listener.stop(drain).await;
    }
}
