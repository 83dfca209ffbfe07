//! A cluster of nodes with one clock and a network that delivers in order.

use std::collections::{BTreeMap, VecDeque};

use raft::eraftpb::{ConfChangeV2, Message, MessageType};
use raft::{SnapshotStatus, StateRole};

use super::disk::Disk;
use super::node::{Node, new_node, on_ready, tick};

/// The ticks after which a wait fails.
const TIMEOUT_TICKS: u64 = 200;

pub struct Cluster {
    pub seed: u64,
    pub ticks: u64,
    pub nodes: BTreeMap<u64, Node>,
    network: VecDeque<Message>,
    pub snapshots_sent: u64,
}

impl Cluster {
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            ticks: 0,
            nodes: BTreeMap::new(),
            network: VecDeque::new(),
            snapshots_sent: 0,
        }
    }

    /// Prints a line of output with the current tick.
    pub fn say(&self, text: impl AsRef<str>) {
        println!("  tick {:>3}  {}", self.ticks, text.as_ref());
    }

    /// Ticks every node and processes the results.
    fn tick(&mut self) {
        self.ticks += 1;
        for node in self.nodes.values_mut() {
            tick(node, self.seed);
        }
        self.settle();
    }

    /// Handles each `Ready` and delivers messages until the cluster is idle. Messages to failed nodes are lost.
    pub fn settle(&mut self) {
        loop {
            for node in self.nodes.values_mut() {
                while node.has_ready() {
                    self.network.extend(on_ready(node));
                }
            }
            let Some(message) = self.network.pop_front() else { return };
            self.deliver(message);
        }
    }

    fn deliver(&mut self, message: Message) {
        let (from, to, is_snapshot) = (message.from, message.to, message.get_msg_type() == MessageType::MsgSnapshot);
        let arrived = self.nodes.get_mut(&to).is_some_and(|node| node.step(message).is_ok());
        if is_snapshot {
            self.snapshots_sent += 1;
            let status = if arrived {
                SnapshotStatus::Finish
            } else {
                SnapshotStatus::Failure
            };
            self.nodes
                .get_mut(&from)
                .into_iter()
                .for_each(|sender| sender.report_snapshot(to, status));
        }
    }

    /// Ticks until `done` returns true.
    pub fn wait(&mut self, what: &str, done: impl Fn(&Self) -> bool) -> Result<(), String> {
        let end = self.ticks + TIMEOUT_TICKS;
        while !done(self) {
            check(
                self.ticks < end,
                format!("timed out after {TIMEOUT_TICKS} ticks waiting for {what}"),
            )?;
            self.tick();
        }
        Ok(())
    }

    /// Returns the leader with the highest term. A partitioned old leader may not have stepped down yet.
    pub fn leader(&self) -> Option<u64> {
        let leaders = self.nodes.values().filter(|node| node.raft.state == StateRole::Leader);
        leaders.max_by_key(|node| node.raft.term).map(|node| node.raft.id)
    }

    pub fn leading(&mut self) -> Result<&mut Node, String> {
        let leader = self.leader().ok_or("there is no leader")?;
        Ok(self.nodes.get_mut(&leader).expect("the leader is a node of the cluster"))
    }

    pub fn propose(&mut self, line: &str) -> Result<(), String> {
        self.leading()?
            .propose(Vec::new(), line.into())
            .map_err(|e| format!("propose {line}: {e}"))?;
        self.settle();
        Ok(())
    }

    pub fn change_members(&mut self, change: ConfChangeV2) -> Result<(), String> {
        self.leading()?
            .propose_conf_change(Vec::new(), change)
            .map_err(|e| format!("propose a conf change: {e}"))?;
        self.settle();
        Ok(())
    }

    pub fn start_empty(&mut self, id: u64) {
        self.nodes.insert(id, new_node(id, Disk::default()));
    }

    /// Returns true if every node has applied `lines` commands and has exactly these voters.
    pub fn agrees(&self, lines: usize, voters: &[u64]) -> bool {
        self.nodes
            .values()
            .all(|node| node.store().applied.len() == lines && voters_of(node.store()) == voters)
    }
}

pub fn voters_of(disk: &Disk) -> Vec<u64> {
    let joint = !disk.members.voters_outgoing.is_empty();
    let mut voters = if joint { Vec::new() } else { disk.members.voters.clone() };
    voters.sort_unstable();
    voters
}

/// Returns `what` as an error unless the condition holds.
pub fn check(holds: bool, what: impl Into<String>) -> Result<(), String> {
    if holds { Ok(()) } else { Err(what.into()) }
}
