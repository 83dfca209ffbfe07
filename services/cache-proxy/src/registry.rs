//! The observability state that all threads share: statistics, the slow log and the client list. It is locked for a new
//! connection, a query, a slow request or a redirected invalidation, but never for an ordinary request.

mod invalidations;
mod wait;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use base::{MonoTime, WallTime};
use parking_lot::Mutex;
use rand::RngExt as _;

pub use self::invalidations::{Invalidation, Invalidations};
pub use self::wait::{Blocked, Wait};
use crate::hot::Sketch;
use crate::meter::{HOT_SAMPLE, NodeStats, PoolStats};

/// The length of the slow log.
const SLOW_MAX: usize = 128;

/// A slow request.
#[derive(Clone, Debug)]
pub struct SlowRequest {
    /// Index of the command.
    pub command: u16,
    /// A prefix of its first key.
    pub key: Vec<u8>,
    pub pool: String,
    pub micros: u64,
}

/// An entry of the slow log.
#[derive(Clone, Debug)]
pub struct SlowEntry {
    pub id: u64,
    pub seconds: u64,
    pub request: SlowRequest,
}

/// A connected client.
#[derive(Debug)]
pub struct ClientInfo {
    pub id: u64,
    pub pool: String,
    pub addr: String,
    /// The address that it connected to.
    pub local: String,
    pub since: WallTime,
    /// The attributes that the client can change.
    pub attributes: Mutex<ClientAttributes>,
    pub is_killed: AtomicBool,
    pub blocked: Blocked,
    pub invalidations: Invalidations,
}

/// A client's name, library, user, database and protocol version.
#[derive(Clone, Debug, Default)]
pub struct ClientAttributes {
    pub name: String,
    pub library: String,
    pub version: String,
    pub user: String,
    pub db: u32,
    pub resp: u8,
}

/// Identifies this run of the proxy in `INFO`.
pub struct Process {
    pub started: MonoTime,
    /// 40 random hexadecimal digits.
    pub run_id: String,
}

impl Default for Process {
    fn default() -> Process {
        let bytes: [u8; 20] = rand::make_rng::<rand::rngs::SmallRng>().random();
        Process {
            started: MonoTime::now(),
            run_id: hex::encode(bytes),
        }
    }
}

/// The statistics, slow log and clients of all threads.
#[derive(Default)]
pub struct Registry {
    pub process: Process,
    slow: Mutex<SlowLog>,
    clients: Mutex<BTreeMap<u64, Arc<ClientInfo>>>,
    pools: Mutex<Vec<(String, Arc<PoolStats>)>>,
    nodes: Mutex<Vec<(String, String, Arc<NodeStats>)>>,
    hot: Mutex<Vec<(String, Arc<Mutex<Sketch>>)>>,
    next_id: AtomicU64,
    /// Notifies the threads that clients were marked as killed.
    pub kills: tokio::sync::Notify,
}

#[derive(Default)]
struct SlowLog {
    entries: VecDeque<SlowEntry>,
    next: u64,
}

impl Registry {
    /// Logs a slow request.
    pub fn slow(&self, request: SlowRequest) {
        let mut log = self.slow.lock();
        let id = log.next;
        log.next += 1;
        log.entries.push_front(SlowEntry {
            id,
            seconds: WallTime::now().seconds(),
            request,
        });
        log.entries.truncate(SLOW_MAX);
    }

    /// Returns the slow log of a pool, newest first.
    pub fn slow_entries(&self, pool: &str) -> Vec<SlowEntry> {
        let log = self.slow.lock();
        log.entries
            .iter()
            .filter(|entry| entry.request.pool == pool)
            .cloned()
            .collect()
    }

    /// Clears the slow log of a pool.
    pub fn slow_reset(&self, pool: &str) {
        self.slow.lock().entries.retain(|entry| entry.request.pool != pool);
    }

    /// Registers a client. Its id is unique in the process.
    pub fn add_client(&self, pool: &str, addr: String, local: String) -> Arc<ClientInfo> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed) + 1;
        let client_info = Arc::new(ClientInfo {
            id,
            pool: pool.into(),
            addr,
            local,
            since: WallTime::now(),
            attributes: Mutex::default(),
            is_killed: AtomicBool::new(false),
            blocked: Blocked::default(),
            invalidations: Invalidations::default(),
        });
        self.clients.lock().insert(id, Arc::clone(&client_info));
        client_info
    }

    /// Removes a disconnected client.
    pub fn remove_client(&self, id: u64) {
        self.clients.lock().remove(&id);
    }

    /// Returns the clients of a pool, ordered by id.
    pub fn clients(&self, pool: &str) -> Vec<Arc<ClientInfo>> {
        self.clients
            .lock()
            .values()
            .filter(|client_info| client_info.pool == pool)
            .cloned()
            .collect()
    }

    /// Returns the client with this id, if it is connected to the pool.
    pub fn client(&self, pool: &str, id: u64) -> Option<Arc<ClientInfo>> {
        self.clients
            .lock()
            .get(&id)
            .filter(|client_info| client_info.pool == pool)
            .cloned()
    }

    /// Marks clients to be closed, and wakes the threads.
    pub fn kill(&self, clients: &[Arc<ClientInfo>]) {
        clients
            .iter()
            .for_each(|client_info| client_info.is_killed.store(true, Ordering::Relaxed));
        self.kills.notify_waiters();
    }

    /// Registers a thread's statistics for a pool.
    pub fn add_pool(&self, pool: &str, stats: Arc<PoolStats>, hot: Arc<Mutex<Sketch>>) {
        self.pools.lock().push((pool.into(), stats));
        self.hot.lock().push((pool.into(), hot));
    }

    /// Registers a thread's statistics for a server.
    pub fn add_node(&self, pool: &str, addr: &str, stats: Arc<NodeStats>) {
        let mut nodes = self.nodes.lock();
        // Drop the statistics of removed servers, to which the registry holds the last reference.
        nodes.retain(|(.., stats)| Arc::strong_count(stats) > 1);
        nodes.push((pool.into(), addr.into(), stats));
    }

    /// Returns the statistics of all pools, with one row per thread.
    pub fn pools(&self) -> Vec<(String, Arc<PoolStats>)> {
        self.pools.lock().clone()
    }

    /// Returns the statistics of all servers, with one row per thread.
    pub fn nodes(&self) -> Vec<(String, String, Arc<NodeStats>)> {
        self.nodes.lock().clone()
    }

    /// Returns a pool's hottest keys with their estimated request counts, and its biggest keys with their sizes.
    pub fn hot(&self, pool: &str) -> (Ranking, Ranking) {
        let mut counts = BTreeMap::<Vec<u8>, u64>::new();
        let mut big = BTreeMap::<Vec<u8>, u64>::new();
        for (_, sketch) in self.hot.lock().iter().filter(|(name, _)| name == pool) {
            let sketch = sketch.lock();
            for (key, count) in sketch.counts() {
                *counts.entry(key.to_vec()).or_default() += count * u64::from(HOT_SAMPLE);
            }
            for (key, bytes) in sketch.big() {
                let known = big.entry(key.to_vec()).or_default();
                *known = bytes.max(*known);
            }
        }
        (ranked(counts), ranked(big))
    }
}

/// Keys with a count or size, largest first.
pub type Ranking = Vec<(Vec<u8>, u64)>;

fn ranked(counts: BTreeMap<Vec<u8>, u64>) -> Ranking {
    let mut ranked: Vec<_> = counts.into_iter().collect();
    ranked.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    ranked
}
