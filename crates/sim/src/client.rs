//! A simulated client for single-key operations. It finds a region's leader, sends the request, handles region errors, and tracks
//! whether the outcome is known. Routing and retries use the real client's code ([`crate::routes`]).
//!
//! The client is a state machine. Its inputs are the time, random numbers and messages. Its outputs are messages, timers and the
//! results of operations. It runs one operation at a time.

use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;
use client::routing::Retry;
use engine::kv::Error;
use history::{Kind, Op};
use proto::metapb::{Peer, Region};

use crate::message::{Message, RawAction, Request, Response};
use crate::network::Node;
use crate::rng::Rng;
use crate::routes::{self, AFTER_TIMEOUT, Route, Routes, Step};

/// Separates the elements in the value of a list.
pub const LIST_SEPARATOR: u8 = b',';

/// The effects of a client's step.
#[derive(Default)]
pub struct Out {
    pub send: Vec<(Node, Message)>,
    /// Timers to set, each with its delay and its number.
    pub wake: Vec<(Duration, u64)>,
    pub ended: Option<Ended>,
}

/// The result of an operation, to be recorded in the history.
pub struct Ended {
    pub kind: Kind,
    pub op: Op,
    pub node: Option<Node>,
    pub reason: String,
}

/// A client's timeouts.
#[derive(Clone, Debug)]
pub struct Timeouts {
    /// The timeout of one attempt.
    pub attempt: Duration,
    /// The timeout of the whole operation.
    pub operation: Duration,
    /// Whether the client keeps using a leader that did not respond.
    pub sticky: bool,
}

pub struct Client {
    rng: Rng,
    pub timeouts: Timeouts,
    routes: Routes,
    running: Option<Running>,
    next_number: u64,
    /// The share of reads that go to a random peer instead of the leader.
    replica_reads: f64,
}

struct Running {
    op: Op,
    retry: Retry,
    replica_read: bool,
    /// The number of the current attempt or backoff. Responses and timers with other numbers are stale.
    number: u64,
    asked: Option<Node>,
    /// The route of the request in flight to a store.
    route: Option<Arc<Route>>,
}

impl Client {
    pub fn new(rng: Rng, timeouts: Timeouts, replica_reads: f64, cached_regions: &[Region]) -> Client {
        Client {
            rng,
            timeouts,
            routes: Routes::new(cached_regions),
            running: None,
            next_number: 0,
            replica_reads,
        }
    }

    /// Replaces the region cache with `regions`, which simulates a client with stale routes.
    pub fn set_cached_regions(&mut self, regions: &[Region]) {
        self.routes = Routes::new(regions);
    }

    pub fn is_idle(&self) -> bool {
        self.running.is_none()
    }

    /// Returns the operation in flight.
    pub fn running(&self) -> Option<&Op> {
        self.running.as_ref().map(|running| &running.op)
    }

    /// Starts an operation. The client must be idle.
    pub fn begin(&mut self, now: MonoTime, op: Op, out: &mut Out) {
        assert!(self.running.is_none(), "one operation at a time");
        let replica_read = !op.is_write() && self.rng.chance(self.replica_reads);
        self.running = Some(Running {
            op,
            retry: Retry::new(now + self.timeouts.operation, self.rng.seed()),
            replica_read,
            number: 0,
            asked: None,
            route: None,
        });
        self.attempt(out);
    }

    /// Handles the expiry of the timer with this number.
    pub fn on_wake(&mut self, now: MonoTime, number: u64, out: &mut Out) {
        let Some(running) = self.running.as_mut().filter(|running| running.number == number) else {
            return;
        };
        if running.asked.is_none() {
            return self.attempt(out);
        }
        if let Some(route) = &running.route {
            // A timeout of a replica read does not imply that the leader is unreachable.
            if !self.timeouts.sticky && !running.replica_read {
                self.routes.on_timeout(route);
            }
            if running.op.is_write() {
                return self.end(Kind::Info, "the request timed out".into(), out);
            }
        }
        self.retry(now, AFTER_TIMEOUT, "the request timed out", out);
    }

    pub fn on_located(&mut self, region: Region, leader: Peer, out: &mut Out) {
        let Some(route) = self.routes.learn(region, Some(leader)) else {
            return;
        };
        let wants = |running: &Running| running.asked == Some(Node::Pd) && route.contains(&key(&running.op));
        if self.running.as_ref().is_some_and(wants) {
            self.ask(route, out);
        }
    }

    pub fn on_response(&mut self, now: MonoTime, response: Response, out: &mut Out) {
        let Some(running) = self.running.as_mut().filter(|running| running.number == response.id) else {
            return;
        };
        match response.result {
            Ok(value) => {
                match &mut running.op {
                    Op::Get { value: read, .. } => *read = value.map(|value| text(&value)),
                    Op::List { elements, .. } => *elements = value.map_or(Vec::new(), |value| parse_list(&value)),
                    Op::Put { .. } | Op::Delete { .. } | Op::Append { .. } | Op::Timestamp { .. } | Op::Txn(_) => {}
                }
                self.end(Kind::Ok, String::new(), out);
            }
            Err(error) => self.on_error(now, error, out),
        }
    }

    fn on_error(&mut self, now: MonoTime, error: Error, out: &mut Out) {
        let running = self.running.as_ref().expect("only a running operation receives errors");
        let reason = error.to_string();
        if running.op.is_write() && is_outcome_unknown(&error) {
            return self.end(Kind::Info, reason, out);
        }
        // This write may have been proposed. A successful retry would hide from the checker that it took effect after all.
        if running.op.is_write() && error == Error::StaleCommand {
            return self.end(Kind::Fail, reason, out);
        }
        let route = running.route.as_ref().expect("stores are asked for a region");
        let step = self.routes.on_region_error(route, error);
        self.retry(now, step, &reason, out);
    }

    /// Retries after a backoff, or gives up. The failed attempt must be known to have had no effect.
    fn retry(&mut self, now: MonoTime, step: Step, reason: &str, out: &mut Out) {
        let running = self.running.as_mut().expect("only a running operation is tried again");
        let Some(wait) = routes::wait(&mut running.retry, now, step) else {
            // A read that timed out has no outcome. It has no effect either, so it can be recorded as failed.
            return self.end(Kind::Fail, reason.into(), out);
        };
        (running.asked, running.route) = (None, None);
        running.number = self.next_number;
        out.wake.push((wait, self.next_number));
        self.next_number += 1;
    }

    fn attempt(&mut self, out: &mut Out) {
        let running = self.running.as_ref().expect("attempts belong to a running operation");
        let key = key(&running.op);
        match self.routes.find(&key) {
            Some(route) => self.ask(route, out),
            None => self.send(Node::Pd, |_| Message::Locate { key }, out),
        }
    }

    /// Sends the request to the cached leader, or to a random peer for a replica read.
    fn ask(&mut self, route: Arc<Route>, out: &mut Out) {
        let running = self.running.as_mut().expect("attempts belong to a running operation");
        let peer = if running.replica_read {
            *self.rng.pick(&route.meta.peers)
        } else {
            route.peer
        };
        let (ctx, action) = (routes::context(&route, &peer, running.replica_read), action(&running.op));
        running.route = Some(route);
        self.send(
            Node::Store(peer.store_id),
            |id| Message::Request(Request { id, ctx, action }),
            out,
        );
    }

    /// Builds a message with a new attempt number, sends it and sets the timeout.
    fn send(&mut self, node: Node, message: impl FnOnce(u64) -> Message, out: &mut Out) {
        let running = self.running.as_mut().expect("attempts belong to a running operation");
        running.number = self.next_number;
        running.asked = Some(node);
        self.next_number += 1;
        out.send.push((node, message(running.number)));
        out.wake.push((self.timeouts.attempt, running.number));
    }

    fn end(&mut self, kind: Kind, reason: String, out: &mut Out) {
        let running = self.running.take().expect("only a running operation ends");
        out.ended = Some(Ended {
            kind,
            op: running.op,
            node: running.asked,
            reason,
        });
    }
}

fn key(op: &Op) -> Bytes {
    Bytes::copy_from_slice(op.key().as_bytes())
}

fn action(op: &Op) -> RawAction {
    match op {
        Op::Get { .. } | Op::List { .. } => RawAction::Get { key: key(op) },
        Op::Put { value, .. } => RawAction::Put {
            key: key(op),
            value: Bytes::copy_from_slice(value.as_bytes()),
        },
        Op::Delete { .. } => RawAction::Delete { key: key(op) },
        Op::Timestamp { .. } => unreachable!("timestamps come from the placement driver"),
        Op::Txn(_) => unreachable!("transactions have clients of their own"),
        Op::Append { element, .. } => RawAction::Append {
            key: key(op),
            element: Bytes::copy_from_slice(element.as_bytes()),
        },
    }
}

/// Whether the request may have taken effect, or may still do so.
fn is_outcome_unknown(error: &Error) -> bool {
    match error {
        Error::Deadline | Error::Shutdown => true,
        Error::StaleCommand
        | Error::NotLeader { .. }
        | Error::RegionNotFound { .. }
        | Error::EpochNotMatch { .. }
        | Error::KeyNotInRegion { .. }
        | Error::StoreNotMatch { .. }
        | Error::MismatchPeer { .. }
        | Error::Busy { .. }
        | Error::EntryTooLarge { .. }
        | Error::NotInitialized { .. }
        | Error::ReadIndexNotReady { .. }
        | Error::DataIsNotReady { .. }
        | Error::Merging { .. }
        | Error::FlashbackInProgress { .. }
        | Error::FlashbackNotPrepared { .. }
        | Error::Closed(_)
        | Error::FenceLost
        | Error::DiskFull { .. } => false,
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn parse_list(bytes: &[u8]) -> Vec<String> {
    bytes.split(|&byte| byte == LIST_SEPARATOR).map(text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::{PeerId, RegionId};
    use proto::metapb::RegionEpoch;

    fn peer(id: u64) -> Peer {
        Peer {
            id,
            store_id: id,
            ..Default::default()
        }
    }

    fn region(id: u64, start: &str, end: &str, version: u64) -> Region {
        Region {
            id,
            start_key: start.to_owned().into(),
            end_key: end.to_owned().into(),
            region_epoch: Some(RegionEpoch { conf_ver: 1, version }),
            peers: vec![peer(1), peer(2), peer(3)],
            ..Default::default()
        }
    }

    fn client(cached_regions: &[Region]) -> Client {
        let timeouts = Timeouts {
            attempt: Duration::from_secs(1),
            operation: Duration::from_secs(5),
            sticky: false,
        };
        Client::new(Rng::stream(1, "client"), timeouts, 0.0, cached_regions)
    }

    fn put() -> Op {
        Op::Put {
            key: "k".into(),
            value: "v".into(),
        }
    }

    /// Starts an operation and returns the request it sends.
    fn begin(client: &mut Client, op: Op) -> (Node, Request) {
        let mut out = Out::default();
        client.begin(MonoTime(0), op, &mut out);
        sent(out)
    }

    fn sent(out: Out) -> (Node, Request) {
        match out.send.into_iter().next() {
            Some((node, Message::Request(request))) => (node, request),
            other => panic!("expected a request, got {other:?}"),
        }
    }

    fn answer(client: &mut Client, request: &Request, result: Result<Option<Bytes>, Error>) -> Out {
        let mut out = Out::default();
        client.on_response(MonoTime(1), Response { id: request.id, result }, &mut out);
        out
    }

    /// Fires the timer that the client set.
    fn wake(client: &mut Client, out: &Out) -> Out {
        let mut next = Out::default();
        client.on_wake(MonoTime(2), out.wake[0].1, &mut next);
        next
    }

    #[test]
    fn follows_leader_hints() {
        let mut client = client(&[region(1, "", "", 1)]);
        let (_, request) = begin(&mut client, put());
        let out = answer(
            &mut client,
            &request,
            Err(Error::NotLeader {
                region: RegionId(1),
                leader: Some(peer(3)),
            }),
        );
        let (node, request) = sent(wake(&mut client, &out));
        assert_eq!((node, request.ctx.peer), (Node::Store(3), PeerId(3)));
        let out = answer(&mut client, &request, Ok(None));
        assert_eq!(out.ended.map(|ended| ended.kind), Some(Kind::Ok));
        assert!(client.is_idle());
    }

    #[test]
    fn learns_new_ranges_from_epoch_errors() {
        let mut client = client(&[region(1, "", "", 1)]);
        let (_, request) = begin(&mut client, put());
        let current = vec![region(1, "", "h", 2), region(2, "h", "", 2)];
        let out = answer(&mut client, &request, Err(Error::EpochNotMatch { current }));
        let (_, request) = sent(wake(&mut client, &out));
        assert_eq!((request.ctx.region, request.ctx.epoch.version), (RegionId(2), 2));
        // A stale store's regions are ignored, so the client queries PD.
        let current = vec![region(1, "", "", 1)];
        let out = answer(&mut client, &request, Err(Error::EpochNotMatch { current }));
        let out = wake(&mut client, &out);
        assert!(matches!(out.send[..], [(Node::Pd, Message::Locate { .. })]));
    }

    #[test]
    fn asks_the_placement_driver_when_it_knows_no_region() {
        let mut client = client(&[region(1, "", "h", 2)]);
        let mut out = Out::default();
        client.begin(MonoTime(0), put(), &mut out);
        assert!(matches!(out.send[..], [(Node::Pd, Message::Locate { .. })]));
        let mut out = Out::default();
        client.on_located(region(2, "h", "", 2), peer(2), &mut out);
        let (node, request) = sent(out);
        assert_eq!((node, request.ctx.region), (Node::Store(2), RegionId(2)));
    }

    #[test]
    fn a_timed_out_write_is_unknown_and_a_rejected_one_is_retried() {
        let mut client = client(&[region(1, "", "", 1)]);
        let (_, request) = begin(&mut client, put());
        let mut out = Out::default();
        client.on_wake(MonoTime(1), request.id, &mut out);
        assert_eq!(out.ended.map(|ended| ended.kind), Some(Kind::Info));
        let (_, request) = begin(&mut client, put());
        let out = answer(&mut client, &request, Err(Error::StaleCommand));
        assert_eq!(out.ended.map(|ended| ended.kind), Some(Kind::Fail));
        let (_, request) = begin(&mut client, put());
        let out = answer(&mut client, &request, Err(Error::Busy { reason: "test" }));
        assert!(out.ended.is_none(), "tried again");
        let late = answer(&mut client, &request, Ok(None));
        assert!(late.ended.is_none(), "the response to an abandoned attempt is ignored");
    }

    #[test]
    fn a_read_retries_until_its_deadline() {
        let mut client = client(&[region(1, "", "", 1)]);
        let (_, request) = begin(
            &mut client,
            Op::Get {
                key: "k".into(),
                value: None,
            },
        );
        let mut out = Out::default();
        client.on_wake(MonoTime(1), request.id, &mut out);
        assert!(out.ended.is_none());
        let mut late = Out::default();
        client.on_wake(MonoTime(6_000_000_000), out.wake[0].1, &mut late);
        let (_, request) = sent(late);
        let mut out = Out::default();
        client.on_wake(MonoTime(7_000_000_000), request.id, &mut out);
        assert_eq!(out.ended.map(|ended| ended.kind), Some(Kind::Fail));
    }

    #[test]
    fn reads_lists() {
        let mut client = client(&[region(1, "", "", 1)]);
        for (value, elements) in [(Some("x,y"), vec!["x", "y"]), (None, vec![])] {
            let (_, request) = begin(
                &mut client,
                Op::List {
                    key: "k".into(),
                    elements: vec![],
                },
            );
            let out = answer(&mut client, &request, Ok(value.map(Bytes::from)));
            let elements = elements.into_iter().map(String::from).collect();
            assert_eq!(
                out.ended.map(|ended| ended.op),
                Some(Op::List {
                    key: "k".into(),
                    elements
                })
            );
        }
    }
}
