//! A store's connection to PD, and the execution of PD's operators.

use std::sync::{Arc, OnceLock};

use kv_server::pd_client::{self, PdEventHandler, PdLink, StorePd, deadline};
use kv_server::tasks::operators::{RunningStore, RunningStoreCell, on_pd_event};
use kv_server::tasks::split::Splitter;
use raftstore::shell::RaftStore;
use storage::txn::Txn;
use tls::Dialer;
use tracing::warn;

use super::prepared::PreparedStore;
use crate::failure::Failure;

/// How the store reaches PD.
pub enum PdLocation {
    /// In this process.
    Local(pd::Handle),
    /// At one of these addresses. A member in this process issues the timestamps while it leads.
    Remote(Vec<String>, Option<pd::Handle>),
}

pub struct PdConnection {
    pub client: Arc<StorePd>,
    /// The same as `client`.
    pub link: Arc<dyn PdLink>,
    pub splits: Splitter,
    /// Raft reports to PD, and PD's operators go to Raft. This cell closes the cycle.
    started: RunningStoreCell,
}

impl PdConnection {
    /// Connects to PD. Until [`PdConnection::attach`] is called, PD's requests are dropped, and the store's wait for PD without a
    /// deadline, because a timeout would end the process.
    pub async fn open(pd: PdLocation, store: &PreparedStore, dialer: &Dialer) -> anyhow::Result<PdConnection> {
        let started = RunningStoreCell::default();
        let splitter: Arc<OnceLock<Splitter>> = Arc::default();
        let pd_events = on_pd_event(started.clone(), splitter.clone());
        let client = Arc::new(match pd {
            PdLocation::Local(handle) => StorePd::local(handle.clone(), pd_events).with_own_member(Some(handle)),
            PdLocation::Remote(endpoints, member) => connect(&endpoints, pd_events, store, dialer).await?.with_own_member(member),
        });
        client.set_ignores_deadlines(true);
        let link: Arc<dyn PdLink> = client.clone();
        let splits = splitter.get_or_init(|| Splitter::new(link.clone(), started.clone())).clone();
        Ok(PdConnection {
            client,
            link,
            splits,
            started,
        })
    }

    /// Starts to execute PD's requests.
    pub fn attach(&self, raft: &RaftStore, txn: &Arc<Txn>) -> RunningStore {
        let running = RunningStore {
            raft: raft.clone(),
            txn: txn.clone(),
        };
        assert!(self.started.set(running.clone()).is_ok(), "a store is started once");
        self.client.set_ignores_deadlines(false);
        // Report all regions now, because any earlier request from PD was dropped while the store was starting.
        raft.report_all();
        running
    }
}

/// An existing store retries indefinitely. A new store gives up unless PD is only slow, because the address is probably mistyped.
async fn connect(
    endpoints: &[String],
    pd_events: PdEventHandler,
    store: &PreparedStore,
    dialer: &Dialer,
) -> anyhow::Result<StorePd> {
    loop {
        match StorePd::connect_to(store.cluster(), endpoints, dialer, pd_events.clone(), deadline()).await {
            Ok(link) => return Ok(link),
            Err(pd_client::Error::WrongCluster { expected, found }) => {
                let (dir, found, expected) = (store.dir.clone(), expected, found);
                return Err(Failure::WrongCluster { dir, found, expected }.into());
            }
            Err(error) if store.identity.is_some() || error.is_delay() => {
                warn!(data_dir = %store.dir.display(), error = %base::log::chain(&error), "wait for the placement driver")
            }
            Err(error) => return Err(error.into()),
        }
    }
}
