//! Keeps a client for each caller and keyspace, so that requests share connections, region caches, batches and timestamp requests.
//!
//! A session is only a cache. Its rights are checked for each request by the nodes, and a keyspace's name is never reused.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use base::{MonoTime, Ts};
use client::{Api, ClientOptions, Keyspace, TxnClient};
use net::listen::{Pipes, Source};
use parking_lot::Mutex;
use tls::Dialer;
use tokio::sync::OnceCell;

use crate::budget::{Budgets, Share};
use crate::failure::{Code, Failure};
use crate::runs::Runs;

/// A further session replaces another in the cache. That one lives on until its requests and watches have ended.
const SESSIONS_MAX: usize = 1024;
/// An unused session closes after one to two times this long.
const IDLE: Duration = Duration::from_secs(30);
/// Appears in error messages. A pipe has no address.
const ENDPOINT: &str = "entry-port:0";
/// The limit on a store's response, which allows for the first step of a scan over the largest default values.
const STORE_RESPONSE_BYTES_MAX: usize = 40 << 20;

/// A caller and a keyspace.
type Key = (Arc<Source>, Option<String>);

pub struct Sessions {
    budgets: Budgets,
    cached: Mutex<HashMap<Key, Cached>>,
}

struct Cached {
    session: Arc<Session>,
    used_at: MonoTime,
}

pub struct Session {
    /// The same for all sessions of a certificate, or without one, of an IP address.
    pub shares: Arc<Budgets<Share>>,
    /// The greatest timestamp that it has got from PD.
    pub newest_ts: AtomicU64,
    pub runs: Runs,
    pipes: Pipes,
    api: Api,
    client: OnceCell<TxnClient>,
    is_connecting_in_background: AtomicBool,
}

impl Sessions {
    pub fn new(budgets: Budgets) -> Sessions {
        let cached = Mutex::default();
        Sessions { budgets, cached }
    }

    /// Returns the session of a caller, which may not be connected yet.
    pub fn get(&self, pipes: Pipes, keyspace: Option<String>) -> Arc<Session> {
        let (key, used_at) = ((pipes.source.clone(), keyspace), MonoTime::now());
        let mut all = self.cached.lock();
        if let Some(cached) = all.get_mut(&key) {
            cached.used_at = used_at;
            return cached.session.clone();
        }
        let sibling = all.iter().find(|((source, _), _)| is_same_caller(source, &pipes.source));
        let shares = sibling.map_or_else(
            || Arc::new(self.budgets.shares()),
            |(_, cached)| cached.session.shares.clone(),
        );
        if all.len() >= SESSIONS_MAX {
            // Requests for unknown keyspaces never connect, so they replace each other.
            let worth = |cached: &Cached| (cached.session.client.initialized(), cached.is_in_use(), cached.used_at);
            let least = all.iter().min_by_key(|(_, cached)| worth(cached));
            let oldest = least.expect("the cache is full").0.clone();
            all.remove(&oldest);
        }
        let session = Arc::new(Session {
            shares,
            newest_ts: AtomicU64::new(0),
            runs: Runs::default(),
            pipes,
            api: key.1.clone().map_or(Api::V1, |name| Api::V2(Keyspace::Name(name))),
            client: OnceCell::new(),
            is_connecting_in_background: AtomicBool::new(false),
        });
        all.entry(key).or_insert(Cached { session, used_at }).session.clone()
    }

    pub async fn close_idle(self: Arc<Self>) {
        loop {
            tokio::time::sleep(IDLE).await;
            let now = MonoTime::now();
            let mut all = self.cached.lock();
            all.retain(|_, cached| cached.is_in_use() || now.since(cached.used_at) < IDLE);
        }
    }
}

impl Cached {
    fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.session) > 1
    }
}

impl Session {
    /// Notes a timestamp from PD, and returns it.
    pub fn on_issued(&self, ts: Ts) -> Ts {
        self.newest_ts.fetch_max(ts.0, Ordering::Relaxed);
        ts
    }

    /// Returns the client, and connects it within `timeout` if necessary.
    pub async fn client(self: &Arc<Self>, timeout: Duration) -> Result<&TxnClient, Failure> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let connected = Box::pin(tokio::time::timeout(timeout, self.client.get_or_try_init(|| self.connect()))).await;
        let late = |_| {
            self.clone().connect_in_background();
            Failure::new(
                Code::Unavailable,
                format!("PD did not respond within {timeout:?}: retry later"),
            )
        };
        connected.map_err(late)?
    }

    /// Connecting takes longer than a request, so a caller with a short timeout might otherwise never get a client.
    fn connect_in_background(self: Arc<Self>) {
        if !self.is_connecting_in_background.swap(true, Ordering::Relaxed) {
            tokio::spawn(async move {
                let _best_effort = self.client.get_or_try_init(|| self.connect()).await;
                self.is_connecting_in_background.store(false, Ordering::Relaxed);
            });
        }
    }

    async fn connect(&self) -> Result<TxnClient, Failure> {
        let options = ClientOptions {
            api: self.api.clone(),
            answer_bytes_max: STORE_RESPONSE_BYTES_MAX,
            ..ClientOptions::default()
        };
        let client = TxnClient::connect_with(Dialer::in_process(Arc::new(self.pipes.clone())), &[ENDPOINT], options).await?;
        // The stores do not notice every mismatch. A watch would be empty, and on API V2 a key such as `task/1` would be TiDB's.
        let mut labels = client.pd().stores(true).await?.into_iter().flat_map(|store| store.labels);
        let is_v2 = labels
            .find(|label| label.key == proto::API_LABEL)
            .map(|label| label.value == "v2");
        let advice = match (is_v2, &self.api) {
            (Some(true), Api::V1) => "the cluster has API V2: add ?keyspace=NAME to the URL, for example with DEFAULT",
            (Some(false), Api::V2(_)) => "the cluster has API V1, which has no keyspaces: omit this parameter",
            _ => return Ok(client),
        };
        Err(Failure::invalid(advice).in_field("keyspace"))
    }
}

fn is_same_caller(a: &Source, b: &Source) -> bool {
    a.names() == b.names() && (a.names().is_some() || a.ip == b.ip)
}
