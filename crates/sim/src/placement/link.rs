//! A simulated PD client, which finds the leader and sends requests to it, as `kv_server::pd_client` does.
//!
//! A request that a non-leader rejects is resent to the leader. A request without a response is dropped, because each process has
//! its own timeouts.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId};
use pd::{ClusterRequest, Lookup, MemberId, RegionInfo, Reply, Request};
use proto::metapb::RegionEpoch;
use raftstore::peer::Report;
use raftstore::store;

use super::Message as Said;
use crate::message::Message;
use crate::network::Node;

/// A member that does not respond within this time is considered down.
const PATIENCE: Duration = Duration::from_millis(700);
/// The interval between leader lookups while there is no leader.
const PAUSE: Duration = Duration::from_millis(50);
/// The maximum number of requests that wait for a leader. The oldest are dropped.
const WAITING_MAX: usize = 64;

/// The effects of a link's step.
#[derive(Default)]
pub struct Out {
    pub send: Vec<(Node, Said)>,
    /// Messages for the process that owns the link.
    pub deliver: Vec<Message>,
    pub wake: Option<MonoTime>,
    pub refused: Option<pd::Error>,
}

enum What {
    /// A leader lookup.
    Leader,
    /// A region heartbeat.
    Report(RegionId, RegionEpoch),
    Question(Message),
}

struct Asked {
    what: What,
    member: u64,
    at: MonoTime,
}

#[derive(Default)]
struct Link {
    leader: Option<u64>,
    /// The member that received the last leader lookup.
    endpoint: u64,
    asked: BTreeMap<u64, Asked>,
    /// Requests that wait until a leader is found.
    waiting: Vec<Message>,
    /// The time of the next leader lookup.
    look_at: Option<MonoTime>,
    wake_at: Option<MonoTime>,
}

/// The links of all processes.
pub struct Links {
    links: BTreeMap<Node, Link>,
    members: u64,
    /// The id of the last request of any process. It is global, so that a restarted process ignores responses to its predecessor.
    questions: u64,
}

impl Links {
    pub fn new(members: u64) -> Links {
        Links {
            links: BTreeMap::new(),
            members,
            questions: 0,
        }
    }

    /// Drops the link of a crashed process.
    pub fn forget(&mut self, node: Node) {
        self.links.remove(&node);
    }

    /// Sends a process's request or heartbeat to PD.
    pub fn ask(&mut self, now: MonoTime, node: Node, message: Message, out: &mut Out) {
        let link = self.links.entry(node).or_default();
        match link.leader {
            Some(leader) => link.send(now, leader, message, &mut self.questions, out),
            None => {
                link.keep(message);
                link.look_at.get_or_insert(now);
            }
        }
        self.go_on(now, node, out);
    }

    pub fn on_message(&mut self, now: MonoTime, node: Node, said: Said, out: &mut Out) {
        let link = self.links.entry(node).or_default();
        match said {
            Said::WantReports => out.deliver.push(Message::WantReports),
            Said::Answer { id, reply } => {
                if let Some(asked) = link.asked.remove(&id) {
                    link.on_answer(now, node, asked, reply, &mut self.questions, out);
                }
            }
            Said::Group(_) | Said::Ask { .. } => unreachable!("said to members alone"),
        }
        self.go_on(now, node, out);
    }

    pub fn on_timer(&mut self, now: MonoTime, node: Node, out: &mut Out) {
        if let Some(link) = self.links.get_mut(&node)
            && link.wake_at.take_if(|at| *at <= now).is_some()
        {
            link.lose_patience(now);
            self.go_on(now, node, out);
        }
    }

    /// Starts a leader lookup if one is due, and schedules the link's next timer.
    fn go_on(&mut self, now: MonoTime, node: Node, out: &mut Out) {
        let Some(link) = self.links.get_mut(&node) else { return };
        if link.look_at.take_if(|at| *at <= now).is_some() {
            link.endpoint = link.endpoint % self.members + 1;
            link.say(now, link.endpoint, What::Leader, Request::Members, &mut self.questions, out);
        }
        let oldest = link.asked.first_key_value().map(|(_, asked)| asked.at + PATIENCE);
        let due = link.look_at.into_iter().chain(oldest).min();
        if let Some(due) = due.filter(|due| link.wake_at.is_none_or(|at| *due < at)) {
            link.wake_at = Some(due);
            out.wake = Some(due);
        }
    }
}

impl Link {
    fn send(&mut self, now: MonoTime, member: u64, message: Message, questions: &mut u64, out: &mut Out) {
        let (what, request) = match message {
            Message::Report(report) => {
                let epoch = raftstore::region::epoch(&report.region);
                let what = What::Report(RegionId(report.region.id), epoch);
                (what, ClusterRequest::RegionHeartbeat(info(*report)).into())
            }
            message => {
                let request = request(&message);
                (What::Question(message), request)
            }
        };
        self.say(now, member, what, request, questions, out);
    }

    fn say(&mut self, now: MonoTime, member: u64, what: What, request: Request, questions: &mut u64, out: &mut Out) {
        *questions += 1;
        self.asked.insert(*questions, Asked { what, member, at: now });
        let ask = Said::Ask { id: *questions, request };
        out.send.push((Node::Member(member), ask));
    }

    /// Queues a request until a leader is found. Heartbeats are dropped, because finding a leader triggers new ones for all
    /// regions.
    fn keep(&mut self, message: Message) {
        if !matches!(message, Message::Report(_) | Message::StoreBeat(_)) {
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
        asked: Asked,
        reply: Result<Reply, pd::Error>,
        questions: &mut u64,
        out: &mut Out,
    ) {
        match (asked.what, reply) {
            (
                What::Leader,
                Ok(Reply::Members {
                    leader: Some(MemberId(leader)),
                    ..
                }),
            ) => {
                self.leader = Some(leader);
                // The leader may not know the regions yet.
                if matches!(node, Node::Store(_)) {
                    out.deliver.push(Message::WantReports);
                }
                for message in std::mem::take(&mut self.waiting) {
                    self.send(now, leader, message, questions, out);
                }
            }
            (What::Leader, _) => self.look_at = Some(now + PAUSE),
            (what, Err(pd::Error::NotLeader | pd::Error::Busy | pd::Error::Stopped)) => {
                if let What::Question(message) = what {
                    self.keep(message);
                }
                self.lose(now + PAUSE, asked.member);
            }
            (_, Err(error)) => out.refused = Some(error),
            (What::Report(region, epoch), Ok(Reply::Operator(Some(operator)))) => out.deliver.push(Message::Order {
                region,
                epoch,
                operator: Box::new(operator),
            }),
            (What::Report(..), Ok(_)) => {}
            (What::Question(message), Ok(reply)) => match answer(message, reply) {
                Some(more @ Message::AskWitnesses(_)) => self.send(now, asked.member, more, questions, out),
                told => out.deliver.extend(told),
            },
        }
    }

    /// Forgets `member` as the leader after a rejection or a timeout, and schedules a lookup.
    fn lose(&mut self, look_at: MonoTime, member: u64) {
        self.leader.take_if(|leader| *leader == member);
        if self.leader.is_none() {
            self.look_at.get_or_insert(look_at);
        }
    }

    fn lose_patience(&mut self, now: MonoTime) {
        while let Some(first) = self.asked.first_entry().filter(|first| first.get().at + PATIENCE <= now) {
            let member = first.remove().member;
            self.lose(now, member);
        }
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
        Message::AskWitnesses(_) => ClusterRequest::AllStores.into(),
        Message::AskTimestamp { .. } => Request::Tso { count: 1 },
        Message::AskIds { count, .. } => Request::AllocIds { count: *count },
        Message::StoreBeat(stats) => ClusterRequest::StoreHeartbeat((**stats).clone()).into(),
        other => unreachable!("{} is not for the placement driver", other.name()),
    }
}

/// Converts a reply to the message for the requesting process, or to a follow-up request.
fn answer(asked: Message, reply: Reply) -> Option<Message> {
    match (asked, reply) {
        (Message::Locate { .. }, Reply::Regions(found)) => {
            let info = found.into_iter().next()??;
            Some(Message::Located {
                region: info.region.clone(),
                leader: info.leader,
            })
        }
        (Message::AskMembership(question), Reply::Regions(found)) => {
            let region = found.iter().flatten().map(|info| &info.region).next();
            let questions = store::questions(&question, region);
            Some(if questions.is_empty() {
                Message::AskWitnesses(question)
            } else {
                Message::Questions(questions)
            })
        }
        (Message::AskWitnesses(question), Reply::Stores(views)) => {
            let stores = views.iter().map(|view| StoreId(view.store.id));
            Some(Message::Questions(store::membership_queries_to(&question, stores)))
        }
        (Message::AskTimestamp { id }, Reply::Timestamps { last, .. }) => Some(Message::Timestamp { id, ts: last }),
        (Message::AskIds { id, .. }, Reply::Ids { first, .. }) => Some(Message::Ids { id, first }),
        _ => None,
    }
}
