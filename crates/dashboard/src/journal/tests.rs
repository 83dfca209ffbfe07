//! Events follow the cluster's changes, and the right copy of the journal survives.

use super::*;
use crate::health::tests::{healthy, node, report, state};

/// Runs a round after `change`, and returns its events.
fn round(cluster: &mut Cluster, change: impl Fn(&mut Cluster)) -> Vec<String> {
    cluster.journal.events.clear();
    cluster.time_ms += 5000;
    change(cluster);
    cluster.update_journal();
    let text = |event: &Event| format!("{}{}", if event.is_resolved { "Resolved: " } else { "" }, event.message);
    cluster.journal.events.iter().map(text).collect()
}

fn started() -> Cluster {
    let mut cluster = healthy(3);
    assert_eq!(round(&mut cluster, |_| {}).len(), 5, "four starts and a leader");
    cluster
}

#[test]
fn outage_keeps_its_start_and_does_not_resolve_other_conditions() {
    let c = &mut started();
    assert_eq!(
        round(c, |c| report(c).gauges.is_disk_full = true),
        ["Disk full: store 1 (db-1)"]
    );
    assert_eq!(round(c, |c| node(c, 1).failures = 2), ["Store down: store 1 (db-1)"]);
    let since_ms = c.time_ms;
    assert!(round(c, |_| {}).is_empty());
    assert_eq!(c.health().reasons[0].since_ms, Some(since_ms));
    let restart = |c: &mut Cluster| (node(c, 1).failures, report(c).process, state(c).has_crashed) = (0, 77, true);
    assert_eq!(
        round(c, restart),
        [
            "store 1 (db-1) restarted after a crash",
            "Resolved: Store down: store 1 (db-1)"
        ]
    );
}

#[test]
fn upgrade_and_removal_are_events_once_per_process() {
    let c = &mut started();
    let restart = |c: &mut Cluster| {
        for id in 0..=3 {
            let report = node(c, id).report.as_mut().unwrap();
            (report.process, report.version) = (77, "0.4.0 (commit)".into());
        }
    };
    assert_eq!(round(c, restart), ["store 1 (db-1) changed from version 0.3.0 to 0.4.0"]);
    assert_eq!(c.journal.process_addresses("db-1").len(), 4);
    let remove = |c: &mut Cluster| drop((c.topology.stores.pop(), c.nodes.remove("db-3")));
    assert_eq!(round(c, remove), ["store 3 (db-3) was removed, or has a new address"]);
}

#[test]
fn crash_loop_hides_restarts_but_not_an_upgrade() {
    let c = &mut started();
    round(c, |c| state(c).is_crash_looping = true);
    assert!(round(c, |c| report(c).process = 77).is_empty());
    let events = round(c, |c| (report(c).process, report(c).version) = (78, "0.4.0".into()));
    assert_eq!(events[0], "store 1 (db-1) changed from version 0.3.0 to 0.4.0");
}

#[test]
fn member_that_restarts_without_a_quorum_resolves_nothing() {
    let c = &mut started();
    round(c, |c| (node(c, 1).failures, c.topology.regions_down) = (2, 1));
    let forget = |c: &mut Cluster| {
        (c.topology, c.leader_failures) = (Default::default(), 10);
        c.nodes.retain(|address, _| address == "db-0");
    };
    assert_eq!(round(c, forget), ["PD has no leader, so no transaction can start"]);
}

#[test]
fn longest_copy_wins_and_the_leader_breaks_ties() {
    let copy = |rounds| Journal {
        rounds,
        ..Journal::default()
    };
    let best =
        |own, leader: Option<u64>, other, is_starting| copy(own).best(leader.map(copy), vec![copy(other)], is_starting).rounds;
    assert_eq!(best(0, None, 90, true), 90, "a new member");
    assert_eq!(best(50, None, 90, false), 90, "a leader that was paused");
    assert_eq!(best(90, Some(50), 0, false), 90, "the last survivor");
    assert_eq!(best(91, Some(90), 0, false), 90, "a member that was cut off");
    assert_eq!(best(90, None, 91, false), 90, "the leader");
    let survivor = Journal {
        rounds: 89,
        ..started().journal
    };
    assert_eq!(
        copy(90).best(None, vec![survivor], true).rounds,
        89,
        "a member that has restarted"
    );
}

#[test]
fn events_are_limited() {
    let c = &mut started();
    for lacking in 0..2 * EVENTS_MAX {
        c.topology.regions_lacking = lacking % 2;
        c.update_journal();
    }
    assert_eq!(c.journal.events.len(), EVENTS_MAX);
}
