//! A network of nodes that delivers messages in order until none are left.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raft::eraftpb::{Message, MessageType};
use raft::{SnapshotStatus, StateRole};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{Disk, ELECTION_TICKS, HEARTBEAT_TICKS, Node};

pub struct Network {
    nodes: BTreeMap<u64, Node>,
    /// The directed links `(from, to)` that drop all messages.
    cut: BTreeSet<(u64, u64)>,
    ignored: Vec<MessageType>,
    /// The probability that a message is lost. `chance` is its random source.
    loss: f64,
    chance: SmallRng,
    queue: VecDeque<Message>,
    /// Everything that arrived since the last call of `take_delivered`.
    delivered: Vec<Message>,
}

impl Network {
    /// A group of the voters `1..=size`, without a leader yet.
    pub fn new(size: u64) -> Self {
        Self::of((1..=size).map(|id| Node::new(id, size)))
    }

    pub fn of(nodes: impl IntoIterator<Item = Node>) -> Self {
        Self {
            nodes: nodes.into_iter().map(|node| (node.id(), node)).collect(),
            cut: BTreeSet::new(),
            ignored: Vec::new(),
            loss: 0.0,
            chance: SmallRng::seed_from_u64(1),
            queue: VecDeque::new(),
            delivered: Vec::new(),
        }
    }

    /// A group with node 1 as its leader.
    pub fn led(size: u64) -> Self {
        let mut network = Self::new(size);
        network.elect(1);
        network
    }

    /// Starts a process with an empty disk, which knows no group yet.
    pub fn start_empty(&mut self, id: u64) {
        self.nodes.insert(id, Node::boot(id, Disk::default()));
    }

    pub fn restart(&mut self, id: u64) {
        let restarted = self[id].crashed();
        self.nodes.insert(id, restarted);
    }

    pub fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    pub fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).expect("a node of this network")
    }

    // Faults.

    pub fn cut(&mut self, a: u64, b: u64) {
        self.cut.extend([(a, b), (b, a)]);
    }

    pub fn isolate(&mut self, id: u64) {
        self.ids()
            .into_iter()
            .filter(|&other| other != id)
            .for_each(|other| self.cut(id, other));
    }

    pub fn ignore(&mut self, kind: MessageType) {
        self.ignored.push(kind);
    }

    pub fn lose(&mut self, share: f64, seed: u64) {
        self.loss = share;
        self.chance = SmallRng::seed_from_u64(seed);
    }

    /// All links work again.
    pub fn heal(&mut self) {
        self.cut.clear();
        self.ignored.clear();
        self.loss = 0.0;
    }

    // Actions. Each runs until no message is in flight.

    /// Runs an action on node `id` and delivers the resulting messages.
    pub fn act(&mut self, id: u64, action: impl FnOnce(&mut Node)) {
        action(self.node(id));
        let sent = self.node(id).pump();
        self.queue.extend(sent);
        self.settle();
    }

    pub fn campaign(&mut self, id: u64) {
        self.act(id, |node| node.raw.campaign().expect("campaigning never fails"));
    }

    pub fn elect(&mut self, id: u64) {
        self.campaign(id);
        assert_eq!(self[id].role(), StateRole::Leader, "node {id} at term {}", self[id].term());
    }

    pub fn propose(&mut self, id: u64, data: &str) {
        self.act(id, |node| {
            node.raw.propose(Vec::new(), data.into()).expect("the leader takes proposals")
        });
    }

    pub fn transfer(&mut self, from: u64, to: u64) {
        self.act(from, |node| node.raw.transfer_leader(to));
    }

    pub fn deliver(&mut self, messages: Vec<Message>) {
        self.queue.extend(messages);
        self.settle();
    }

    /// Ticks every node and delivers the resulting messages.
    pub fn tick(&mut self) {
        let sent: Vec<_> = self.nodes.values_mut().flat_map(Node::tick).collect();
        self.deliver(sent);
    }

    pub fn ticks(&mut self, count: usize) {
        (0..count).for_each(|_| self.tick());
    }

    /// Advances time by one heartbeat interval.
    pub fn beat(&mut self) {
        self.ticks(HEARTBEAT_TICKS);
    }

    /// Advances the followers' clocks by the minimum election timeout. They then grant votes again, but none has campaigned.
    pub fn expire_leases(&mut self) {
        for node in self.nodes.values_mut().filter(|node| node.role() != StateRole::Leader) {
            let sent = node.ticks(ELECTION_TICKS);
            assert!(sent.is_empty(), "node {} campaigned", node.id());
        }
    }

    pub fn settle(&mut self) {
        while let Some(message) = self.queue.pop_front() {
            if self.is_lost(&message) {
                self.report(&message, SnapshotStatus::Failure);
                continue;
            }
            self.delivered.push(message.clone());
            self.report(&message, SnapshotStatus::Finish);
            let sent = self.node(message.to).step(message);
            self.queue.extend(sent);
        }
    }

    fn is_lost(&mut self, message: &Message) -> bool {
        let lost = self.loss > 0.0 && self.chance.random_bool(self.loss);
        lost || self.cut.contains(&(message.from, message.to))
            || self.ignored.contains(&message.get_msg_type())
            || !self.nodes.contains_key(&message.to)
    }

    /// The transport must report the status of each snapshot to Raft.
    fn report(&mut self, message: &Message, status: SnapshotStatus) {
        if message.get_msg_type() == MessageType::MsgSnapshot {
            self.node(message.from).raw.report_snapshot(message.to, status);
        }
    }

    // Accessors.

    pub fn take_delivered(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.delivered)
    }

    /// Returns the nodes in the leader role. There can be several, in different terms.
    pub fn leaders(&self) -> Vec<u64> {
        self.nodes()
            .filter(|node| node.role() == StateRole::Leader)
            .map(Node::id)
            .collect()
    }

    /// Asserts that all logs are equal and that every node has applied exactly `expected`.
    pub fn must_have_applied(&self, expected: &[&str]) {
        for node in self.nodes() {
            assert_eq!(node.applied(), expected, "node {}", node.id());
        }
        self.must_have_equal_logs();
    }

    pub fn must_have_equal_logs(&self) {
        let first = self.nodes().next().expect("a network has nodes");
        for node in self.nodes() {
            assert_eq!(
                node.log().terms(),
                first.log().terms(),
                "nodes {} and {}",
                node.id(),
                first.id()
            );
        }
    }
}

impl std::ops::Index<u64> for Network {
    type Output = Node;

    fn index(&self, id: u64) -> &Node {
        &self.nodes[&id]
    }
}
