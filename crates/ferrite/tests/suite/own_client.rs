//! Tests the Rust client, and `ferrite ctl` on top of it, against a single-node database.

mod api;
mod applications;
mod breaks;
mod ctl_basics;
mod ctl_txn;
mod fence;
mod hot_keys;
mod isolation;
mod round_trips;
mod scans;
mod transfer;
mod turns;
mod waiters;
mod watch;

use client::{Api, ClientOptions, Keyspace, RawClient};
use test_cluster::Cluster;

/// Exercises the raw API on one cluster, with and without `BatchCommands`.
async fn exercise(cluster: &Cluster, api: Api) {
    for batch_commands in [true, false] {
        let options = ClientOptions {
            api: api.clone(),
            batch_commands,
            deadline: test_cluster::TIMEOUT,
            ..Default::default()
        };
        let client = RawClient::connect(&cluster.endpoints(), options).await.expect("connect");
        let prefix = if api == Api::V1 { 0 } else { 4 };
        api::whole_api(&client, prefix).await;
    }
}

#[tokio::test]
async fn api_v1() {
    exercise(&Cluster::one(&[]), Api::V1).await;
}

#[tokio::test]
async fn api_v1_with_ttl() {
    exercise(&Cluster::one(&["--api-version", "v1ttl"]), Api::V1).await;
}

#[tokio::test]
async fn api_v2() {
    exercise(&Cluster::one(&["--api-version", "v2"]), Api::V2(Keyspace::Id(0))).await;
}

/// A region with many reads is split near the middle of the keys that are read. An idle region is not split.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_region_is_split() {
    let config = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(config.path(), "[server]\nsplit-qps = 200\n[pd]\nmerge-after = \"0s\"\n").expect("write");
    let cluster = Cluster::one(&["--config", &config.path().display().to_string()]);
    let options = ClientOptions {
        deadline: test_cluster::TIMEOUT,
        ..Default::default()
    };
    let client = RawClient::connect(&cluster.endpoints(), options).await.expect("connect");
    let key = |number: usize| format!("key{number:04}");
    let pairs = (0..1000).map(|number| (key(number), "value"));
    client.batch_put(pairs).await.expect("batch put");
    let split_keys = || -> Vec<String> {
        let out = cluster.must_ctl(&["region", "--json", "--escaped"]);
        let parse = |line: &str| serde_json::from_str::<serde_json::Value>(line).expect("an object a line");
        let start = |region: serde_json::Value| region["start"].as_str().unwrap_or_default().to_owned();
        out.lines().map(parse).map(start).filter(|start| !start.is_empty()).collect()
    };
    assert_eq!(split_keys(), [] as [&str; 0]);
    // The region must be hot for ten consecutive seconds, and each stall of the machine restarts that count.
    let deadline = base::MonoTime::now() + 4 * test_cluster::TIMEOUT;
    while split_keys().is_empty() {
        assert!(base::MonoTime::now() < deadline, "the region did not split");
        // Read concurrently, so that the rate does not depend on how quickly each process is scheduled.
        for first in (0..1000).step_by(10) {
            let reads = (first..first + 10).map(|number| client.get(key(number * 7 % 1000)));
            let found = futures::future::try_join_all(reads).await.expect("get");
            assert!(found.iter().all(Option::is_some), "from {first} on: {found:?}");
        }
    }
    let border = &split_keys()[0];
    assert!(*border > key(150) && *border < key(850), "split at {border}");
}

#[test]
fn ctl_swaps_deletes_ranges_and_compacts() {
    let cluster = Cluster::one(&[]);
    let run = |line: &str| {
        let (code, out, _) = cluster.new_ctl().line(line).line("--raw").texts();
        (code, out)
    };
    let done = (0, String::new());
    assert_eq!(run("put a 1 --expect-absent"), done);
    assert_eq!(run("put a 2 --expect 0"), (1, "1".into()));
    assert_eq!(run("put a 2 --expect 1"), done);
    assert_eq!(run("del b --expect 1").0, 1);

    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), b"\xff\\n\r\n").expect("write");
    for key in ["b1", "b2", "c"] {
        assert_eq!(run(&format!("put {key} --value-file {}", file.path().display())), done);
    }
    assert_eq!(run("get --hex 63"), (0, "ff5c6e0d0a\n".into()));
    assert_eq!(run("put d --value-file /no/such/file").0, 2);
    assert_eq!(run("del --prefix b").0, 2);
    assert_eq!(run("del --start c --end b --yes").0, 2);
    assert_eq!(run("scan --keys-only").1, "a\nb1\nb2\nc\n");
    assert_eq!(run("del --prefix b --yes"), done);

    assert_eq!(run("region --split-at b").0, 0);
    cluster.new_ctl().line("data compact --store 99999").must_exit(2);
    let tables = cluster.nodes[0].data_dir().join("store/engine/raw-default/tables");
    let sst_count = || std::fs::read_dir(&tables).expect("the directory exists").count();
    assert_eq!(sst_count(), 0);
    assert_eq!(
        cluster.ctl_json(&["data", "compact"])[0]["store"],
        cluster.nodes[0].store_id()
    );
    assert!(sst_count() > 0);
    assert_eq!(run("scan --keys-only").1, "a\nc\n");
    assert!(cluster.nodes[0].metric("ferrite_raftstore_region_events_total{kind=\"split\"}") >= 1.0);
}

#[test]
fn ctl_reads_writes_and_inspects_the_cluster() {
    let cluster = Cluster::one(&[]);
    let done = |line: &[&str]| cluster.must_ctl(line);
    done(&["put", "--escaped", "a", r"line\n\xff"]);
    done(&["put", "b", r"C:\new"]);
    done(&["put", "--hex", "6300", "33"]);
    assert_eq!(cluster.ctl(&["get", "a"]).stdout, b"line\n\xff");
    assert_eq!(done(&["get", "b"]), r"C:\new");
    assert_eq!(done(&["get", "--escaped", "a"]), "line\\n\\xff\n");
    assert_eq!(done(&["get", "--hex", "6300"]), "33\n");
    assert_eq!(cluster.ctl_json(&["get", "a"])[0]["value"]["hex"], "6c696e650aff");
    assert_eq!(done(&["scan", "--escaped"]), "a\tline\\n\\xff\nb\tC:\\\\new\nc\\x00\t3\n");
    assert_eq!(done(&["scan", "--reverse", "--limit", "2", "--keys-only"]), "c\0\nb\n");
    assert_eq!(done(&["scan", "--start", "b", "--end", "c"]), "b\tC:\\new\n");
    assert_eq!(done(&["scan", "--prefix", "c"]), "c\0\t3\n");
    done(&["del", "a"]);
    assert_eq!(
        cluster.new_ctl().args(["get", "a"]).texts(),
        (1, String::new(), "not found\n".into())
    );

    let json = |line: &[&str]| test_cluster::row(&done(line));
    let store = json(&["store", "--json"]);
    assert_eq!(store["state"], "up");
    let id = store["id"].to_string();
    assert_eq!(json(&["store", &id, "--json"])["address"], store["address"]);
    assert_eq!(cluster.new_ctl().args(["store", "99999"]).texts().0, 1);
    let region = json(&["region", "--key", "b", "--json"]);
    assert_eq!(region["leader"], store["id"]);
    assert_eq!(json(&["region", &region["id"].to_string(), "--json"])["id"], region["id"]);
    assert_eq!(cluster.new_ctl().args(["region", "99999"]).texts().0, 1);
    assert!(done(&["region"]).starts_with("ID"));
    assert_eq!(json(&["member", "--json"])["role"], "leader");
    let ts = || json(&["debug", "tso", "--json"])["ts"].as_u64().expect("a number");
    assert!(ts() < ts());

    let (code, out, err) = cluster.new_ctl().args(["get", "--escaped", r"bad\q"]).texts();
    assert_eq!((code, out.as_str()), (2, ""));
    assert!(err.contains("cannot be read"), "{err}");
}
