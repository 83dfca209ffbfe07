//! Each fault gives its reason and its verdict.

use super::*;
use crate::agent::Report;
use crate::collector::{Member, Node};

fn healthy(stores: u64) -> Cluster {
    let mut cluster = Cluster {
        time_ms: 1_000_000,
        ..Cluster::default()
    };
    cluster.members.push(Member {
        name: "pd".into(),
        address: "db-0".into(),
        is_leader: true,
    });
    for id in 0..=stores {
        let (address, report) = (
            format!("db-{id}"),
            Some(Report {
                process: id,
                ..Report::default()
            }),
        );
        cluster.nodes.insert(
            address.clone(),
            Node {
                report,
                ..Node::default()
            },
        );
        cluster.topology.stores.extend((id > 0).then(|| Store {
            id,
            address,
            disk_free: 10,
            ..Store::default()
        }));
    }
    cluster
}

fn node(cluster: &mut Cluster, id: u64) -> &mut Node {
    cluster.nodes.get_mut(&format!("db-{id}")).unwrap()
}

fn report(cluster: &mut Cluster) -> &mut Report {
    node(cluster, 1).report.as_mut().unwrap()
}

#[test]
fn each_fault_gives_one_reason() {
    use Verdict::{Critical, Degraded, Healthy};
    let check = |verdict, code: &str, fault: fn(&mut Cluster)| {
        let mut cluster = healthy(3);
        fault(&mut cluster);
        let health = assess(&cluster);
        let codes: String = health.reasons.into_iter().map(|reason| reason.code).collect();
        assert_eq!((health.verdict, codes.as_str()), (verdict, code));
    };
    check(Healthy, "", |c| node(c, 1).failures = 1);
    check(Healthy, "", |c| node(c, 1).report = None);
    check(Healthy, "", |c| c.leader_failures = 1);
    check(Healthy, "single_store", |c| c.topology.stores.truncate(1));
    check(Degraded, "store_down", |c| node(c, 1).failures = 2);
    check(Degraded, "store_down", |c| c.topology.stores[0].is_silent = true);
    check(Degraded, "pd_member_down", |c| node(c, 0).failures = 2);
    check(Degraded, "pd_outdated", |c| {
        (c.is_leader_outdated, c.leader_failures) = (true, 9)
    });
    check(Degraded, "disk_low", |c| c.topology.stores[0].disk_used = 41);
    check(Healthy, "corruption_repaired", |c| report(c).gauges.corrupt_blocks = 1);
    check(Degraded, "corrupt_replicas", |c| report(c).gauges.corrupt_replicas = 1);
    check(Degraded, "corrupt_metadata", |c| report(c).gauges.has_corrupt_metadata = true);
    check(Critical, "corrupt_replicassingle_store", |c| {
        c.topology.stores.truncate(1);
        report(c).gauges.corrupt_replicas = 1;
    });
    check(Degraded, "write_stall", |c| report(c).rates.stall_seconds = 0.5);
    check(Degraded, "regions_under_replicated", |c| c.topology.regions_lacking = 1);
    check(Degraded, "gc_stalled", |c| c.topology.gc_stall = Some(String::new()));
    check(Degraded, "clock_skew", |c| node(c, 2).clock_offset_ms = -1500);
    check(Degraded, "certificate_expiring", |c| {
        report(c).gauges.certificate_expiry = Some(2000)
    });
    check(Critical, "certificate_expired", |c| {
        report(c).gauges.certificate_expiry = Some(999)
    });
    check(Critical, "disk_full", |c| report(c).gauges.is_disk_full = true);
    check(Critical, "regions_unavailable", |c| c.topology.regions_down = 1);
    check(Critical, "pd_no_leader", |c| c.leader_failures = 2);
    check(Critical, "no_stores", |c| c.topology.stores.clear());
}

#[test]
fn collector_with_a_wrong_clock_blames_itself() {
    let mut cluster = healthy(3);
    (1..=3).for_each(|id| node(&mut cluster, id).clock_offset_ms = 5000);
    assert_eq!(assess(&cluster).reasons[0].message, "Clock skew: db-0 (-5.0 s)");
}

#[test]
fn outage_of_a_zone_is_one_reason() {
    let mut cluster = healthy(100);
    (1..=33).for_each(|id| node(&mut cluster, id).failures = 2);
    let summary = cluster.summary();
    assert_eq!((summary.stores_up, summary.health.reasons.len()), (67, 1));
    assert!(summary.health.reasons[0].message.ends_with("store 5 (db-5) and 28 more"));
}
