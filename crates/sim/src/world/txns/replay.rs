//! Late and duplicate commands, as a proxy or a stalled connection would deliver them.
//!
//! A copy goes to the store that leads its region when it arrives, which need not be the one that handled the original.

use std::time::Duration;

use crate::message::{Message, TxnAction, TxnRequest};
use crate::network::Node;
use crate::world::{Event, Failure, World};

/// A copy is delayed by at most one of these. GC keeps a transaction's records for longer than the last.
const DELAYS_MAX: [Duration; 4] = [
    Duration::from_millis(5),
    Duration::from_millis(100),
    Duration::from_secs(1),
    Duration::from_secs(4),
];
/// Share of replayed requests whose original is lost, so that the client's retry overtakes the copy.
const WITHHELD: f64 = 0.03;
/// Marks the id of a copy. Its client ignores the response.
const COPY: u64 = 1 << 63;

impl World {
    /// Sends a client's request, and may schedule a copy.
    pub(super) fn send_txn_request(&mut self, client: u64, store: u64, request: TxnRequest) {
        let rng = &mut self.txn_clients[client as usize].rng;
        if self.chaos && matches!(request.action, TxnAction::Command(_)) && rng.chance(self.options.txn.replays) {
            let delay_max = *rng.pick(&DELAYS_MAX);
            let at = self.queue.now() + rng.span(Duration::ZERO, delay_max);
            let request = Box::new(request.clone());
            self.queue.push(at, Event::Replay { client, store, request });
            if rng.chance(WITHHELD) {
                return self.counts.add("request_withheld");
            }
        }
        self.audit_request(client, store, &request);
        self.send(Node::Client(client), Node::Store(store), Message::TxnRequest(request));
    }

    pub(in crate::world) fn replay(&mut self, client: u64, mut store: u64, mut request: TxnRequest) -> Result<(), Failure> {
        request.id |= COPY;
        self.counts.add("request_replayed");
        let leader = self.leader(request.ctx.region).map(|(store, peer)| (store, peer.peer_id()));
        if let Some(leader) = leader.filter(|(leader, _)| *leader != store) {
            (store, request.ctx.peer) = leader;
            self.counts.add("request_replayed_to_new_leader");
        }
        self.audit_request(client, store, &request);
        self.handle(Event::Deliver {
            from: Node::Client(client),
            to: Node::Store(store),
            message: Box::new(Message::TxnRequest(request)),
        })
    }
}
