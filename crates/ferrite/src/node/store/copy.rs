//! Holds back a store whose directory is a copy, until the other stores have shown whether it is an old one.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use base::StoreId;
use kv_server::disk::fingerprint::Fingerprint;
use kv_server::pd_client::{PdLink, deadline};
use kv_server::tasks::marks::Witnesses;
use net::listen::{self, Served};
use net::security::Security;
use pd::stores::has_address;
use proto::ferrite_rescue::rescue_server::{Rescue, RescueServer};
use proto::ferrite_rescue::{self as wire, LedgerRequest};
use proto::metapb::Store;
use raftstore::log::ledger::Ledger;
use tonic::{Request, Response, Status};
use tracing::warn;

use super::prepared::PreparedStore;
use crate::config::Config;

const ASK_TIMEOUT: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(200);
/// The number of rounds between log lines.
const LOG_EVERY: u32 = 25;

/// A store that has not started yet.
pub struct Waiter<'a> {
    pub config: &'a Config,
    pub security: &'a Security,
    pub store: &'a PreparedStore,
    pub id: StoreId,
    pub link: &'a dyn PdLink,
}

/// Shows the ledger to other copies, which wait for this store in turn.
struct WaitingStore {
    request: LedgerRequest,
    ledger: Ledger,
}

impl Waiter<'_> {
    /// Returns the ledgers of all other `stores`. Returns earlier if one proves that `own` is behind, or if the operator accepts
    /// the copy.
    pub async fn ask_all(
        &self,
        own: &Ledger,
        witnesses: &mut Witnesses,
        stores: &[Store],
    ) -> anyhow::Result<Vec<(StoreId, Ledger)>> {
        let (listener, fingerprint) = (self.serve(own)?, Fingerprint::of(&self.store.dir));
        let (mut ledgers, mut missing) = (BTreeMap::new(), stores.to_vec());
        for round in 0_u32.. {
            let responses = witnesses.ask(&missing, ASK_TIMEOUT).await;
            let is_behind = witnesses
                .records(stores, &responses)
                .into_iter()
                .any(|record| own.lacks(record));
            ledgers.extend(responses);
            // The operator may have removed a lost store.
            if let Ok(listed) = self.link.stores(deadline()).await {
                missing = listed;
            }
            missing.retain(|other| other.id != self.id.0 && has_address(other) && !ledgers.contains_key(&StoreId(other.id)));
            if missing.is_empty() || is_behind || own.is_behind() || !fingerprint.is_copy()? {
                break;
            }
            if round.is_multiple_of(LOG_EVERY) {
                warn!(
                    missing = ?Vec::from_iter(missing.iter().map(|other| &other.address)),
                    "this store's directory is a copy, so it waits for all other stores; start them, or if they are lost, delete {} to \
                     accept that writes may be missing",
                    fingerprint.path().display()
                );
            }
            tokio::time::sleep(PAUSE).await;
        }
        listener.stop(Duration::ZERO).await;
        Ok(Vec::from_iter(ledgers))
    }

    fn serve(&self, ledger: &Ledger) -> anyhow::Result<listen::Listener> {
        let request = LedgerRequest {
            cluster_id: self.link.cluster().0,
            store_id: self.id.0,
        };
        let ledger = ledger.clone();
        let routes = tonic::service::Routes::new(RescueServer::new(WaitingStore { request, ledger }));
        let served = Served {
            routes: routes
                .into_axum_router()
                .fallback(async || Status::unavailable("the store is starting").into_http::<axum::body::Body>()),
            policy: self.config.access_policy(self.security),
            ..Served::default()
        };
        let (port, acceptor) = (self.store.port.try_clone()?, self.security.acceptor.clone());
        listen::serve(port, served, self.config.server.connections_max, acceptor).context("serve the store's port")
    }
}

#[tonic::async_trait]
impl Rescue for WaitingStore {
    async fn read_ledger(&self, request: Request<LedgerRequest>) -> Result<Response<wire::Ledger>, Status> {
        if *request.get_ref() != self.request {
            return Err(Status::failed_precondition("this is another store"));
        }
        Ok(Response::new(self.ledger.0.clone()))
    }
}
