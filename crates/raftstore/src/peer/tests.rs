//! Tests of a single peer that is stepped manually.

mod ahead;
mod commit;
mod fork;
mod hibernate;
mod lag;
mod memory;
mod merge;
mod moves;
mod quarantine;
mod rebuild;
mod regressions;
mod rejection;
mod slow;
mod split;
mod support;
mod transfer;
mod trim;

use std::collections::BTreeMap;
use std::time::Duration;

use base::StoreId;
use engine::kv::{Context, Modify, Reply, SnapshotRef};

use super::*;
use crate::apply::{Applied, ApplyTask};
use crate::data::size::Measured;
use crate::log::{Found, INITIAL, LogPosition};
use crate::region::AdminError;
use crate::snapshot::Generated;
use parking_lot::Mutex;
use proto::ferrite_raft::RaftState;
use raft::eraftpb::MessageType::{
    MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse, MsgPropose, MsgRequestPreVoteResponse, MsgRequestVote,
    MsgRequestVoteResponse,
};

const START: MonoTime = MonoTime(10_000_000_000);

fn region(voters: &[u64]) -> metapb::Region {
    let peer = |id: &u64| metapb::Peer {
        id: *id,
        store_id: *id,
        ..Default::default()
    };
    metapb::Region {
        id: 1,
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
        peers: voters.iter().map(peer).collect(),
        ..Default::default()
    }
}

fn peer(voters: &[u64]) -> Peer {
    peer_of_seed(voters, 1)
}

fn peer_of_seed(voters: &[u64], seed: u64) -> Peer {
    peer_of_region(region(voters), seed)
}

fn peer_of_region(region: metapb::Region, seed: u64) -> Peer {
    let state = RaftState {
        term: 5,
        commit: 5,
        truncated_index: 5,
        truncated_term: 5,
        ..Default::default()
    };
    let log = LogCache::new(
        &Found {
            state,
            last_index: 5,
            term_runs: Vec::new(),
        },
        &region,
        Vec::new(),
    );
    let me = region.peers[0];
    let start = Start {
        peer: me,
        region,
        log,
        applied: INITIAL,
        seed,
        now: START,
        is_new: false,
    };
    Peer::new(Arc::new(Config::default()), start)
}

fn ctx() -> Context {
    Context {
        region: RegionId(1),
        epoch: metapb::RegionEpoch { conf_ver: 1, version: 1 },
        ..Context::default()
    }
}

type Slot<T> = Arc<Mutex<Option<T>>>;

fn slot<T: Send + 'static>() -> (Slot<T>, Box<dyn FnOnce(T) + Send>) {
    let slot = Slot::default();
    let put = slot.clone();
    (slot, Box::new(move |value| *put.lock() = Some(value)))
}

fn put(key: &str) -> Vec<Modify> {
    vec![Modify::Put {
        cf: engine::Cf::Default,
        key: key.to_owned().into(),
        value: "v".into(),
    }]
}

/// Persists all writes and applies all entries until the peer is idle. Returns the other effects.
fn settle(peer: &mut Peer, now: MonoTime, mut fx: Effects) -> Effects {
    let mut all = Effects::default();
    loop {
        let mut events: Vec<Event> = fx
            .writes
            .drain(..)
            .map(|write| Event::Persisted { ready: write.ready })
            .collect();
        for task in fx.apply.drain(..) {
            let ApplyTask::Entries(entries) = task else { continue };
            let last = entries.last().expect("a task has entries");
            let position = LogPosition {
                index: last.index,
                term: last.term,
            };
            all.write_results
                .extend(entries.into_iter().flat_map(|e| e.replies).map(|reply| (reply, Ok(()))));
            events.push(Event::Applied(Applied {
                position,
                ..Applied::default()
            }));
        }
        all.serve.append(&mut fx.serve);
        all.write_results.append(&mut fx.write_results);
        all.send.append(&mut fx.send);
        all.publish = fx.publish.take().or(all.publish);
        if events.is_empty() {
            return all;
        }
        fx = peer.step(now, events);
    }
}

/// Returns the events with which the store would give a turn to each ready follower in `fx`.
fn turns(fx: &Effects) -> Vec<Event> {
    let turn = |lag: &Lag| Event::Plan {
        to: lag.peer,
        ticket: lag.ticket,
        plan: lag.log_bytes.map_or(Plan::Snapshot, |_| Plan::Replay { messages: 2 }),
    };
    fx.lags.iter().flatten().filter(|lag| lag.is_ready).map(turn).collect()
}

/// Returns the result of [`ApplyTask::Generate`].
fn generated(peer: &Peer) -> Event {
    let (region, position) = (RegionId(1), peer.applied());
    Event::Generated(Some(Generated {
        key: crate::snapshot::Key { region, position },
        region: (**peer.region()).clone(),
        data: Arc::new(()),
    }))
}

fn lead_alone() -> Peer {
    let mut peer = peer(&[1]);
    let fx = peer.step(START, [Event::Campaign]);
    let fx = settle(&mut peer, START, fx);
    assert!(peer.is_leader());
    assert!(
        matches!(fx.publish, Some(Some(_))),
        "a leader publishes a delegate after its first entry is applied"
    );
    peer
}

#[test]
fn a_failover_is_reported_step_by_step() {
    let mut peer = peer(&[1, 2, 3]);
    let from = |id: u64, kind: raft::eraftpb::MessageType, term| {
        Event::Raft(Box::new(RaftMessage {
            from: Some(region(&[id]).peers[0]),
            to: Some(region(&[1]).peers[0]),
            kind: kind as _,
            term,
            ..RaftMessage::default()
        }))
    };
    let mut step = |event| peer.step(START, [event]).transitions;
    let following = |term, store| Transition::NewLeader {
        term,
        store: Some(store),
    };
    assert_eq!(step(from(2, MsgHeartbeat, 5)), [following(5, 2)]);
    assert_eq!(step(from(2, MsgHeartbeat, 5)), []);
    let pre_vote = Transition::PreVote {
        term: 5,
        last_leader_store: Some(2),
    };
    assert_eq!((0..16).flat_map(|_| step(Event::Tick)).collect::<Vec<_>>(), [pre_vote]);
    assert_eq!(
        step(from(3, MsgRequestPreVoteResponse, 6)),
        [Transition::Election { term: 6 }]
    );
    assert_eq!(step(from(3, MsgRequestVoteResponse, 6)), [Transition::Elected { term: 6 }]);
    let stepped_down = Transition::SteppedDown { term: 6, new_term: 7 };
    assert_eq!(step(from(3, MsgHeartbeat, 7)), [stepped_down, following(7, 3)]);
}

#[test]
fn write_completes_only_when_durable_and_applied() {
    let mut peer = lead_alone();
    let (done, reply) = slot();
    let deadline = START + std::time::Duration::from_secs(1);
    let mut fx = peer.step(
        START,
        [Event::Write {
            ctx: ctx(),
            changes: put("k"),
            deadline,
            reply,
        }],
    );
    assert_eq!(fx.writes.len(), 1);
    assert!(
        fx.writes[0].sync && fx.apply.is_empty() && fx.write_results.is_empty(),
        "nothing is applied before it is durable"
    );
    let ready = fx.writes.remove(0).ready;
    let fx = peer.step(START, [Event::Persisted { ready }]);
    assert!(fx.write_results.is_empty() && fx.apply.len() == 1);
    for (reply, result) in settle(&mut peer, START, fx).write_results {
        reply(result);
    }
    assert_eq!(*done.lock(), Some(Ok(())));
}

#[test]
fn writes_of_one_step_share_an_entry() {
    let mut peer = lead_alone();
    let last = peer.last_index();
    let deadline = START + std::time::Duration::from_secs(1);
    let write = |key| Event::Write {
        ctx: ctx(),
        changes: put(key),
        deadline,
        reply: Box::new(|_| ()),
    };
    let fx = peer.step(START, [write("a"), write("b"), write("c")]);
    assert_eq!(peer.last_index(), last + 1);
    let _ = settle(&mut peer, START, fx);
}

#[test]
fn invalid_write_is_not_proposed() {
    let mut peer = lead_alone();
    let later = START + std::time::Duration::from_secs(1);
    let stale = Context {
        epoch: metapb::RegionEpoch { conf_ver: 1, version: 0 },
        ..ctx()
    };
    let other_peer = Context {
        peer: PeerId(9),
        ..ctx()
    };
    let old_term = Context { term: 1, ..ctx() };
    let huge = vec![Modify::Put {
        cf: engine::Cf::Default,
        key: "k".into(),
        value: vec![0; 9 << 20].into(),
    }];
    for (ctx, changes, deadline) in [
        (stale, put("k"), later),
        (other_peer, put("k"), later),
        (old_term, put("k"), later),
        (ctx(), huge, later),
        (ctx(), put("k"), START),
    ] {
        let last = peer.last_index();
        let (result_slot, reply) = slot();
        for (reply, result) in peer
            .step(
                START,
                [Event::Write {
                    ctx,
                    changes,
                    deadline,
                    reply,
                }],
            )
            .write_results
        {
            reply(result);
        }
        assert!(matches!(*result_slot.lock(), Some(Err(_))));
        assert_eq!(peer.last_index(), last, "nothing may be proposed");
    }
}

#[test]
fn not_leader_error_omits_unknown_leader() {
    let mut peer = peer(&[1, 2, 3]);
    let (result_slot, reply) = slot();
    let fx = peer.step(
        START,
        [Event::Read {
            ctx: ctx(),
            at: None,
            reply,
        }],
    );
    for (reply, error) in fx.read_errors {
        reply(Err(error));
    }
    let result_slot = result_slot.lock().take().expect("answered").err();
    assert_eq!(
        result_slot,
        Some(Error::NotLeader {
            region: RegionId(1),
            leader: None
        })
    );
}

/// Returns a message from peer 2 to peer 1, whose logs have the same length.
fn message(kind: raft::eraftpb::MessageType, term: u64) -> Event {
    let [me, other] = [1, 2].map(|id| metapb::Peer {
        id,
        store_id: id,
        ..Default::default()
    });
    Event::Raft(Box::new(RaftMessage {
        region_id: 1,
        from: Some(other),
        to: Some(me),
        kind: kind as u32,
        term,
        log_term: 5,
        index: 5,
        ..RaftMessage::default()
    }))
}

fn vote_request(term: u64) -> Event {
    message(MsgRequestVote, term)
}

/// Returns the leader of three voters, elected by peer 2.
fn lead_three() -> Peer {
    let mut peer = peer(&[1, 2, 3]);
    let fx = peer.step(START, [Event::Campaign]);
    let _ = settle(&mut peer, START, fx);
    let fx = peer.step(START, [message(MsgRequestPreVoteResponse, 6)]);
    let _ = settle(&mut peer, START, fx);
    let fx = peer.step(START, [message(MsgRequestVoteResponse, 6)]);
    let _ = settle(&mut peer, START, fx);
    assert!(peer.is_leader());
    peer
}

fn from_peer(id: u64, kind: raft::eraftpb::MessageType, term: u64, fill: impl FnOnce(&mut RaftMessage)) -> Event {
    let Event::Raft(mut message) = message(kind, term) else {
        unreachable!("a message is a raft event")
    };
    if let Some(from) = &mut message.from {
        (from.id, from.store_id) = (id, id);
    }
    fill(&mut message);
    Event::Raft(message)
}

/// Peer 2 acknowledges the leader's log up to `index`.
fn acknowledged(index: u64, term: u64) -> Event {
    from_peer(2, MsgAppendResponse, term, |message| message.index = index)
}

/// Returns a leader of three voters that has applied the first entry of its term.
fn lead_three_of_seed(seed: u64) -> Peer {
    let mut peer = peer_of_seed(&[1, 2, 3], seed);
    for event in [
        Event::Campaign,
        message(MsgRequestPreVoteResponse, 6),
        message(MsgRequestVoteResponse, 6),
        acknowledged(6, 6),
    ] {
        let fx = peer.step(START, [event]);
        let _ = settle(&mut peer, START, fx);
    }
    assert!(peer.is_leader() && peer.applied_in_term());
    peer
}

fn write(key: &str, reply: Reply<()>) -> Event {
    Event::Write {
        ctx: ctx(),
        changes: put(key),
        deadline: START + std::time::Duration::from_secs(1),
        reply,
    }
}

/// The crate would forward such a write, and the new leader's entry at its index would be mistaken for it.
#[test]
fn batched_write_is_rejected_after_step_down() {
    let mut peer = lead_three();
    let (first, reply) = slot();
    let mut fx = peer.step(START, [write("a", reply), message(MsgHeartbeat, 7)]);
    assert!(!peer.is_leader());
    assert!(
        fx.send.iter().all(|message| message.kind != MsgPropose as u32),
        "it was forwarded"
    );
    run_callbacks(&mut fx);
    assert!(matches!(*first.lock(), Some(Err(Error::NotLeader { .. }))), "{first:?}");
}

#[test]
fn write_waiting_for_sync_is_rejected_after_step_down() {
    let mut peer = lead_three();
    let (first, reply) = slot();
    let fx = peer.step(START, [write("a", reply)]);
    assert_eq!(fx.writes.len(), 1, "the log is being synced");
    let (second, reply) = slot();
    let last = peer.last_index();
    let fx = peer.step(START, [write("b", reply)]);
    assert_eq!((fx.writes.len(), peer.last_index()), (0, last), "held back");
    let mut fx = peer.step(START, [message(MsgHeartbeat, 7)]);
    run_callbacks(&mut fx);
    assert!(first.lock().is_none(), "it may still be committed");
    assert!(matches!(*second.lock(), Some(Err(Error::NotLeader { .. }))), "{second:?}");
}

#[test]
fn writes_during_sync_share_next_entry() {
    let mut peer = lead_alone();
    let mut fx = peer.step(START, [write("a", Box::new(|_| ()))]);
    let ready = fx.writes.remove(0).ready;
    let last = peer.last_index();
    for key in ["b", "c", "d"] {
        let fx = peer.step(START, [write(key, Box::new(|_| ()))]);
        assert!(fx.writes.is_empty(), "{key} waits for the pending sync");
    }
    let fx = peer.step(START, [Event::Persisted { ready }]);
    assert_eq!((fx.writes.len(), peer.last_index()), (1, last + 1));
    let answered = settle(&mut peer, START, fx).write_results.len();
    assert_eq!(answered, 4);
}

#[test]
fn writes_wait_for_batched_entry_only_if_commits_are_fast() {
    /// Steps until all writes are durable, and returns the number of entries proposed.
    fn proposed(peer: &mut Peer, millis: u64, events: impl IntoIterator<Item = Event>) -> u64 {
        let (now, last) = (START + Duration::from_millis(millis), peer.last_index());
        let fx = peer.step(now, events);
        let _ = settle(peer, now, fx);
        peer.last_index() - last
    }
    let writes = |count| (0..count).map(|_| write("k", Box::new(|_| ())));
    let commit = |peer: &Peer| [acknowledged(peer.last_index(), 6)];
    let peer = &mut lead_three_of_seed(1);
    assert_eq!(proposed(peer, 0, writes(1)), 1);
    assert_eq!(proposed(peer, 0, writes(2)), 1, "after an entry with one write");
    assert_eq!(proposed(peer, 1, writes(2)), 0, "after a batched entry");
    let committed = commit(peer);
    assert_eq!(proposed(peer, 2, committed), 1, "at its commit");
    assert_eq!(proposed(peer, 3, writes(2)), 0);
    assert_eq!(proposed(peer, 9, [Event::Tick]), 1, "the commit is late");
    let committed = commit(peer);
    assert_eq!(proposed(peer, 50, committed), 0);
    assert_eq!(proposed(peer, 50, writes(2)), 1);
    assert_eq!(proposed(peer, 50, writes(2)), 1, "the last commit was slow");
}

/// Each would cost a hand-off to the log and another step.
#[test]
fn leader_submits_no_empty_log_writes_during_a_sync() {
    let (mut peer, leaseless) = (lead_three_of_seed(1), START + Duration::from_millis(900));
    let ready = peer.step(START, [write("a", Box::new(|_| ()))]).writes[0].ready;
    let (ctx, reply) = (ctx(), Box::new(|_| ()));
    let fx = peer.step(leaseless, [Event::Read { ctx, at: None, reply }]);
    assert!(fx.writes.is_empty() && !fx.send.is_empty(), "{fx:?}");
    assert!(peer.step(leaseless, [write("b", Box::new(|_| ()))]).writes.is_empty());
    let fx = peer.step(leaseless, [Event::Persisted { ready }]);
    assert!(matches!(&fx.writes[..], [write] if write.entries.len() == 1), "{fx:?}");
}

#[test]
fn batched_write_is_proposed_before_leader_transfer() {
    let mut peer = lead_three_of_seed(1);
    let _pending = peer.step(START, [write("a", Box::new(|_| ()))]);
    let (last, to, reply) = (peer.last_index(), PeerId(2), Box::new(|_| ()));
    let _proposed = peer.step(
        START,
        [
            write("b", Box::new(|_| ())),
            Event::TransferLeader { to, reply },
            message(MsgHeartbeatResponse, 6),
        ],
    );
    assert_eq!((peer.last_index(), peer.node.raft.lead_transferee), (last + 1, Some(2)));
}

#[test]
fn destroyed_peer_fails_batched_write() {
    let mut peer = lead_alone();
    let _pending = peer.step(START, [write("a", Box::new(|_| ()))]);
    let (held, reply) = slot();
    let _held = peer.step(START, [write("b", reply)]);
    let mut fx = Effects::default();
    peer.destroy(&mut fx);
    run_callbacks(&mut fx);
    assert!(matches!(*held.lock(), Some(Err(Error::RegionNotFound { .. }))), "{held:?}");
}

fn run_callbacks(fx: &mut Effects) {
    for (reply, result) in fx.write_results.drain(..) {
        reply(result);
    }
}

#[test]
fn restarted_voter_withholds_vote_until_lease_expires() {
    let election = Config::default().tick.0 * Config::default().election_ticks;
    let mut peer = peer(&[1, 2, 3]);
    let fx = peer.step(START + election / 2, [vote_request(6)]);
    assert!(fx.writes.is_empty() && fx.send.is_empty());
    let fx = peer.step(START + election, [vote_request(6)]);
    assert!(fx.send.is_empty(), "a vote is sent only once it is durable");
    assert!(fx.writes[0].sync && fx.writes[0].send_after.len() == 1);
    assert_eq!(fx.writes[0].state.map(|state| (state.term, state.vote)), Some((6, 2)));
}

/// Returns the ticks at which an isolated peer starts its first campaigns.
fn campaigns(seed: u64) -> Vec<u64> {
    let mut peer = peer_of_seed(&[1, 2, 3], seed);
    let asks = |fx: &Effects| {
        let sent = fx.send.iter().chain(fx.writes.iter().flat_map(|write| &write.send_after));
        sent.filter(|message| crate::message::is_vote_request(message.kind)).count() > 0
    };
    let campaigns = (1..100).filter(|_| asks(&peer.step(START, [Event::Tick])));
    campaigns.take(4).collect()
}

#[test]
fn election_timeouts_are_derived_from_seed() {
    let all: Vec<_> = (0..20).map(campaigns).collect();
    assert_eq!(all, (0..20).map(campaigns).collect::<Vec<_>>());
    assert!(all.iter().any(|ticks| ticks[0] != all[0][0]), "all seeds draw the same");
}

/// The first campaign waits a full election timeout. Retries wait less.
#[test]
fn failed_campaign_is_retried_early() {
    for ticks in (0..20).map(campaigns) {
        assert!((10..16).contains(&ticks[0]), "{ticks:?}");
        let pauses: Vec<u64> = ticks.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert!(pauses.iter().all(|pause| (1..=8).contains(pause)), "{ticks:?}");
    }
}

#[test]
fn rejected_membership_change_triggers_early_report() {
    let mut peer = lead_alone();
    let tick = Config::default().tick.0;
    let reports = |peer: &mut Peer, now| peer.step(now, [Event::Tick]).report.is_some();
    assert!(!reports(&mut peer, START + tick), "nothing happened since the last report");
    let (result_slot, reply) = slot();
    let stale = metapb::RegionEpoch::default();
    let fx = peer.step(
        START,
        [Event::ConfChange {
            epoch: stale,
            changes: Vec::new(),
            reply,
        }],
    );
    for (reply, result) in fx.admin_results {
        reply(result);
    }
    assert!(result_slot.lock().take().is_some_and(|result| result.is_err()));
    assert!(reports(&mut peer, START + tick * 2));
    assert!(!reports(&mut peer, START + tick * 3));
}

#[test]
fn destroyed_peer_fails_all_requests() {
    let mut peer = lead_alone();
    let deadline = START + std::time::Duration::from_secs(1);
    let (write, reply) = slot();
    let _pending = peer.step(
        START,
        [Event::Write {
            ctx: ctx(),
            changes: put("k"),
            deadline,
            reply,
        }],
    );
    let mut fx = Effects::default();
    peer.destroy(&mut fx);
    assert!(matches!(fx.publish, Some(None)));
    for (reply, result) in fx.write_results {
        reply(result);
    }
    assert_eq!(write.lock().take(), Some(Err(Error::Deadline)), "its outcome is not known");
    let (read, reply) = slot();
    for (reply, error) in peer
        .step(
            START,
            [Event::Read {
                ctx: ctx(),
                at: None,
                reply,
            }],
        )
        .read_errors
    {
        reply(Err(error));
    }
    assert!(matches!(read.lock().take(), Some(Err(Error::RegionNotFound { .. }))));
}

/// GC writes mix range deletions with other changes. They are short, and must not wait behind the long deletions of other
/// regions. They still get an entry of their own, so that a feed's snapshot never has only a part of an entry's commits.
#[test]
fn only_pure_range_deletions_get_bulk_context() {
    let range = Modify::DeleteRange {
        cf: engine::Cf::Default,
        start: "a".into(),
        end: "b".into(),
    };
    let mixed = [put("c"), vec![range.clone()]].concat();
    let writes = [put("a"), vec![range], put("b"), mixed].map(|changes| Event::Write {
        ctx: ctx(),
        changes,
        deadline: MonoTime(u64::MAX),
        reply: Box::new(|_| ()),
    });
    let fx = lead_alone().step(START, writes);
    let entries = fx.writes.iter().flat_map(|write| &write.entries);
    let is_bulk: Vec<bool> = entries.map(|entry| entry.context == crate::command::RANGE_CONTEXT).collect();
    assert_eq!(is_bulk, [false, true, false, false]);
}

#[test]
fn busy_follower_batches_apply_tasks() {
    let mut peer = peer(&[1, 2, 3]);
    // The leader commits `last`, and sends the next entry if `sends` is set.
    let mut applied_after = |millis, last: u64, sends: bool| {
        let append = from_peer(2, raft::eraftpb::MessageType::MsgAppend, 5, |message| {
            let entry = proto::ferrite_raft::Entry {
                term: 5,
                index: last + 1,
                ..Default::default()
            };
            (message.index, message.commit) = (last, last);
            message.entries.extend(sends.then_some(entry));
        });
        let now = START + Duration::from_millis(millis);
        let mut fx = peer.step(now, [append]);
        let persisted = fx.writes.iter().map(|write| Event::Persisted { ready: write.ready });
        fx.apply.append(&mut peer.step(now, persisted).apply);
        let indexes = |task| match task {
            ApplyTask::Entries(entries) => entries.into_iter().map(|entry| entry.index),
            _ => panic!("there are only entries"),
        };
        fx.apply.into_iter().flat_map(indexes).collect::<Vec<_>>()
    };
    for last in 5..8 {
        assert!(applied_after(0, last, true).is_empty());
    }
    assert_eq!(applied_after(25, 8, true), [6, 7, 8], "they have waited long enough");
    assert!(applied_after(26, 9, true).is_empty());
    assert_eq!(applied_after(27, 10, false), [9, 10], "nothing follows");
}
