//! What a store reports about its regions: the times of a write, wakes and write limits.

use engine::kv::WriteTimes;

use super::*;

#[test]
fn the_reply_of_a_write_sees_its_stages_in_order() {
    let cluster = Cluster::new(3, 3);
    let (submitted, times) = must("a write", || {
        let (leader, region) = cluster.leader_of(RegionId(1))?;
        let (cf, key, submitted) = (Cf::Default, "a".into(), MonoTime::now());
        let (changes, deadline) = (vec![Modify::Delete { cf, key }], submitted + Duration::from_secs(1));
        let written = wait(|done| {
            let reply = move |result: std::result::Result<(), KvError>| done(result.map(|()| WriteTimes::current()));
            leader.write(&cluster.ctx(&region), changes, deadline, Box::new(reply));
        });
        Some((submitted, written?.ok()?))
    });
    let order = [
        submitted,
        times.proposed,
        times.synced,
        times.committed,
        times.apply_started,
        times.applied,
    ];
    assert!(order.is_sorted() && times.proposed < times.synced, "{times:?}");
}

#[test]
fn every_store_lists_a_region_that_a_write_has_woken() {
    let cluster = Cluster::new(3, 3);
    cluster.must_put("a", "1");
    let cursor_when_asleep = |store: &RaftStore| {
        must("hibernation", || {
            let (cursor, woken) = store.woken_since(None);
            assert_eq!(woken, None);
            store.is_hibernating(RegionId(1)).then_some(cursor)
        })
    };
    let cursors: Vec<_> = cluster.stores().iter().map(cursor_when_asleep).collect();
    cluster.must_put("b", "2");
    for (store, cursor) in cluster.stores().iter().zip(cursors) {
        must("replication", || cluster.holds(store.store_id().0, "b").then_some(()));
        assert!(store.woken_since(Some(cursor)).1.is_some_and(|woken| woken.contains(&1)));
    }
}

#[test]
fn a_followers_limit_applies_to_the_regions_that_a_store_leads() {
    let cluster = Cluster::new(3, 3);
    cluster.must_put("a", "1");
    let (leader, _) = must("a leader", || cluster.leader_of(RegionId(1)));
    let slow = StoreId(leader.store_id().0 % 3 + 1);
    assert_eq!(leader.limiting_stores(RegionId(1)), []);
    let heartbeat = RaftMessage {
        is_beat: true,
        write_rate_max: 1000,
        ..removal(0, slow.0, leader.store_id().0)
    };
    // The follower's real heartbeats lift the limit again.
    must("the limit", || {
        leader.on_messages(vec![heartbeat.clone()]);
        (leader.limiting_stores(RegionId(1)) == [slow] && leader.write_limit(slow) == Some(1000)).then_some(())
    });
    assert_eq!(leader.limiting_stores(RegionId(99)), []);
    let follower = cluster.stores().remove(slow.0 as usize - 1);
    follower.set_disk_slow(true);
    must("the news of the slow disk", || {
        leader.shared.liveness.lock().is_sick_neighbour(slow).then_some(())
    });
    must("a limit that is ignored", || {
        leader.on_messages(vec![RaftMessage {
            disk_slow: true,
            ..heartbeat.clone()
        }]);
        (leader.limiting_stores(RegionId(1)).is_empty() && leader.write_limit(slow) == Some(1000)).then_some(())
    });
    must("the end of the limit", || leader.write_limit(slow).is_none().then_some(()));
}
