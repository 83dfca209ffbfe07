//! Tests placement rules, manual operators and their `ctl` output, with one PD process and up to four store processes.

use serde_json::Value;
use test_cluster::{Cluster, Part, TIMEOUT, Wait};

/// Waits until the output of a command satisfies `wanted`.
fn wait_for(cluster: &Cluster, line: &[&str], wanted: impl Fn(&[Value]) -> bool) {
    let mut reported = Vec::new();
    let found = Wait::up_to(2 * TIMEOUT).every_ms(50).poll(|| {
        reported = cluster.ctl_json(line);
        wanted(&reported).then_some(())
    });
    assert!(found.is_some(), "{line:?} returned {reported:?}\n{}", cluster.logs());
}

fn numbers(value: &Value) -> Vec<u64> {
    let mut numbers: Vec<u64> = value.as_array().into_iter().flatten().filter_map(Value::as_u64).collect();
    numbers.sort_unstable();
    numbers
}

/// Returns the sorted IDs of the stores in a zone.
fn zone(cluster: &Cluster, zone: &str) -> Vec<u64> {
    let label = Value::from(format!("zone={zone}"));
    let is_there = |store: &&Value| store["labels"].as_array().is_some_and(|labels| labels.contains(&label));
    let mut ids: Vec<u64> = cluster
        .ctl_json(&["store"])
        .iter()
        .filter(is_there)
        .filter_map(|store| store["id"].as_u64())
        .collect();
    ids.sort_unstable();
    ids
}

#[test]
fn placement_rules_determine_replica_and_leader_locations() {
    let parts = [Part::Pd, Part::Store, Part::Store, Part::Store, Part::Store];
    let mut cluster = Cluster::start(&parts, &[]);
    for (node, zone) in [(1, "zone=z1"), (2, "zone=z1"), (3, "zone=z2"), (4, "zone=z3")] {
        cluster.restart_with(node, &["--labels", zone]);
    }
    cluster.must_ctl(&["placement", "scheduler", "location-labels", "zone"]);
    // This looks like a query, and must not clear the labels.
    cluster.new_ctl().line("placement scheduler location-labels").must_exit(2);
    let (z1, z2, z3) = (zone(&cluster, "z1"), zone(&cluster, "z2"), zone(&cluster, "z3"));
    assert_eq!((z1.len(), z2.len(), z3.len()), (2, 1, 1));
    let one_in_each = |region: &Value| {
        let voters = numbers(&region["voters"]);
        voters.len() == 3 && voters.contains(&z2[0]) && voters.contains(&z3[0])
    };
    wait_for(&cluster, &["region"], |regions| {
        !regions.is_empty() && regions.iter().all(one_in_each)
    });

    // Put the leader in one zone, the followers in another, and a learner in the third.
    cluster.must_ctl(&[
        "placement",
        "rule",
        "set",
        "app/leader",
        "--role",
        "leader",
        "--count",
        "1",
        "--constraint",
        "zone=z2",
    ]);
    cluster.must_ctl(&[
        "placement",
        "rule",
        "set",
        "app/follower",
        "--role",
        "follower",
        "--count",
        "2",
        "--constraint",
        "zone=z1",
    ]);
    cluster.must_ctl(&[
        "placement",
        "rule",
        "set",
        "app/copy",
        "--role",
        "learner",
        "--count",
        "1",
        "--constraint",
        "zone=z3",
    ]);
    let as_ruled = |region: &Value| {
        let voters = [z1.clone(), z2.clone()].concat();
        let held = numbers(&region["voters"]).len() == 3 && numbers(&region["voters"]).iter().all(|store| voters.contains(store));
        let has_data = numbers(&region["pending"]).is_empty();
        held && has_data && region["leader"].as_u64() == Some(z2[0]) && numbers(&region["learners"]) == z3
    };
    wait_for(&cluster, &["region"], |regions| {
        !regions.is_empty() && regions.iter().all(as_ruled)
    });
    cluster.must_ctl(&["put", "a", "1"]);
    cluster.must_ctl(&["placement", "rule", "check"]);
    assert_eq!(cluster.ctl_json(&["placement", "rule", "list"]).len(), 4, "and the default");

    // Without the rules, each zone has one replica again. Manual operators are executed, but only if the rules allow them.
    for rule in ["app/follower", "app/copy"] {
        cluster.must_ctl(&["placement", "rule", "remove", rule]);
    }
    assert!(
        !cluster.ctl(&["placement", "rule", "remove", "app/copy"]).status.success(),
        "it is gone"
    );
    assert!(
        !cluster
            .ctl(&["placement", "rule", "set", "app/leader", "--role", "follower", "--count", "3"])
            .status
            .success()
    );
    cluster.must_ctl(&["placement", "rule", "remove", "app/leader"]);
    // The move is not finished until the surplus replica is removed.
    let is_at_rest = |region: &Value| one_in_each(region) && numbers(&region["learners"]).is_empty();
    wait_for(&cluster, &["region"], |regions| {
        !regions.is_empty() && regions.iter().all(is_at_rest)
    });
    let fewer = ["placement", "rule", "set", "app/one", "--count", "1", "--yes"];
    assert!(!cluster.ctl(&fewer[..5]).status.success(), "copies would be deleted");
    cluster.must_ctl(&["placement", "scheduler", "remove", "balance-leader"]);
    let region = cluster.ctl_json(&["region"])[0].clone();
    let (id, other) = (region["id"].to_string(), z3[0]);
    cluster.must_ctl(&["placement", "operator", "add", "transfer-leader", &id, &other.to_string()]);
    wait_for(&cluster, &["region", &id], |regions| {
        regions.iter().any(|region| region["leader"].as_u64() == Some(other))
    });
    assert!(
        !cluster
            .ctl(&["placement", "operator", "add", "transfer-leader", &id, "999"])
            .status
            .success()
    );
    let state = |name: &str| {
        let all = cluster.ctl_json(&["placement", "scheduler", "list"]);
        all.iter()
            .find(|one| one["scheduler"] == name)
            .map(|one| one["state"].clone())
    };
    assert_eq!(
        (state("balance-leader"), state("balance-region")),
        (Some("off".into()), Some("on".into()))
    );
    assert_eq!(cluster.ctl(&["placement", "hot"]).status.code(), Some(0));
    assert!(!cluster.ctl_json(&["member"]).iter().any(|member| member["role"] == "learner"));
    cluster.must_ctl(&["put", "a", "2"]);
    cluster.must_ctl(&fewer);
    wait_for(&cluster, &["region"], |regions| {
        regions.iter().all(|region| numbers(&region["voters"]).len() == 1)
    });
}

#[test]
#[ignore = "slow: waits for elections, or for stores to count as down"]
fn grant_leader_and_evict_leader_move_leadership() {
    let cluster = Cluster::three(&[]);
    cluster.must_be_replicated();
    let ids: Vec<u64> = cluster
        .ctl_json(&["store"])
        .iter()
        .filter_map(|store| store["id"].as_u64())
        .collect();
    // Use the first store twice, to check that a removed scheduler has no lasting effect.
    for id in [ids[0], ids[1], ids[0]] {
        for (scheduler, leads) in [("grant-leader", true), ("evict-leader", false)] {
            let store = id.to_string();
            cluster.must_ctl(&["placement", "scheduler", "add", scheduler, &store]);
            wait_for(&cluster, &["region"], |regions| {
                !regions.is_empty() && regions.iter().all(|region| (region["leader"].as_u64() == Some(id)) == leads)
            });
            cluster.must_ctl(&["placement", "scheduler", "remove", scheduler, &store]);
        }
    }
    let limit = |store: &str, copies: &str| cluster.ctl(&["store", "limit", store, copies]).status.success();
    let (store, nobody) = (ids[0].to_string(), "999");
    assert!(limit(&store, nobody) && limit("all", "9"));
    assert!(!limit(nobody, &store), "there is no such store");
}
