//! The receiving side of the transport, which delivers other stores' messages and snapshots to this store.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::{ClusterId, StoreId, Ts};
use bytes::Bytes;
use futures::FutureExt as _;
use net::listen::Protocol;
use prost::Message as _;
use proto::ferrite_raft::snapshot_part::Part as WirePart;
use proto::ferrite_raft::store_transport_server::{StoreTransport, StoreTransportServer};
use proto::ferrite_raft::{Done, RaftBatch, RaftMessage, SnapshotHead, SnapshotHeld, SnapshotPart, SnapshotTransfer};
use raftstore::shell::poller::Poller;
use raftstore::snapshot::{Part, Receiving};
use tokio::sync::{mpsc, oneshot};
use tonic::{Request, Response, Status, Streaming};
use tracing::{info, warn};
use txn::gc::SafePoint;

use super::pacing::{self, Pacing};
use super::slots::{Priority, Slot, Slots};
use super::transfers::{Stream, Transfers};
use super::{MESSAGE_MAX, OldStores, frames, incoming, metrics};
use crate::transport::TransportConfig;

/// The timeout for the next part of a snapshot. It frees the slot of a stalled sender for others.
const PART_TIMEOUT: Duration = Duration::from_secs(30);
/// The snapshots of each priority that may wait for a slot, in addition to the store limit. Each holds an HTTP/2 window of data.
/// The spare places are for lagging followers, and for a limit that this store learns only with its next heartbeat.
const WAITING_SPARE: usize = 64;
const WAITING_MAX: usize = 256;
/// A snapshot waits this long for a slot. It holds one of its sender's meanwhile, which a hung disk here must not keep.
const SLOT_TIMEOUT: Duration = Duration::from_secs(60);
/// Parts received ahead of the disk.
const WRITE_BEHIND: usize = 2;

/// Delivers messages to the store.
pub type Deliver = Arc<dyn Fn(Vec<RaftMessage>) + Send + Sync>;

/// Starts receiving the Raft snapshot that accompanies a message. May block.
pub type BeginSnapshot = Arc<dyn Fn(&RaftMessage) -> io::Result<Receiving> + Send + Sync>;

/// Serves `StoreTransport` for one store.
#[derive(Clone)]
pub struct Receiver {
    pub cluster: ClusterId,
    pub store: StoreId,
    /// For the messages in frames. It must not block, and drops messages if a queue is full.
    pub deliver: Deliver,
    /// For the message of a received Raft snapshot, which it must not drop. It may block.
    pub deliver_snapshot: Deliver,
    pub begin: BeginSnapshot,
    safe_point: SafePoint,
    old_stores: OldStores,
    transfers: Transfers,
    pacing: Arc<Pacing>,
    slots: Slots,
}

impl Receiver {
    pub fn new(
        cluster: ClusterId,
        store: StoreId,
        safe_point: SafePoint,
        deliver: Deliver,
        deliver_snapshot: Deliver,
        begin: BeginSnapshot,
        config: &TransportConfig,
    ) -> Receiver {
        let receiver = Receiver {
            cluster,
            store,
            deliver,
            deliver_snapshot,
            begin,
            safe_point,
            old_stores: OldStores::default(),
            transfers: Transfers::default(),
            pacing: Arc::new(Pacing::new(config)),
            slots: Slots::default(),
        };
        receiver.set_snapshot_limits(config, 0);
        receiver
    }

    /// Makes it drop the messages and snapshots of these stores.
    pub fn without(self, old_stores: OldStores) -> Receiver {
        Receiver { old_stores, ..self }
    }

    /// Changes the concurrency and the rates of incoming Raft snapshots. `store_limit` is this store's, or zero if it is unknown.
    pub fn set_snapshot_limits(&self, config: &TransportConfig, store_limit: usize) {
        self.slots.set_count(self.pacing.set_limits(config, store_limit));
    }

    pub fn into_service(self) -> StoreTransportServer {
        StoreTransportServer::new(self).max_decoding_message_size(MESSAGE_MAX)
    }

    /// Returns the protocol handler for the dedicated connections that carry Raft messages. The threads of `poller` read them.
    pub fn into_protocol(self, poller: Arc<Poller>) -> Protocol {
        Protocol {
            first_byte: frames::PREFACE[0],
            role: net::access::Role::Peer,
            serve: Arc::new(move |connection| {
                let receiver = self.clone();
                incoming::serve(connection, poller.clone(), Box::new(move |frame| receiver.take(frame))).boxed()
            }),
        }
    }

    fn take(&self, frame: Bytes) -> Result<(), String> {
        let batch = RaftBatch::decode(frame).map_err(|error| error.to_string())?;
        let rejected = |status: Status| status.message().to_owned();
        self.check_cluster(batch.cluster_id).map_err(rejected)?;
        batch
            .messages
            .iter()
            .try_for_each(|message| self.check_store(message))
            .map_err(rejected)?;
        // All messages of a frame come from one store.
        if batch
            .messages
            .first()
            .is_some_and(|first| self.old_stores.drops(first, batch.messages.len()))
        {
            return Ok(());
        }
        metrics::RECEIVED.inc_by(batch.messages.len() as u64);
        self.raise_safe_points(batch.safe_point, batch.safe_points);
        (self.deliver)(batch.messages);
        Ok(())
    }

    fn raise_safe_points(&self, lowest: u64, each: Option<proto::ferrite_raft::SafePoints>) {
        if let Some(each) = each {
            self.safe_point.raise_each(&each.into());
        }
        self.safe_point.raise(Ts(lowest));
    }

    fn check_cluster(&self, found: u64) -> Result<(), Status> {
        if found == self.cluster.0 {
            return Ok(());
        }
        warn!(found, expected = self.cluster.0, "rejected a message from another cluster");
        Err(Status::failed_precondition(format!(
            "message of cluster {found} reached cluster {}",
            self.cluster
        )))
    }

    /// Rejects a message for another store, so that the sender resolves the address again.
    fn check_store(&self, message: &RaftMessage) -> Result<(), Status> {
        let expected = message.to.as_ref().map_or(0, |peer| peer.store_id);
        if expected == self.store.0 {
            return Ok(());
        }
        metrics::DROPPED.with_label_values(&["wrong_store"]).inc();
        Err(Status::not_found(format!(
            "message for store {expected} reached store {}",
            self.store
        )))
    }

    async fn wait_for_slot(&self, priority: Priority) -> Result<Slot, Status> {
        let waiting_max = WAITING_MAX.min(WAITING_SPARE + self.pacing.store_limit());
        let slot = self.slots.request(priority, waiting_max);
        let slot = slot.ok_or_else(|| Status::resource_exhausted("this store's queue of incoming raft snapshots is full"))?;
        let slot = tokio::time::timeout(SLOT_TIMEOUT, slot).await.ok().and_then(Result::ok);
        slot.ok_or_else(|| Status::deadline_exceeded("timed out waiting for this store's other incoming raft snapshots"))
    }

    /// Receives a Raft snapshot, or the rest of one, and reports the result. If the stream breaks, the received part is kept for
    /// resumption.
    async fn receive_snapshot(
        self,
        head: SnapshotHead,
        mut parts: Streaming<SnapshotPart>,
        slot: Slot,
        sender: oneshot::Sender<Result<(), Status>>,
    ) {
        let mut broken = None;
        let outcome = self.receive_parts(head, &mut parts, &mut broken).await;
        drop(slot);
        metrics::SNAPSHOTS
            .with_label_values(&["received", if outcome.is_ok() { "ok" } else { "failed" }])
            .inc();
        // The store has logged that it lacks space, and the sender logs the rejections that matter.
        if let Some(status) = outcome
            .as_ref()
            .err()
            .filter(|status| status.code() != tonic::Code::ResourceExhausted)
        {
            warn!(error = status.message(), "failed to receive raft snapshot");
        }
        // The RPC handler is gone if the connection broke.
        let _gone = sender.send(outcome);
        if let Some((stream, receiving)) = broken {
            stream.hold(receiving).await;
        }
    }

    async fn receive_parts(
        &self,
        head: SnapshotHead,
        parts: &mut Streaming<SnapshotPart>,
        broken: &mut Option<(Stream, Receiving)>,
    ) -> Result<(), Status> {
        let priority = priority_of(&head);
        self.check_cluster(head.cluster_id)?;
        let message = head
            .message
            .ok_or_else(|| Status::invalid_argument("the snapshot header has no raft message"))?;
        self.check_store(&message)?;
        if self.old_stores.drops(&message, 1) {
            return Err(Status::failed_precondition(
                "the sender has registered with a release that this store does not work with",
            ));
        }
        self.raise_safe_points(head.safe_point, head.safe_points);
        let (stream, held) = self.transfers.begin(head.transfer).await;
        let receiving = match held.filter(|held| held.chunks() == head.first_chunk) {
            Some(held) => held,
            None if head.first_chunk == 0 => {
                let (begin, message) = (self.begin.clone(), message.clone());
                blocking(move || begin(&message)).await?
            }
            None => return Err(Status::aborted("the partially received raft snapshot no longer exists")),
        };
        let (writer, written) = start_writer(receiving);
        let forwarded = tokio::select! {
            biased;
            () = stream.stopped() => Err(Status::aborted("the sender resumed on another stream")),
            forwarded = self.forward_parts(priority, parts, writer) => forwarded,
        };
        let written = written.await.map_err(|_| Status::aborted("the store is shutting down"))?;
        let receiving = written.map_err(status_of)?;
        if forwarded.is_err() {
            *broken = Some((stream, receiving));
            return forwarded;
        }
        blocking(move || Receiving::finish(receiving)).await?;
        let index = message.snapshot.as_ref().map_or(0, |meta| meta.index);
        info!(region_id = message.region_id, index, "raft snapshot received");
        let deliver = self.deliver_snapshot.clone();
        blocking(move || {
            deliver(vec![message]);
            Ok(())
        })
        .await
    }

    /// Passes the parts on until the last one, or until the writer has failed. If this is cancelled, the writer has a prefix.
    async fn forward_parts(
        &self,
        priority: Priority,
        parts: &mut Streaming<SnapshotPart>,
        writer: mpsc::Sender<WirePart>,
    ) -> Result<(), Status> {
        loop {
            let part = next_part(parts)
                .await?
                .ok_or_else(|| Status::data_loss("the stream ended early"))?;
            self.pacing.admit(priority, &part).await;
            let is_last = matches!(part, WirePart::Tail(_));
            if writer.send(part).await.is_err() || is_last {
                return Ok(());
            }
        }
    }
}

#[tonic::async_trait]
impl StoreTransport for Receiver {
    async fn snapshot(&self, request: Request<Streaming<SnapshotPart>>) -> Result<Response<Done>, Status> {
        let mut parts = request.into_inner();
        let Some(WirePart::Head(head)) = next_part(&mut parts).await? else {
            return Err(Status::invalid_argument("a raft snapshot must begin with its header"));
        };
        let slot = self.wait_for_slot(priority_of(&head)).await;
        let slot = slot.inspect_err(|_| metrics::SNAPSHOTS.with_label_values(&["received", "refused"]).inc())?;
        // Spawn a task, because this call is cancelled if the connection breaks, and the received part should be kept.
        let (sender, receiver) = oneshot::channel();
        tokio::spawn(self.clone().receive_snapshot(head, parts, slot, sender));
        let outcome = receiver.await.map_err(|_| Status::aborted("the store is shutting down"))?;
        outcome.map(|()| Response::new(Done {}))
    }

    async fn held_snapshot(&self, request: Request<SnapshotTransfer>) -> Result<Response<SnapshotHeld>, Status> {
        let request = request.into_inner();
        self.check_cluster(request.cluster_id)?;
        let chunks = self.transfers.chunks(request.transfer).await;
        Ok(Response::new(SnapshotHeld { chunks }))
    }
}

async fn next_part(parts: &mut Streaming<SnapshotPart>) -> Result<Option<WirePart>, Status> {
    let part = tokio::time::timeout(PART_TIMEOUT, parts.message()).await;
    let part = part.map_err(|_| Status::deadline_exceeded("timed out waiting for the next chunk"))??;
    Ok(part.and_then(|part| part.part))
}

fn priority_of(head: &SnapshotHead) -> Priority {
    if head.is_balancing {
        Priority::Balancing
    } else {
        Priority::Repair
    }
}

/// Starts the thread that decompresses and writes parts. It returns the snapshot once the sender is dropped, or its first error.
fn start_writer(mut receiving: Receiving) -> (mpsc::Sender<WirePart>, oneshot::Receiver<io::Result<Receiving>>) {
    let ((sender, mut parts), (report, outcome)) = (mpsc::channel(WRITE_BEHIND), oneshot::channel());
    base::thread::spawn("snapshot-write", move || {
        let mut numbered = std::iter::from_fn(|| parts.blocking_recv()).enumerate();
        let written = numbered.try_for_each(|(number, part)| {
            pacing::maybe_lower_thread_priority(number);
            receiving.part(&Part::from_wire(part)?)
        });
        let _stopped = report.send(written.map(|()| receiving));
    });
    (sender, outcome)
}

/// Runs disk I/O on a blocking thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T, Status> {
    let outcome = tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Status::aborted(error.to_string()))?;
    outcome.map_err(status_of)
}

fn status_of(error: io::Error) -> Status {
    match error.kind() {
        io::ErrorKind::InvalidData => Status::data_loss(error.to_string()),
        io::ErrorKind::InvalidInput => Status::invalid_argument(error.to_string()),
        io::ErrorKind::StorageFull => Status::resource_exhausted(error.to_string()),
        _ => Status::internal(error.to_string()),
    }
}
