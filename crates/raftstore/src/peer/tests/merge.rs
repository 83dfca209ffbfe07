//! Tests of the proposals and messages of a merge's source and target.

use super::*;
use crate::apply::{Change, MergeApplied, MergeStep};
use crate::region::merge::{self, Merging};
use proto::ferrite_raft::{Command, MergeMessage, MergeSource, merge_message::Kind};

const NOW: metapb::RegionEpoch = metapb::RegionEpoch { conf_ver: 1, version: 1 };
const TERM: u64 = 6;

/// Returns the neighbour of the region under test, on the same stores.
fn neighbour() -> metapb::Region {
    let mut other = region(&[1, 2, 3]);
    (other.id, other.start_key) = (9, "m".into());
    other.peers.iter_mut().for_each(|peer| peer.id += 90);
    other
}

/// Returns the leader of region 1, which ends where its neighbour starts.
fn leader() -> Peer {
    let mut peer = lead_three_of_seed(1);
    let mut region = (*peer.region).clone();
    region.end_key = "m".into();
    peer.region = Arc::new(region);
    peer
}

/// A follower acknowledges the leader's log up to `index`.
fn holds(id: u64, index: u64) -> Event {
    from_peer(id, MsgAppendResponse, TERM, |message| message.index = index)
}

/// Makes a write durable and has peer 2 acknowledge it, so that it is committed.
fn commit(peer: &mut Peer, mut fx: Effects) -> LogPosition {
    let persisted = fx.writes.drain(..).map(|write| Event::Persisted { ready: write.ready });
    let events: Vec<_> = persisted.chain([holds(2, peer.last_index())]).collect();
    let _ = peer.step(START, events);
    assert_eq!(peer.committed_index(), peer.last_index());
    LogPosition {
        index: peer.last_index(),
        term: TERM,
    }
}

/// Reports that the applier has applied a merge step at `position`.
fn applied(peer: &mut Peer, position: LogPosition, region: metapb::Region, step: MergeStep) -> Effects {
    let changes = vec![Change::Merge(MergeApplied { region, step })];
    let applied = Applied {
        position,
        changes,
        ..Applied::default()
    };
    peer.step(START, [Event::Applied(applied)])
}

fn ask_to_merge(peer: &mut Peer) -> (Slot<Result<(), AdminError>>, Effects) {
    ask_to_merge_with(peer, &[2, 3])
}

/// Requests a merge, after which these followers respond to a heartbeat.
fn ask_to_merge_with(peer: &mut Peer, alive: &[u64]) -> (Slot<Result<(), AdminError>>, Effects) {
    let (answer, reply) = slot();
    let request = Event::Merge {
        epoch: NOW,
        target: Box::new(neighbour()),
        reply,
    };
    let responses = alive.iter().map(|id| from_peer(*id, MsgHeartbeatResponse, TERM, |_| ()));
    let mut fx = peer.step(START, std::iter::once(request).chain(responses));
    fx.admin_results.drain(..).for_each(|(reply, outcome)| reply(outcome));
    (answer, fx)
}

/// Returns the leader of a prepared source and the position of the prepare entry, which peer 3 does not have yet.
fn prepared_source() -> (Peer, LogPosition, Effects) {
    let mut peer = leader();
    let _ = peer.step(START, [holds(3, peer.last_index())]);
    let (result_slot, fx) = ask_to_merge(&mut peer);
    assert_eq!(*result_slot.lock(), None);
    let at = commit(&mut peer, fx);
    let region = merge::prepare(&peer.region, NOW, &neighbour()).expect("neighbours");
    let merging = Merging { target: neighbour(), at };
    let fx = applied(&mut peer, at, region, MergeStep::Prepared { merging, left: false });
    (peer, at, fx)
}

/// Returns the kind of the merge messages in `fx`, and their number.
fn merge_messages(fx: &Effects) -> Option<(Kind, usize)> {
    let mut kinds = fx
        .send_merge
        .iter()
        .filter_map(|message| Some(message.merge.as_ref()?.kind()));
    let first = kinds.next()?;
    Some((first, 1 + kinds.filter(|kind| *kind == first).count()))
}

/// Ticks a leader to which peer 2 responds.
fn tick(peer: &mut Peer) -> Effects {
    peer.step(START, [message(MsgHeartbeatResponse, TERM), Event::Tick])
}

/// Returns the first merge messages within this many ticks.
fn merge_message_within(peer: &mut Peer, ticks: u32) -> Option<(Kind, usize)> {
    (0..ticks).find_map(|_| merge_messages(&tick(peer)))
}

#[test]
fn prepare_requires_all_peers_caught_up() {
    let mut peer = leader();
    let last = peer.last_index();
    let (answer, _) = ask_to_merge(&mut peer);
    assert!(
        matches!(*answer.lock(), Some(Err(AdminError::Rejected { .. }))),
        "peer 3 has not acknowledged the log"
    );
    assert_eq!(peer.last_index(), last);
    let _ = peer.step(START, [holds(3, last)]);
    let (answer, fx) = ask_to_merge(&mut peer);
    assert_eq!((peer.last_index(), fx.writes.len()), (last + 1, 1), "{answer:?}");
}

#[test]
fn source_rejects_writes_and_requests_commit_once_replicated() {
    let (mut peer, at, fx) = prepared_source();
    assert!(matches!(fx.publish, Some(None)), "the read delegate must be withdrawn");
    assert_eq!(merge_messages(&fx), None);
    let (written, reply) = slot();
    let mut fx = peer.step(START, [write("a", reply)]);
    run_callbacks(&mut fx);
    assert_eq!(*written.lock(), Some(Err(Error::Merging { region: RegionId(1) })));
    assert_eq!(merge_message_within(&mut peer, 6), None, "peer 3 does not hold the entry");

    let _ = peer.step(START, [holds(3, at.index)]);
    let fx = (0..3)
        .map(|_| tick(&mut peer))
        .find(|fx| merge_messages(fx).is_some())
        .expect("the source requests the commit");
    assert_eq!(
        merge_messages(&fx),
        Some((Kind::Commit, 3)),
        "each peer of the target: one of them leads"
    );
    let message = &fx.send_merge[0];
    let merge = message.merge.as_ref().expect("checked above");
    let source = merge.source.as_ref().expect("it names itself");
    assert_eq!((message.region_id, merge.epoch), (neighbour().id, Some(NOW)));
    assert_eq!((source.index, source.term), (at.index, at.term));
}

#[test]
fn source_requests_abort_if_peer_lags() {
    let (mut peer, ..) = prepared_source();
    let timeout = 4 * Config::default().election_ticks;
    assert_eq!(merge_message_within(&mut peer, timeout - 2), None);
    assert_eq!(merge_message_within(&mut peer, 4), Some((Kind::GiveUp, 3)));
}

#[test]
fn source_rolls_back_after_abort() {
    let (mut peer, at, _) = prepared_source();
    let _ = peer.step(START, [Event::MergeAborted]);
    let writes: Vec<_> = (0..10).flat_map(|_| tick(&mut peer).writes).collect();
    let proposed: Vec<_> = writes.iter().flat_map(|write| &write.entries).collect();
    let [entry] = &proposed[..] else {
        panic!("proposed once, and not again before it is applied: {proposed:?}")
    };
    let command = <Command as prost::Message>::decode(&entry.data[..]).expect("the command is valid");
    assert!(command.rollback_merge && entry.index == at.index + 1);

    let fx = Effects {
        writes,
        ..Effects::default()
    };
    let position = commit(&mut peer, fx);
    let region = merge::abort(&peer.region, crate::region::epoch(&peer.region)).expect("of this epoch");
    let fx = applied(&mut peer, position, region, MergeStep::RolledBack);
    assert!(matches!(fx.publish, Some(Some(_))), "it serves again");
    assert!(peer.merging().is_none());
}

/// Only a store that has applied the target's log knows of the abort, and the source's leader may be on another.
#[test]
fn follower_reports_abort_to_leader() {
    let mut follower = peer(&[1, 2, 3]);
    let merging = Merging {
        target: neighbour(),
        at: INITIAL,
    };
    follower.restore_merging(Some(merging));
    let _ = follower.step(START, [message(MsgHeartbeat, TERM), Event::MergeAborted]);
    let fx = (0..3)
        .map(|_| follower.step(START, [Event::Tick]))
        .find(|fx| merge_messages(fx).is_some());
    let fx = fx.expect("the follower reports the abort");
    assert_eq!(merge_messages(&fx), Some((Kind::WentOn, 1)));
    assert_eq!(fx.send_merge[0].to.map(|to| to.id), Some(2));

    let (mut leader, at, _) = prepared_source();
    let mut notice = fx.send_merge[0].clone();
    let _ = leader.step(START, [Event::Raft(Box::new(notice.clone()))]);
    assert_eq!(leader.merging().map(|(_, left)| left), Some(false), "that was another merge");
    let source = notice
        .merge
        .as_mut()
        .and_then(|merge| merge.source.as_mut())
        .expect("it names its region");
    (source.index, source.term) = (at.index, at.term);
    let _ = leader.step(START, [Event::Raft(Box::new(notice))]);
    assert_eq!(leader.merging().map(|(_, left)| left), Some(true));
}

/// Returns a request from the neighbour's leader to region 1, which it expects to have this epoch.
fn asked(kind: Kind, epoch: metapb::RegionEpoch, target: &metapb::Region) -> Event {
    let source = merge::prepare(&neighbour(), NOW, target).expect("neighbours");
    Event::Raft(Box::new(RaftMessage {
        region_id: 1,
        merge: Some(Box::new(MergeMessage {
            kind: kind as i32,
            epoch: Some(epoch),
            source: Some(MergeSource {
                region: Some(source),
                index: 7,
                term: TERM,
            }),
        })),
        ..RaftMessage::default()
    }))
}

#[test]
fn target_proposes_repeated_request_once() {
    for kind in [Kind::Commit, Kind::GiveUp] {
        let mut peer = leader();
        let (last, target) = (peer.last_index(), peer.region.clone());
        let other = metapb::RegionEpoch { conf_ver: 2, ..NOW };
        let _ = peer.step(START, [asked(kind, other, &target)]);
        assert_eq!(peer.last_index(), last, "{kind:?} with a mismatched epoch");
        let fx = peer.step(START, [asked(kind, NOW, &target), asked(kind, NOW, &target)]);
        assert_eq!(peer.last_index(), last + 1, "{kind:?}");
        let entry = &fx.writes[0].entries[0];
        let is_commit = kind == Kind::Commit;
        assert_eq!(entry.context == merge::COMMIT_CONTEXT, is_commit, "{kind:?}");

        let at = commit(&mut peer, fx);
        let region = merge::abort(&target, NOW).expect("of this epoch");
        let _ = applied(&mut peer, at, region, MergeStep::Aborted);
        let _ = peer.step(START, [asked(kind, NOW, &target)]);
        assert_eq!(peer.last_index(), at.index, "{kind:?}: the target is another now");
    }
}

#[test]
fn a_source_keeps_serving_if_a_follower_stopped_just_before_the_merge() {
    let mut peer = leader();
    let last = peer.last_index();
    let _ = peer.step(START, [holds(3, last)]);
    let (answer, _) = ask_to_merge_with(&mut peer, &[2]);
    for _ in 0..Config::default().election_ticks {
        assert_eq!((peer.last_index(), peer.check_leader(&ctx())), (last, Ok(())));
        for (reply, outcome) in tick(&mut peer).admin_results {
            reply(outcome);
        }
    }
    assert!(matches!(*answer.lock(), Some(Err(AdminError::Rejected { .. }))));
    assert_eq!(peer.last_index(), last);
}

fn fork_notice() -> Event {
    from_peer(3, raft::eraftpb::MessageType::MsgHup, 0, |query| {
        (query.asks_membership, query.is_forked) = (true, true)
    })
}

#[test]
fn a_source_with_a_forked_peer_does_not_prepare() {
    let mut peer = leader();
    let last = peer.last_index();
    let _ = peer.step(START, [holds(3, last), fork_notice()]);
    let (answer, _) = ask_to_merge(&mut peer);
    assert!(matches!(*answer.lock(), Some(Err(AdminError::Rejected { .. }))));
    assert_eq!(peer.last_index(), last);
}

#[test]
fn a_target_with_a_forked_peer_aborts_the_merge() {
    let mut peer = leader();
    let request = asked(Kind::Commit, NOW, &peer.region);
    let fx = peer.step(START, [fork_notice(), request]);
    assert_eq!(fx.writes[0].entries[0].data[..], merge::encode_abort(NOW)[..]);
}
