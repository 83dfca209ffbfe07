//! Transfers over HTTP while nodes are killed and paused. Every outcome that the API reports must be true.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use test_cluster::{Cluster, Host, HttpApi, Part, free_ports};

const ACCOUNTS: u32 = 12;
const WORKERS: u64 = 4;

/// A commit that also creates the key `receipt`.
struct Transfer {
    receipt: String,
    accounts: [String; 2],
    /// The caller's own, or that of an `undetermined` error, or null.
    token: Value,
    /// Null if it was lost.
    response: Value,
}

/// Ends the workers, also after a panic.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

#[test]
#[ignore = "kills and pauses nodes; run it with `cargo xtask cluster entry`"]
fn reported_outcomes_are_true() {
    let (mut cluster, entries) = (Cluster::stopped(Host::on_loopback(3), &[Part::Both; 3], &[]), free_ports(3));
    for (node, entry) in cluster.nodes.iter_mut().zip(&entries) {
        node.add_args(&["--entry-addr", &entry.to_string()]);
    }
    cluster.start_all();
    cluster.must_be_replicated();
    assert!(
        cluster
            .ctl(&["region", "--txn", "--split-at", "account/4", "--split-at", "r"])
            .status
            .success()
    );
    let apis = Vec::from_iter(entries.into_iter().map(HttpApi::new));
    let (stop, commits) = (AtomicBool::new(false), AtomicUsize::new(0));
    let transfers = std::thread::scope(|scope| {
        let (apis, stop, commits) = (&apis, &stop, &commits);
        let workers = Vec::from_iter((0..WORKERS).map(|seed| scope.spawn(move || work(apis, seed, stop, commits))));
        disturb(&mut cluster, commits, StopOnDrop(stop));
        Vec::from_iter(workers.into_iter().flat_map(|worker| worker.join().unwrap()))
    });
    let (mut balances, mut counts) = (BTreeMap::<String, i64>::new(), BTreeMap::<&str, usize>::new());
    for transfer in &transfers {
        let lost_or_committed = if transfer.response.is_null() { "lost" } else { "committed" };
        *counts
            .entry(transfer.response["error"]["code"].as_str().unwrap_or(lost_or_committed))
            .or_default() += 1;
        if settle(&apis[0], transfer) {
            for (account, amount) in transfer.accounts.iter().zip([-1, 1]) {
                *balances.entry(account.clone()).or_default() += amount;
            }
        }
    }
    println!("{counts:?}");
    assert_eq!(balances_of(&apis[0].must("scan", json!({"prefix": "account/"}))), balances);
    assert!(counts.contains_key("undetermined"), "no commit ran out of time");
}

fn disturb(cluster: &mut Cluster, commits: &AtomicUsize, _stop: StopOnDrop<'_>) {
    let await_commits = |cluster: &Cluster| {
        let wanted = commits.load(Relaxed) + 8;
        cluster
            .wait_until("transfers commit", || commits.load(Relaxed) >= wanted)
            .unwrap();
    };
    for node in 0..3 {
        await_commits(cluster);
        cluster.nodes[node].pause();
        std::thread::park_timeout(Duration::from_secs(2));
        cluster.nodes[node].resume();
        await_commits(cluster);
        cluster.nodes[node].kill();
        await_commits(cluster);
        cluster.nodes[node].start();
        cluster.nodes[node].must_be_ready();
    }
}

/// Reads through one node and commits through another, often with too little time.
fn work(apis: &[HttpApi], seed: u64, stop: &AtomicBool, commits: &AtomicUsize) -> Vec<Transfer> {
    let (mut rng, mut transfers) = (SmallRng::seed_from_u64(seed), Vec::new());
    while !stop.load(Relaxed) {
        let [reader, mut writer] = [(); 2].map(|()| apis[rng.random_range(0..apis.len())].clone());
        writer.timeout = Duration::from_millis(2_f64.powf(rng.random_range(2.0..12.0)) as u64);
        let Some(page) = reader
            .call("scan", &json!({"prefix": "account/"}))
            .ok()
            .filter(|page| page["error"].is_null())
        else {
            continue;
        };
        let balances = balances_of(&page);
        assert_eq!(balances.values().sum::<i64>(), 0, "{page}");
        let from = rng.random_range(0..ACCOUNTS);
        let accounts = [from, from + rng.random_range(1..ACCOUNTS)].map(|n| format!("account/{}", n % ACCOUNTS));
        let put = |key: &String, amount: i64| {
            let balance: i64 = balances.get(key).unwrap_or(&0) + amount;
            json!({"op": "put", "key": key, "value": balance.to_string()})
        };
        let reads = if rng.random() {
            json!([{"prefix": "account/"}])
        } else {
            json!([{"key": accounts[0]}, {"key": accounts[1]}])
        };
        let receipt = format!("receipt/{seed}/{}", transfers.len());
        let mut commit = json!({
            "ts": page["ts"],
            "reads": reads,
            "checks": [{"key": receipt, "exists": false}],
            "mutations": [put(&accounts[0], -1), put(&accounts[1], 1), put(&receipt, 0)],
        });
        if rng.random() {
            let key = [&accounts[0], &accounts[1], &receipt][rng.random_range(0..3)];
            if let Some(token) = reader.call("token", &json!({ "key": key })).unwrap_or_default().get("token") {
                commit["token"] = token.clone();
            }
        }
        let response = writer.call("commit", &commit).unwrap_or_default();
        // This releases the commit's locks. `settle` asks again.
        if let Some(token) = response["error"].get("token") {
            drop(reader.call("outcome", &json!({ "token": token })));
        }
        commits.fetch_add(response["commit_ts"].is_string().into(), Relaxed);
        transfers.push(Transfer {
            receipt,
            accounts,
            token: commit.get("token").unwrap_or(&response["error"]["token"]).clone(),
            response,
        });
    }
    transfers
}

/// Returns true if the transfer is committed, and checks its response against that.
fn settle(
    api: &HttpApi,
    Transfer {
        receipt,
        token,
        response,
        ..
    }: &Transfer,
) -> bool {
    let cancel = json!({
        "checks": [{"key": receipt, "exists": false}],
        "mutations": [{"op": "put", "key": receipt, "value": "cancelled"}],
    });
    let reported = match response["error"]["code"].as_str() {
        None if response.is_null() && token.is_string() => api.must("outcome", json!({ "token": token })),
        None if response.is_null() => return api.call("apply", &cancel).unwrap()["error"]["code"] == "check_failed",
        None | Some("conflict" | "unavailable") => response.clone(),
        Some("undetermined") => api.must("outcome", json!({ "token": token })),
        Some(_) => panic!("{response}"),
    };
    let stored = api.must("get", json!({ "key": receipt }));
    assert_eq!(stored["entry"]["commit_ts"], reported["commit_ts"], "{response}");
    reported["commit_ts"].is_string()
}

fn balances_of(page: &Value) -> BTreeMap<String, i64> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let entries = page["entries"].as_array().unwrap().iter();
    entries
        .map(|entry| (text(&entry["key"]), text(&entry["value"]).parse().unwrap()))
        .collect()
}
