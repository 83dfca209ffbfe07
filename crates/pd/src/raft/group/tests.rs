use std::collections::BTreeSet;

use base::{Ts, WallTime};

use super::*;
use crate::machine::{self, Machine, Options};
use crate::request::{Reply, Request};
use crate::{Error, Oracle, State};

mod slow;

/// A member whose disk syncs immediately, unless it hangs.
struct Member {
    is_hung: bool,
    unsynced: Vec<NumberedWrite>,
    disk: Stored,
    group: Group,
    machine: Machine<u64>,
    oracle: Oracle<u64>,
    /// While the machine is blocked, the log's events wait in `unapplied`.
    is_blocked: bool,
    unapplied: Vec<LogEvent>,
    replies: BTreeMap<u64, Result<Reply, Error>>,
}

/// Members that share one clock. Messages arrive immediately unless a member is cut off.
struct Cluster {
    members: BTreeMap<u64, Member>,
    /// Members that can neither send nor receive.
    cut: BTreeSet<u64>,
    /// Members whose messages carry `old_level`.
    old: BTreeSet<u64>,
    old_level: u32,
    now: MonoTime,
    wall: BTreeMap<u64, WallTime>,
    tokens: u64,
    seed: u64,
    wire: VecDeque<GroupMessage>,
}

fn record(id: u64) -> record::Member {
    let url = vec![format!("http://pd-{id}")];
    record::Member {
        id,
        name: format!("pd-{id}"),
        peer_urls: url.clone(),
        client_urls: url,
        is_learner: false,
    }
}

impl Cluster {
    fn found(ids: &[u64]) -> Cluster {
        let mut cluster = Cluster {
            members: BTreeMap::new(),
            cut: BTreeSet::new(),
            old: BTreeSet::new(),
            old_level: 0,
            now: MonoTime(1_000_000_000_000),
            wall: BTreeMap::new(),
            tokens: 0,
            seed: 0,
            wire: VecDeque::new(),
        };
        for &id in ids {
            let founders = ids.iter().map(|&id| record(id)).collect();
            cluster.start(Stored::founding(MemberId(id), founders));
        }
        cluster.must_lead();
        cluster
    }

    fn start(&mut self, disk: Stored) {
        self.seed += 1;
        let id = disk.identity.member;
        let record::Member {
            name,
            peer_urls,
            client_urls,
            ..
        } = record(id.0);
        let options = Options {
            member: id,
            name,
            peer_urls,
            client_urls,
            cluster_id_if_new: 70 + id.0,
            max_peer_count_if_new: 3,
            settings_if_new: None,
            split_keys_if_new: Default::default(),
            level_if_new: ClusterLevel::OLDEST,
            requires_grants_if_new: false,
            merge_after: Duration::ZERO,
            timings: base::Timings::DEFAULT,
        };
        let state = State::from_record(disk.snapshot.state.clone());
        let member = Member {
            is_hung: false,
            unsynced: Vec::new(),
            group: Group::new(&disk, self.seed, self.now),
            oracle: Oracle::new(&state),
            is_blocked: false,
            unapplied: Vec::new(),
            machine: Machine::new(options, state, disk.snapshot.position.index),
            disk,
            replies: BTreeMap::new(),
        };
        self.wall.entry(id.0).or_insert(WallTime(1_700_000_000_000));
        self.members.insert(id.0, member);
        self.step(id.0, Vec::new());
        self.settle();
    }

    fn restart(&mut self, id: u64) {
        let disk = self.members.remove(&id).expect("it was started").disk;
        self.start(disk);
    }

    fn step(&mut self, id: u64, events: Vec<Event>) {
        let member = self.members.get_mut(&id).expect("it runs");
        let mut effects = vec![member.group.step(self.now, events)];
        while let Some(effect) = effects.pop() {
            assert!(effect.failed.is_none());
            let mut events = Vec::new();
            member.unsynced.extend(effect.writes);
            for NumberedWrite {
                number,
                write,
                send_after,
            } in member.unsynced.extract_if(.., |_| !member.is_hung)
            {
                member.disk.apply(&write);
                self.wire.extend(send_after);
                events.push(Event::Persisted { number });
            }
            let wall = self.wall[&id];
            events.extend(to_group(
                member.oracle.on_log(self.now, wall, &effect.events),
                &mut member.replies,
            ));
            for mut message in effect.send {
                if member.group.ends_term(&message) {
                    member.oracle.hand_over(&mut message);
                }
                self.wire.push_back(message);
            }
            member.unapplied.extend(effect.events);
            let log = member.unapplied.extract_if(.., |_| !member.is_blocked);
            let machine = member.machine.step(self.now, wall, log.map(machine::Event::Log));
            member.oracle.on_applied(member.machine.applied(), member.machine.state());
            events.extend(to_group(machine, &mut member.replies));
            if !events.is_empty() {
                effects.push(member.group.step(self.now, events));
            }
        }
    }

    /// Delivers messages until none is left.
    fn settle(&mut self) {
        while let Some(mut message) = self.wire.pop_front() {
            let raft = message.raft.as_ref().expect("every message has raft's part");
            let (from, to) = (raft.from.map_or(0, |peer| peer.id), raft.to.map_or(0, |peer| peer.id));
            if self.old.contains(&from) {
                message.feature_level = self.old_level;
            }
            if !self.cut.contains(&from) && !self.cut.contains(&to) && self.members.contains_key(&to) {
                self.step(to, vec![Event::Message(Box::new(message))]);
            }
        }
    }

    fn tick(&mut self) {
        self.now = self.now + TICK;
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            let wall = self.wall.get_mut(&id).expect("it was started");
            wall.0 += TICK.as_millis() as u64;
            self.step(id, vec![Event::Tick]);
            self.settle();
        }
    }

    fn send(&mut self, id: u64, request: Request) -> u64 {
        self.tokens += 1;
        let member = self.members.get_mut(&id).expect("it runs");
        let (now, wall, token) = (self.now, self.wall[&id], self.tokens);
        let effects = if request.is_for_oracle() {
            member.oracle.on_request(now, wall, token, request)
        } else {
            member.machine.step(now, wall, [machine::Event::Request(token, request)])
        };
        let events = to_group(effects, &mut member.replies);
        self.step(id, events);
        self.settle();
        self.tokens
    }

    fn ask(&mut self, id: u64, request: Request) -> Option<Result<Reply, Error>> {
        let token = self.send(id, request);
        self.members.get_mut(&id).expect("it runs").replies.remove(&token)
    }

    fn tso(&mut self, id: u64) -> Option<Result<Ts, Error>> {
        let reply = self.ask(id, Request::Tso { count: 1 })?;
        Some(reply.map(|reply| match reply {
            Reply::Timestamps { last, .. } => last,
            other => panic!("{other:?}"),
        }))
    }

    /// Returns the member that serves timestamps.
    fn leader(&mut self) -> Option<u64> {
        let ids: Vec<u64> = self.members.keys().copied().filter(|id| !self.cut.contains(id)).collect();
        ids.into_iter().find(|&id| matches!(self.tso(id), Some(Ok(_))))
    }

    fn must_lead(&mut self) -> u64 {
        for _ in 0..60 {
            if let Some(leader) = self.leader() {
                return leader;
            }
            self.tick();
        }
        panic!("no leader after 60 ticks");
    }

    fn members_of(&self, id: u64) -> Vec<(u64, bool)> {
        let members = &self.members[&id].machine.state().members;
        members.values().map(|member| (member.id, member.is_learner)).collect()
    }
}

fn to_group(effects: machine::Effects<u64>, replies: &mut BTreeMap<u64, Result<Reply, Error>>) -> Vec<Event> {
    replies.extend(effects.reply);
    let snapshot = effects.snapshot.map(|(index, state)| Event::Snapshot { index, state });
    let propose = Some(Event::Propose(effects.propose)).filter(|event| !matches!(event, Event::Propose(all) if all.is_empty()));
    propose
        .into_iter()
        .chain(snapshot)
        .chain(effects.transfer.map(Event::TransferLeader))
        .collect()
}

#[test]
fn a_member_alone_leads_at_once_and_again_after_a_restart() {
    let mut cluster = Cluster::found(&[5]);
    let first = cluster.tso(5).unwrap().unwrap();
    assert_eq!(cluster.members[&5].machine.state().cluster.0, 75);
    cluster.restart(5);
    assert!(
        matches!(cluster.ask(5, Request::AllocIds { count: 1 }), Some(Ok(_))),
        "no tick passed"
    );
    assert_eq!(cluster.tso(5), None, "a crash leaves a bound that lies ahead");
    cluster.must_lead();
    let again = cluster.tso(5).unwrap().unwrap();
    assert!(again > first && again.physical_ms() <= cluster.wall[&5].0);
}

#[test]
fn a_follower_rejects_requests_and_names_the_leader() {
    let mut cluster = Cluster::found(&[1, 2, 3]);
    let leader = cluster.must_lead();
    cluster.tick();
    for id in [1, 2, 3] {
        let Some(Ok(Reply::Members { all, leader: named })) = cluster.ask(id, Request::Members) else {
            panic!("every member lists the members");
        };
        assert_eq!((all.len(), named), (3, Some(MemberId(leader))));
        if id != leader {
            assert_eq!(cluster.tso(id), Some(Err(Error::NotLeader)));
        }
    }
}

#[test]
fn timestamps_increase_across_leader_changes_and_clock_skew() {
    let mut cluster = Cluster::found(&[1, 2, 3]);
    let mut last = Ts(0);
    for round in 0..12_u64 {
        let leader = cluster.must_lead();
        let ts = cluster.tso(leader).unwrap().unwrap();
        assert!(ts > last, "round {round}");
        last = ts;
        // The next leader's clock is an hour behind, or ahead.
        for id in [1, 2, 3] {
            let off: u64 = if (round + id) % 2 == 0 { 3_600_000 } else { 0 };
            cluster.wall.insert(id, WallTime(1_700_000_000_000 + off));
        }
        match round % 3 {
            0 => cluster.restart(leader),
            1 => {
                cluster.cut = BTreeSet::from([leader]);
                let next = cluster.must_lead();
                let ts = cluster.tso(next).unwrap().unwrap();
                assert!(ts > last);
                last = ts;
                // The old leader may still consider itself the leader, but it must not serve.
                assert!(!matches!(cluster.tso(leader), Some(Ok(_))));
                cluster.cut.clear();
            }
            _ => {
                let to = leader % 3 + 1;
                cluster.ask(leader, Request::TransferLeader(MemberId(to))).unwrap().unwrap();
                assert!(!matches!(cluster.tso(leader), Some(Ok(_))));
                assert_eq!(cluster.must_lead(), to);
            }
        }
    }
}

#[test]
fn an_isolated_leader_stops_serving_before_another_starts() {
    let mut cluster = Cluster::found(&[1, 2, 3]);
    let old = cluster.must_lead();
    cluster.cut = BTreeSet::from([old]);
    let began = cluster.now;
    let (mut silent_at, mut next_at) = (None, None);
    while next_at.is_none() {
        cluster.tick();
        if silent_at.is_none() && !matches!(cluster.tso(old), Some(Ok(_))) {
            silent_at = Some(cluster.now);
        }
        next_at = cluster.leader().map(|_| cluster.now);
    }
    let (silent_at, next_at) = (silent_at.unwrap().since(began), next_at.unwrap().since(began));
    assert!(silent_at <= LEASE + TICK && silent_at < next_at, "{silent_at:?} {next_at:?}");
    assert!(next_at <= Duration::from_millis(2_500), "{next_at:?}");
}

#[test]
fn members_join_are_promoted_and_are_removed() {
    let mut cluster = Cluster::found(&[1]);
    // The log is compacted, so a new member needs a snapshot.
    for _ in 0..5_000 {
        cluster.ask(1, Request::AllocIds { count: 100 }).unwrap().unwrap();
    }
    assert!(cluster.members[&1].disk.snapshot.position.index > 4_000);
    let founders = cluster.members[&1].disk.identity.founders.clone();
    let group = cluster.members[&1].disk.identity.group;
    for id in [2, 3] {
        cluster.start(Stored::joining(MemberId(id), group, founders.clone()));
        cluster.tick();
        cluster
            .ask(1, Request::RegisterMember(record(id), ClusterLevel::NEWEST))
            .unwrap()
            .unwrap();
        for _ in 0..20 {
            cluster.tick();
        }
    }
    for id in [1, 2, 3] {
        assert_eq!(cluster.members_of(id), [(1, false), (2, false), (3, false)]);
    }
    let next_id = |cluster: &Cluster, id: u64| cluster.members[&id].machine.state().id_next;
    assert_eq!(next_id(&cluster, 1), next_id(&cluster, 3));

    // A member that lost its data returns with a new id and its old name or address, and replaces its old record.
    let named = record::Member {
        name: "pd-3".to_owned(),
        ..record(4)
    };
    let addressed = record::Member {
        peer_urls: record(4).peer_urls,
        ..record(5)
    };
    for (lost, back) in [(3, named), (4, addressed)] {
        cluster.members.remove(&lost);
        cluster.start(Stored::joining(MemberId(back.id), group, founders.clone()));
        for _ in 0..60 {
            cluster.tick();
            let leader = cluster.must_lead();
            let _not_yet = cluster.ask(leader, Request::RegisterMember(back.clone(), ClusterLevel::NEWEST));
        }
        assert_eq!(cluster.members_of(back.id), [(1, false), (2, false), (back.id, false)]);
    }

    // A removed member learns of its removal, and the others continue.
    let leader = cluster.must_lead();
    let gone = if leader == 5 { 2 } else { 5 };
    cluster.ask(leader, Request::RemoveMember(MemberId(gone))).unwrap().unwrap();
    for _ in 0..40 {
        cluster.tick();
    }
    assert!(cluster.members[&gone].machine.status().removed);
    assert_eq!(cluster.members_of(leader).len(), 2);
    let itself = cluster.ask(leader, Request::RemoveMember(MemberId(leader))).unwrap();
    assert!(matches!(itself, Err(Error::MembershipRejected { .. })), "{itself:?}");
    cluster.must_lead();
}

/// If a member that never started became a voter, the others would need its vote.
#[test]
fn a_learner_that_never_responded_is_not_promoted() {
    let mut cluster = Cluster::found(&[1]);
    cluster
        .ask(1, Request::RegisterMember(record(2), ClusterLevel::NEWEST))
        .unwrap()
        .unwrap();
    for _ in 0..40 {
        cluster.tick();
    }
    assert_eq!(cluster.members_of(1), [(1, false), (2, true)]);
    cluster.must_lead();
}

#[test]
fn one_of_two_that_forgets_the_removal_of_the_other_leads_again() {
    let mut cluster = Cluster::found(&[1, 2]);
    let leader = cluster.must_lead();
    let gone = 3 - leader;
    cluster.cut = BTreeSet::from([gone]);
    cluster.send(leader, Request::RemoveMember(MemberId(gone)));
    let disk = cluster.members[&leader].disk.clone();
    cluster.cut.clear();
    for _ in 0..10 {
        cluster.tick();
    }
    assert!(cluster.members[&gone].machine.status().removed);
    // The leader loses its later writes, so its disk does not show that the removal was committed.
    cluster.members.remove(&leader);
    cluster.start(disk);
    assert_eq!(cluster.must_lead(), leader);
    assert_eq!(cluster.members_of(leader), [(leader, false)]);
}

#[test]
fn a_member_can_be_destroyed_once_its_removal_is_acknowledged() {
    for count in [2, 4] {
        let ids: Vec<u64> = (1..=count).collect();
        let mut cluster = Cluster::found(&ids);
        let leader = cluster.must_lead();
        let gone = leader % count + 1;
        cluster.ask(leader, Request::RemoveMember(MemberId(gone))).unwrap().unwrap();
        cluster.members.remove(&gone);
        // As few members as possible remain, and they know only what is on their disks.
        if count > 2 {
            cluster.members.remove(&leader);
        }
        for id in cluster.members.keys().copied().collect::<Vec<_>>() {
            cluster.restart(id);
        }
        let next = cluster.must_lead();
        assert_eq!(cluster.members_of(next).len() as u64, count - 1);
        // A caller whose reply was lost retries.
        cluster.ask(next, Request::RemoveMember(MemberId(gone))).unwrap().unwrap();
    }
}

#[test]
fn a_leader_that_finds_itself_removed_steps_down() {
    let mut cluster = Cluster::found(&[1, 2, 3]);
    let old = cluster.must_lead();
    let gone = old % 3 + 1;
    let other = gone % 3 + 1;
    // When the leader dies, only the removed member has the removal on disk, and no member knows that it was committed.
    cluster.cut = BTreeSet::from([other]);
    cluster.send(old, Request::RemoveMember(MemberId(gone)));
    let disk = cluster.members.remove(&old).expect("it led").disk;
    cluster.cut.clear();
    cluster.restart(gone);
    assert!(!cluster.members[&gone].machine.status().removed);
    for _ in 0..60 {
        cluster.tick();
    }
    // It had the longest log, so it led until the removal was committed again.
    assert!(cluster.members[&gone].machine.status().removed);
    assert_eq!(cluster.leader(), None, "one of two members runs");
    cluster.start(disk);
    let next = cluster.must_lead();
    assert_ne!(next, gone);
    assert_eq!(cluster.members_of(next).len(), 2);
}

#[test]
fn a_running_member_is_not_replaced_by_its_namesake() {
    let mut cluster = Cluster::found(&[1, 2, 3]);
    for _ in 0..10 {
        cluster.tick();
    }
    let leader = cluster.must_lead();
    let other = leader % 3 + 1;
    let same_name = record::Member {
        name: format!("pd-{other}"),
        ..record(9)
    };
    let rejected = cluster
        .ask(leader, Request::RegisterMember(same_name, ClusterLevel::NEWEST))
        .unwrap();
    assert_eq!(
        rejected,
        Err(Error::MembershipRejected {
            reason: "a member with that name or address is running".to_owned()
        })
    );
}

#[test]
fn a_transfer_to_a_member_that_does_not_respond_costs_no_timestamp() {
    let mut cluster = Cluster::found(&[1, 2, 3]);
    let leader = cluster.must_lead();
    cluster.cut = BTreeSet::from([leader % 3 + 1]);
    cluster.step(leader, vec![Event::TransferLeader(MemberId(leader % 3 + 1))]);
    for tick in 0..4 * ELECTION_TICKS {
        cluster.cut.retain(|_| tick < 2 * ELECTION_TICKS);
        cluster.tick();
        assert!(matches!(cluster.tso(leader), Some(Ok(_))), "tick {tick}");
    }
}

#[test]
fn a_transfer_skips_no_time_and_needs_no_pause() {
    let mut cluster = Cluster::found(&[1, 2, 3]);
    let mut leader = cluster.must_lead();
    for _ in 0..4 {
        let before = cluster.tso(leader).unwrap().unwrap();
        cluster.step(leader, vec![Event::TransferLeader(MemberId(leader % 3 + 1))]);
        cluster.settle();
        leader = leader % 3 + 1;
        assert_eq!(cluster.tso(leader), Some(Ok(Ts::compose(before.physical_ms() + 1, 0))));
    }
}

/// The error must be retryable. A permanent one would make a starting store exit.
#[test]
fn a_proposal_during_a_leader_transfer_fails_with_a_retryable_error() {
    let mut cluster = Cluster::found(&[1, 2, 3]);
    let leader = cluster.must_lead();
    // The target responds, but cannot sync its vote.
    cluster.members.get_mut(&(leader % 3 + 1)).expect("it runs").is_hung = true;
    cluster.step(leader, vec![Event::TransferLeader(MemberId(leader % 3 + 1))]);
    cluster.settle();
    // The machine proposes before it learns of the transfer.
    let command = Command::ReserveIds(record::ReserveIds { count: 1 });
    let proposal = Proposal {
        id: ProposalId(99),
        command,
    };
    let group = &mut cluster.members.get_mut(&leader).expect("it runs").group;
    let effects = group.step(cluster.now, [Event::Propose(vec![proposal])]);
    let rejected = LogEvent::Refused {
        proposal: ProposalId(99),
        error: Error::NotLeader,
    };
    assert_eq!(effects.events, [rejected]);
}

#[test]
fn malformed_messages_are_dropped() {
    let mut cluster = Cluster::found(&[1, 2, 3]);
    let raft = |kind, from, to| proto::ferrite_raft::RaftMessage {
        kind,
        from: address(from),
        to: address(to),
        term: 99,
        ..Default::default()
    };
    let snapshot = MessageType::MsgSnapshot as u32;
    for (raft, state) in [
        (None, &b""[..]),
        (Some(raft(0, 2, 1)), b""),
        (Some(raft(3, 2, 7)), b""),
        (Some(raft(3, 0, 1)), b""),
        (Some(raft(snapshot, 2, 1)), b"\xff\xff"),
        (Some(raft(999, 2, 1)), b""),
    ] {
        let message = GroupMessage {
            raft,
            state: bytes::Bytes::from_static(state),
            feature_level: ClusterLevel::NEWEST.into(),
            ..Default::default()
        };
        cluster.step(1, vec![Event::Message(Box::new(message))]);
    }
    cluster.settle();
    cluster.must_lead();
}

/// Builds a Raft message to member 1.
fn from_member(from: u64, kind: MessageType, term: u64) -> proto::ferrite_raft::RaftMessage {
    proto::ferrite_raft::RaftMessage {
        kind: kind as u32,
        from: address(from),
        to: address(1),
        term,
        log_term: term,
        ..Default::default()
    }
}

fn arrives(raft: proto::ferrite_raft::RaftMessage) -> Event {
    Event::Message(Box::new(GroupMessage {
        raft: Some(raft),
        feature_level: ClusterLevel::NEWEST.into(),
        ..Default::default()
    }))
}

/// Returns member 1 of three, after it has received a heartbeat from member 2.
fn follower(now: MonoTime) -> Group {
    let mut group = Group::new(&Stored::founding(MemberId(1), [1, 2, 3].map(record).into()), 1, now);
    let _answered = group.step(now, [arrives(from_member(2, MessageType::MsgHeartbeat, 5))]);
    group
}

#[test]
fn a_copy_votes_only_in_a_later_term_and_for_a_log_as_long_as_any_that_it_was_shown() {
    let (now, log_end) = (MonoTime(1_000_000_000_000), LogPosition { index: 20, term: 7 });
    for (term, index, expected) in [(8, 20, 1), (8, 19, 0), (7, 20, 0)] {
        let stored = Stored::founding(MemberId(1), [1, 2, 3].map(record).into());
        let mut group = Group::new(&stored, 1, now).with_vote_floor(VoteFloor { term: 7, log_end });
        let request = proto::ferrite_raft::RaftMessage {
            index,
            log_term: 7,
            ..from_member(2, MessageType::MsgRequestVote, term)
        };
        let fx = group.step(now + Duration::from_secs(60), [arrives(request)]);
        let sent = fx.writes.iter().flat_map(|write| &write.send_after).chain(&fx.send);
        let votes = sent.filter(|message| message.raft.as_ref().is_some_and(|raft| !raft.reject));
        assert_eq!(votes.count(), expected, "term {term}, index {index}");
    }
}

/// This vote would elect a second leader while the first still issues timestamps under its lease.
#[test]
fn a_follower_respects_the_lease_after_seeing_a_later_term() {
    let now = MonoTime(1_000_000_000_000);
    let mut group = follower(now);
    let mut rejection = from_member(3, MessageType::MsgRequestPreVoteResponse, 6);
    rejection.reject = true;
    let request = || arrives(from_member(3, MessageType::MsgRequestVote, 7));
    let _written = group.step(now, [arrives(rejection), request()]);
    assert_eq!((group.term(), group.node.raft.vote), (6, INVALID_ID));
    let _written = group.step(now, (0..ELECTION_TICKS).map(|_| Event::Tick).chain([request()]));
    assert_eq!((group.term(), group.node.raft.vote), (7, 3));
}

#[test]
fn a_candidate_learns_to_wait_for_a_voter_with_a_slow_disk() {
    const SYNC_TICKS: u64 = 20;
    let now = MonoTime(1_000_000_000_000);
    let (mut group, mut votes) = (follower(now), BTreeMap::new());
    let is_elected = (0..400).any(|tick| {
        let vote = |term| arrives(from_member(3, MessageType::MsgRequestVoteResponse, term));
        let _written = group.step(now, votes.remove(&tick).map(vote).into_iter().chain([Event::Tick]));
        if group.node.raft.state == StateRole::PreCandidate {
            let term = group.term() + 1;
            let _written = group.step(now, [arrives(from_member(3, MessageType::MsgRequestPreVoteResponse, term))]);
            votes.insert(tick + SYNC_TICKS, term);
        }
        group.is_leader()
    });
    assert!(is_elected);
}

#[test]
fn of_two_snapshots_in_one_step_the_first_is_taken() {
    let now = MonoTime(1_000_000_000_000);
    let snapshot = |from, term, index| {
        let mut message = from_member(from, MessageType::MsgSnapshot, term);
        message.snapshot = Some(Box::new(proto::ferrite_raft::SnapshotMeta {
            index,
            term,
            conf_state: Some(ConfState {
                voters: vec![1, 2, 3],
                ..ConfState::default()
            }),
            region: None,
        }));
        arrives(message)
    };
    let effects = follower(now).step(now, [snapshot(3, 6, 9000), snapshot(2, 5, 8000)]);
    let taken = effects.writes.iter().filter_map(|numbered| numbered.write.snapshot.as_ref());
    assert_eq!(taken.map(|snapshot| snapshot.position.index).collect::<Vec<_>>(), [9000]);
}

/// The two remaining members would need each other, and one of them is down.
#[test]
fn a_member_that_the_majority_needs_is_not_removed() {
    let mut cluster = Cluster::found(&[1, 2, 3]);
    let leader = cluster.must_lead();
    let (down, running) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.cut = BTreeSet::from([down]);
    (0..30).for_each(|_| cluster.tick());
    let rejected = cluster.ask(leader, Request::RemoveMember(MemberId(running))).unwrap();
    assert!(matches!(rejected, Err(Error::MembershipRejected { .. })), "{rejected:?}");
    cluster.ask(leader, Request::RemoveMember(MemberId(down))).unwrap().unwrap();
    assert_eq!(cluster.must_lead(), leader);
}

#[test]
fn only_the_previous_release_takes_part_and_only_until_the_level_is_raised() {
    let mut cluster = Cluster::found(&[1, 2, 3]);
    (cluster.old, cluster.old_level) = ([1, 2, 3].into(), ClusterLevel::OLDEST.into());
    let elect_again = |cluster: &mut Cluster| {
        (1..=3).for_each(|id| cluster.restart(id));
        (0..60).for_each(|_| cluster.tick());
        cluster.leader()
    };
    assert!(elect_again(&mut cluster).is_some());
    cluster.old_level -= 1;
    assert_eq!(elect_again(&mut cluster), None);
    cluster.old_level += 1;

    cluster.old.clear();
    let leader = elect_again(&mut cluster).expect("all members run");
    assert_eq!(cluster.members[&leader].machine.state().level, ClusterLevel::OLDEST);
    let (level, members) = (ClusterLevel::NEWEST, [1, 2, 3].map(MemberId).into());
    let raised = cluster.ask(leader, Request::RaiseClusterLevel { level, members });
    assert_eq!(raised, Some(Ok(Reply::Done)));
    assert!(elect_again(&mut cluster).is_some());

    cluster.old = [2, 3].into();
    assert_eq!(elect_again(&mut cluster), None);
}

#[test]
fn timestamps_increase_across_elections_while_every_machine_is_blocked() {
    let mut cluster = Cluster::found(&[1, 2, 3]);
    cluster.members.values_mut().for_each(|member| member.is_blocked = true);
    let mut last = Ts(0);
    for _ in 0..4 {
        let leader = cluster.must_lead();
        cluster.cut.clear();
        for _ in 0..50 {
            cluster.tick();
            let previous = std::mem::replace(&mut last, cluster.tso(leader).expect("it does not wait").unwrap());
            assert!(last > previous);
        }
        cluster.cut.insert(leader);
        cluster.wall.values_mut().for_each(|wall| wall.0 -= 10_000);
    }
    cluster.members.values_mut().for_each(|member| member.is_blocked = false);
    let leader = cluster.must_lead();
    let state = cluster.members[&leader].machine.state().clone();
    assert!(state.tso_bound_ms > last.physical_ms() && state.clock_map.jumps().len() >= 4);
    assert_eq!(
        cluster.ask(leader, Request::ClockMap),
        Some(Ok(Reply::ClockMap(state.clock_map)))
    );
}
