//! Decides which connections a listener keeps open.
//!
//! A connection is *pending* from `accept` until it gets a slot as a client or as a peer, that is, a store or PD member. Peers
//! have reserved slots, but a peer can be recognized only after its connection has been accepted. Clients that wait for a slot
//! must therefore not block `accept`: when no pending slot is free, a new connection evicts the oldest one that has had
//! [`GRACE`].

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::metrics::EVICTED;
use crate::descriptors::Pools;

/// A pending connection is not evicted for this long, so that it can finish its handshake and send its first request.
const GRACE: Duration = Duration::from_secs(1);
/// How often a new connection repeats its request for an eviction.
const EVICT_EVERY: Duration = Duration::from_millis(20);
/// Pending connections of one listener.
const PENDING_MAX: usize = 1024;

/// The limits of one listener, within the descriptors of the process.
pub(super) struct Slots {
    pools: Arc<Pools>,
    pending: Arc<Semaphore>,
    http: Arc<Semaphore>,
    /// For clients of the other protocol.
    other: Arc<Semaphore>,
    peers: Arc<Semaphore>,
}

/// Permits of the listener and of the process, which a connection holds until it closes or gets another slot.
pub(super) struct Slot {
    _permits: [OwnedSemaphorePermit; 2],
}

impl Slots {
    pub fn new(pools: Arc<Pools>, connections_max: usize) -> Slots {
        let permits = |count| Arc::new(Semaphore::new(count));
        Slots {
            pools,
            pending: permits(PENDING_MAX),
            http: permits(connections_max),
            other: permits(connections_max),
            // A peer opens two connections for its Raft messages.
            peers: permits(2 * connections_max),
        }
    }

    /// Returns a slot for a connection that has just been accepted, and evicts another one if necessary.
    pub async fn pending(&self) -> Slot {
        let evict = async {
            loop {
                self.pools.evict.notify_one();
                tokio::time::sleep(EVICT_EVERY).await;
            }
        };
        // Only a shortage may evict. A task that has used up its tokio budget would otherwise see a free semaphore as pending.
        let slot = tokio::task::unconstrained(acquire(&self.pending, &self.pools.pending));
        tokio::select! {
            biased;
            slot = slot => slot,
            never = evict => never,
        }
    }

    /// Completes when a pending connection must close. Create it when the connection is accepted.
    pub async fn evicted(&self) {
        tokio::time::sleep(GRACE).await;
        self.pools.evict.notified().await;
        EVICTED.inc();
    }

    pub fn try_http_client(&self) -> Option<Slot> {
        let own = self.http.clone().try_acquire_owned().ok()?;
        let _permits = [own, self.pools.clients.clone().try_acquire_owned().ok()?];
        Some(Slot { _permits })
    }

    pub async fn http_client(&self) -> Slot {
        acquire(&self.http, &self.pools.clients).await
    }

    pub async fn other_client(&self) -> Slot {
        acquire(&self.other, &self.pools.clients).await
    }

    /// Takes a reserved descriptor only if none of the clients' is free.
    pub async fn peer(&self) -> Slot {
        let own = permit(&self.peers).await;
        let shared = tokio::select! {
            biased;
            shared = permit(&self.pools.clients) => shared,
            reserved = permit(&self.pools.peers) => reserved,
        };
        Slot { _permits: [own, shared] }
    }
}

async fn acquire(listener: &Arc<Semaphore>, process: &Arc<Semaphore>) -> Slot {
    let _permits = [permit(listener).await, permit(process).await];
    Slot { _permits }
}

async fn permit(pool: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    pool.clone().acquire_owned().await.expect("the semaphore is never closed")
}
