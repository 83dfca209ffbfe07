//! The process's budget of file descriptors for incoming connections.
//!
//! Connections and files draw on one limit, and a store that cannot open a file cannot write. All listeners together therefore
//! get only about half of the limit. The storage engine takes up to a quarter. The rest is for the Raft log, snapshots, staged
//! files and outgoing connections.

use std::sync::{Arc, LazyLock};

use rustix::process::{Resource, getrlimit};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tracing::warn;

/// A higher limit is treated as this one.
const LIMIT_MAX: u64 = 1 << 24;

static SHARES: LazyLock<Shares> = LazyLock::new(|| Shares::of(limit()));
static SERVICES: LazyLock<Arc<Pools>> = LazyLock::new(|| Pools::new(SHARES.clients, SHARES.peers, SHARES.pending));
static STATUS: LazyLock<Arc<Pools>> = LazyLock::new(|| Pools::new(SHARES.status, 0, SHARES.status));

/// How many descriptors each kind of incoming connection may hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Shares {
    clients: usize,
    peers: usize,
    pending: usize,
    /// For the status port's clients, and as many for its pending connections.
    status: usize,
}

impl Shares {
    fn of(limit: usize) -> Shares {
        let share = |sixty_fourths: usize| (limit * sixty_fourths / 64).max(1);
        let shares = Shares {
            clients: share(24),
            peers: share(4),
            pending: share(4),
            status: share(1),
        };
        // Each of the five pools has one descriptor even under a tiny limit.
        let total = shares.clients + shares.peers + shares.pending + 2 * shares.status;
        assert!(
            total <= limit * 54 / 100 + 5,
            "connections leave almost half of {limit} descriptors to files"
        );
        shares
    }
}

/// Descriptors that several listeners share. Each connection holds one permit.
pub struct Pools {
    pub(crate) clients: Arc<Semaphore>,
    /// Reserved for the cluster's own processes, which use it when `clients` is exhausted.
    pub(crate) peers: Arc<Semaphore>,
    /// For connections that are in their handshake or wait for a permit of the other pools.
    pub(crate) pending: Arc<Semaphore>,
    /// Asks one pending connection to close, so that a new one can be accepted.
    pub(crate) evict: Notify,
}

impl Pools {
    pub(crate) fn new(clients: usize, peers: usize, pending: usize) -> Arc<Pools> {
        Arc::new(Pools {
            clients: Arc::new(Semaphore::new(clients)),
            peers: Arc::new(Semaphore::new(peers)),
            pending: Arc::new(Semaphore::new(pending)),
            evict: Notify::new(),
        })
    }

    /// Returns the pools of the store's and PD's ports.
    pub fn services() -> Arc<Pools> {
        SERVICES.clone()
    }

    /// Returns the pools of the status port, which stays reachable when clients exhaust the others.
    pub fn status() -> Arc<Pools> {
        STATUS.clone()
    }

    /// Takes one of the clients' descriptors for a connection that an entry port opens on a client's behalf.
    pub fn try_relay(&self) -> Option<OwnedSemaphorePermit> {
        self.clients.clone().try_acquire_owned().ok()
    }
}

/// Raises the soft limit, and warns if that is too low for `connections_max` clients. Call it before anything is
/// opened. The usual soft limit of 1024 exists only for programs that use `select`.
pub fn raise_limit(connections_max: usize) {
    if let Err(error) = platform::process::raise_descriptor_limit() {
        warn!(%error, "failed to raise the open file limit");
    }
    if SHARES.clients < connections_max {
        warn!(
            "the open file limit of {} allows only {} client connections: raise it to {} (ulimit -n, LimitNOFILE), or lower \
             server.connections-max",
            limit(),
            SHARES.clients,
            limit_for(connections_max)
        );
    }
}

fn limit() -> usize {
    getrlimit(Resource::Nofile).current.unwrap_or(LIMIT_MAX).min(LIMIT_MAX) as usize
}

/// Returns the lowest power of two whose share for clients covers `connections`.
fn limit_for(connections: usize) -> usize {
    let mut limit = 1;
    while Shares::of(limit).clients < connections {
        limit *= 2;
    }
    limit
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_almost_half_of_the_limit_to_files() {
        for limit in [256, 1024, 65_536, LIMIT_MAX as usize] {
            let shares = Shares::of(limit);
            let connections = shares.clients + shares.peers + shares.pending + 2 * shares.status;
            assert!(connections * 100 <= limit * 54, "{shares:?} of {limit}");
        }
        assert_eq!(limit_for(10_000), 32_768);
    }
}
