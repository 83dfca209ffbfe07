//! A peer under its store's memory pressure.

use super::*;

const LARGE: usize = 2 << 20;

#[test]
fn a_large_write_is_compressed_and_keeps_its_weight() {
    let mut peer = lead_three_of_seed(1);
    let (cf, key, value) = (engine::Cf::Default, "k".into(), vec![0_u8; LARGE].into());
    let changes = vec![Modify::Put { cf, key, value }];
    let large = Event::Write {
        ctx: ctx(),
        changes: changes.clone(),
        deadline: START + Duration::from_secs(1),
        reply: Box::new(|_| ()),
    };
    let fx = peer.step(START, [large]);
    let data = &fx.writes[0].entries[0].data;
    assert!(data.len() < LARGE / 100);
    assert!(fx.send.iter().flat_map(|sent| &sent.entries).any(|entry| entry.data == data));
    assert_eq!(
        crate::command::decode(data).ok().and_then(crate::command::changes_of),
        Some(changes)
    );
    assert!(crate::command::decode(&data.slice(..100)).is_err());
    assert!(peer.cached_bytes().min(peer.compaction.log_bytes) > LARGE as u64);
}

#[test]
fn a_leader_under_pressure_caches_nothing_for_a_lagging_follower() {
    for (pressure, is_cached) in [(MemoryPressure::None, true), (MemoryPressure::Low, false)] {
        let mut peer = lead_three_of_seed(1);
        peer.set_memory_pressure(pressure);
        let (cf, key, value) = (engine::Cf::Default, "k".into(), vec![0_u8; LARGE].into());
        let large = Event::Write {
            ctx: ctx(),
            changes: vec![Modify::Put { cf, key, value }],
            deadline: START + Duration::from_secs(1),
            reply: Box::new(|_| ()),
        };
        let lagging = from_peer(3, MsgAppendResponse, 6, |message| message.index = 6);
        for event in [lagging, large, acknowledged(7, 6)] {
            let fx = peer.step(START, [event]);
            let _sent = settle(&mut peer, START, fx);
        }
        assert_eq!(peer.applied().index, 7);
        assert_eq!(peer.cached_bytes() > LARGE as u64, is_cached);
    }
}

#[test]
fn a_follower_under_pressure_drops_appends_only_while_its_applier_is_behind() {
    let append = |index: u64, commit: u64| {
        from_peer(2, raft::eraftpb::MessageType::MsgAppend, 5, |message| {
            (message.index, message.log_term, message.commit) = (index - 1, 5, commit);
            message.entries = vec![proto::ferrite_raft::Entry {
                term: 5,
                index,
                data: vec![0_u8; LARGE].into(),
                ..Default::default()
            }];
        })
    };
    let mut peer = peer(&[1, 2, 3]);
    peer.set_memory_pressure(MemoryPressure::High);
    let fx = peer.step(START, [append(6, 5)]);
    let _sent = settle(&mut peer, START, fx);
    let fx = peer.step(START, [append(7, 7)]);
    assert_eq!(peer.last_index(), 7, "uncommitted entries do not block the next append");
    let _nothing = peer.step(START, [append(8, 7)]);
    assert_eq!(peer.last_index(), 7, "unapplied entries do");
    let _sent = settle(&mut peer, START, fx);
    let _unsynced = peer.step(START, [append(8, 7)]);
    assert_eq!(peer.last_index(), 8);
}
