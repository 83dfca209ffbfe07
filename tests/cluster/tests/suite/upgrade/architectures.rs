//! A cluster in which one node has another architecture, as during a move to Arm machines.

use super::load::{Load, ROUNDS_FOR_SNAPSHOT};
use super::*;

/// PD and one store have the other architecture.
const PD: usize = 0;
const OTHER: usize = 1;
const NATIVE: usize = 2;
const SNAPSHOTS: &str = r#"ferrite_server_raft_snapshots_total{direction="received",outcome="ok"}"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires another architecture's server; `cargo xtask platform arm` runs it"]
async fn stores_of_two_architectures_exchange_entries_snapshots_and_directories() {
    let other = std::env::var("FERRITE_OTHER_ARCHITECTURE").expect("FERRITE_OTHER_ARCHITECTURE names a server");
    let mut cluster = stopped_cluster(&[Part::Pd, Part::Store, Part::Store, Part::Store], "v1", "encrypted.toml");
    for node in [PD, OTHER] {
        cluster.nodes[node].set_binary(&other);
    }
    cluster.start_all();
    let mut load = Load::start(&cluster).await;
    for (leader, lagging) in [(OTHER, NATIVE), (NATIVE, OTHER)] {
        must_lead_all(&cluster, leader);
        cluster.nodes[lagging].stop();
        load.run(ROUNDS_FOR_SNAPSHOT).await;
        must_lead_all(&cluster, leader);
        cluster.nodes[lagging].start();
        cluster.nodes[lagging].must_be_ready();
        wait_until("the store has a Raft snapshot", || {
            cluster.nodes[lagging].metric(SNAPSHOTS) > 0.0
        });
        must_lead_all(&cluster, lagging);
        load.run(5).await;
    }
    // Each architecture recovers the other's directory.
    for (node, binary) in [(NATIVE, &other[..]), (OTHER, ferrite())] {
        cluster.nodes[node].kill();
        cluster.nodes[node].set_binary(binary);
        cluster.nodes[node].start();
        cluster.nodes[node].must_be_ready();
        must_lead_all(&cluster, node);
        load.run(5).await;
    }
    load.finish(&cluster).await;
}

fn must_lead_all(cluster: &Cluster, node: usize) {
    let (node, store) = (&cluster.nodes[node], cluster.nodes[node].store_id().to_string());
    wait_until("one store leads all regions", || {
        for region in cluster.ctl_json(&["region"]) {
            let _may_be_under_way = cluster.ctl(&[
                "placement",
                "operator",
                "add",
                "transfer-leader",
                &region["id"].to_string(),
                &store,
            ]);
        }
        node.leaders() == node.regions()
    });
}
