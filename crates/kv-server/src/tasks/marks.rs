//! Syncs marks to the store's Raft log, and compares them with the records of PD and the other stores. See [`Ledger`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{ClusterId, MonoTime, StoreId};
use futures::future::join_all;
use parking_lot::Mutex;
use pd::stores::has_address;
use proto::ferrite_rescue::LedgerRequest;
use proto::ferrite_rescue::rescue_client::RescueClient;
use proto::metapb::{LogMark, Store};
use raftstore::log::ledger::Ledger;
use raftstore::log::{self, EngineLog};
use tls::Dialer;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tracing::warn;

use crate::pd_client::PdLink;

/// The two intervals, and a timeout for PD and one for the stores, add up to the window in which a rollback goes unnoticed.
const MARK_INTERVAL: Duration = Duration::from_secs(2);
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(4);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);

/// The ledger of a running store. Clones share it.
#[derive(Clone)]
pub struct Marks {
    log: Arc<EngineLog>,
    /// Its marks are synced. The lock is never held during I/O.
    ledger: Arc<Mutex<Ledger>>,
    /// Held during a write. Taken before `ledger`.
    writing: Arc<Mutex<()>>,
}

/// Reads the ledgers of the other stores.
pub struct Witnesses {
    cluster: ClusterId,
    me: StoreId,
    dialer: Dialer,
    /// The connections that worked in the last round, by address.
    channels: BTreeMap<String, Channel>,
}

impl Marks {
    /// Saves a ledger whose run has just started. Blocks.
    pub fn start(log: Arc<EngineLog>, ledger: Ledger) -> log::Result<Marks> {
        log.write_ledger(&ledger)?;
        Ok(Marks {
            log,
            ledger: Arc::new(Mutex::new(ledger)),
            writing: Arc::default(),
        })
    }

    pub fn ledger(&self) -> Ledger {
        self.ledger.lock().clone()
    }

    /// Returns the latest mark that is synced.
    pub fn latest(&self) -> LogMark {
        self.ledger.lock().latest()
    }

    /// Durably notes that the store has lost synced data, so that its next start quarantines its peers. Blocks.
    pub fn set_behind(&self) {
        self.ledger.lock().set_behind();
        self.write_next();
    }

    /// Syncs a new mark.
    pub async fn advance(&self) {
        let marks = self.clone();
        // This fails only during a shutdown.
        drop(tokio::task::spawn_blocking(move || marks.write_next()).await);
    }

    /// Syncs marks until aborted.
    pub async fn run(self) {
        loop {
            sleep(MARK_INTERVAL).await;
            self.advance().await;
        }
    }

    /// Keeps the records of the other stores current. Returns when PD or one of them has a record that this store lacks.
    /// `stores` is used until PD responds.
    pub async fn watch(&self, link: &dyn PdLink, mut witnesses: Witnesses, mut stores: Vec<Store>) -> LogMark {
        loop {
            let ledgers = witnesses.ask(&stores, EXCHANGE_TIMEOUT).await;
            if let Some(lacking) = self.compare(&ledgers, witnesses.records(&stores, &ledgers)) {
                return lacking;
            }
            sleep(EXCHANGE_INTERVAL).await;
            if let Ok(listed) = link.stores(MonoTime::now() + EXCHANGE_TIMEOUT).await {
                self.ledger
                    .lock()
                    .retain(&listed.iter().map(|store| StoreId(store.id)).collect());
                stores = listed;
            }
        }
    }

    fn compare(&self, ledgers: &[(StoreId, Ledger)], records: Vec<LogMark>) -> Option<LogMark> {
        let mut ledger = self.ledger.lock();
        ledgers.iter().for_each(|(store, theirs)| ledger.observe(*store, theirs));
        records.into_iter().find(|record| ledger.lacks(*record))
    }

    fn write_next(&self) {
        let _writing = self.writing.lock();
        let mut next = self.ledger();
        next.advance();
        match self.log.write_ledger(&next) {
            Ok(()) => self.ledger.lock().advance(),
            // The log now rejects all writes, so the next one of Raft stops the store.
            Err(error) => warn!(error = %base::log::chain(&error), "failed to write a mark to the raft log"),
        }
    }
}

impl Witnesses {
    pub fn new(cluster: ClusterId, me: StoreId, dialer: Dialer) -> Witnesses {
        Witnesses {
            cluster,
            me,
            dialer,
            channels: BTreeMap::new(),
        }
    }

    /// Returns the ledgers of those of `stores` that respond within `time`.
    pub async fn ask(&mut self, stores: &[Store], time: Duration) -> Vec<(StoreId, Ledger)> {
        let others = stores.iter().filter(|store| store.id != self.me.0 && has_address(store));
        let calls = Vec::from_iter(others.map(|store| timeout(time, self.ask_one(store))));
        let responses = join_all(calls).await;
        self.channels.clear();
        let mut ledgers = Vec::new();
        for (store, channel, ledger) in responses.into_iter().flatten().flatten() {
            self.channels.insert(store.address, channel);
            ledgers.push((StoreId(store.id), ledger));
        }
        ledgers
    }

    /// Returns this store's records in PD's list of `stores` and in the `ledgers` of other stores.
    pub fn records(&self, stores: &[Store], ledgers: &[(StoreId, Ledger)]) -> Vec<LogMark> {
        let listed = stores.iter().find(|store| store.id == self.me.0);
        let of_stores = ledgers.iter().filter_map(|(_, ledger)| ledger.record_of(self.me));
        of_stores.chain(listed.and_then(|store| store.ferrite_log_mark)).collect()
    }

    async fn ask_one(&self, store: &Store) -> Option<(Store, Channel, Ledger)> {
        let channel = match self.channels.get(&store.address) {
            Some(channel) => channel.clone(),
            None => {
                let endpoint = self.dialer.endpoint(&store.address).ok()?;
                self.dialer.connect(endpoint).await.ok()?
            }
        };
        let request = LedgerRequest {
            cluster_id: self.cluster.0,
            store_id: store.id,
        };
        let response = RescueClient::new(channel.clone()).read_ledger(request).await.ok()?;
        Some((store.clone(), channel, Ledger(response.into_inner())))
    }
}
