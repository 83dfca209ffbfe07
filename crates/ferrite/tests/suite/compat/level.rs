//! The cluster level and `ferrite ctl upgrade`, without the binary of a release.

use super::*;

const PREVIOUS: &str = RELEASES[RELEASES.len() - 1];
const FINISH: [&str; 3] = ["upgrade", "finish", "--yes"];

/// Starts a single node on the data of `release`.
fn upgraded_cluster(release: &str) -> Cluster {
    let mut cluster = stopped_cluster(&[Part::Both], "v1", "small.toml");
    tar("-xzf", release, "v1", cluster.nodes[0].data_dir());
    cluster.start_all();
    cluster
}

/// Waits until the status contains `expected`, and has or lacks the notice.
fn must_report_unfinished(cluster: &Cluster, expected: &str, is_unfinished: bool) {
    wait_until("the status is current", || {
        let output = cluster.ctl(&["status"]);
        let text = String::from_utf8_lossy(&output.stdout);
        text.contains(expected) && text.contains("ferrite ctl upgrade finish") == is_unfinished
    });
}

#[test]
fn a_new_cluster_starts_at_the_newest_level() {
    let cluster = Cluster::start(&[Part::Both, Part::Pd, Part::Pd, Part::Store], &[]);
    must_exit(&cluster, &["upgrade"], 0, "");
    let state = cluster.ctl_json(&["upgrade", "status"]).remove(0);
    assert_eq!(
        (&state["level"], state["nodes"].as_array().unwrap().len()),
        (&newest_level().into(), 5)
    );
}

#[test]
fn only_the_command_finishes_an_upgrade_and_only_while_all_nodes_are_up() {
    let mut cluster = upgraded_cluster(PREVIOUS);
    must_report_unfinished(&cluster, "verdict  healthy", true);
    must_exit(&cluster, &["upgrade", "finish"], 2, "pass --yes");
    cluster.add_store().must_be_ready();
    let down = format!("store {} is unavailable", cluster.nodes[1].store_id());
    cluster.nodes[1].kill();
    must_exit(&cluster, &FINISH, 2, &down);
    // PD does not rely on the checks of `ctl`.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = dashboard::Client::new(tls::Dialer::plain());
    let rejected = runtime.block_on(client.raise_level(&cluster.endpoints()[0], ClusterLevel::NEWEST));
    let rejected = rejected.unwrap_err();
    assert!(rejected.status() == 409 && rejected.to_string().contains(&down), "{rejected}");
    must_exit(&cluster, &["upgrade"], 1, "");
    assert_eq!(level(&cluster), oldest_level());

    cluster.nodes[1].start();
    must_finish_upgrade(&cluster);
    let request = format!("POST /pd/api/v1/admin/cluster-level/{}", ClusterLevel::NEWEST);
    let is_audited = |line: &str| line.contains(&request) && !line.contains(&down);
    wait_until("the change is audited", || cluster.nodes[0].log().lines().any(is_audited));
    must_exit(&cluster, &FINISH, 0, "");
    cluster.nodes.iter_mut().for_each(test_cluster::Node::kill);
    cluster.start_all();
    must_exit(&cluster, &["upgrade"], 0, "");
    must_report_unfinished(&cluster, "2 of 2 up", false);

    // The level is raised, but this store cannot confirm it.
    cluster.nodes[1].kill();
    must_exit(&cluster, &FINISH, 1, &down);
}

#[test]
fn commands_that_finish_at_once_all_report_the_new_level() {
    // This upgrade skips releases.
    let cluster = upgraded_cluster("0.3.0");
    must_report_unfinished(&cluster, "verdict  healthy", true);
    let endpoint = &cluster.endpoints()[0];
    let start = |_| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_ferrite"));
        command.args(["ctl", "--pd-addr", endpoint]).args(FINISH).spawn().unwrap()
    };
    let commands = Vec::from_iter((0..4).map(start));
    let codes = Vec::from_iter(commands.into_iter().map(|mut command| command.wait().unwrap().code()));
    assert_eq!(codes, [Some(0); 4]);
    assert_eq!(level(&cluster), newest_level());
}

#[test]
fn a_rebuilt_pd_has_the_level_of_its_store() {
    check_rebuilt_pd("0.3.0");
    check_rebuilt_pd(PREVIOUS);
}

fn check_rebuilt_pd(release: &str) {
    let mut cluster = upgraded_cluster(release);
    let dir = cluster.nodes[0].data_dir().to_owned();
    for expected in [oldest_level(), newest_level()] {
        cluster.nodes[0].kill();
        std::fs::remove_dir_all(dir.join("pd")).unwrap();
        must_exit(&cluster, &["offline", "found-pd", dir.to_str().unwrap(), "--yes"], 0, "done");
        cluster.start_all();
        assert_eq!(level(&cluster), expected);
        must_finish_upgrade(&cluster);
    }
}
