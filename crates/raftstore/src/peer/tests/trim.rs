//! Trimming a log that is below its limits.

use super::*;

#[test]
fn a_large_log_is_trimmed_once_every_replica_has_it() {
    let mut peer = lead_three_of_seed(1);
    let (cf, key, value) = (engine::Cf::Default, "k".into(), vec![0; 2 << 20].into());
    let write = Event::Write {
        ctx: ctx(),
        changes: vec![Modify::Put { cf, key, value }],
        deadline: START + Duration::from_secs(1),
        reply: Box::new(|_| ()),
    };
    let (first, applied) = (peer.first_index(), peer.last_index() + 1);
    let mut step = |event| {
        let fx = peer.step(START, [event]);
        let _sent = settle(&mut peer, START, fx);
        peer.first_index()
    };
    step(write);
    step(acknowledged(applied, 6));
    assert_eq!(step(Event::Durable { applied }), first, "peer 3 still needs the entries");
    step(from_peer(3, raft::eraftpb::MessageType::MsgAppendResponse, 6, |message| {
        message.index = applied
    }));
    assert_eq!(step(Event::Durable { applied }), applied + 1);
}

#[test]
fn a_small_log_is_trimmed_on_request_once_it_is_durable_and_replicated() {
    let mut peer = lead_three_of_seed(1);
    let (first, applied) = (peer.first_index(), peer.last_index());
    let mut step = |event| {
        let fx = peer.step(START, [event]);
        let _sent = settle(&mut peer, START, fx);
        peer.first_index()
    };
    step(acknowledged(applied, 6));
    step(from_peer(3, raft::eraftpb::MessageType::MsgAppendResponse, 6, |message| {
        message.index = applied
    }));
    assert_eq!(step(Event::TrimLog), first, "the engine has not synced the entries");
    assert_eq!(step(Event::Durable { applied }), first, "the log is small");
    assert_eq!(step(Event::TrimLog), applied + 1);
}

#[test]
fn a_log_above_its_share_gives_up_an_absent_follower_and_then_keeps_nothing_for_it() {
    let (mut peer, later) = (lead_three_of_seed(1), START + Duration::from_secs(2));
    let limit = |entries| {
        Event::LimitLog(LogSize {
            bytes: u64::MAX,
            entries,
        })
    };
    let first = peer.first_index();
    let mut applied = Vec::new();
    for _ in 0..2 {
        let fx = peer.step(START, [write("a", Box::new(drop))]);
        let _sent = settle(&mut peer, START, fx);
        applied.push(peer.last_index());
    }
    let mut step = |now, applied, event| {
        for event in [acknowledged(applied, 6), Event::Durable { applied }, event] {
            let fx = peer.step(now, [event]);
            let _sent = settle(&mut peer, now, fx);
        }
        peer.first_index()
    };
    assert_eq!(step(START, applied[0], limit(0)), first, "peer 3 is not absent yet");
    assert_eq!(step(later, applied[0], limit(2)), first, "the log is within its share");
    assert_eq!(step(later, applied[0], limit(1)), applied[0] + 1);
    assert_eq!(step(later, applied[1], Event::TrimLog), applied[1] + 1);
}
