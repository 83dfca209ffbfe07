//! Regions with replicas on full or hung disks.

use super::*;
use crate::space::DiskSpace;

fn put(cf: Cf) -> Modify {
    Modify::Put {
        cf,
        key: "a".into(),
        value: "2".into(),
    }
}

fn delete(cf: Cf) -> Modify {
    Modify::Delete { cf, key: "a".into() }
}

fn write(leader: &RaftStore, ctx: &Context, changes: Vec<Modify>) -> std::result::Result<(), KvError> {
    let (timeout, (reply, replied)) = (Duration::from_secs(10), crossbeam_channel::bounded(1));
    let reply = Box::new(move |result| drop(reply.send(result)));
    leader.write(ctx, changes, MonoTime::now() + timeout, reply);
    replied.recv_timeout(2 * timeout).expect("a response")
}

/// Returns the leader of region 1, a context for it, and its followers.
fn roles(cluster: &Cluster) -> (RaftStore, Context, Vec<RaftStore>) {
    cluster.must_put("a", "1");
    let (leader, region) = must("a leader", || cluster.leader_of(RegionId(1)));
    let mut followers = cluster.stores();
    followers.retain(|store| store.store_id() != leader.store_id());
    (leader, cluster.ctx(&region), followers)
}

fn fill(leader: &RaftStore, store: &RaftStore, space: DiskSpace) {
    store.set_disk_space(space);
    must("the leader to learn of the full disk", || {
        (leader.shared.liveness.lock().space(store.store_id()) == space).then_some(())
    });
}

#[test]
fn without_a_healthy_majority_only_deletes_commits_and_allowed_writes_succeed() {
    let cluster = Cluster::new(3, 3);
    let (leader, ctx, followers) = roles(&cluster);
    let allowed = Context {
        allow_almost_full: true,
        ..ctx.clone()
    };
    // The leader fills up last and recovers first, so it keeps the leadership.
    let all = [followers.clone(), vec![leader.clone()]].concat();
    for full in [followers, all] {
        full.iter().for_each(|store| fill(&leader, store, DiskSpace::AlmostFull));
        for cf in [Cf::Default, Cf::Lock, Cf::Write] {
            assert!(matches!(write(&leader, &ctx, vec![put(cf)]), Err(KvError::DiskFull { .. })));
        }
        assert_eq!(write(&leader, &ctx, vec![put(Cf::Write), delete(Cf::Lock)]), Ok(()));
        assert_eq!(write(&leader, &allowed, vec![put(Cf::Default)]), Ok(()));
        assert_eq!(write(&leader, &ctx, vec![delete(Cf::Default)]), Ok(()));
        assert_eq!(cluster.must_get("a"), None);
        full.iter().rev().for_each(|store| store.set_disk_space(DiskSpace::Enough));
        must("writes to resume", || write(&leader, &ctx, vec![put(Cf::Default)]).ok());
    }
}

#[test]
fn one_full_follower_receives_no_data_and_does_not_stop_the_region() {
    let cluster = Cluster::new(3, 3);
    let (leader, _, followers) = roles(&cluster);
    let [full, healthy] = [0, 1].map(|index| followers[index].store_id().0);
    fill(&leader, &followers[0], DiskSpace::AlmostFull);
    cluster.must_put("b", "1");
    must("the healthy follower to apply", || cluster.holds(healthy, "b").then_some(()));
    assert!(!cluster.holds(full, "b"));
    followers[0].set_disk_space(DiskSpace::Enough);
    must("the follower to catch up", || cluster.holds(full, "b").then_some(()));
}

#[test]
fn completely_full_disks_serve_only_reads_gc_and_range_deletions() {
    let cluster = Cluster::new(3, 3);
    let (leader, ctx, followers) = roles(&cluster);
    for newly_full in [followers, vec![leader.clone()]] {
        newly_full.iter().for_each(|store| fill(&leader, store, DiskSpace::Full));
        let rejected = write(&leader, &ctx, vec![delete(Cf::Default)]);
        assert!(matches!(rejected, Err(KvError::DiskFull { .. })), "{rejected:?}");
        assert!(cluster.must_get("a").is_some());
    }
    let gc = Context {
        allow_full: true,
        ..ctx.clone()
    };
    assert_eq!(write(&leader, &gc, vec![delete(Cf::Write)]), Ok(()));
    leader.set_ballast_low(true);
    leader.grant_ballast_ration();
    assert_eq!(write(&leader, &gc, vec![delete(Cf::Write)]), Ok(()));
    let rejected = write(&leader, &gc, vec![delete(Cf::Write)]);
    assert!(matches!(rejected, Err(KvError::DiskFull { .. })), "{rejected:?}");
    let (cf, start, end) = (Cf::Default, "a".into(), "b".into());
    let range = vec![Modify::DeleteRange { cf, start, end }];
    leader.set_out_of_room(true);
    let rejected = write(&leader, &ctx, range.clone());
    assert!(matches!(rejected, Err(KvError::DiskFull { .. })), "{rejected:?}");
    leader.set_out_of_room(false);
    assert_eq!(write(&leader, &ctx, range), Ok(()));
    must("all stores to drop the key", || {
        (1..=3).all(|store| !cluster.holds(store, "a")).then_some(())
    });
    leader.set_ballast_low(false);
    cluster
        .stores()
        .iter()
        .for_each(|store| store.set_disk_space(DiskSpace::Enough));
    cluster.must_put("a", "2");
}

#[test]
fn a_leader_with_a_full_or_hung_disk_is_replaced_and_does_not_get_the_leadership_back() {
    for (space, is_hung) in [
        (DiskSpace::Full, false),
        (DiskSpace::AlmostFull, false),
        (DiskSpace::Enough, true),
    ] {
        let cluster = Cluster::new(3, 3);
        let (sick, _, others) = roles(&cluster);
        sick.set_disk_space(space);
        sick.set_disk_hung(is_hung);
        let leader = must("another leader", || {
            others.iter().find(|store| store.led(RegionId(1)).is_some())
        });
        cluster.must_put("a", "2");
        must("the leader to learn of the disk", || {
            let liveness = leader.shared.liveness.lock();
            (liveness.space(sick.store_id()) == space && liveness.is_hung(sick.store_id()) == is_hung).then_some(())
        });
        let result = wait(|reply| leader.transfer_leader(RegionId(1), PeerId(10 + sick.store_id().0), reply));
        match result.expect("a response") {
            Err(AdminError::Region(KvError::DiskFull { .. })) => assert!(!is_hung),
            Err(AdminError::Rejected { .. }) => assert!(is_hung),
            other => panic!("{other:?}"),
        }
    }
}

/// No other store could lead the region, although this one shares a region with another.
#[test]
fn a_sole_voter_completes_a_write_that_arrives_during_a_stall() {
    let cluster = Cluster::new(2, 1);
    cluster.must_change(RegionId(2), vec![one(ConfKind::AddLearner, 2, 2)]);
    let (store, ctx, _) = roles(&cluster);
    let (reply, replied) = crossbeam_channel::bounded(1);
    cluster.net.slow.store(slow::BLOCK_WRITES + 1, Ordering::Relaxed);
    let deadline = MonoTime::now() + Duration::from_secs(60);
    store.write(&ctx, vec![delete(Cf::Default)], deadline, Box::new(drop));
    must("a stall", || store.shared.stall.is_stalled().then_some(()));
    let reply = Box::new(move |result| drop(reply.send(result)));
    store.write(&ctx, vec![put(Cf::Default)], deadline, reply);
    cluster.net.slow.store(0, Ordering::Relaxed);
    assert_eq!(replied.recv_timeout(Duration::from_secs(30)), Ok(Ok(())));
}

#[test]
fn a_follower_without_space_drops_deleted_data_even_after_it_has_missed_a_put() {
    for (space, misses_put) in [
        (DiskSpace::AlmostFull, true),
        (DiskSpace::Full, false),
        (DiskSpace::Full, true),
    ] {
        let cluster = Cluster::new(3, 3);
        let (leader, ctx, followers) = roles(&cluster);
        let full = followers[0].store_id().0;
        cluster.must_put("a", &"x".repeat(1000));
        cluster.must_put("b", "1");
        must("replication", || cluster.holds(full, "b").then_some(()));
        fill(&leader, &followers[0], space);
        if misses_put {
            cluster.must_put("c", "1");
        }
        must("a delete", || write(&leader, &ctx, vec![delete(Cf::Default)]).ok());
        must("the follower to drop the key", || (!cluster.holds(full, "a")).then_some(()));
    }
}

#[test]
fn an_almost_full_follower_catches_up_by_snapshot_when_the_majority_needs_it() {
    let cluster = Cluster::new(3, 3);
    let (leader, _, followers) = roles(&cluster);
    fill(&leader, &followers[0], DiskSpace::AlmostFull);
    must("the healthy follower to compact entries that the other lacks", || {
        cluster.must_put("b", "1");
        let is_gone = || {
            followers[1]
                .raft_log()
                .entries(RegionId(1), 20, 21, 1)
                .is_ok_and(|entries| entries.is_empty())
        };
        (followers[1].applied(RegionId(1)) > 20 && is_gone()).then_some(())
    });
    *cluster.net.cut.write() = Some(leader.store_id().0);
    assert_eq!(cluster.must_get("b").as_deref(), Some("1"));
}

#[test]
fn a_quarantined_peer_is_removed_with_the_help_of_an_almost_full_follower() {
    let cluster = Cluster::new(3, 3);
    let (leader, _, followers) = roles(&cluster);
    fill(&leader, &followers[0], DiskSpace::AlmostFull);
    cluster.must_put("b", "1");
    let [from, to] = [&followers[1], &leader].map(|store| one(ConfKind::Remove, 1, store.store_id().0).peer);
    // Like a rolled-back store, it sends heartbeats and asks for its removal, but acknowledges nothing.
    *cluster.net.cut.write() = Some(followers[1].store_id().0);
    let beat = RaftMessage {
        from,
        to,
        is_beat: true,
        ..RaftMessage::default()
    };
    let request = RaftMessage {
        region_id: 1,
        is_beat: false,
        asks_membership: true,
        reject: true,
        ..beat.clone()
    };
    must("the removal", || {
        leader.on_messages(vec![beat.clone(), request.clone()]);
        leader.led(RegionId(1)).filter(|region| region.peers.len() == 2)
    });
}

#[test]
fn an_almost_full_follower_rejects_reads_of_what_it_has_not_applied() {
    let cluster = Cluster::new(3, 3);
    let (leader, ctx, followers) = roles(&cluster);
    let (full, region) = (&followers[0], ctx.region);
    let ctx = Context {
        replica_read: true,
        ..ctx
    };
    fill(&leader, full, DiskSpace::AlmostFull);
    cluster.must_put("b", "1");
    let read_at = |index| wait(|reply| full.snapshot_at(&ctx, index, reply)).map(|view| view.map(drop));
    let rejected = Some(Err(KvError::ReadIndexNotReady { region }));
    assert_eq!(read_at(full.applied(region)), Some(Ok(())));
    assert_eq!(read_at(full.applied(region) + 100), rejected);
    let current = wait(|reply| full.snapshot(&ctx, MonoTime::now(), reply));
    assert_eq!(current.map(|view| view.map(drop)), rejected);
}
