//! PD clients that request timestamps and ids, usually from the presumed leader and sometimes from a random member.

use std::time::Duration;

use history::{Kind, Op, Record};
use pd::Reply;

use super::*;

/// The request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    Timestamp,
    Ids,
}

/// A PD client with at most one request in flight.
pub(super) struct Client {
    pub id: u64,
    rng: Rng,
    /// Its process number in the history.
    process: u64,
    /// The id of the last request.
    request_id: u64,
    open: Option<RequestKind>,
    presumed_leader: u64,
    /// The number of successful requests.
    pub done: u64,
    /// Whether it has stopped sending requests.
    pub is_stopped: bool,
}

impl Client {
    pub fn new(id: u64, seed: u64) -> Client {
        Client {
            id,
            rng: Rng::stream(seed, &format!("pd-client{id}")),
            process: id,
            request_id: 0,
            open: None,
            presumed_leader: 1,
            done: 0,
            is_stopped: false,
        }
    }
}

impl World {
    fn client(&mut self, id: u64) -> &mut Client {
        &mut self.clients[id as usize - 1]
    }

    pub(super) fn begin(&mut self, id: u64) {
        let client = self.client(id);
        if client.is_stopped {
            return;
        }
        let ask = if client.rng.chance(0.9) {
            RequestKind::Timestamp
        } else {
            RequestKind::Ids
        };
        (client.open, client.request_id) = (Some(ask), client.request_id + 1);
        // This also reaches members that have just restarted or are partitioned from the others.
        let to = if client.rng.chance(0.2) {
            client.rng.between(1, MEMBERS)
        } else {
            client.presumed_leader
        };
        let request_id = client.request_id;
        self.record(id, Kind::Invoke, None);
        let message = Message::Ask {
            id: request_id,
            request: request(ask),
        };
        self.send(Node::Client(id), Node::Member(to), message);
        self.after(
            REQUEST_TIMEOUT,
            Event::Timeout {
                client: id,
                id: request_id,
            },
        );
    }

    pub(super) fn on_answer(&mut self, id: u64, request_id: u64, reply: Result<Reply, pd::Error>) {
        let client = self.client(id);
        if client.request_id != request_id || client.open.is_none() {
            return;
        }
        match reply {
            Ok(Reply::Timestamps { last, .. }) => {
                client.done += 1;
                self.record(id, Kind::Ok, Some(last.0));
                self.counts.add("pd_timestamp");
            }
            Ok(Reply::Ids { first, count }) => {
                client.done += 1;
                self.counts.add("pd_ids");
                for given in first..first + count {
                    if self.ids.insert(given, id).is_some() {
                        self.duplicate_id = Some(given);
                    }
                }
            }
            _ => {
                client.presumed_leader = client.presumed_leader % MEMBERS + 1;
                self.record(id, Kind::Fail, None);
                self.counts.add("pd_rejected");
            }
        }
        self.next(id);
    }

    pub(super) fn on_timeout(&mut self, id: u64, request_id: u64) {
        let client = self.client(id);
        if client.request_id == request_id && client.open.is_some() {
            client.presumed_leader = client.presumed_leader % MEMBERS + 1;
            self.record(id, Kind::Info, None);
            self.counts.add("pd_timed_out");
            self.next(id);
        }
    }

    fn next(&mut self, id: u64) {
        let client = self.client(id);
        client.open = None;
        let pause = client.rng.exponential(Duration::from_millis(20));
        self.after(pause, Event::Next { client: id });
    }

    /// Records a timestamp operation in the history. Ids are checked on arrival instead.
    fn record(&mut self, id: u64, kind: Kind, ts: Option<u64>) {
        let (time_ns, next) = (self.queue.now().0, self.next_process);
        let client = self.client(id);
        if client.open != Some(RequestKind::Timestamp) {
            return;
        }
        let process = client.process;
        if kind == Kind::Info {
            client.process = next;
            self.next_process += 1;
        }
        self.history.push(Record {
            time_ns,
            process,
            kind,
            node: String::new(),
            op: Op::Timestamp { ts },
            reason: String::new(),
        });
    }
}
