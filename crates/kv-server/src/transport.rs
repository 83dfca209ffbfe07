//! The transport between stores. Raft messages use two connections to each other store, and Raft snapshots use gRPC. All share
//! the store's port.
//!
//! The transport may lose messages, because Raft retransmits. A full queue drops the newest message, and a broken connection
//! drops its queue. Nothing here blocks a Raft thread. `raftstore` sends through [`raftstore::Transport`], and [`service`]
//! delivers the messages on the receiving store, whose Raft threads read the connections.
//!
//! Messages carry the GC safe point. A store that cannot reach PD therefore still rejects reads of versions that its leaders have
//! collected.

pub mod addresses;
mod config;
mod frames;
mod incoming;
mod link;
mod metrics;
mod old_stores;
mod pacing;
mod queue;
mod rate_limiter;
pub mod service;
mod slots;
mod snapshot;
mod transfers;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::{ByteSize, ClusterId, StoreId};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use proto::ferrite_raft::RaftMessage;
use raftstore::snapshot::{FileSnapshots, Key};
use rustix::net::sockopt;
use tls::Dialer;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use txn::gc::SafePoint;

pub use self::config::TransportConfig;
pub use self::old_stores::OldStores;
use link::{Link, Pushed};
use slots::Priority;

/// The maximum message size. It fits the largest Raft entry with its envelope, and a snapshot chunk with one large pair.
const MESSAGE_MAX: usize = 96 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The idle time before a keepalive probe. A peer is considered dead after twice this time without a response.
const KEEPALIVE: Duration = Duration::from_secs(3);
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

/// Resolves a store's id to its `host:port`.
pub type Resolve = Arc<dyn Fn(StoreId) -> BoxFuture<'static, Result<String, String>> + Send + Sync>;

/// The sending side of the transport. Clones share the connections.
#[derive(Clone)]
pub struct Network(Arc<Inner>);

struct Inner {
    /// Lets Raft threads, which are outside the runtime, spawn connection tasks.
    runtime: tokio::runtime::Handle,
    cluster: ClusterId,
    safe_point: SafePoint,
    config: TransportConfig,
    queue_memory: ByteSize,
    resolve: Resolve,
    snapshots: Arc<FileSnapshots>,
    dialer: Dialer,
    links: Mutex<BTreeMap<StoreId, Arc<Link>>>,
    outgoing: snapshot::Outgoing,
    stop: CancellationToken,
}

impl Network {
    /// Creates the transport for a store of `cluster`. Its tasks run on the current Tokio runtime. `snapshots` holds the Raft
    /// snapshots to send. The queues to other stores get equal shares of `queue_memory`, so a slow store cannot fill the others.
    pub fn new(
        cluster: ClusterId,
        safe_point: SafePoint,
        config: &TransportConfig,
        queue_memory: ByteSize,
        resolve: Resolve,
        snapshots: Arc<FileSnapshots>,
        dialer: Dialer,
    ) -> Network {
        Network(Arc::new(Inner {
            runtime: tokio::runtime::Handle::current(),
            cluster,
            safe_point,
            config: config.clone(),
            queue_memory,
            resolve,
            snapshots,
            dialer,
            links: Mutex::default(),
            outgoing: snapshot::Outgoing::new(config),
            stop: CancellationToken::new(),
        }))
    }

    /// Changes the rates of outgoing Raft snapshots, and returns how many may be sent at once. `store_limit` is the highest of any
    /// store, or zero if it is unknown.
    pub fn set_snapshot_limits(&self, config: &TransportConfig, store_limit: usize) -> usize {
        self.0.outgoing.pacing.set_limits(config, store_limit)
    }

    /// Closes all connections. Later messages are dropped.
    pub fn stop(&self) {
        self.0.stop.cancel();
    }

    fn link(&self, store: StoreId) -> Arc<Link> {
        let mut links = self.0.links.lock();
        if let Some(link) = links.get(&store) {
            return link.clone();
        }
        let link = Arc::new(Link::new(self.0.config.queue_max));
        self.0.runtime.spawn(link::run(self.clone(), store, link.clone()));
        links.insert(store, link.clone());
        let share = self.0.queue_memory.0 as usize / links.len();
        links.values().for_each(|link| link.set_share(share));
        link
    }

    async fn resolve(&self, store: StoreId) -> Result<String, ConnectError> {
        (self.0.resolve)(store)
            .await
            .map_err(|reason| ConnectError::Unknown { store, reason })
    }

    /// Opens the two connections for Raft messages.
    async fn dial(&self, store: StoreId) -> Result<(Box<dyn tls::Stream>, Box<dyn tls::Stream>), ConnectError> {
        let address = self.resolve(store).await?;
        let open = || self.0.dialer.stream(&address, enable_keepalive);
        let streams = tokio::time::timeout(CONNECT_TIMEOUT, futures::future::try_join(open(), open())).await;
        streams
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            .map_err(|source| ConnectError::Stream { address, source })
    }

    /// Opens a gRPC channel for Raft snapshots.
    async fn connect(&self, store: StoreId) -> Result<Channel, ConnectError> {
        let address = self.resolve(store).await?;
        let dialer = &self.0.dialer;
        let endpoint = dialer
            .endpoint(&address)
            .map_err(|source| ConnectError::Dial {
                address: address.clone(),
                source,
            })?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        dialer
            .connect(endpoint)
            .await
            .map_err(|source| ConnectError::Dial { address, source })
    }
}

/// Enables TCP keepalive, so that the kernel closes a connection to an unresponsive peer.
fn enable_keepalive(tcp: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(tcp, true)?;
    sockopt::set_tcp_keepidle(tcp, KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(tcp, Duration::from_secs(1))?;
    platform::system::set_tcp_user_timeout(tcp, 2 * KEEPALIVE)
}

impl raftstore::Transport for Network {
    fn send(&self, messages: Vec<RaftMessage>) {
        if self.0.stop.is_cancelled() {
            return;
        }
        // The messages of one Raft round usually go to only one or two stores, so a linear search is enough.
        let mut links: Vec<(StoreId, Arc<Link>, Pushed)> = Vec::new();
        for message in messages {
            let Some(to) = message
                .to
                .as_ref()
                .map(|peer| StoreId(peer.store_id))
                .filter(|store| store.is_some())
            else {
                metrics::DROPPED.with_label_values(&["no_store"]).inc();
                continue;
            };
            let position = links.iter().position(|(store, ..)| *store == to).unwrap_or_else(|| {
                links.push((to, self.link(to), Pushed::default()));
                links.len() - 1
            });
            let (_, link, pushed) = &mut links[position];
            link.push(message, pushed);
        }
        links.iter().for_each(|(_, link, pushed)| link.send(pushed));
    }

    fn send_snapshot(&self, message: RaftMessage, key: Key, is_balancing: bool, done: Box<dyn FnOnce(bool) + Send>) {
        let priority = if is_balancing { Priority::Balancing } else { Priority::Repair };
        self.0.outgoing.send(self.clone(), message, key, priority, done);
    }

    fn cancel_snapshots(&self, store: StoreId) {
        self.0.outgoing.cancel(store);
    }
}

#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("resolve the address of store {store}: {reason}")]
    Unknown { store: StoreId, reason: String },
    #[error("connect to {address}")]
    Stream { address: String, source: io::Error },
    #[error("dial {address}")]
    Dial {
        address: String,
        source: tonic::transport::Error,
    },
}

#[cfg(test)]
mod tests;
