//! Regions with replicas on almost full disks.

use super::*;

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
    let deadline = MonoTime::now() + Duration::from_secs(1);
    wait(|reply| leader.write(ctx, changes, deadline, reply)).expect("a response")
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
    for full in [followers, vec![leader.clone()]] {
        full.iter().for_each(|store| fill(&leader, store, DiskSpace::AlmostFull));
        for cf in [Cf::Default, Cf::Lock, Cf::Write] {
            assert!(matches!(write(&leader, &ctx, vec![put(cf)]), Err(KvError::DiskFull { .. })));
        }
        assert_eq!(write(&leader, &ctx, vec![put(Cf::Write), delete(Cf::Lock)]), Ok(()));
        assert_eq!(write(&leader, &allowed, vec![put(Cf::Default)]), Ok(()));
        assert_eq!(write(&leader, &ctx, vec![delete(Cf::Default)]), Ok(()));
        assert_eq!(cluster.must_get("a"), None);
        full.iter().for_each(|store| store.set_disk_space(DiskSpace::Enough));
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
fn completely_full_disks_reject_deletes_too_and_serve_reads() {
    let cluster = Cluster::new(3, 3);
    let (leader, ctx, followers) = roles(&cluster);
    for newly_full in [followers, vec![leader.clone()]] {
        newly_full.iter().for_each(|store| fill(&leader, store, DiskSpace::Full));
        let rejected = write(&leader, &ctx, vec![delete(Cf::Default)]);
        assert!(matches!(rejected, Err(KvError::DiskFull { .. })), "{rejected:?}");
        assert!(cluster.must_get("a").is_some());
    }
    cluster
        .stores()
        .iter()
        .for_each(|store| store.set_disk_space(DiskSpace::Enough));
    cluster.must_put("a", "2");
}

#[test]
fn a_leader_with_a_full_disk_is_replaced_and_does_not_get_the_leadership_back() {
    let cluster = Cluster::new(3, 3);
    let (full, ..) = roles(&cluster);
    full.set_disk_space(DiskSpace::Full);
    let (leader, ..) = roles(&cluster);
    assert_ne!(leader.store_id(), full.store_id());
    fill(&leader, &full, DiskSpace::Full);
    let result = wait(|reply| leader.transfer_leader(RegionId(1), PeerId(10 + full.store_id().0), reply));
    assert!(
        matches!(result, Some(Err(AdminError::Region(KvError::DiskFull { .. })))),
        "{result:?}"
    );
}
