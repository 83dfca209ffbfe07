//! A cluster that is started with TiKV's command lines and managed with the requests of `pd-ctl`.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use test_cluster::{Cluster, Host, Node, Part, Request, TIMEOUT, Wait};

/// Repeats `attempt` until it returns a value.
pub fn eventually<T>(cluster: &Cluster, what: &str, attempt: impl FnMut() -> Option<T>) -> T {
    let found = Wait::up_to(2 * TIMEOUT).every_ms(100).poll(attempt);
    found.unwrap_or_else(|| panic!("timed out: {what}\n{}", cluster.logs()))
}

/// Repeats a `ferrite ctl` command until it succeeds, and returns its output.
pub fn retry_ctl(cluster: &Cluster, line: &str) -> String {
    let args: Vec<&str> = line.split(' ').collect();
    let output = eventually(cluster, line, || {
        Some(cluster.ctl(&args)).filter(|output| output.status.success())
    });
    String::from_utf8(output.stdout).unwrap()
}

/// Sends a request to the first PD member, and returns the body of a successful response.
pub fn http(cluster: &Cluster, method: &str, path: &str, body: &Value) -> Option<Value> {
    let request = Request::new(method, cluster.nodes[0].pd_addr, &format!("/pd/api/v1/{path}"));
    let response = request
        .send(body.to_string())
        .ok()
        .filter(|response| response.status == 200)?;
    serde_json::from_slice(&response.body).ok()
}

fn wait_for(cluster: &Cluster, path: &str, pointer: &str, expected: Value) {
    eventually(cluster, path, || {
        http(cluster, "GET", path, &Value::Null).filter(|page| page.pointer(pointer) == Some(&expected))
    });
}

/// Three PD members and one store, started through links in `dir`.
fn start(dir: &std::path::Path) -> Cluster {
    let [pd_server, tikv_server] = ["pd-server", "tikv-server"].map(|name| {
        std::os::unix::fs::symlink(test_cluster::ferrite(), dir.join(name)).unwrap();
        dir.join(name).display().to_string()
    });
    let settings = "replication = { max-replicas = 1, location-labels = ['zone'] }\nschedule.max-store-down-time = '1d'";
    std::fs::write(dir.join("pd.toml"), settings).unwrap();
    std::fs::write(
        dir.join("tikv.toml"),
        "rocksdb.max-open-files = 1000\nstorage.reserve-space = '16MB'",
    )
    .unwrap();
    let (hosts, dir) = (Host::on_loopback(4), dir.display());
    let ports: Vec<_> = hosts.iter().map(|host| host.listens).collect();
    let members = [0, 1, 2].map(|n| format!("pd{n}=http://{}", ports[n][1])).join(",");
    let mut cluster = Cluster::stopped(hosts, &[Part::Pd, Part::Pd, Part::Pd, Part::Store], &[]);
    for (n, [client, peer, status]) in ports[..3].iter().enumerate() {
        let urls = format!("--client-urls=http://{client} --peer-urls=http://{peer} --initial-cluster={members}");
        cluster.nodes[n].set_command(
            &pd_server,
            &format!("--name=pd{n} {urls} --status-addr={status} --config={dir}/pd.toml"),
        );
    }
    let ([_, addr, status], pd) = (ports[3], cluster.endpoints().join(","));
    let files = format!("-C {dir}/tikv.toml --log-file {dir}/log/tikv.log");
    cluster.nodes[3].set_command(
        &tikv_server,
        &format!("--pd {pd} --addr {addr} --status-addr {status} --capacity 200MB {files}"),
    );
    cluster.start_all();
    cluster
}

#[test]
fn tikv_command_lines_start_a_cluster_that_pd_ctl_requests_manage() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = &start(dir.path());
    let log = std::fs::read_to_string(dir.path().join("log/tikv.log")).unwrap();
    assert_eq!(log.matches("rocksdb.max-open-files").count(), 1, "{log}");
    wait_for(cluster, "config", "/schedule/max-store-down-time", json!("24h0m0s"));
    wait_for(cluster, "config", "/replication/location-labels", json!("zone"));
    wait_for(cluster, "stores", "/stores/0/status/capacity", json!("200MiB"));

    for key in ["a", "b", "c", "d"] {
        retry_ctl(cluster, &format!("put {key} value"));
    }
    let region = |key: &str| {
        Some(
            http(cluster, "GET", &format!("region/key/{key}"), &Value::Null)?
                .get("id")?
                .clone(),
        )
    };
    // Operators are repeated because a PD election discards them.
    eventually(cluster, "the region is split", || {
        let (first, last) = (region("a")?, region("d")?);
        if first == last {
            http(
                cluster,
                "POST",
                "operators",
                &json!({ "name": "split-region", "region_id": first, "policy": "scan" }),
            );
        }
        (first != last).then_some(())
    });
    eventually(cluster, "the regions are merged", || {
        let page = http(cluster, "GET", "regions", &Value::Null)?;
        let [source, target] = [0, 1].map(|n| &page["regions"][n]["id"]);
        http(
            cluster,
            "POST",
            "operators",
            &json!({ "name": "merge-region", "source_region_id": source, "target_region_id": target }),
        );
        (region("a")? == region("d")?).then_some(())
    });
    let leader = eventually(cluster, "a member leads", || http(cluster, "GET", "leader", &Value::Null));
    let preferred = if leader["name"] == "pd0" { "pd1" } else { "pd0" };
    eventually(cluster, "a priority is set", || {
        http(
            cluster,
            "POST",
            &format!("members/name/{preferred}"),
            &json!({ "leader-priority": 5 }),
        )
    });
    wait_for(cluster, "leader", "/name", json!(preferred));
    eventually(cluster, "a member is removed through a follower", || {
        http(cluster, "POST", "leader/transfer/pd1", &Value::Null)?;
        http(cluster, "DELETE", "members/name/pd2", &Value::Null);
        (http(cluster, "GET", "members", &Value::Null)?["members"].as_array()?.len() == 2).then_some(())
    });
    assert_eq!(retry_ctl(cluster, "get a"), "value");
}

/// tidb-operator replaces `--initial-cluster` with the URLs in the file `join`.
#[test]
#[ignore = "slow: waits for elections, or for stores to count as down"]
fn all_members_restart_together_from_their_join_files() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = &mut start(dir.path());
    retry_ctl(cluster, "put a value");
    let members = |cluster: &Cluster| http(cluster, "GET", "members", &Value::Null).map(|page| page["members"].clone());
    let before = eventually(cluster, "members", || members(cluster));
    let pd_server = dir.path().join("pd-server").display().to_string();
    for (n, node) in cluster.nodes[..3].iter_mut().enumerate() {
        node.kill();
        let file = std::fs::read_to_string(node.data_dir().join("join")).unwrap();
        let urls: BTreeMap<_, _> = file.split(',').map(|member| member.split_once('=').unwrap()).collect();
        let (client, peer, status) = (node.pd_addr, urls[&*format!("pd{n}")], node.status);
        let join = urls.into_values().collect::<Vec<_>>().join(",");
        let flags = format!("--name=pd{n} --client-urls=http://{client} --peer-urls={peer} --status-addr={status} --join={join}");
        node.set_command(&pd_server, &flags);
    }
    cluster.nodes[..3].iter_mut().for_each(Node::start);
    cluster.nodes[..3].iter_mut().for_each(Node::must_be_ready);
    assert_eq!(retry_ctl(cluster, "get a"), "value");
    assert_eq!(eventually(cluster, "members", || members(cluster)), before);
}
