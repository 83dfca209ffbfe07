//! A simulated PD client, which finds the leader and sends requests to it, as `kv_server::pd_client` does.
//!
//! A request that a non-leader rejects is resent to the leader. A request without a response is dropped, because each process has
//! its own timeouts. It also starts a check of the paths to the leader, by the rules of [`client::relay`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId};
use client::relay::{CHECK_INTERVAL, HEAD_START, Path};
use pd::{ClusterRequest, Lookup, MemberId, RegionInfo, Reply, Request};
use raftstore::peer::Report;
use raftstore::store;

use super::Message as PdMessage;
use crate::message::Message;
use crate::network::Node;

/// A member that does not respond within this time is considered down.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(700);
/// The interval between leader lookups while there is no leader.
const PAUSE: Duration = Duration::from_millis(50);
/// The maximum number of requests that wait for a leader. The oldest are dropped.
const WAITING_MAX: usize = 64;

/// The effects of a link's step.
#[derive(Default)]
pub struct Out {
    pub send: Vec<(Node, PdMessage)>,
    /// Messages for the process that owns the link.
    pub deliver: Vec<Message>,
    pub wake: Option<MonoTime>,
    pub was_relayed: bool,
    pub rejected: Option<pd::Error>,
}

enum Purpose {
    /// A leader lookup.
    Leader,
    /// A check of this path to the leader.
    Probe(Path<u64>),
    /// A region heartbeat.
    Report,
    Request(Message),
}

struct InFlight {
    purpose: Purpose,
    member: u64,
    at: MonoTime,
}

#[derive(Default)]
struct Link {
    leader: Option<u64>,
    /// The path to the last known leader.
    path: Option<Path<u64>>,
    /// The rounds that remain of the current check, and the time of the next round or check.
    rounds: VecDeque<Vec<Path<u64>>>,
    probe_at: Option<MonoTime>,
    /// The time of the first request since a leader last responded.
    unanswered_since: Option<MonoTime>,
    /// The member that received the last leader lookup.
    endpoint: u64,
    sent: BTreeMap<u64, InFlight>,
    /// Requests that wait until a leader is found.
    waiting: Vec<Message>,
    /// The time of the next leader lookup.
    lookup_at: Option<MonoTime>,
    wake_at: Option<MonoTime>,
}

/// The links of all processes.
pub struct Links {
    links: BTreeMap<Node, Link>,
    members: u64,
    /// The id of the last request of any process. It is global, so that a restarted process ignores responses to its predecessor.
    last_id: u64,
}

impl Links {
    pub fn new(members: u64) -> Links {
        Links {
            links: BTreeMap::new(),
            members,
            last_id: 0,
        }
    }

    /// Drops the link of a crashed process.
    pub fn forget(&mut self, node: Node) {
        self.links.remove(&node);
    }

    /// Returns how long a process has waited for any response of PD's leader.
    pub fn unanswered_for(&self, now: MonoTime, node: Node) -> Duration {
        now.since(self.links.get(&node).and_then(|link| link.unanswered_since).unwrap_or(now))
    }

    /// Sends a process's request or heartbeat to PD.
    pub fn ask(&mut self, now: MonoTime, node: Node, message: Message, out: &mut Out) {
        let link = self.links.entry(node).or_default();
        link.unanswered_since.get_or_insert(now);
        match link.leader {
            Some(leader) => link.send(now, leader, message, &mut self.last_id, out),
            None => {
                link.enqueue(message);
                link.lookup_at.get_or_insert(now);
            }
        }
        self.advance(now, node, out);
    }

    pub fn on_message(&mut self, now: MonoTime, node: Node, message: PdMessage, out: &mut Out) {
        let link = self.links.entry(node).or_default();
        match message {
            PdMessage::RequestHeartbeats => out.deliver.push(Message::RequestHeartbeats),
            PdMessage::Push(dispatch) => out.deliver.push(operator(*dispatch)),
            PdMessage::Answer { id, reply } => {
                if let Some(sent) = link.sent.remove(&id) {
                    link.on_answer(now, node, sent, reply, &mut self.last_id, out);
                }
            }
            PdMessage::Relayed { message, .. } => {
                out.was_relayed = true;
                return self.on_message(now, node, *message, out);
            }
            PdMessage::Group(_) | PdMessage::Ask { .. } | PdMessage::Relay { .. } => {
                unreachable!("only members receive this message")
            }
        }
        self.advance(now, node, out);
    }

    pub fn on_timer(&mut self, now: MonoTime, node: Node, out: &mut Out) {
        if let Some(link) = self.links.get_mut(&node)
            && link.wake_at.take_if(|at| *at <= now).is_some()
        {
            link.expire_requests(now);
            self.advance(now, node, out);
        }
    }

    /// Starts a leader lookup or a probe if one is due, and schedules the link's next timer.
    fn advance(&mut self, now: MonoTime, node: Node, out: &mut Out) {
        let Some(link) = self.links.get_mut(&node) else { return };
        if link.lookup_at.take_if(|at| *at <= now).is_some() {
            link.endpoint = link.endpoint % self.members + 1;
            link.send_request(now, link.endpoint, Purpose::Leader, Request::Members, &mut self.last_id, out);
        }
        link.maybe_probe(now, self.members, &mut self.last_id, out);
        let oldest = link.sent.first_key_value().map(|(_, sent)| sent.at + REQUEST_TIMEOUT);
        let due = link.lookup_at.into_iter().chain(link.probe_at).chain(oldest).min();
        if let Some(due) = due.filter(|due| link.wake_at.is_none_or(|at| *due < at)) {
            link.wake_at = Some(due);
            out.wake = Some(due);
        }
    }
}

impl Link {
    fn maybe_probe(&mut self, now: MonoTime, members: u64, last_id: &mut u64, out: &mut Out) {
        let (Some(_), Some(path)) = (self.probe_at.take_if(|at| *at <= now), &self.path) else {
            return;
        };
        if self.rounds.is_empty() {
            self.rounds = path.candidates(&Vec::from_iter(1..=members)).into();
        }
        for path in self.rounds.pop_front().unwrap_or_default() {
            self.send_request(now, path.target, Purpose::Probe(path), Request::Members, last_id, out);
        }
        self.probe_at = (!self.rounds.is_empty()).then(|| now + HEAD_START);
    }

    /// Ends the current check, and uses `path` from now on.
    fn set_path(&mut self, now: MonoTime, path: Path<u64>) {
        self.sent.retain(|_, sent| !matches!(sent.purpose, Purpose::Probe(_)));
        self.rounds.clear();
        self.probe_at = path.is_relayed().then(|| now + CHECK_INTERVAL);
        self.path = Some(path);
    }

    fn send(&mut self, now: MonoTime, member: u64, message: Message, last_id: &mut u64, out: &mut Out) {
        let (purpose, request) = match message {
            Message::RegionHeartbeat(report) => (Purpose::Report, ClusterRequest::RegionHeartbeat(info(*report)).into()),
            message => {
                let request = request(&message);
                (Purpose::Request(message), request)
            }
        };
        self.send_request(now, member, purpose, request, last_id, out);
    }

    fn send_request(&mut self, now: MonoTime, member: u64, purpose: Purpose, request: Request, last_id: &mut u64, out: &mut Out) {
        let path = match &purpose {
            Purpose::Probe(path) => Some(path),
            _ => self.path.as_ref().filter(|path| path.target == member),
        };
        let relay = path.and_then(|path| path.relay).map(Node::Member);
        *last_id += 1;
        self.sent.insert(
            *last_id,
            InFlight {
                purpose,
                member,
                at: now,
            },
        );
        let ask = PdMessage::Ask { id: *last_id, request };
        out.send.push(ask.routed(Node::Member(member), relay));
    }

    /// Queues a request until a leader is found. Heartbeats are dropped, because finding a leader triggers new ones for all
    /// regions.
    fn enqueue(&mut self, message: Message) {
        if !matches!(message, Message::RegionHeartbeat(_) | Message::StoreHeartbeat(_)) {
            self.waiting.push(message);
        }
        if self.waiting.len() > WAITING_MAX {
            self.waiting.remove(0);
        }
    }

    fn on_answer(
        &mut self,
        now: MonoTime,
        node: Node,
        sent: InFlight,
        reply: Result<Reply, pd::Error>,
        last_id: &mut u64,
        out: &mut Out,
    ) {
        if reply.is_ok() && matches!(sent.purpose, Purpose::Report | Purpose::Request(_)) {
            self.unanswered_since = None;
        }
        match (sent.purpose, reply) {
            (Purpose::Probe(path), _) => self.set_path(now, path),
            (
                Purpose::Leader,
                Ok(Reply::Members {
                    leader: Some(MemberId(leader)),
                    ..
                }),
            ) => {
                let leader = super::replace::slot_number(leader);
                self.leader = Some(leader);
                if self.path.as_ref().is_none_or(|path| path.target != leader) {
                    self.set_path(now, Path::direct(leader));
                }
                // The leader may not know the regions yet.
                if matches!(node, Node::Store(_)) {
                    out.deliver.push(Message::RequestHeartbeats);
                }
                for message in std::mem::take(&mut self.waiting) {
                    self.send(now, leader, message, last_id, out);
                }
            }
            (Purpose::Leader, _) => self.lookup_at = Some(now + PAUSE),
            (purpose, Err(pd::Error::NotLeader | pd::Error::Busy | pd::Error::Stopped)) => {
                if let Purpose::Request(message) = purpose {
                    self.enqueue(message);
                }
                self.forget_leader(now + PAUSE, sent.member);
            }
            (_, Err(error)) => out.rejected = Some(error),
            (Purpose::Report, Ok(Reply::Operator(Some(dispatch)))) => out.deliver.push(operator(dispatch)),
            (Purpose::Report, Ok(_)) => {}
            (Purpose::Request(message), Ok(reply)) => match answer(message, reply) {
                Some(more @ Message::AskAllStores(_)) => self.send(now, sent.member, more, last_id, out),
                response => out.deliver.extend(response),
            },
        }
    }

    /// Forgets `member` as the leader after a rejection or a timeout, and schedules a lookup.
    fn forget_leader(&mut self, lookup_at: MonoTime, member: u64) {
        self.leader.take_if(|leader| *leader == member);
        if self.leader.is_none() {
            self.lookup_at.get_or_insert(lookup_at);
        }
    }

    fn expire_requests(&mut self, now: MonoTime) {
        while let Some(first) = self
            .sent
            .first_entry()
            .filter(|first| first.get().at + REQUEST_TIMEOUT <= now)
        {
            let InFlight { purpose, member, .. } = first.remove();
            if matches!(purpose, Purpose::Probe(_)) {
                continue;
            }
            if self.path.as_ref().is_some_and(|path| path.target == member) {
                self.probe_at.get_or_insert(now);
            }
            self.forget_leader(now, member);
        }
    }
}

fn operator(dispatch: pd::Dispatch) -> Message {
    Message::Operator {
        region: dispatch.region,
        epoch: dispatch.epoch,
        operator: Box::new(dispatch.operator),
    }
}

fn info(report: Report) -> RegionInfo {
    RegionInfo {
        region: report.region,
        leader: report.leader,
        term: report.term,
        down_peers: report
            .down
            .into_iter()
            .map(|(peer, down_seconds)| pd::DownPeer { peer, down_seconds })
            .collect(),
        pending_peers: report.pending,
        approximate_bytes: report.bytes,
        approximate_keys: report.keys,
        flow: pd::Flow {
            written_bytes: report.put_bytes,
            written_keys: report.put_keys,
            millis: u32::try_from(report.since.as_millis()).unwrap_or(u32::MAX),
            ..pd::Flow::default()
        },
    }
}

fn request(message: &Message) -> Request {
    match message {
        Message::Locate { key } => ClusterRequest::Regions(vec![Lookup::Key(key.clone())]).into(),
        Message::AskMembership(question) => ClusterRequest::Regions(vec![Lookup::Id(RegionId(question.region_id))]).into(),
        Message::AskAllStores(_) => ClusterRequest::AllStores.into(),
        Message::AskTimestamp { .. } => Request::Tso { count: 1 },
        Message::AskTimestamps { count, .. } => Request::Tso { count: *count },
        Message::AskIds { count, .. } => Request::AllocIds { count: *count },
        Message::StoreHeartbeat(stats) => ClusterRequest::StoreHeartbeat((**stats).clone()).into(),
        other => unreachable!("{} is not for the placement driver", other.name()),
    }
}

/// Converts a reply to the message for the requesting process, or to a follow-up request.
fn answer(sent: Message, reply: Reply) -> Option<Message> {
    match (sent, reply) {
        (Message::Locate { .. }, Reply::Regions(found)) => {
            let info = found.into_iter().next()??;
            Some(Message::Located {
                region: info.region.clone(),
                leader: info.leader,
            })
        }
        (Message::AskMembership(question), Reply::Regions(found)) => {
            let region = found.iter().flatten().map(|info| &info.region).next();
            let queries = store::membership_queries(&question, region);
            Some(if queries.is_empty() {
                Message::AskAllStores(question)
            } else {
                Message::MembershipQueries(queries)
            })
        }
        (Message::AskAllStores(question), Reply::Stores(views)) => {
            let stores = views.iter().map(|view| StoreId(view.store.id));
            Some(Message::MembershipQueries(store::membership_queries_to(&question, stores)))
        }
        (Message::AskTimestamp { id } | Message::AskTimestamps { id, .. }, Reply::Timestamps { last, .. }) => {
            Some(Message::Timestamp { id, ts: last })
        }
        (Message::AskIds { id, .. }, Reply::Ids { first, .. }) => Some(Message::Ids { id, first }),
        _ => None,
    }
}
