//! Incoming Raft snapshot transfers. After a stream breaks, the received part is kept for a while, so that the sender can resume.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::snapshot::Receiving;
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::{CancellationToken, WaitForCancellationFuture};

/// How long a partial snapshot is kept. After that, the sender must start over.
const RESUME_WINDOW: Duration = Duration::from_secs(60);

type Partial = Option<Receiving>;

/// A store's incoming transfers, keyed by the number that the sender assigned.
#[derive(Clone, Default)]
pub struct Transfers(Arc<Mutex<HashMap<u64, Transfer>>>);

#[derive(Clone, Default)]
struct Transfer {
    /// Cancels the current stream.
    stop: CancellationToken,
    /// The partial snapshot. Locked while a stream is active.
    partial: Arc<tokio::sync::Mutex<Partial>>,
}

/// The exclusive right to add to a transfer. Dropping it ends the transfer.
pub struct Stream {
    transfers: Transfers,
    number: u64,
    transfer: Transfer,
    partial: Option<OwnedMutexGuard<Partial>>,
}

impl Transfers {
    async fn partial(&self, number: u64) -> Option<OwnedMutexGuard<Partial>> {
        let transfer = self.0.lock().get(&number).cloned()?;
        transfer.stop.cancel(); // The old stream may be waiting on a dead connection.
        Some(transfer.partial.lock_owned().await)
    }

    /// Returns how many chunks of a transfer have been kept.
    pub async fn chunks(&self, number: u64) -> u64 {
        let partial = self.partial(number).await;
        partial
            .and_then(|partial| partial.as_ref().map(Receiving::chunks))
            .unwrap_or(0)
    }

    /// Starts a stream, and returns the partial snapshot from earlier streams, if there is one.
    pub async fn begin(&self, number: u64) -> (Stream, Partial) {
        let held = self.partial(number).await.and_then(|mut partial| partial.take());
        let transfer = Transfer::default();
        let partial = transfer.partial.clone().try_lock_owned().ok();
        self.0.lock().insert(number, transfer.clone());
        let stream = Stream {
            transfers: self.clone(),
            number,
            transfer,
            partial,
        };
        (stream, held)
    }
}

impl Stream {
    /// Waits until another stream replaces this one.
    pub fn stopped(&self) -> WaitForCancellationFuture<'_> {
        self.transfer.stop.cancelled()
    }

    /// Keeps a partial snapshot until another stream resumes it or the time expires.
    pub async fn hold(mut self, received: Receiving) {
        if let Some(mut partial) = self.partial.take() {
            *partial = Some(received);
        }
        tokio::time::sleep(RESUME_WINDOW).await;
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let mut all = self.transfers.0.lock();
        // Keep the entry if another stream has resumed the transfer.
        if all
            .get(&self.number)
            .is_some_and(|known| Arc::ptr_eq(&known.partial, &self.transfer.partial))
        {
            all.remove(&self.number);
        }
    }
}
