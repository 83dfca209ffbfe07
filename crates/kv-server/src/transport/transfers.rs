//! Raft snapshots on their way in. What a broken stream left of one is held for a while, so that its sender goes on there.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::snapshot::Receiving;
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;

/// A sender that stays away for longer begins anew.
const HELD_FOR: Duration = Duration::from_secs(60);

type Rest = Option<Receiving>;

/// All of a store, by the number that the sender gave them.
#[derive(Clone, Default)]
pub struct Transfers(Arc<Mutex<HashMap<u64, Transfer>>>);

#[derive(Clone, Default)]
struct Transfer {
    /// Ends the stream that brings it.
    stop: CancellationToken,
    /// What came of it; locked while a stream brings more.
    rest: Arc<tokio::sync::Mutex<Rest>>,
}

/// The right to bring more of a transfer. Dropped, it ends the transfer.
pub struct Stream {
    transfers: Transfers,
    number: u64,
    transfer: Transfer,
    rest: Option<OwnedMutexGuard<Rest>>,
}

impl Transfers {
    async fn rest(&self, number: u64) -> Option<OwnedMutexGuard<Rest>> {
        let transfer = self.0.lock().get(&number).cloned()?;
        transfer.stop.cancel(); // it may wait on a connection whose other side is long gone
        Some(transfer.rest.lock_owned().await)
    }

    /// How many chunks of it are held.
    pub async fn chunks(&self, number: u64) -> u64 {
        let rest = self.rest(number).await;
        rest.and_then(|rest| rest.as_ref().map(Receiving::chunks)).unwrap_or(0)
    }

    /// Begins a stream, with what earlier ones brought.
    pub async fn begin(&self, number: u64) -> (Stream, Rest) {
        let held = self.rest(number).await.and_then(|mut rest| rest.take());
        let transfer = Transfer::default();
        let rest = transfer.rest.clone().try_lock_owned().ok();
        self.0.lock().insert(number, transfer.clone());
        let stream = Stream {
            transfers: self.clone(),
            number,
            transfer,
            rest,
        };
        (stream, held)
    }
}

impl Stream {
    /// Returns once another stream is to go on.
    pub async fn stopped(&self) {
        self.transfer.stop.cancelled().await;
    }

    /// Holds what came, until a stream goes on or time is up.
    pub async fn hold(mut self, came: Receiving) {
        if let Some(mut rest) = self.rest.take() {
            *rest = Some(came);
        }
        tokio::time::sleep(HELD_FOR).await;
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let mut all = self.transfers.0.lock();
        // Another stream may go on with it.
        if all
            .get(&self.number)
            .is_some_and(|known| Arc::ptr_eq(&known.rest, &self.transfer.rest))
        {
            all.remove(&self.number);
        }
    }
}
