//! Routes the messages of other stores to their peers.
//!
//! Almost all go straight to a mailbox. The others need the store lock, which is held during disk I/O, so a Raft thread leaves
//! them to the thread `raft-inbox`. Later messages can overtake them, which Raft tolerates.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use base::{MonoTime, PeerId, RegionId};
use crossbeam_channel::{Receiver, Sender};
use prost::Message as _;
use proto::metapb;

use super::mailbox::Rejected;
use super::{RaftStore, Shared, control};
use crate::RaftMessage;
use crate::peer::Event;
use crate::store::{Decision, Store};

/// How long a message for an unknown region waits for the store lock, which is held while a peer is created. Waiting longer would
/// delay the messages after it, and the sender retries anyway.
const STORE_WAIT: Duration = Duration::from_millis(10);
/// The size of the messages that wait for `raft-inbox`. Further ones are dropped, and their senders retry.
const INBOX_BYTES_MAX: usize = 32 << 20;
/// Further room for heartbeats and votes, so that appends cannot crowd them out.
const CONTROL_BYTES: usize = 4 << 20;
/// The messages that share one [`STORE_WAIT`].
const BATCH_MESSAGES: usize = 256;

/// The messages that wait for the store lock.
pub(super) struct Inbox {
    sender: Sender<RaftMessage>,
    bytes: AtomicUsize,
}

impl Inbox {
    pub fn new() -> (Inbox, Receiver<RaftMessage>) {
        // Bounded by the limit on `bytes` in `push`.
        let ((sender, receiver), bytes) = (crossbeam_channel::unbounded(), AtomicUsize::new(0));
        (Inbox { sender, bytes }, receiver)
    }

    fn push(&self, message: RaftMessage) {
        let reserved = if crate::message::is_control(&message) {
            CONTROL_BYTES
        } else {
            0
        };
        if self.bytes.load(Ordering::Relaxed) < INBOX_BYTES_MAX + reserved {
            self.bytes.fetch_add(weight(&message), Ordering::Relaxed);
            // The thread exits only at shutdown.
            let _stopped = self.sender.send(message);
        }
    }
}

fn weight(message: &RaftMessage) -> usize {
    size_of::<RaftMessage>() + message.encoded_len()
}

pub(super) fn start(shared: Arc<Shared>, inbox: Receiver<RaftMessage>) -> JoinHandle<()> {
    base::thread::spawn("raft-inbox", move || {
        while let Some(first) = shared.shutdown.receive(&inbox) {
            let batch: Vec<_> = std::iter::once(first).chain(inbox.try_iter()).take(BATCH_MESSAGES).collect();
            let bytes: usize = batch.iter().map(weight).sum();
            shared.on_messages(batch);
            shared.inbox.bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    })
}

impl RaftStore {
    /// Handles messages from another store. It can wait for the store lock, and never drops a Raft snapshot's message for that.
    pub fn on_messages(&self, messages: Vec<RaftMessage>) {
        self.shared.on_messages(messages);
    }

    /// Like [`RaftStore::on_messages`], but queues the messages that would wait. A Raft thread may call it.
    pub fn post_messages(&self, messages: Vec<RaftMessage>) {
        for message in messages.into_iter().filter_map(|message| self.shared.route(message)) {
            self.shared.inbox.push(message);
        }
    }
}

impl Shared {
    fn on_messages(&self, messages: Vec<RaftMessage>) {
        let mut lock_timeout = STORE_WAIT;
        for message in messages.into_iter().filter_map(|message| self.route(message)) {
            self.maybe_note_quarantined(&message);
            if crate::message::is_snapshot(&message) || self.is_first_vote(&message) {
                self.on_message(&mut self.store.lock(), message);
            } else if let Some(mut store) = self.store.try_lock_for(lock_timeout) {
                self.on_message(&mut store, message);
            } else {
                lock_timeout = Duration::ZERO;
            }
        }
    }

    /// Handles a message, or returns it if it needs the store lock.
    fn route(&self, message: RaftMessage) -> Option<RaftMessage> {
        if self.is_for_peer(&message) {
            self.deliver(RegionId(message.region_id), message);
        } else if message.is_beat {
            self.with_liveness(|liveness| liveness.on_message(&message, MonoTime::now()));
        } else {
            return Some(message);
        }
        None
    }

    /// Returns true if the message can go directly to its peer without a decision by the store. Almost all can.
    fn is_for_peer(&self, message: &RaftMessage) -> bool {
        let (Some(to), Some(from)) = (&message.to, &message.from) else {
            return false;
        };
        let concerns_store =
            message.is_beat || message.is_tombstone || message.asks_membership || crate::message::is_snapshot(message);
        if concerns_store || to.store_id != self.store_id.0 || from.id == 0 {
            return false;
        }
        let region = RegionId(message.region_id);
        if !crate::message::is_vote_request(message.kind) {
            self.registry.holds(region, PeerId(to.id))
        } else if self.peers.get(region).is_none() {
            // A split is creating the peer. See `deliver`.
            false
        } else {
            // The store must notify a removed sender.
            self.registry.held(region).is_some_and(|(peer, range)| {
                let is_removed = range.is_some_and(|range| crate::store::is_removed(&range, message));
                peer.0 == to.id && !is_removed
            })
        }
    }

    /// Returns true if the message may be the first vote request for a new region on this store. It then waits for the store
    /// lock.
    fn is_first_vote(&self, message: &RaftMessage) -> bool {
        let is_held = |to: metapb::Peer| self.registry.holds(RegionId(message.region_id), PeerId(to.id));
        crate::message::is_vote_request(message.kind) && message.to.is_some_and(is_held)
    }

    pub(super) fn on_message(&self, store: &mut Store, message: RaftMessage) {
        let region = RegionId(message.region_id);
        match store.on_message(&message, MonoTime::now()) {
            Ok(Decision::Deliver) => self.deliver(region, message),
            Ok(Decision::Create(made)) => {
                let (peer, applier) = *made;
                self.install(peer, applier);
                self.deliver(region, message);
            }
            // The control thread runs for as long as there are senders.
            Ok(Decision::Destroy(peer)) => drop(self.control.send(control::Control::Destroy { region, peer })),
            Ok(Decision::Clear(regions)) => drop(self.control.send(control::Control::Clear(regions))),
            Ok(Decision::Respond(answer)) => self.send(vec![answer]),
            Ok(Decision::Drop) => {}
            Err(error) => self.die(&error),
        }
    }

    pub(super) fn deliver(&self, region: RegionId, message: RaftMessage) {
        if !self.admits_entries(&message) {
            return;
        }
        let (is_snapshot, at) = (
            crate::message::is_snapshot(&message),
            crate::message::snapshot_position(&message),
        );
        let event = Event::Raft(Box::new(message));
        // Raft resends dropped messages, but a snapshot is expensive to resend, and a lost vote request costs an election
        // timeout. A new region's first vote request often arrives during the split, when it is registered but has no mailbox.
        if !is_snapshot {
            match self.peers.try_send(region, event) {
                Err(Rejected::Gone(Event::Raft(early))) if crate::message::is_vote_request(early.kind) => {
                    self.registry.buffer_early_message(*early);
                }
                Ok(()) | Err(_) => {}
            }
        } else if self.peers.send(region, event).is_err() {
            self.registry.release(region, at);
        }
    }
}
