//! Sends Raft snapshots, at a limited rate. Each has a thread that reads and compresses its data. [`raftstore::store::catch_up`]
//! limits their number.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::StoreId;
use futures::StreamExt;
use parking_lot::Mutex;
use proto::ferrite_raft::snapshot_part::Part as WirePart;
use proto::ferrite_raft::store_transport_client::StoreTransportClient;
use proto::ferrite_raft::{RaftMessage, SnapshotHead, SnapshotPart, SnapshotTransfer};
use raftstore::snapshot::{Key, OutgoingSnapshot, Part};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use tracing::{info, warn};

use super::pacing::{self, Pacing};
use super::slots::Priority;
use super::{MESSAGE_MAX, Network, TransportConfig, metrics};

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
    /// Cancels the transfers to each store.
    cancellations: Mutex<BTreeMap<StoreId, CancellationToken>>,
    pub pacing: Pacing,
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
    pub fn new(config: &TransportConfig) -> Outgoing {
        Outgoing {
            cancellations: Mutex::default(),
            pacing: Pacing::new(config),
        }
    }

    pub fn cancel(&self, store: StoreId) {
        self.cancellations.lock().remove(&store).inspect(|token| token.cancel());
    }

    pub fn send(&self, network: Network, message: RaftMessage, key: Key, priority: Priority, done: Box<dyn FnOnce(bool) + Send>) {
        let outcome = Outcome(Some(done));
        let Some(made) = network.0.snapshots.made(key) else {
            return;
        };
        let (region_id, to) = (message.region_id, message.to.unwrap_or_default().store_id);
        let cancellation = self.cancellations.lock().entry(StoreId(to)).or_default().clone();
        let (runtime, stop) = (network.0.runtime.clone(), network.0.stop.clone());
        let work = async move {
            let is_offer = message.region_bytes > 0 && !message.is_needed;
            let sending = tokio::time::timeout(SEND_TIME_MAX, send(&network, StoreId(to), message, &made, priority));
            let sent = match cancellation.run_until_cancelled(sending).await {
                Some(sent) => sent.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out"))),
                None => Err(Status::cancelled("the store is unreachable, or its disk hangs")),
            };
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
    priority: Priority,
) -> Result<u64, Status> {
    let mut waits = RETRY_BACKOFFS.iter();
    loop {
        let status = match send_remaining(network, to, message.clone(), made, priority).await {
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
    priority: Priority,
) -> Result<u64, Status> {
    let channel = network
        .connect(to)
        .await
        .map_err(|error| Status::unavailable(base::log::chain(&error).to_string()))?;
    let mut client = StoreTransportClient::new(channel).max_encoding_message_size(MESSAGE_MAX);
    let cluster_id = network.0.cluster.0;
    let transfer = made.number() ^ to.0;
    let held = client.held_snapshot(SnapshotTransfer { cluster_id, transfer }).await?;
    let first_chunk = held.into_inner().chunks;
    if first_chunk > 0 {
        info!(
            region_id = message.region_id,
            store_id = to.0,
            first_chunk,
            "resuming raft snapshot transfer"
        );
        metrics::SNAPSHOTS.with_label_values(&["sent", "resumed"]).inc();
    }
    let (parts, reader) = start_reader(made.clone(), first_chunk);
    let head = SnapshotHead {
        cluster_id,
        message: Some(message),
        transfer,
        first_chunk,
        safe_point: network.0.safe_point.lowest().0,
        safe_points: network.0.safe_point.all().to_wire(),
        is_balancing: priority == Priority::Balancing,
    };
    let head = futures::stream::iter([SnapshotPart {
        part: Some(WirePart::Head(head)),
    }]);
    let network = network.clone();
    let throttled = ReceiverStream::new(parts).then(move |part| {
        let network = network.clone();
        async move {
            network.0.outgoing.pacing.admit(priority, &part).await;
            SnapshotPart { part: Some(part) }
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

/// Returns the parts, and then the bytes of their pairs. The thread ends early if the parts are dropped.
fn start_reader(made: Arc<OutgoingSnapshot>, first_chunk: u64) -> (mpsc::Receiver<WirePart>, oneshot::Receiver<io::Result<u64>>) {
    let ((sender, parts), (report, outcome)) = (mpsc::channel(READ_AHEAD), oneshot::channel());
    base::thread::spawn("snapshot-send", move || {
        let (mut pair_bytes, mut number) = (0, 0);
        let read = made.read(first_chunk, &mut |part| {
            if let Part::Tail { bytes, .. } = part {
                pair_bytes = bytes;
            }
            pacing::maybe_lower_thread_priority(number);
            number += 1;
            sender
                .blocking_send(part.into_compressed_wire())
                .map_err(|_| io::ErrorKind::BrokenPipe.into())
        });
        drop(made);
        let _cancelled = report.send(read.map(|()| pair_bytes));
    });
    (parts, outcome)
}
