use super::*;
use crate::log::{MemLog, RaftWrite};
use crate::snapshot::MemSnapshots;
use engine::MemEngine;
use proto::ferrite_raft::RaftState;

const ID: RegionId = RegionId(3);

fn peer(id: u64, store_id: u64) -> PeerMeta {
    PeerMeta {
        id,
        store_id,
        ..PeerMeta::default()
    }
}

struct Disk(Arc<MemEngine>, Arc<MemLog>);

impl Disk {
    fn open(&self) -> Store {
        Store::new(
            StoreId(1),
            Arc::default(),
            self.0.clone(),
            self.1.clone(),
            Arc::<MemSnapshots>::default(),
            Arc::<engine::staging::MemStaging>::default(),
            7,
        )
    }

    fn start(&self) -> Store {
        let mut store = self.open();
        assert!(store.recover(MonoTime(0)).expect("memory reads").is_empty());
        store
    }

    /// Writes the vote of an uninitialized peer of region 3 in `term`.
    fn vote(&self, term: u64) {
        let state = RaftState {
            term,
            vote: 2,
            ..RaftState::default()
        };
        let write = RaftWrite {
            region: ID,
            state: Some(state),
            ..RaftWrite::default()
        };
        self.1.write(&[write], true).expect("memory writes");
    }

    fn term(&self) -> Option<u64> {
        Some(self.1.find(ID).expect("memory reads")?.state.term)
    }
}

fn disk() -> Disk {
    Disk(Arc::default(), Arc::default())
}

fn region() -> Region {
    Region {
        id: ID.0,
        peers: vec![peer(20, 2), peer(30, 3)],
        ..Region::default()
    }
}

fn tombstone(peer: u64) -> Tombstone {
    Tombstone {
        peer: PeerId(peer),
        ..Tombstone::default()
    }
}

#[test]
fn a_rolled_back_store_creates_only_peers_that_it_cannot_have_forgotten() {
    use raft::eraftpb::MessageType::{MsgHeartbeat, MsgRequestVote};

    let disk = disk();
    crate::data::records::write_quarantine(&*disk.0, region::quarantine::Quarantine(50)).unwrap();
    let mut store = disk.start();
    let mut decide = |to, kind: raft::eraftpb::MessageType, commit| {
        let message = RaftMessage {
            region_id: ID.0,
            from: Some(peer(20, 2)),
            to: Some(peer(to, 1)),
            kind: kind as u32,
            term: 6,
            commit,
            ..RaftMessage::default()
        };
        store.on_message(&message, MonoTime(0)).unwrap()
    };
    assert!(matches!(decide(49, MsgRequestVote, 0), Decision::Drop));
    assert!(matches!(decide(49, MsgHeartbeat, 9), Decision::Respond(query) if query.asks_membership && query.reject));
    assert!(matches!(decide(51, MsgHeartbeat, 0), Decision::Create(_)));
}

#[test]
fn recovery_finishes_destruction_once_and_keeps_next_peers_vote() {
    let disk = disk();
    let store = disk.start();
    disk.vote(6);
    store.write_tombstone(&region(), &tombstone(10)).expect("memory writes");
    disk.start();
    assert_eq!(disk.term(), None, "the old peer's log is deleted");
    disk.vote(7);
    disk.start();
    assert_eq!(disk.term(), Some(7), "the new peer's stays");
    disk.start().destroy(&region(), PeerId(11)).expect("memory writes");
    disk.vote(8);
    disk.start();
    assert_eq!(disk.term(), Some(8));
}

/// The store crashes after the split that creates a region, but before the region's first log entry.
#[test]
fn new_split_region_recovers_after_crash() {
    for waited in [false, true] {
        let disk = disk();
        let me = peer(20, 1);
        let region = Region {
            peers: vec![me, peer(30, 3)],
            ..region()
        };
        if waited {
            disk.vote(7);
        }
        let state = RegionState {
            state: region_state::State::Normal as i32,
            region: Some(region.clone()),
            peer_id: me.id,
            ..RegionState::default()
        };
        let applied = ApplyState {
            applied_index: INITIAL.index,
            applied_term: INITIAL.term,
            ..ApplyState::default()
        };
        let mut batch = Batch::new();
        batch.put(Cf::Local, keys::region_state(ID), state.encode_to_vec());
        batch.put(Cf::Local, keys::apply_state(ID), applied.encode_to_vec());
        disk.0.write(batch).expect("memory writes");
        let peers = disk.open().recover(MonoTime(0)).expect("the store is consistent");
        let [(peer, applier)] = &peers[..] else {
            panic!("one peer, not {}", peers.len())
        };
        assert_eq!((peer.term(), peer.last_index()), (if waited { 7 } else { 5 }, 5));
        assert_eq!((applier.applied(), applier.region()), (INITIAL, &region));
    }
}

/// Returns a store that stopped after peer 10's first snapshot had reset its log, but before the data was installed.
fn interrupted() -> (Store, Arc<MemSnapshots>, Key) {
    let (disk, snapshots) = (disk(), Arc::<MemSnapshots>::default());
    let position = LogPosition { index: 16, term: 6 };
    let key = Key { region: ID, position };
    let job = crate::snapshot::Generate {
        key,
        region: Region {
            peers: vec![peer(10, 1), peer(20, 2)],
            ..region()
        },
        data: disk.0.snapshot(),
    };
    snapshots.generate(&job).expect("memory writes");
    snapshots.receive(key, snapshots.made(key).expect("just made"));
    let state = RaftState {
        term: 6,
        commit: 16,
        truncated_index: 16,
        truncated_term: 6,
        ..RaftState::default()
    };
    let write = RaftWrite {
        region: ID,
        state: Some(state),
        ..RaftWrite::default()
    };
    disk.1.write(&[write], true).expect("memory writes");
    let store = Store::new(
        StoreId(1),
        Arc::default(),
        disk.0,
        disk.1,
        snapshots.clone(),
        Arc::<engine::staging::MemStaging>::default(),
        7,
    );
    (store, snapshots, key)
}

/// Returns true if region 3's range is taken.
fn holds_its_range(store: &Store) -> bool {
    store.registry().is_taken(&Region { id: 4, ..region() })
}

/// The peer must hold its range from startup, or another region's data could overwrite it.
#[test]
fn recovery_installs_interrupted_first_snapshot() {
    let (mut store, snapshots, key) = interrupted();
    let peers = store.recover(MonoTime(0)).expect("memory reads");
    let applied: Vec<_> = peers.iter().map(|(_, applier)| applier.applied()).collect();
    assert_eq!((applied, snapshots.contains(key)), (vec![key.position], false));
    assert!(holds_its_range(&store));
}

/// The earlier peer's snapshot does not list the new peer as a member.
#[test]
fn new_peer_does_not_install_predecessors_snapshot() {
    for (to, begins) in [(10, true), (15, false)] {
        // Skipping recovery simulates a range that was taken at startup.
        let (mut store, snapshots, key) = interrupted();
        let heartbeat = RaftMessage {
            region_id: ID.0,
            from: Some(peer(20, 2)),
            to: Some(peer(to, 1)),
            kind: raft::eraftpb::MessageType::MsgHeartbeat as u32,
            ..RaftMessage::default()
        };
        let Decision::Create(made) = store.on_message(&heartbeat, MonoTime(0)).expect("memory reads") else {
            panic!("peer {to} is made")
        };
        assert_eq!(
            (made.0.is_initialized(), made.1.applied().index == 16, holds_its_range(&store)),
            (begins, begins, begins),
            "peer {to}"
        );
        assert!(!snapshots.contains(key), "the snapshot is installed or deleted");
    }
}

/// Such a file would otherwise stay on disk forever.
#[test]
fn orphaned_snapshot_is_deleted() {
    let cases: [fn(&mut Store); 3] = [
        |store| {
            store.log.remove(ID).expect("memory writes");
            assert!(store.recover(MonoTime(0)).expect("memory reads").is_empty());
        },
        |store| store.destroy(&region(), PeerId(10)).expect("memory writes"),
        |store| {
            store.registry().hold(ID, PeerId(15), None);
            let meta = proto::ferrite_raft::SnapshotMeta {
                index: 16,
                term: 6,
                ..Default::default()
            };
            let late = RaftMessage {
                region_id: ID.0,
                from: Some(peer(20, 2)),
                to: Some(peer(10, 1)),
                kind: raft::eraftpb::MessageType::MsgSnapshot as u32,
                snapshot: Some(Box::new(meta)),
                ..RaftMessage::default()
            };
            let decision = store.on_message(&late, MonoTime(0)).expect("memory reads");
            assert!(matches!(decision, Decision::Drop));
        },
    ];
    for (number, end) in cases.into_iter().enumerate() {
        let (mut store, snapshots, key) = interrupted();
        end(&mut store);
        assert!(!snapshots.contains(key), "case {number}");
    }
}

/// The tombstone must not record completion before the log's removal is durable.
#[test]
fn destroyed_peers_log_stays_deleted_after_crash() {
    let disk = disk();
    let store = disk.start();
    disk.vote(6);
    store.destroy(&region(), PeerId(10)).expect("memory writes");
    let after = Disk(disk.0.clone(), Arc::new(disk.1.crash(0)));
    after.start();
    assert_eq!(after.term(), None);
}

/// A peer whose known peers have all moved queries the stores that PD names: those that hold the region now, or saw it merge.
#[test]
fn membership_query_reports_removal_or_merge() {
    let held = |id, conf_ver, peers: &[u64]| Region {
        id,
        region_epoch: Some(RegionEpoch { conf_ver, version: 2 }),
        peers: peers.iter().map(|&store| peer(10 * store, store)).collect(),
        ..Region::default()
    };
    let query = |conf_ver| RaftMessage {
        region_id: ID.0,
        from: Some(peer(30, 3)),
        epoch: Some(RegionEpoch { conf_ver, version: 2 }),
        asks_membership: true,
        ..RaftMessage::default()
    };
    let answer = |store: &mut Store, conf_ver| {
        // PD reports replicas on this store, on another store and on the sender's store.
        let asked = membership_queries(&query(conf_ver), Some(&held(ID.0, 8, &[1, 2, 3])));
        let stores: Vec<_> = asked.iter().filter_map(|message| Some(message.to?.store_id)).collect();
        assert_eq!(stores, [1, 2]);
        match store.on_message(&asked[0], MonoTime(0)).expect("memory reads") {
            Decision::Respond(answer) => Some((answer.to.map_or(0, |to| to.id), answer.merged_into)),
            Decision::Drop | Decision::Deliver => None,
            _ => panic!("a question changes nothing"),
        }
    };
    let mut store = disk().start();
    assert_eq!(answer(&mut store, 5), None, "nothing is known of the region");
    store.registry().hold(ID, PeerId(10), Some(held(ID.0, 8, &[1, 4, 5])));
    assert_eq!(answer(&mut store, 5), Some((30, 0)), "removed since");
    assert_eq!(answer(&mut store, 8), None, "it may have joined since");
    assert_eq!(answer(&mut store, 0), None, "the sender knows no epoch");
    store.registry().hold(ID, PeerId(10), Some(held(ID.0, 8, &[1, 3, 5])));
    assert_eq!(answer(&mut store, 5), None, "it is a member");

    let mut tombstone_store = disk().start();
    tombstone_store.registry().restore_tombstone(ID, tombstone(10));
    assert_eq!(answer(&mut tombstone_store, 5), None, "the region may exist on other stores");
    let of_hibernated = RaftMessage {
        to: Some(peer(10, 1)),
        hibernate: Some(proto::ferrite_raft::Hibernate::default()),
        ..query(5)
    };
    let decision = tombstone_store.on_message(&of_hibernated, MonoTime(0));
    assert!(
        matches!(decision, Ok(Decision::Respond(wake_up)) if !wake_up.is_tombstone && wake_up.hibernate.is_none()),
        "the sender's leader has left, so the sender must wake"
    );
    let merged = Tombstone {
        merged_into: RegionId(9),
        merged_version: 7,
        ..tombstone(10)
    };
    tombstone_store.registry().restore_tombstone(ID, merged);
    assert_eq!(answer(&mut tombstone_store, 5), Some((30, 9)), "merged away");

    // The stores that now hold the keys may not have applied the merge, so all stores are queried.
    assert!(membership_queries(&query(5), None).is_empty());
    let asked = membership_queries_to(&query(5), [1, 2, 3].map(StoreId));
    assert_eq!(asked.len(), 2);
    let answered = tombstone_store.on_message(&asked[0], MonoTime(0)).expect("memory reads");
    assert!(matches!(answered, Decision::Respond(answer) if answer.merged_into == 9));
}

/// One of two voters is removed, and the other crashes before it records that the removal is committed. It then needs a vote from
/// a peer that no longer exists.
#[test]
fn removed_voter_reports_commit_index_to_remaining_voter() {
    // If the peer is not destroyed, its store stopped right after applying the removal.
    for is_destroyed in [true, false] {
        let disk = disk();
        let applied = ApplyState {
            applied_index: 27,
            applied_term: 8,
            ..ApplyState::default()
        };
        let removed = RegionState {
            state: region_state::State::Tombstone as i32,
            region: Some(region()),
            peer_id: 10,
            ..RegionState::default()
        };
        let mut batch = Batch::new();
        batch.put(Cf::Local, keys::apply_state(ID), applied.encode_to_vec());
        if !is_destroyed {
            batch.put(Cf::Local, keys::region_state(ID), removed.encode_to_vec());
        }
        disk.0.write(batch).expect("memory writes");
        if is_destroyed {
            disk.start().destroy(&region(), PeerId(10)).expect("memory writes");
        }
        let request = RaftMessage {
            region_id: ID.0,
            from: Some(peer(20, 2)),
            to: Some(peer(10, 1)),
            kind: raft::eraftpb::MessageType::MsgRequestPreVote as u32,
            term: 11,
            ..RaftMessage::default()
        };
        let Decision::Respond(answer) = disk.start().on_message(&request, MonoTime(0)).expect("memory reads") else {
            panic!("the tombstone must respond, also after a restart")
        };
        assert_eq!((answer.from, answer.to, answer.term), (request.to, request.from, 10));
        assert_eq!((answer.reject, answer.commit, answer.commit_term), (true, 27, 8));
    }
}

#[test]
fn recovery_finishes_rebuild_at_applied_index() {
    let (mut store, snapshots, key) = interrupted();
    let region = snapshots.region(key).expect("memory reads");
    store.recover(MonoTime(0)).expect("memory reads");
    let mut batch = Batch::new();
    batch.put(Cf::RawDefault, "zkey", "value");
    store.engine.write(batch).expect("memory writes");
    let data = store.engine.snapshot();
    snapshots
        .generate(&crate::snapshot::Generate { key, region, data })
        .expect("memory writes");
    snapshots.receive(key, snapshots.made(key).expect("just made"));
    // The installation had cleared the range when the store stopped.
    store.engine.delete_range(Cf::RawDefault, b"z", b"{").expect("memory writes");

    store.registry = Arc::default();
    assert_eq!(store.recover(MonoTime(0)).expect("memory reads").len(), 1);
    assert_eq!(
        store.engine.get(Cf::RawDefault, b"zkey").expect("memory reads"),
        Some("value".into())
    );
    assert!(!snapshots.contains(key));
}

/// Returns a disk whose log of the region has committed term 6 up to `index`, under the leader `leader_run`.
fn disk_led_by(leader_run: u64, index: u64) -> Disk {
    use crate::log::lineage::{Lineage, TermStart};

    let starts = vec![TermStart {
        term: 6,
        index: 6,
        previous_term: 5,
        leader_run,
    }];
    let write = RaftWrite {
        region: ID,
        state: Some(RaftState {
            term: 6,
            vote: 0,
            commit: index,
            truncated_index: index,
            truncated_term: 6,
        }),
        lineage: Some(Lineage {
            starts,
            ..Lineage::default()
        }),
        reset: true,
        ..RaftWrite::default()
    };
    let disk = disk();
    disk.1.write(&[write], true).unwrap();
    disk
}

#[test]
fn a_merge_destroys_only_the_replicas_of_its_own_history() {
    let merged = disk_led_by(1, 9);
    let (merged_into, applied) = (RegionId(9), LogPosition { index: 9, term: 6 });
    let source = Tombstone {
        merged_into,
        applied,
        ..tombstone(10)
    };
    merged.open().delete_remains(&region(), &source).unwrap();
    let query = RaftMessage {
        region_id: ID.0,
        from: Some(peer(11, 1)),
        to: Some(peer(10, 1)),
        asks_membership: true,
        ..RaftMessage::default()
    };
    let Ok(Decision::Respond(notice)) = merged.start().on_message(&query, MonoTime(0)) else {
        panic!("the tombstone survives a restart")
    };
    let decide = |disk: Disk| {
        let mut store = disk.open();
        store.registry().hold(ID, PeerId(11), Some(region()));
        store.on_message(&notice, MonoTime(0)).unwrap()
    };
    assert!(matches!(decide(disk_led_by(1, 7)), Decision::Destroy(_)), "it only lags");
    assert!(matches!(decide(disk_led_by(2, 7)), Decision::Deliver));
}
