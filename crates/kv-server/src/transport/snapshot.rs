//! Sends Raft snapshots, with limits on their concurrency and rate. A blocking thread reads the data of each.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, StoreId};
use futures::StreamExt;
use parking_lot::Mutex;
use proto::ferrite_raft::snapshot_part::Part as WirePart;
use proto::ferrite_raft::store_transport_client::StoreTransportClient;
use proto::ferrite_raft::{RaftMessage, SnapshotHead, SnapshotPart, SnapshotTransfer};
use raftstore::snapshot::{Key, OutgoingSnapshot, Part};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use tracing::{info, warn};

use super::rate_limiter::RateLimiter;
use super::{MESSAGE_MAX, Network, metrics};

/// The maximum number of queued snapshots. More are rejected immediately, and Raft retries later.
const WAITING_MAX: usize = 1024;
/// Parts read ahead of the network.
const READ_AHEAD: usize = 2;
/// A transfer that takes longer is assumed to hang.
const SEND_TIME_MAX: Duration = Duration::from_secs(30 * 60);

/// The delays before each attempt to resume a broken stream. After the last, the failure is reported to Raft, which probes the
/// peer before it tries again.
const RETRY_BACKOFFS: [Duration; 4] = [
    Duration::from_millis(200),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
];

/// The snapshots that this store is sending.
pub struct Outgoing {
    waiting: Arc<Semaphore>,
    sending: Arc<Semaphore>,
    /// When a snapshot last failed to reach each store. Those that were queued by then fail too, and free their turns for others.
    unreachable: Mutex<BTreeMap<u64, MonoTime>>,
    pub limiter: Arc<RateLimiter>,
}

/// Reports the result exactly once, as `false` if it is dropped first. Raft pauses replication to the peer until it has the
/// result.
struct Outcome(Option<Box<dyn FnOnce(bool) + Send>>);

impl Outcome {
    fn report(mut self, done: bool) {
        if let Some(callback) = self.0.take() {
            callback(done);
        }
    }
}

impl Drop for Outcome {
    fn drop(&mut self) {
        if let Some(callback) = self.0.take() {
            callback(false);
        }
    }
}

impl Outgoing {
    pub fn new(concurrency: usize, limiter: RateLimiter) -> Outgoing {
        Outgoing {
            waiting: Arc::new(Semaphore::new(WAITING_MAX)),
            sending: Arc::new(Semaphore::new(concurrency)),
            unreachable: Mutex::default(),
            limiter: Arc::new(limiter),
        }
    }

    pub fn send(&self, network: Network, message: RaftMessage, key: Key, done: Box<dyn FnOnce(bool) + Send>) {
        let outcome = Outcome(Some(done));
        // Hold a reference to the engine snapshot, which keeps it alive while the transfer is queued.
        let Some(made) = network.0.snapshots.made(key) else {
            return;
        };
        let Ok(permit) = self.waiting.clone().try_acquire_owned() else {
            metrics::SNAPSHOTS.with_label_values(&["sent", "refused"]).inc();
            return;
        };
        let (sending, limiter, stop) = (self.sending.clone(), self.limiter.clone(), network.0.stop.clone());
        let (runtime, queued) = (network.0.runtime.clone(), MonoTime::now());
        let work = async move {
            let _permit = sending.acquire_owned().await.expect("the semaphore is never closed");
            drop(permit);
            let (region_id, to) = (message.region_id, message.to.as_ref().map_or(0, |peer| peer.store_id));
            let unreachable = &network.0.outgoing.unreachable;
            if unreachable.lock().get(&to).is_some_and(|failed| queued < *failed) {
                metrics::SNAPSHOTS.with_label_values(&["sent", "failed"]).inc();
                return;
            }
            let is_offer = message.region_bytes > 0 && !message.is_needed;
            let sent = tokio::time::timeout(SEND_TIME_MAX, send(&network, StoreId(to), message, &made, &limiter)).await;
            let sent = sent.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
            if sent.as_ref().is_err_and(|status| status.code() == Code::Unavailable) {
                unreachable.lock().insert(to, MonoTime::now());
            }
            let result = match &sent {
                Ok(bytes) => {
                    info!(region_id, store_id = to, bytes, "raft snapshot sent");
                    "ok"
                }
                // An almost full store rejects every offer that would not free space.
                Err(status) if is_offer && status.code() == Code::ResourceExhausted => "refused",
                Err(status) => {
                    let error = format!("{}: {}", status.code(), status.message());
                    warn!(region_id, store_id = to, error, "failed to send raft snapshot");
                    "failed"
                }
            };
            metrics::SNAPSHOTS.with_label_values(&["sent", result]).inc();
            outcome.report(sent.is_ok());
        };
        runtime.spawn(async move { stop.run_until_cancelled(work).await });
    }
}

/// Sends a snapshot and returns the bytes of its pairs. Succeeds only when the receiver has stored all of it durably.
async fn send(
    network: &Network,
    to: StoreId,
    message: RaftMessage,
    made: &Arc<OutgoingSnapshot>,
    limiter: &Arc<RateLimiter>,
) -> Result<u64, Status> {
    let mut waits = RETRY_BACKOFFS.iter();
    loop {
        let status = match send_remaining(network, to, message.clone(), made, limiter).await {
            Ok(bytes) => return Ok(bytes),
            Err(status) => status,
        };
        let is_broken = matches!(
            status.code(),
            Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal
        );
        let Some(wait) = waits.next().filter(|_| is_broken) else {
            return Err(status);
        };
        tokio::time::sleep(*wait).await;
    }
}

/// Sends what the receiver does not have yet.
async fn send_remaining(
    network: &Network,
    to: StoreId,
    message: RaftMessage,
    made: &Arc<OutgoingSnapshot>,
    limiter: &Arc<RateLimiter>,
) -> Result<u64, Status> {
    let channel = network
        .connect(to)
        .await
        .map_err(|error| Status::unavailable(base::log::chain(&error).to_string()))?;
    let mut client = StoreTransportClient::new(channel).max_encoding_message_size(MESSAGE_MAX);
    let cluster_id = network.0.cluster.0;
    let transfer = made.number() ^ to.0;
    let first_chunk = match client.held_snapshot(SnapshotTransfer { cluster_id, transfer }).await {
        Ok(held) => held.into_inner().chunks,
        // The receiver runs an older release, which cannot resume transfers.
        Err(status) if status.code() == Code::Unimplemented => 0,
        Err(status) => return Err(status),
    };
    if first_chunk > 0 {
        info!(
            region_id = message.region_id,
            store_id = to.0,
            first_chunk,
            "resuming raft snapshot transfer"
        );
        metrics::SNAPSHOTS.with_label_values(&["sent", "resumed"]).inc();
    }
    let (sender, parts) = mpsc::channel::<SnapshotPart>(READ_AHEAD);
    let made = made.clone();
    let reader = tokio::task::spawn_blocking(move || {
        let mut sent = 0;
        let read = made.read(first_chunk, &mut |part| {
            if let Part::Tail { bytes, .. } = part {
                sent = bytes;
            }
            let sent = sender.blocking_send(to_wire(part));
            sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
        });
        read.map(|()| sent)
    });
    let head = SnapshotHead {
        cluster_id,
        message: Some(message),
        transfer,
        first_chunk,
        safe_point: network.0.safe_point.lowest().0,
        safe_points: network.0.safe_point.all().to_wire(),
        is_balancing: false,
    };
    let head = futures::stream::iter([SnapshotPart {
        part: Some(WirePart::Head(head)),
    }]);
    let limiter = limiter.clone();
    let throttled = ReceiverStream::new(parts).then(move |part| {
        let limiter = limiter.clone();
        async move {
            limiter.acquire(bytes_of(&part)).await;
            part
        }
    });
    let response = client.snapshot(head.chain(throttled)).await;
    match reader.await {
        Ok(Ok(bytes)) => response.map(|_done| bytes),
        Ok(Err(error)) if error.kind() == io::ErrorKind::BrokenPipe => response.map(|_done| 0),
        // The read error ended the stream early, and is more informative than the receiver's response.
        Ok(Err(error)) => Err(Status::data_loss(format!("read the region: {error}"))),
        Err(_) => Err(Status::aborted("the store is shutting down")),
    }
}

pub fn to_wire(part: Part) -> SnapshotPart {
    SnapshotPart {
        part: Some(part.into_wire()),
    }
}

fn bytes_of(part: &SnapshotPart) -> u64 {
    match &part.part {
        Some(WirePart::Chunk(chunk)) => chunk.pairs.len() as u64,
        _ => 0,
    }
}
