//! Sends region heartbeats on a stream to PD, in the order and at the times that the [`Outbox`] decides.

use base::{MonoTime, RegionId};
use parking_lot::Mutex;
use pd::RegionInfo;
use pd::cluster::outbox::Outbox;
use pd::wire::{heartbeat_to_wire, receipt_of_wire};
use proto::pdpb::{HeartbeatReceipt, RegionHeartbeatRequest, RequestHeader};
use tokio::sync::{Notify, mpsc};

/// The heartbeats that wait for a stream.
#[derive(Default)]
pub struct Heartbeats {
    outbox: Mutex<Outbox>,
    due_changed: Notify,
}

impl Heartbeats {
    pub fn push(&self, info: RegionInfo) {
        let mut outbox = self.outbox.lock();
        let due = outbox.due();
        outbox.push(MonoTime::now(), info);
        if outbox.due() != due {
            self.due_changed.notify_one();
        }
    }

    pub fn on_receipt(&self, receipt: HeartbeatReceipt) {
        let receipt = receipt_of_wire(receipt);
        self.outbox.lock().on_receipt(MonoTime::now(), receipt);
    }

    /// Makes sure that the region's next heartbeat is sent at once. Region 0 means all regions, as in PD's responses.
    pub fn expedite(&self, region: RegionId) {
        let mut outbox = self.outbox.lock();
        if region.is_some() {
            outbox.on_response(region)
        } else {
            outbox.reset()
        }
    }

    /// Sends heartbeats until the stream closes. With `receipts`, it asks for one after each batch, and waits for it.
    pub async fn send(&self, stream: mpsc::Sender<RegionHeartbeatRequest>, header: RequestHeader, receipts: Option<&Notify>) {
        loop {
            let (batch, has_backlog) = self.next_batch().await;
            let count = batch.len();
            for (index, info) in batch.into_iter().enumerate() {
                let ends_batch = receipts.is_some() && index + 1 == count;
                let request = RegionHeartbeatRequest {
                    header: Some(header.clone()),
                    ferrite_ends_batch: ends_batch,
                    ferrite_has_backlog: ends_batch && has_backlog,
                    ..heartbeat_to_wire(info)
                };
                if stream.send(request).await.is_err() {
                    return;
                }
            }
            if let Some(receipts) = receipts {
                receipts.notified().await;
            }
        }
    }

    /// Waits for a batch, which is never empty. Also returns whether more heartbeats wait.
    async fn next_batch(&self) -> (Vec<RegionInfo>, bool) {
        loop {
            let due = self.outbox.lock().due();
            match due.map(|due| due.since(MonoTime::now())) {
                Some(left) if left.is_zero() => break,
                Some(left) => _ = tokio::time::timeout(left, self.due_changed.notified()).await,
                None => self.due_changed.notified().await,
            }
        }
        let mut outbox = self.outbox.lock();
        (outbox.take_batch(), outbox.due().is_some())
    }
}
