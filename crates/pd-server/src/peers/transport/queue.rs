//! The messages that wait for one connection to another member.

use std::collections::VecDeque;

use base::MonoTime;
use parking_lot::Mutex;
use prost::Message as _;
use proto::ferrite_pd::GroupMessage;
use raftstore::message::Repeats;
use tokio::sync::Notify;

/// Further messages are dropped, and Raft retransmits them. The last one may exceed the size, which covers what Raft has in flight.
const MESSAGES_MAX: usize = 1024;
const BYTES_MAX: usize = 32 << 20;
/// Only a batch of one message is larger.
const BATCH_BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
pub struct Queue {
    waiting: Mutex<Waiting>,
    has_messages: Notify,
}

#[derive(Default)]
struct Waiting {
    /// Each with its size.
    messages: VecDeque<(GroupMessage, usize)>,
    bytes: usize,
    repeats: Repeats,
}

impl Queue {
    /// Returns false if the message is dropped.
    pub fn push(&self, message: GroupMessage) -> bool {
        let (bytes, mut waiting) = (message.encoded_len(), self.waiting.lock());
        let has_room = waiting.messages.len() < MESSAGES_MAX && waiting.bytes < BYTES_MAX;
        let (raft, backlog_bytes) = (message.raft.as_ref(), waiting.bytes + bytes);
        if !has_room || !raft.is_some_and(|raft| waiting.repeats.admit(raft, backlog_bytes, MonoTime::now)) {
            return false;
        }
        waiting.bytes += bytes;
        waiting.messages.push_back((message, bytes));
        drop(waiting);
        self.has_messages.notify_one();
        true
    }

    /// Waits for the next batch. Call it when the connection has accepted the previous one. It is cancel-safe.
    pub async fn next(&self) -> Vec<GroupMessage> {
        loop {
            let batch = self.waiting.lock().take();
            if !batch.is_empty() {
                return batch;
            }
            self.has_messages.notified().await;
        }
    }
}

impl Waiting {
    fn take(&mut self) -> Vec<GroupMessage> {
        self.repeats.on_written(self.messages.len(), MonoTime::now);
        let (mut batch, mut taken) = (Vec::new(), 0);
        while let Some((message, bytes)) = self
            .messages
            .pop_front_if(|(_, bytes)| taken == 0 || taken + *bytes <= BATCH_BYTES_MAX)
        {
            taken += bytes;
            batch.push(message);
        }
        self.bytes -= taken;
        batch
    }
}
