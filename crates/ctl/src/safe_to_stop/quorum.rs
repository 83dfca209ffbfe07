//! Counts the voters that would remain connected in PD and in each region. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dashboard::{NodeState, WriteState};
use pd::links::BrokenLinks;
use proto::metapb::{Peer, PeerRole};
use proto::pdpb::Region;

/// A store or a PD member.
pub struct Node {
    pub part: Part,
    pub address: String,
    /// `None` if it is down. A process ID of zero is unknown.
    pub state: Option<NodeState>,
}

pub enum Part {
    Store(u64),
    RemovedStore(u64),
    Member {
        name: String,
        is_voter: bool,
        /// The names of the members to which it cannot connect.
        unreachable: Vec<String>,
    },
}

impl Node {
    fn host(&self) -> &str {
        self.address.rsplit_once(':').map_or("", |(host, _)| host)
    }

    fn is_named(&self, text: &str) -> bool {
        self.address == net::addr::strip_scheme(text)
            || match &self.part {
                Part::Store(id) | Part::RemovedStore(id) => text.parse() == Ok(*id),
                Part::Member { name, .. } => name == text,
            }
    }

    /// Assumes that a host runs one process if a node does not identify its own.
    fn shares_process_with(&self, other: &Node) -> bool {
        let is_same_host = self.host() == other.host();
        match (&self.state, &other.state) {
            (_, None) => false,
            // A store does not respond while it starts, but the PD member in its process does.
            (None, Some(other)) => is_same_host && !other.obstacles.is_empty(),
            (Some(own), Some(other)) => own.process == other.process && (own.process != 0 || is_same_host),
        }
    }

    /// Describes the regions of a store that have not recovered from an earlier restart. Their heartbeats do not show that yet.
    fn recovery(&self) -> Option<String> {
        let Part::Store(id) = self.part else { return None };
        let is_recovering = self.state.as_ref()?.queued_regions > 0;
        is_recovering.then(|| format!("regions on store {id} are still electing a leader or catching up"))
    }

    /// Describes a node that could not start again.
    fn lost_key(&self) -> Option<String> {
        let is_lost = self.state.as_ref()?.is_master_key_lost;
        is_lost.then(|| format!("{} cannot load its master key, so it would not start again", self.address))
    }

    /// Describes a node on one side of a fork. The recovery needs all sides, whichever node stops.
    fn fork(&self) -> Option<String> {
        let is_forked = self.state.as_ref()?.writes.get(&self.address)?.forked_replicas > 0;
        is_forked.then(|| format!("{} has found a fork; see `ferrite ctl status`", self.address))
    }

    /// Returns why a quorum cannot rely on this node.
    fn problem(&self) -> Option<String> {
        let problem = match &self.state {
            None => "is down".to_owned(),
            Some(state) if state.is_crash_looping => "crashes repeatedly".to_owned(),
            Some(state) if !state.obstacles.is_empty() => format!("is not ready: {}", state.obstacles[0]),
            Some(state) => {
                let is_failing = state.are_requests_failing && matches!(self.part, Part::Store(_));
                let obstacle = state.writes.get(&self.address).and_then(WriteState::obstacle);
                obstacle.or(is_failing.then_some("fails requests"))?.to_owned()
            }
        };
        Some(match &self.part {
            Part::Store(id) if self.address.is_empty() => format!("store {id} {problem}"),
            Part::Store(id) => format!("store {id} ({}) {problem}", self.address),
            Part::RemovedStore(id) => format!("store {id} was removed"),
            Part::Member { name, .. } => format!("PD member {name} ({}) {problem}", self.address),
        })
    }
}

/// The check for one node. It takes the regions one at a time, in key order.
pub struct Check {
    /// Those that do not depend on a region.
    reasons: Vec<String>,
    /// The addresses of the stores and PD members that would stop.
    pub stopping: Vec<String>,
    stopping_stores: BTreeSet<u64>,
    /// The other stores, and their problems.
    other_stores: BTreeMap<u64, Option<String>>,
    links: BrokenLinks,
    /// The first key that no region has covered yet. `None` after the last region.
    next_key: Option<Bytes>,
    has_gap: bool,
    /// The regions that would have no quorum: their number, the first one, and what is wrong with their other voters.
    regions_lost: usize,
    first_lost: u64,
    causes: BTreeSet<String>,
}

impl Check {
    /// Returns `None` if `name` matches no node.
    pub fn new(nodes: &[Node], name: &str) -> Option<Check> {
        let is_named = |node: &&Node| !name.is_empty() && (node.is_named(name) || node.host() == name);
        let mut named: Vec<&Node> = nodes.iter().filter(is_named).collect();
        if named.is_empty() {
            return None;
        }
        named.retain(|node| !matches!(node.part, Part::RemovedStore(_)));
        let stops = |node: &&Node| {
            named
                .iter()
                .any(|one| std::ptr::eq(*one, *node) || one.shares_process_with(node))
        };
        let (stopping, others): (Vec<&Node>, Vec<&Node>) = nodes.iter().partition(stops);
        let store_id = |node: &Node| match node.part {
            Part::Store(id) | Part::RemovedStore(id) => Some(id),
            Part::Member { .. } => None,
        };
        let mut reasons = check_pd(&stopping, &others);
        reasons.extend(stopping.iter().find_map(|node| node.lost_key()));
        reasons.extend(nodes.iter().filter_map(Node::fork));
        if stopping.iter().any(|node| store_id(node).is_some()) {
            reasons.extend(nodes.iter().filter_map(Node::recovery));
        }
        let links_of = |node: &Node| Some((store_id(node)?, node.state.as_ref()?.links_of(store_id(node)?)));
        Some(Check {
            reasons,
            stopping: stopping.iter().map(|node| node.address.clone()).collect(),
            stopping_stores: stopping.iter().filter_map(|node| store_id(node)).collect(),
            other_stores: others
                .iter()
                .filter_map(|node| Some((store_id(node)?, node.problem().or_else(|| lag(nodes, store_id(node)?)))))
                .collect(),
            links: BrokenLinks::of_reports(nodes.iter().filter_map(links_of)),
            next_key: Some(Bytes::new()),
            has_gap: false,
            regions_lost: 0,
            first_lost: 0,
            causes: BTreeSet::new(),
        })
    }

    pub fn needs_regions(&self) -> bool {
        !self.stopping_stores.is_empty() && self.next_key.is_some()
    }

    /// `has_fault` means that `ferrite ctl placement rule check` lists the region.
    pub fn add_region(&mut self, region: &Region, has_fault: bool) {
        let Some(meta) = &region.region else { return };
        // Until its leader reports it, a new PD leader lists an initial region with the single peer that it had at the bootstrap.
        self.has_gap |= has_fault && matches!(&meta.peers[..], [only] if !self.stopping_stores.contains(&only.store_id));
        self.has_gap |= self.next_key.as_ref().is_some_and(|next| meta.start_key > *next);
        self.next_key = Some(meta.end_key.clone()).filter(|end| !end.is_empty());
        // During a joint change, both the old and the new voters need a majority.
        let mut is_lost = false;
        for joint_role in [PeerRole::DemotingVoter, PeerRole::IncomingVoter] {
            let voters = meta
                .peers
                .iter()
                .filter(|peer| [PeerRole::Voter, joint_role].contains(&peer.role()));
            let (stopping, others): (Vec<&Peer>, Vec<&Peer>) =
                voters.partition(|peer| self.stopping_stores.contains(&peer.store_id));
            let usable = others.iter().filter(|peer| self.problem(region, peer).is_none());
            if !stopping.is_empty()
                && !self
                    .links
                    .has_quorum(usable.map(|peer| peer.store_id), stopping.len() + others.len())
            {
                let mut problems: Vec<String> = others.iter().filter_map(|peer| self.problem(region, peer)).collect();
                let remains = |store: &u64| others.iter().any(|peer| peer.store_id == *store);
                let broken = self.links.iter().filter(|(from, to)| remains(from) && remains(to));
                problems.extend(broken.map(|(from, to)| format!("the link from store {from} to store {to} is broken")));
                is_lost = true;
                if problems.is_empty() {
                    self.causes.insert(TOO_FEW_REPLICAS.to_owned());
                }
                self.causes.extend(problems);
            }
        }
        if is_lost {
            if self.regions_lost == 0 {
                self.first_lost = meta.id;
            }
            self.regions_lost += 1;
        }
    }

    /// Returns why the node must not stop.
    pub fn reasons(self) -> Vec<String> {
        let has_gap = self.has_gap || self.needs_regions();
        let mut reasons = self.reasons;
        if has_gap {
            reasons
                .push("PD does not know the replicas of some key ranges yet; see `ferrite ctl placement rule check`".to_owned());
        }
        reasons.extend(match (self.regions_lost, self.first_lost) {
            (0, _) => None,
            (1, region) => Some(format!("region {region} would have no quorum")),
            (count, region) => Some(format!("{count} regions would have no quorum, such as region {region}")),
        });
        reasons.extend(self.causes);
        reasons
    }

    fn problem(&self, region: &Region, peer: &Peer) -> Option<String> {
        let down = region.down_peers.iter().filter_map(|down| down.peer.as_ref());
        let lags = down.chain(&region.pending_peers).any(|other| other.id == peer.id);
        match self.other_stores.get(&peer.store_id) {
            Some(Some(problem)) => Some(problem.clone()),
            Some(None) if !lags => None,
            // An unknown store has joined during the check.
            Some(None) | None => Some(not_caught_up(peer.store_id)),
        }
    }
}

/// Describes a store that is still catching up. Only its leaders keep the entries that it lacks, so after a stop it might need a
/// snapshot of each region.
fn lag(nodes: &[Node], store: u64) -> Option<String> {
    let lags = nodes
        .iter()
        .filter_map(|node| node.state.as_ref())
        .any(|state| state.lags.contains_key(&store));
    lags.then(|| not_caught_up(store))
}

fn not_caught_up(store: u64) -> String {
    format!("replicas on store {store} have not caught up")
}

const TOO_FEW_REPLICAS: &str = "too few replicas are on other nodes";

fn check_pd(stopping: &[&Node], others: &[&Node]) -> Vec<String> {
    let is_voter = |node: &&&Node| matches!(node.part, Part::Member { is_voter: true, .. });
    let [stopping_voters, other_voters] = [stopping, others].map(|nodes| nodes.iter().filter(is_voter).count());
    let problems: Vec<String> = others.iter().filter(is_voter).filter_map(|node| node.problem()).collect();
    let (remaining, voters) = (other_voters - problems.len(), stopping_voters + other_voters);
    if stopping_voters == 0 {
        return Vec::new();
    }
    if 2 * remaining > voters {
        return check_pd_links(others, voters);
    }
    let summary = format!("PD would have no quorum, with {remaining} of {voters} members");
    [summary].into_iter().chain(problems).collect()
}

fn check_pd_links(others: &[&Node], voters: usize) -> Vec<String> {
    let usable = Vec::from_iter(others.iter().filter_map(|node| match &node.part {
        Part::Member {
            name,
            is_voter: true,
            unreachable,
        } if node.problem().is_none() => Some((name, unreachable)),
        _ => None,
    }));
    let (mut links, mut reasons) = (Vec::new(), vec!["PD would have no quorum that is connected".to_owned()]);
    for (from, (sender, unreachable)) in (0..).zip(&usable) {
        for (to, (receiver, _)) in (0..).zip(&usable).filter(|(_, (name, _))| unreachable.contains(name)) {
            links.push((from, to));
            reasons.push(format!("the link from PD member {sender} to {receiver} is broken"));
        }
    }
    if BrokenLinks::from_iter(links).has_quorum(0..usable.len() as u64, voters) {
        reasons.clear();
    }
    reasons
}

#[cfg(test)]
mod tests {
    use proto::metapb;

    use super::*;

    /// Store `n` runs on the host `db-n`. The first three share their process with the member `pd-n`.
    fn cluster() -> Vec<Node> {
        let node = |part, process, port| Node {
            part,
            address: format!("db-{process}:{port}"),
            state: Some(NodeState {
                process,
                ..NodeState::default()
            }),
        };
        let member = |id| Part::Member {
            name: format!("pd-{id}"),
            is_voter: true,
            unreachable: Vec::new(),
        };
        let stores = (1..=4).map(|id| node(Part::Store(id), id, 20160));
        stores.chain((1..=3).map(|id| node(member(id), id, 2379))).collect()
    }

    /// `peers` lists stores. The prefixes are `?` for pending, `+` for incoming, `-` for demoting and `l` for a learner.
    fn region(peers: &str) -> Region {
        let peer = |text: &str| {
            let id = text[text.len() - 1..].parse().unwrap();
            let role = match &text[..1] {
                "+" => PeerRole::IncomingVoter,
                "-" => PeerRole::DemotingVoter,
                "l" => PeerRole::Learner,
                _ => PeerRole::Voter,
            };
            Peer {
                id,
                store_id: id,
                role: role.into(),
                ..Peer::default()
            }
        };
        Region {
            region: Some(metapb::Region {
                id: 9,
                peers: peers.split(' ').map(peer).collect(),
                ..metapb::Region::default()
            }),
            pending_peers: peers.split(' ').filter(|text| text.starts_with('?')).map(peer).collect(),
            ..Region::default()
        }
    }

    fn reasons(nodes: &[Node], name: &str, region: Region) -> String {
        let mut check = Check::new(nodes, name).unwrap();
        check.add_region(&region, false);
        check.reasons().join("; ")
    }

    #[test]
    fn a_store_that_replays_the_log_does_not_count() {
        let mut nodes = cluster();
        nodes[0].state.as_mut().unwrap().lags.insert(3, dashboard::Lag::default());
        assert!(reasons(&nodes, "1", region("1 2 3")).ends_with("replicas on store 3 have not caught up"));
        assert_eq!(reasons(&nodes, "3", region("1 2 3")), "");
        assert_eq!(reasons(&nodes, "1", region("1 2 4")), "");
    }

    #[test]
    fn every_region_needs_a_majority_of_current_voters() {
        for (peers, is_safe) in [
            ("1 2 3", true),
            ("?1 2 3", true),
            ("1 ?2 3", false),
            ("1", false),
            ("1 2 l3", false),
            ("1 2 3 4", true),
            ("1 2 3 ?4", false),
            ("l1 ?2 ?3", true),
            ("1 2 -3 +4", true),
            ("1 2 3 -5", false),
            ("1 2 -3 +5", false),
        ] {
            assert_eq!(reasons(&cluster(), "1", region(peers)).is_empty(), is_safe, "{peers}");
        }
    }

    #[test]
    fn the_remaining_majority_must_be_connected_in_both_directions() {
        let mut nodes = cluster();
        nodes[1].state.as_mut().unwrap().links.insert(2, vec![(3, false, true)]);
        let of_each = |nodes: &[Node]| ["1", "2", "3"].map(|name| reasons(nodes, name, region("1 2 3")));
        let expected = "region 9 would have no quorum; the link from store 2 to store 3 is broken";
        assert_eq!(of_each(&nodes), [expected, "", ""]);
        assert_eq!(reasons(&nodes, "1", region("1 2 3 4")), "", "store 4 reaches both");

        let mut nodes = cluster();
        if let Part::Member { unreachable, .. } = &mut nodes[6].part {
            unreachable.push("pd-1".into());
        }
        let expected = "PD would have no quorum that is connected; the link from PD member pd-3 to pd-1 is broken";
        assert_eq!(of_each(&nodes), ["", expected, ""]);
    }

    #[test]
    fn a_store_and_a_member_in_one_process_stop_together() {
        let mut nodes = cluster();
        [2, 6].into_iter().for_each(|index| nodes[index].state = None);
        for name in ["1", "pd-1", "db-1", "db-1:20160", "http://db-1:2379"] {
            assert_eq!(
                reasons(&nodes, name, region("1 2 3")),
                "PD would have no quorum, with 1 of 3 members; PD member pd-3 (db-3:2379) is down; \
                 region 9 would have no quorum; store 3 (db-3:20160) is down"
            );
        }
        assert_eq!(reasons(&nodes, "3", region("1 2 3")), "");
        assert_eq!(reasons(&nodes, "4", region("1 2 3")), "");
        assert!(["7", "db", ""].iter().all(|name| Check::new(&nodes, name).is_none()));

        nodes
            .iter_mut()
            .flat_map(|node| &mut node.state)
            .for_each(|state| state.process = 0);
        assert!(reasons(&nodes, "1", region("1 2 4")).starts_with("PD would have no quorum, with 1 of 3"));
    }

    #[test]
    fn a_region_that_pd_knows_only_from_the_bootstrap_is_unknown() {
        for is_reported in [true, false] {
            let mut check = Check::new(&cluster(), "4").unwrap();
            check.add_region(&region("1"), !is_reported);
            assert_eq!(check.reasons().is_empty(), is_reported);
        }
    }

    #[test]
    fn only_nodes_that_can_commit_a_write_count() {
        let reasons_with = |index: usize, name: &str, fault: fn(&mut WriteState)| {
            let mut nodes = cluster();
            let Node { address, state, .. } = &mut nodes[index];
            fault(state.as_mut().unwrap().writes.entry(address.clone()).or_default());
            reasons(&nodes, name, region("1 2 3"))
        };
        assert!(reasons_with(1, "1", |writes| writes.is_disk_full = true).ends_with("has a full disk"));
        assert!(reasons_with(1, "1", |writes| writes.is_disk_hung = true).ends_with("does not complete writes"));
        assert!(reasons_with(1, "1", |writes| writes.quarantined_replicas = 1).ends_with("old copy of its disk"));
        assert!(reasons_with(5, "1", |writes| writes.is_disk_hung = true).starts_with("PD would have no quorum"));
        assert_eq!(reasons_with(1, "1", |writes| writes.is_disk_slow = true), "");
        assert_eq!(reasons_with(1, "2", |writes| writes.is_disk_hung = true), "");

        let mut nodes = cluster();
        nodes[1].state.as_mut().unwrap().are_requests_failing = true;
        assert!(reasons(&nodes, "1", region("1 2 3")).ends_with("fails requests"));
    }

    #[test]
    fn a_node_that_has_lost_its_master_key_must_keep_running() {
        let mut nodes = cluster();
        nodes[0].state.as_mut().unwrap().is_master_key_lost = true;
        assert!(reasons(&nodes, "1", region("1 2 3")).ends_with("would not start again"));
        assert_eq!(reasons(&nodes, "2", region("1 2 3")), "");
    }

    #[test]
    fn regions_that_wait_to_recover_must_finish_first() {
        let mut nodes = cluster();
        nodes[3].state.as_mut().unwrap().queued_regions = 1;
        assert!(reasons(&nodes, "1", region("1 2 3")).starts_with("regions on store 4 are still"));
    }

    #[test]
    fn unreliable_nodes_and_unknown_regions_do_not_count() {
        let mut nodes = cluster();
        nodes[1].state.as_mut().unwrap().is_crash_looping = true;
        assert!(reasons(&nodes, "1", region("1 2 3")).ends_with("crashes repeatedly"));
        nodes[2].state.as_mut().unwrap().obstacles.push("it stops".into());
        assert!(reasons(&nodes, "1", region("1 3 4")).ends_with("is not ready: it stops"));
        for (start, end) in [("a", ""), ("", "a")] {
            let mut partial = region("2 3 4");
            let meta = partial.region.as_mut().unwrap();
            (meta.start_key, meta.end_key) = (start.into(), end.into());
            assert!(reasons(&nodes, "1", partial).contains("does not know the replicas"));
        }
    }
}
