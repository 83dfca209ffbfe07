//! Each condition has a fault that raises it, an alert rule and a row in the manual.

use std::collections::BTreeSet;

use base::ClusterLevel;

use super::condition::Scope;
use super::readiness::is_crash_loop;
use super::*;
use crate::agent::Report;
use crate::collector::{Cluster, Member, Node};
use crate::topology::{SafePoint, Store};
use crate::{NodeState, WriteState};

const ALERTS: &str = include_str!("../../../../docs/alerts.yml");
const MANUAL: &str = include_str!("../../../../docs/reference/health-codes.md");

/// The PD member has the address `db-0`, and store `n` has `db-n`.
pub fn healthy(stores: u64) -> Cluster {
    let mut cluster = Cluster {
        time_ms: 1_000_000,
        ..Cluster::default()
    };
    cluster.topology.cluster_level = ClusterLevel::NEWEST;
    cluster.members.push(Member {
        name: "pd".into(),
        address: "db-0".into(),
        is_leader: true,
        is_me: true,
        ..Member::default()
    });
    for id in 0..=stores {
        let address = format!("db-{id}");
        let report = Report {
            process: id,
            version: "0.3.0 (commit)".into(),
            uptime_seconds: 1,
            state: NodeState::default(),
            ..Report::default()
        };
        cluster.nodes.entry(address.clone()).or_default().report = Some(report);
        cluster.topology.stores.extend((id > 0).then(|| Store {
            id,
            address,
            regions: 1,
            disk_free: 10,
            ..Store::default()
        }));
    }
    cluster
}

pub fn node(cluster: &mut Cluster, id: u64) -> &mut Node {
    cluster.nodes.get_mut(&format!("db-{id}")).unwrap()
}

/// Of store 1.
pub fn report(cluster: &mut Cluster) -> &mut Report {
    node(cluster, 1).report.as_mut().unwrap()
}

pub fn state(cluster: &mut Cluster) -> &mut NodeState {
    &mut report(cluster).state
}

fn writes(cluster: &mut Cluster, id: u64) -> &mut WriteState {
    let state = &mut node(cluster, id).report.as_mut().unwrap().state;
    state.writes.entry(format!("db-{id}")).or_default()
}

fn lag(growing_bytes: u64) -> crate::Lag {
    crate::Lag {
        replicas: 1,
        bytes: 4 << 20,
        growing_bytes,
        seconds_left: Some(90),
        write_limit: 8 << 20,
    }
}

#[test]
fn the_lags_behind_all_leaders_add_up() {
    let mut cluster = healthy(3);
    for leader in [1, 3] {
        node(&mut cluster, leader)
            .report
            .as_mut()
            .unwrap()
            .state
            .lags
            .insert(2, lag(0));
    }
    let messages = Vec::from_iter(findings(&cluster).iter().map(Finding::message));
    assert_eq!(
        messages,
        ["Catching up: store 2 (db-2), which is 8MiB behind and needs about 90s, so writes are slowed to 16MiB/s"]
    );
}

fn wait_minutes(cluster: &mut Cluster, minutes: u64) {
    cluster.update_journal();
    cluster.journal.rounds += minutes * 60 / cluster.timings.dashboard_poll.as_secs();
}

fn hold_gc(cluster: &mut Cluster, minutes: u64) {
    cluster.topology.safe_points.push(SafePoint {
        stall_seconds: 90 * 60,
        ..SafePoint::default()
    });
    wait_minutes(cluster, minutes);
}

fn close_regions(cluster: &mut Cluster, seconds: u64) {
    cluster.topology.regions_closed = 2;
    cluster.update_journal();
    cluster.journal.rounds += seconds / cluster.timings.dashboard_poll.as_secs();
}

fn add_job(cluster: &mut Cluster, list: &str, kind: &str) {
    cluster.topology.jobs = serde_json::from_value(serde_json::json!({ list: [{ "id": "1", "kind": kind }] })).unwrap();
}

fn set_data_key(cluster: &mut Cluster, store: u64, id: Option<&str>) {
    let keys = serde_json::json!({ format!("db-{store}"): { "keys": [{ "id": id, "bytes": 1 }] } });
    node(cluster, store).report.as_mut().unwrap().encryption = serde_json::from_value(keys).unwrap();
}

/// Each letter is the zone of a store, or `-` for none.
fn set_zones(cluster: &mut Cluster, zones: &str, misplaced: usize) {
    let topology = &mut cluster.topology;
    (topology.zones.label, topology.zones.is_spread) = ("zone".into(), true);
    for (store, zone) in topology.stores.iter_mut().zip(zones.chars()).filter(|(_, zone)| *zone != '-') {
        store.labels.insert("zone".into(), zone.into());
        topology.zones.regions.entry(zone.into()).or_default().misplaced = misplaced;
    }
}

/// Causes `condition` and nothing else. It affects store 1 if it concerns a node.
fn health_with(condition: Condition) -> Health {
    use Condition::*;
    let c = &mut healthy(3);
    match condition {
        PdUnreachable => return Health::without_pd(&crate::Error::unavailable("refused")),
        PdNoLeader => c.leader_failures = 2,
        NoStores => c.topology.stores.clear(),
        AllStoresDown => (1..=3).for_each(|id| node(c, id).failures = 2),
        RegionsUnavailable => c.topology.regions_down = 1,
        RegionsForked => writes(c, 1).forked_replicas = 1,
        PdForked => writes(c, 0).forked_replicas = 1,
        RegionsClosed => close_regions(c, 15),
        DiskFull => report(c).gauges.is_disk_full = true,
        WritesBlocked => writes(c, 0).is_disk_hung = true,
        RequestsFailing => state(c).are_requests_failing = true,
        EtcdFull => c.topology.etcd_bytes = pd::etcd::ORDINARY_BYTES_MAX - 300,
        AllStoresCorrupt => (1..=3).for_each(|id| node(c, id).report.as_mut().unwrap().gauges.corrupt_replicas = 1),
        CertificateExpired => report(c).gauges.certificate_expiry = Some(999),
        CaExpired => report(c).gauges.ca_expiry = Some(999),
        PdMemberDown => node(c, 0).failures = 2,
        StoreDown => node(c, 1).failures = 2,
        LinkBroken => c.topology.broken_links.push((2, 1)),
        ZoneDependency => set_zones(c, "abc", 1),
        ZonesNotSpread => set_zones(c, "aab", 1),
        StoreWithoutZone => set_zones(c, "-bc", 0),
        CrashLoop => state(c).is_crash_looping = true,
        NodeNotReady => node(c, 1).unready_polls = 2,
        DiskHung => writes(c, 1).is_disk_hung = true,
        DiskDegraded => writes(c, 1).is_disk_slow = true,
        StoreBehind => writes(c, 1).quarantined_replicas = 1,
        MasterKeyLost => report(c).gauges.is_master_key_lost = true,
        FilesInvalid => report(c).start_errors.push("read node.pem".into()),
        RequestsSlow => state(c).are_requests_slow = true,
        CorruptReplicas => report(c).gauges.corrupt_replicas = 1,
        CorruptMetadata => report(c).gauges.has_corrupt_metadata = true,
        DrainStuck => {
            let store = &mut c.topology.stores[0];
            (store.is_being_removed, store.drain_obstacle) = (true, Some(String::new()));
        }
        RuleUnsatisfiable => c.topology.shortfalls.push(String::new()),
        RegionsUnderReplicated => c.topology.regions_lacking = 1,
        SingleReplica => c.topology.has_single_replica = true,
        EtcdAlmostFull => c.topology.etcd_bytes = pd::etcd::ORDINARY_BYTES_MAX - (1 << 20),
        KeyspaceFull => c.topology.full_keyspaces.push("shop".into()),
        KeyspaceRemoved => c.topology.removed_keyspaces.push("shop holds 1MiB".into()),
        DiskLow => c.topology.stores[0].disk_used = 41,
        WriteStall => report(c).rates.stall_seconds = 0.5,
        GcStalled => hold_gc(c, 90),
        ClockSkew => node(c, 1).clock_offset_ms = -1500,
        CertificateExpiring => report(c).gauges.certificate_expiry = Some(2000),
        CaExpiring => report(c).gauges.ca_expiry = Some(2000),
        NodeUnencrypted => (1..=3).for_each(|id| set_data_key(c, id, (id > 1).then_some("key"))),
        RehearsalFailed | ClusterMoved => {
            c.topology.jobs = serde_json::from_value(serde_json::json!({ "backups": [{ "code": condition.code() }] })).unwrap();
        }
        SwitchoverUnfinished | ClusterFenced | KeysFenced | Standby => {
            c.topology.jobs = serde_json::from_value(serde_json::json!({ "roles": [{ "code": condition.code() }] })).unwrap();
        }
        JobUnfinished => add_job(c, "unfinished", "restore"),
        RecoveryPointOld => {
            let jobs = serde_json::json!({ "running": [{ "id": "1", "kind": "standby", "retrying": "no route" }] });
            c.topology.jobs = serde_json::from_value(jobs).unwrap();
        }
        CorruptionRepaired => report(c).gauges.corrupt_blocks = 1,
        LagGrowing => drop(state(c).lags.insert(2, lag(3 << 20))),
        StoreCatchingUp => drop(state(c).lags.insert(2, lag(1 << 20))),
        StoreDraining => c.topology.stores[0].is_being_removed = true,
        MixedVersions => report(c).version = "0.1.0 (commit)".into(),
        UpgradeUnfinished => c.topology.cluster_level = ClusterLevel::OLDEST,
        ClusterOpen => c.topology.is_open = true,
        EncryptionOptional => (1..=3).for_each(|id| set_data_key(c, id, Some("key"))),
        ScheduleUnencrypted => (c.topology.requires_encryption, c.topology.plain_schedules) = (true, vec!["nightly".into()]),
        SingleStore => c.topology.stores.truncate(1),
        JobRunning => add_job(c, "running", "restore"),
    }
    c.health()
}

fn codes_after(fault: impl Fn(&mut Cluster)) -> String {
    let mut cluster = healthy(3);
    fault(&mut cluster);
    let codes: Vec<_> = cluster.health().reasons.into_iter().map(|reason| reason.code).collect();
    codes.join(" ")
}

#[test]
fn each_condition_gives_one_reason_its_verdict_and_its_metric() {
    assert!(Condition::ALL.is_sorted_by_key(|condition| condition.severity()));
    for &condition in Condition::ALL {
        let health = health_with(condition);
        assert!(matches!(&health.reasons[..], [reason] if reason.is(condition)), "{health:?}");
        let verdict = match condition.severity() {
            Severity::Critical => Verdict::Critical,
            Severity::Warning => Verdict::Degraded,
            Severity::Notice => Verdict::Healthy,
        };
        assert_eq!(health.verdict, verdict);
        let exported = |address: &str| -> Vec<Condition> {
            let holds = |other: &Condition| metrics::holds_at(&health, *other, &[address.to_owned()]);
            Condition::ALL.iter().copied().filter(holds).collect()
        };
        assert_eq!(exported("db-1"), [condition]);
        assert_eq!(exported("db-2").is_empty(), condition.scope() == Scope::Node, "{condition:?}");
    }
}

#[test]
fn each_condition_has_an_alert_of_its_severity_and_is_documented() {
    let rules: Vec<&str> = ALERTS.split("- alert: ").skip(1).collect();
    let field = |rule: &'static str, name: &str| rule.lines().find_map(|line| line.trim().strip_prefix(name));
    let mut expected = BTreeSet::new();
    for &condition in Condition::ALL {
        let (code, severity) = (condition.code(), condition.severity().name());
        assert!(MANUAL.contains(&format!("| `{code}` | {severity} |")), "{condition:?}");
        let series = format!(r#"ferrite_health_condition{{code="{code}", severity="{severity}"}}"#);
        let expression = match condition.scope() {
            Scope::Cluster => format!("avg by (job) ({series}) >= 0.5"),
            Scope::Node => format!("{series} == 1"),
        };
        if condition.severity() != Severity::Notice || condition == Condition::CorruptionRepaired {
            expected.insert((format!("Ferrite{condition:?}"), expression, severity));
        }
    }
    let mut found = BTreeSet::new();
    for rule in rules {
        let (name, expression) = (rule.lines().next().unwrap(), field(rule, "expr: ").unwrap());
        let severity = field(rule, "severity: ").unwrap_or_else(|| panic!("{name} has no severity"));
        assert!(field(rule, "summary: ").is_some(), "{name} has no summary");
        if expression.contains("ferrite_health_condition") {
            found.insert((name.to_owned(), expression.to_owned(), severity));
        } else {
            assert!(MANUAL.contains(&format!("| `{name}` | {severity} |")), "{name}");
        }
    }
    let differences: Vec<_> = expected.symmetric_difference(&found).collect();
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
fn one_failed_poll_is_not_a_fault() {
    assert_eq!(codes_after(|c| node(c, 1).failures = 1), "");
    assert_eq!(codes_after(|c| node(c, 1).unready_polls = 1), "");
    assert_eq!(codes_after(|c| node(c, 1).report = None), "");
    assert_eq!(codes_after(|c| c.leader_failures = 1), "");
    assert_eq!(codes_after(|c| c.topology.stores[0].is_silent = true), "store_down");
}

#[test]
fn corruption_is_critical_if_the_only_good_store_is_down() {
    let mut cluster = healthy(2);
    (report(&mut cluster).gauges.corrupt_replicas, node(&mut cluster, 2).failures) = (1, 2);
    assert!(cluster.health().reasons[0].is(Condition::AllStoresCorrupt));
}

#[test]
fn a_hung_disk_is_critical_if_the_only_other_store_is_down() {
    let mut cluster = healthy(2);
    writes(&mut cluster, 1).is_disk_hung = true;
    node(&mut cluster, 2).failures = 2;
    assert!(cluster.health().reasons[0].is(Condition::WritesBlocked));
}

/// Store 1 of five is behind, and one region has `voters`.
fn health_after_rollback(voters: &[u64], down: &[u64]) -> Health {
    let mut cluster = healthy(5);
    writes(&mut cluster, 1).quarantined_replicas = 1;
    cluster.voter_sets.insert(voters.iter().copied().collect());
    for &id in down {
        node(&mut cluster, id).failures = 2;
    }
    cluster.health()
}

#[test]
fn a_store_that_is_behind_is_critical_and_names_the_recovery_only_without_a_quorum() {
    let check = |voters: &[u64], down: &[u64], is_lost: bool| {
        let health = health_after_rollback(voters, down);
        let names_recovery = health.reasons.iter().any(|reason| reason.action.contains("unsafe-recover"));
        assert_eq!(health.reasons[0].is(Condition::RegionsUnavailable), is_lost, "{health:?}");
        assert_eq!((health.verdict == Verdict::Critical, names_recovery), (is_lost, is_lost));
    };
    check(&[1, 2, 3], &[], false);
    check(&[1, 2, 3], &[3], true);
    check(&[1, 2, 3], &[4, 5], false);
    check(&[1, 2, 3, 4, 5], &[3], false);
    check(&[1, 2], &[], true);
    check(&[1], &[], true);
    // Store 9 was removed.
    check(&[1, 2, 9], &[], true);
}

#[test]
fn recovery_advice_only_prints_the_plan_and_warns_of_the_removal() {
    let action = health_after_rollback(&[1, 2, 3], &[3, 4]).reasons.remove(0).action;
    assert!(action.contains("`ferrite ctl unsafe-recover --lost-stores 3,4`"), "{action}");
    assert!(action.contains("can never rejoin") && !action.contains("--yes"), "{action}");
    let action = health_after_rollback(&[1], &[]).reasons.remove(0).action;
    assert!(action.contains("`ferrite ctl unsafe-recover`"), "{action}");
}

#[test]
fn a_single_store_with_one_replica_is_healthy() {
    let mut cluster = healthy(1);
    cluster.topology.has_single_replica = true;
    assert_eq!(cluster.health().verdict, Verdict::Healthy);
}

#[test]
fn gc_and_drains_are_stalled_only_without_progress() {
    assert_eq!(codes_after(|c| hold_gc(c, 89)), "");
    let advance = |c: &mut Cluster| {
        hold_gc(c, 90);
        c.topology.safe_points[0].ts += 1;
    };
    assert_eq!(codes_after(advance), "");
    for (regions, code) in [(1, "drain_stuck"), (0, "store_draining")] {
        let drain = |c: &mut Cluster| {
            c.topology.stores[0].is_being_removed = true;
            wait_minutes(c, 10);
            c.topology.stores[0].regions = regions;
        };
        assert_eq!(codes_after(drain), code);
    }
}

#[test]
fn closed_regions_are_reported_only_if_their_flashback_is_lost() {
    assert_eq!(codes_after(|c| close_regions(c, 10)), "");
    let codes_after_stall = |change: fn(&mut Cluster)| {
        codes_after(|c| {
            close_regions(c, 60);
            change(c);
        })
    };
    assert_eq!(codes_after_stall(|c| c.topology.regions_closed = 1), "");
    assert_eq!(codes_after_stall(|c| report(c).gauges.flashback_steps = 1), "");
    assert_eq!(codes_after_stall(|c| c.leader_failures = 1), "");
    assert_eq!(codes_after_stall(|c| add_job(c, "running", "flashback")), "job_running");
    assert_eq!(
        codes_after_stall(|c| add_job(c, "unfinished", "flashback")),
        "regions_closed job_unfinished"
    );
}

#[test]
fn crash_loop_lasts_until_the_node_has_been_stable() {
    let is_loop = |seconds: &[u64], now: u64| is_crash_loop(&Vec::from_iter(seconds.iter().map(|s| s * 1000)), now * 1000);
    assert!(!is_loop(&[0, 3], 4));
    assert!(is_loop(&[0, 3, 6], 65) && !is_loop(&[0, 3, 6], 66));
    assert!(is_loop(&[0, 240, 480], 959) && !is_loop(&[0, 240, 480], 960));
    assert!(!is_loop(&[0, 3600, 7200], 7201));
}

#[test]
fn collector_with_a_wrong_clock_blames_itself() {
    let mut cluster = healthy(3);
    (1..=3).for_each(|id| node(&mut cluster, id).clock_offset_ms = 5000);
    assert_eq!(cluster.health().reasons[0].message, "Clock skew: db-0 (-5.0 s)");
}

#[test]
fn a_clock_is_compared_with_the_time_of_pd() {
    let mut cluster = healthy(1);
    node(&mut cluster, 0).report.as_mut().unwrap().state.clock_error_ms = Some(7000);
    assert!(cluster.health().reasons[0].message.contains("db-0 (+7.0 s)"));
}

#[test]
fn outage_of_a_zone_is_one_reason() {
    let mut cluster = healthy(100);
    (1..=33).for_each(|id| node(&mut cluster, id).failures = 2);
    let summary = cluster.summary();
    assert_eq!((summary.stores_up, summary.health.reasons.len()), (67, 1));
    assert!(summary.health.reasons[0].message.ends_with("store 5 (db-5) and 28 more"));
    assert!(summary.health.is_down("db-33") && !summary.health.is_down("db-34"));
}

#[test]
fn a_slow_disk_of_a_pd_member_is_reported() {
    assert_eq!(codes_after(|c| writes(c, 0).is_disk_slow = true), "disk_slow");
}

/// Returns the messages after two rounds that are `seconds` apart.
fn messages_after(cluster: &mut Cluster, seconds: u64) -> String {
    cluster.update_links();
    cluster.time_ms += seconds * 1000;
    cluster.update_links();
    Vec::from_iter(cluster.health().reasons.into_iter().map(|reason| reason.message)).join("; ")
}

fn fail_polls(cluster: &mut Cluster, id: u64) {
    let node = node(cluster, id);
    (node.failures, node.direct_failures) = (2, 2);
}

#[test]
fn links_are_grouped_by_receiver_and_need_running_ends() {
    let c = &mut healthy(100);
    c.topology.broken_links.extend((2..=100).map(|from| (from, 1)));
    assert!(messages_after(c, 0).ends_with("and 94 more to store 1 (db-1)"));
    c.topology.broken_links = vec![(1, 2), (2, 1), (3, 1)];
    assert_eq!(
        messages_after(c, 0),
        "Broken link: from store 2 and store 3 to store 1 (db-1), from store 1 to store 2 (db-2)"
    );
    fail_polls(c, 1);
    assert_eq!(messages_after(c, 60), "Store down: store 1 (db-1)");
}

#[test]
fn a_store_that_shows_any_sign_of_life_is_not_down() {
    let signs: [fn(&mut Cluster); 3] = [
        |c| node(c, 1).failures = 0,
        |c| c.topology.stores[0].heard_by = vec![2],
        |c| c.topology.stores[0].heartbeat = Some((7, 2)),
    ];
    for sign in signs {
        let c = &mut healthy(3);
        c.topology.stores[0].heartbeat = Some((7, 1));
        fail_polls(c, 1);
        assert_eq!(messages_after(c, 5), "Store down: store 1 (db-1)");
        sign(c);
        assert_eq!(messages_after(c, 4), "");
        assert_eq!(messages_after(c, 1), "Broken link: from pd to store 1 (db-1)");
    }
}

#[test]
fn stores_that_die_together_do_not_vouch_for_each_other() {
    let c = &mut healthy(3);
    (c.topology.stores[0].heard_by, c.topology.stores[1].heard_by) = (vec![2], vec![1]);
    (1..=2).for_each(|id| fail_polls(c, id));
    assert_eq!(messages_after(c, 5), "Store down: store 1 (db-1), store 2 (db-2)");
}

#[test]
fn a_store_that_cannot_reach_pd_has_a_broken_link() {
    let (c, expected) = (&mut healthy(3), "Broken link: from store 1 to pd (db-0)");
    c.topology.stores[0].is_relayed = true;
    assert_eq!([10, 5].map(|seconds| messages_after(c, seconds)), ["", expected]);
    let c = &mut healthy(3);
    c.topology.stores[0].is_silent = true;
    state(c).obstacles.push(crate::Obstacle::StoreWithoutPd.to_string());
    assert_eq!(messages_after(c, 0), expected);
}

#[test]
fn pd_must_keep_a_connected_majority_without_each_zone() {
    let with_members = |stores: [u64; 3]| {
        let mut cluster = healthy(4);
        set_zones(&mut cluster, "aabc", 0);
        cluster.members = Vec::from(stores.map(|id| Member {
            address: format!("pd-{id}"),
            ..Member::default()
        }));
        for id in stores {
            let process = node(&mut cluster, id).clone();
            cluster.nodes.insert(format!("pd-{id}"), process);
        }
        cluster.update_journal();
        cluster
    };
    let survives = |cluster: &Cluster| Vec::from_iter(cluster.zones().iter().map(|zone| zone.survives_loss));
    let c = &mut with_members([1, 2, 3]);
    assert_eq!(survives(c), [false, true, true].map(Some));
    assert!(messages_after(c, 0).ends_with("zone a has 2 of 3 PD members"));

    let c = &mut with_members([1, 3, 4]);
    assert_eq!(survives(c), [Some(true); 3]);
    c.links.of_others.push(("pd-1".into(), "pd-3".into()));
    assert_eq!(survives(c), [true, true, false].map(Some));

    // Process 0 has no store.
    let c = &mut with_members([0, 3, 4]);
    assert_eq!(survives(c), [Some(true), None, None]);
    let report = c.nodes.get_mut("pd-0").unwrap().report.as_mut().unwrap();
    report.labels.insert("zone".into(), "b".into());
    assert_eq!(survives(c), [true, false, true].map(Some));
}
