//! Disaster recovery on real processes, after stores have permanently lost their data.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::process::Output;

use base::MonoTime;
use client::{KeyRange, RawClient};
use engine::{Batch, Cf, Engine, EngineConfig, LsmEngine, keys};
use recovery::{Connections, Selection, breaks};
use serde_json::{Value, json};
use test_cluster::{Cluster, Part, TIMEOUT, Wait, rows};

use crate::pd_members::connect;
use crate::pd_members::tikv_commands::{eventually, http};

/// The key prefixes of the initial regions. The tests write to all of them.
const REGIONS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// [`Cluster::start`] or [`Cluster::start_short`].
type Start = fn(&[Part], &[&str]) -> Cluster;

/// Starts PD and `stores` stores, with five regions.
fn start(stores: usize) -> (Cluster, tempfile::NamedTempFile) {
    start_with(Cluster::start, stores)
}

fn start_with(start: Start, stores: usize) -> (Cluster, tempfile::NamedTempFile) {
    let mut config = tempfile::NamedTempFile::new().expect("a temporary file");
    writeln!(config, "[pd]\nsplit-keys = [\"b\", \"c\", \"d\", \"e\"]").expect("write the file");
    let mut parts = vec![Part::Store; stores + 1];
    parts[0] = Part::Pd;
    let path = config.path().display().to_string();
    (start(&parts, &["--config", &path]), config)
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).expect("text")
}

/// Runs `ferrite ctl` and asserts its exit code.
fn must_exit(cluster: &Cluster, code: i32, args: &[&str]) -> Output {
    cluster.new_ctl().args(args).must_exit(code)
}

fn must(cluster: &Cluster, args: &[&str]) -> Output {
    must_exit(cluster, 0, args)
}

/// Retries a command until it succeeds.
fn must_in_time(cluster: &Cluster, args: &[&str]) {
    let mut errors = Vec::new();
    let found = Wait::up_to(TIMEOUT).every_ms(200).poll(|| {
        let output = cluster.ctl(args);
        errors = output.stderr;
        output.status.success().then_some(())
    });
    assert!(found.is_some(), "{args:?}: {}", text(&errors));
}

/// Waits until every region has a voter on each of these stores and nowhere else.
fn must_be_placed_on(cluster: &Cluster, stores: &[u64]) {
    let deadline = MonoTime::now() + 2 * TIMEOUT;
    let mut wanted = stores.to_vec();
    wanted.sort_unstable();
    let is_placed = |region: &Value| {
        let mut voters: Vec<u64> = region["voters"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_u64)
            .collect();
        voters.sort_unstable();
        voters == wanted && region["learners"].as_array().is_some_and(Vec::is_empty)
    };
    loop {
        let regions = rows(&cluster.ctl(&["region", "--json"]));
        if regions.len() == REGIONS.len() && regions.iter().all(is_placed) {
            return;
        }
        assert!(
            MonoTime::now() < deadline,
            "expected on {wanted:?}: {regions:?}\n{}",
            cluster.logs()
        );
        std::thread::park_timeout(std::time::Duration::from_millis(100));
    }
}

/// Writes that were acknowledged.
type Written = BTreeMap<String, String>;

async fn write(client: &RawClient, written: &mut Written, round: &str, count: usize) {
    for number in 0..count {
        for region in REGIONS {
            let (key, value) = (format!("{region}-{round}-{number}"), format!("{round} {number}"));
            client
                .put(key.clone(), value.clone())
                .await
                .expect("the cluster takes writes");
            written.insert(key, value);
        }
    }
}

/// Checks that the current leaders know of the recovery, for both kinds of keys.
async fn must_have_breaks(client: &RawClient) {
    let jobs = Connections::new(client.pd());
    for (prefix, is_txn) in REGIONS.into_iter().flat_map(|prefix| [(prefix, false), (prefix, true)]) {
        let span = Selection::client_span(None, &KeyRange::prefix(prefix), is_txn);
        let history = breaks::list(&jobs, &[span]).await.expect("the cluster serves");
        let cause = history.unreadable_at(base::Ts(1)).map(breaks::Break::cause);
        assert_eq!(cause, Some(breaks::Cause::UnsafeRecovery), "{prefix}");
    }
}

async fn must_read_all(client: &RawClient, written: &Written) {
    for (key, value) in written {
        let found = client.get(key.clone()).await.expect("the cluster serves");
        assert_eq!(found.as_deref(), Some(value.as_bytes()), "{key}");
    }
}

fn dir(cluster: &Cluster, node: usize) -> String {
    cluster.nodes[node].data_dir().display().to_string()
}

/// Starts five stores, with five replicas of each of five regions, and writes to them. The first store misses the second half of
/// the writes, each of which three of the other four acknowledge. Also returns the store IDs.
async fn one_of_five_is_behind(start: Start) -> (Cluster, tempfile::NamedTempFile, Vec<u64>, RawClient, Written) {
    let (mut cluster, config) = start_with(start, 5);
    must(&cluster, &["placement", "rule", "set", "app/copies", "--count", "5"]);
    let ids: Vec<u64> = (1..=5).map(|node| cluster.nodes[node].store_id()).collect();
    must_be_placed_on(&cluster, &ids);
    // Each new leader appends an entry, and the Raft logs must stop growing when the writes stop.
    must(&cluster, &["placement", "scheduler", "remove", "balance-leader"]);
    let client = connect(&cluster).await;
    let mut written = Written::new();
    write(&client, &mut written, "early", 20).await;
    cluster.nodes[1].kill();
    write(&client, &mut written, "late", 20).await;
    // The second store might not be among those three. The comparison waits until every running replica has caught up.
    let compared = rows(&must_exit(&cluster, 1, &["region", "--compare", "--json"]));
    let has_all = |row: &Value| row["equal"].as_array().is_some_and(|equal| equal.len() == 4);
    assert!(compared.iter().all(has_all), "{compared:?}");
    (cluster, config, ids, client, written)
}

/// Starts three new, empty stores, and waits until every region has a replica on each of them and on the stores in `left`.
fn replace_three(cluster: &mut Cluster, left: &[u64]) {
    let mut stores = left.to_vec();
    for node in &mut cluster.nodes[3..=5] {
        node.start();
        node.must_be_ready();
        stores.push(node.store_id());
    }
    must_be_placed_on(cluster, &stores);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offline_recovery_keeps_the_most_up_to_date_replica() {
    let (mut cluster, _config, ids, _client, mut written) = one_of_five_is_behind(Cluster::start_short).await;
    let running = must_exit(&cluster, 2, &["offline", "regions", &dir(&cluster, 2)]);
    assert!(
        text(&running.stderr).contains("is running: stop it first"),
        "{}",
        text(&running.stderr)
    );
    kill_with_survivors_ahead(&mut cluster);
    (3..=5).for_each(|node| cluster.nodes[node].wipe());

    recover(&cluster, &ids);
    for node in [1, 2] {
        must(&cluster, &["offline", "check", &dir(&cluster, node)]);
        cluster.nodes[node].start();
    }
    [1, 2].into_iter().for_each(|node| cluster.nodes[node].must_be_ready());
    let client = connect(&cluster).await;
    must_read_all(&client, &written).await;
    write(&client, &mut written, "after", 5).await;

    for lost in &ids[2..] {
        must_exit(&cluster, 2, &["store", "remove", &lost.to_string()]);
        must_in_time(&cluster, &["store", "remove", &lost.to_string(), "--yes"]);
    }
    replace_three(&mut cluster, &ids[..2]);
    must_read_all(&client, &written).await;
    must_have_breaks(&client).await;
    write(&client, &mut written, "whole", 5).await;
    // Followers apply the last writes late, and `offline compare` skips a region whose applied indexes differ. This comparison
    // waits until every replica has caught up.
    let compared = rows(&must(&cluster, &["region", "--compare", "--json"]));
    let has_all = |row: &Value| row["equal"].as_array().is_some_and(|equal| equal.len() == 5);
    assert!(
        compared.len() == REGIONS.len() && compared.iter().all(has_all),
        "{compared:?}"
    );
    (1..=5).for_each(|node| cluster.nodes[node].kill());
    for node in 2..=5 {
        must(&cluster, &["offline", "check", &dir(&cluster, node)]);
        must(&cluster, &["offline", "compare", &dir(&cluster, 1), &dir(&cluster, node)]);
    }
}

/// Kills the stores that will be lost, and then the second survivor. Asserts that the survivors have all their log entries.
fn kill_with_survivors_ahead(cluster: &mut Cluster) {
    (3..=5).for_each(|node| cluster.nodes[node].kill());
    let mut reached = last_indexes(cluster, &[3, 4, 5]);
    cluster.nodes[2].kill();
    let survivors = last_indexes(cluster, &[1, 2]);
    reached.retain(|region, last| survivors.get(region).is_none_or(|had| had < last));
    assert_eq!(reached, BTreeMap::new(), "the load rested, so the survivor had all of it");
}

/// Returns the highest Raft log index of each region on the given stopped stores.
fn last_indexes(cluster: &Cluster, nodes: &[usize]) -> BTreeMap<u64, u64> {
    let mut reached = BTreeMap::new();
    for &node in nodes {
        for region in rows(&must(cluster, &["offline", "regions", "--json", &dir(cluster, node)])) {
            let (Some(id), Some(last)) = (region["id"].as_u64(), region["last"].as_u64()) else {
                panic!("{region}");
            };
            let highest = reached.entry(id).or_default();
            *highest = last.max(*highest);
        }
    }
    reached
}

/// Runs offline recovery on the survivors: first with one of them missing, then as a dry run, and then for real, as if each were
/// on its own machine.
fn recover(cluster: &Cluster, ids: &[u64]) {
    let lost = ids[2..].iter().map(u64::to_string).collect::<Vec<_>>().join(",");
    let (behind, ahead) = (dir(cluster, 1), dir(cluster, 2));
    let report = |node: usize| -> PathBuf {
        let path = cluster.nodes[node].data_dir().join("report.json");
        let output = must(cluster, &["offline", "report", &dir(cluster, node)]);
        std::fs::write(&path, output.stdout).expect("write the file");
        path
    };
    let unsafe_recover = ["offline", "unsafe-recover", "--json", "--lost-stores", &lost];
    let alone = rows(&must(cluster, &[&unsafe_recover[..], &[&ahead]].concat()));
    assert_eq!(alone.len(), REGIONS.len());
    let unseen = format!("store {} also holds a peer", ids[0]);
    assert!(
        alone
            .iter()
            .all(|row| row["reason"].as_str().is_some_and(|reason| reason.starts_with(&unseen)))
    );

    let dry = rows(&must(cluster, &[&unsafe_recover[..], &[&behind, &ahead]].concat()));
    assert!(
        dry.iter().all(|row| row["store"] == ids[1] && row["gives_way"][0] == ids[0]),
        "{dry:?}"
    );
    let (of_behind, of_ahead) = (report(1), report(2));
    let with = |path: &PathBuf| path.display().to_string();
    must(
        cluster,
        &[&unsafe_recover[..], &["--yes", "--reports", &with(&of_behind), &ahead]].concat(),
    );
    let old = with(&of_ahead);
    let stale = ["--yes", "--reports", &old, &behind, &ahead];
    let refused = must_exit(cluster, 2, &[&unsafe_recover[..], &stale].concat());
    assert!(text(&refused.stderr).contains("is out of date"));
    let of_ahead = report(2);
    let again = must(
        cluster,
        &[&unsafe_recover[..], &["--yes", "--reports", &with(&of_ahead), &behind]].concat(),
    );
    assert!(
        text(&again.stderr).starts_with("5 regions keep a majority"),
        "{}",
        text(&again.stderr)
    );
}

/// Keeps the default timings of store heartbeats and of a store that is down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for elections, or for stores to count as down"]
async fn a_store_that_lost_its_disk_is_replaced() {
    let (mut cluster, _config) = start(3);
    let ids: Vec<u64> = (1..=3).map(|node| cluster.nodes[node].store_id()).collect();
    must_be_placed_on(&cluster, &ids);
    let client = connect(&cluster).await;
    let mut written = Written::new();
    write(&client, &mut written, "early", 20).await;
    cluster.nodes[3].kill();
    cluster.nodes[3].wipe();

    // Do this immediately: the last heartbeat may be 10 s old already, and the store counts as disconnected after 20 s.
    let lost = ids[2].to_string();
    let early = must_exit(&cluster, 2, &["store", "remove", &lost, "--yes"]);
    assert!(
        text(&early.stderr).contains("sent a heartbeat in the last 20 s"),
        "{}",
        text(&early.stderr)
    );
    write(&client, &mut written, "late", 20).await;
    let reported = || {
        ["silent_stores", "regions_lacking", "regions_down"].map(|what| cluster.nodes[0].metric(&format!("ferrite_pd_{what}")))
    };
    let deadline = MonoTime::now() + 2 * TIMEOUT;
    while reported() != [1.0, REGIONS.len() as f64, 0.0] {
        assert!(MonoTime::now() < deadline, "metrics report {:?}", reported());
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
    must_in_time(&cluster, &["store", "remove", &lost, "--yes"]);
    cluster.nodes[3].start();
    cluster.nodes[3].must_be_ready();
    let new = cluster.nodes[3].store_id();
    assert!(!ids.contains(&new), "a new store has an id of its own");
    must_be_placed_on(&cluster, &[ids[0], ids[1], new]);
    must_read_all(&client, &written).await;

    // Check that the new store's replicas are complete. With another store down, every request needs them.
    cluster.nodes[1].kill();
    must_read_all(&client, &written).await;
    write(&client, &mut written, "after", 5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn online_recovery_survives_the_loss_of_most_stores() {
    let (mut cluster, _config, ids, client, mut written) = one_of_five_is_behind(Cluster::start).await;
    kill_with_survivors_ahead(&mut cluster);
    // PD may restart at any time. For a while afterwards, it assumes that all stores are alive.
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.nodes[0].must_be_ready();
    let lost = ids[2..].iter().map(u64::to_string).collect::<Vec<_>>().join(",");
    let unsafe_recover = ["unsafe-recover", "--json", "--lost-stores", &lost];
    let silent = must_exit(&cluster, 2, &unsafe_recover);
    assert!(
        text(&silent.stderr).contains("does not respond: start it"),
        "{}",
        text(&silent.stderr)
    );
    [1, 2].into_iter().for_each(|node| cluster.nodes[node].start());
    [1, 2].into_iter().for_each(|node| cluster.nodes[node].must_be_ready());

    let dry = rows(&must(&cluster, &unsafe_recover));
    assert_eq!(dry.len(), REGIONS.len());
    assert!(dry.iter().all(|row| row["store"] == ids[1]), "{dry:?}");
    let early = must_exit(&cluster, 2, &[&unsafe_recover[..], &["--yes"]].concat());
    assert!(
        text(&early.stderr).contains("sent a heartbeat in the last 20 s"),
        "{}",
        text(&early.stderr)
    );
    must_in_time(&cluster, &[&unsafe_recover[..], &["--yes"]].concat());
    let again = must(&cluster, &[&unsafe_recover[..], &["--yes"]].concat());
    assert!(
        text(&again.stderr).starts_with("5 regions keep a majority"),
        "{}",
        text(&again.stderr)
    );
    must_read_all(&client, &written).await;
    write(&client, &mut written, "after", 5).await;

    (3..=5).for_each(|node| cluster.nodes[node].wipe());
    replace_three(&mut cluster, &ids[..2]);
    must_read_all(&client, &written).await;
    must_have_breaks(&client).await;
}

/// All stores are intact, but PD's record of allocated IDs and timestamps is lost. A new PD is built from one store's data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pd_is_rebuilt_from_a_store_after_all_members_are_lost() {
    let (mut cluster, _config) = start(3);
    let ids: Vec<u64> = (1..=3).map(|node| cluster.nodes[node].store_id()).collect();
    must_be_placed_on(&cluster, &ids);
    let client = connect(&cluster).await;
    let mut written = Written::new();
    write(&client, &mut written, "early", 20).await;
    let before = client.pd().timestamp().await.expect("a timestamp");
    drop(client);
    (0..=3).for_each(|node| cluster.nodes[node].kill());
    cluster.nodes[0].wipe();

    let (store, alone) = (dir(&cluster, 1), dir(&cluster, 0));
    let found = ["offline", "found-pd", &store, "--yes"];
    let looked = must(&cluster, &found[..3]);
    assert!(
        text(&looked.stderr).contains("nothing was changed"),
        "{}",
        text(&looked.stderr)
    );
    must(&cluster, &found);
    let again = must_exit(&cluster, 2, &found);
    assert!(
        text(&again.stderr).contains("already holds PD data"),
        "{}",
        text(&again.stderr)
    );
    std::fs::create_dir(&alone).expect("its place is free");
    std::fs::rename(format!("{store}/pd"), format!("{alone}/pd")).expect("it may be taken elsewhere");

    (0..=3).for_each(|node| cluster.nodes[node].start());
    (0..=3).for_each(|node| cluster.nodes[node].must_be_ready());
    assert_eq!([1, 2, 3].map(|node| cluster.nodes[node].store_id()), ids[..]);
    must_be_placed_on(&cluster, &ids);
    let client = connect(&cluster).await;
    assert!(client.pd().timestamp().await.expect("a timestamp") > before);
    must_read_all(&client, &written).await;
    write(&client, &mut written, "after", 5).await;
    must_in_time(&cluster, &["placement", "rule", "check"]);
}

/// While a store is down, its regions move to stores that its peers do not know. PD gives the stale peers the stores to ask.
#[test]
#[ignore = "slow: waits for elections, or for stores to count as down"]
fn returning_store_destroys_its_stale_peers() {
    let (mut cluster, _config) = start_with(Cluster::start_short, 4);
    cluster.restart_with(4, &["--labels", "zone=new"]);
    let ids: Vec<u64> = (1..=4).map(|node| cluster.nodes[node].store_id()).collect();
    must(
        &cluster,
        &[
            "placement",
            "rule",
            "set",
            "app/copies",
            "--count",
            "3",
            "--constraint",
            "zone!=new",
        ],
    );
    must_be_placed_on(&cluster, &ids[..3]);
    cluster.nodes[3].kill();
    must(
        &cluster,
        &[
            "placement",
            "rule",
            "set",
            "app/copies",
            "--count",
            "1",
            "--constraint",
            "zone=new",
            "--yes",
        ],
    );
    must_be_placed_on(&cluster, &ids[3..]);
    cluster.nodes[3].start();
    cluster.nodes[3].must_be_ready();
    let deadline = MonoTime::now() + 2 * TIMEOUT;
    while cluster.nodes[3].regions() > 0 {
        assert!(
            MonoTime::now() < deadline,
            "removed replicas still exist:\n{}",
            cluster.logs()
        );
        std::thread::park_timeout(std::time::Duration::from_millis(100));
    }
}

/// Moves the single replica of each region to the store `most`, except that the region `one` moves to the store `there`.
fn must_place_apart(cluster: &Cluster, most: u64, (one, there): (&str, u64)) {
    let deadline = MonoTime::now() + 2 * TIMEOUT;
    loop {
        let regions = rows(&cluster.ctl(&["region", "--json"]));
        let mut all_placed = regions.len() == REGIONS.len();
        for region in &regions {
            let (id, voters) = (region["id"].to_string(), &region["voters"]);
            let (to, from) = if id == one { (there, most) } else { (most, there) };
            if *voters == serde_json::json!([from]) {
                // PD rejects this while an operator is running. The loop retries it.
                let _asked = cluster.ctl(&[
                    "placement",
                    "operator",
                    "add",
                    "transfer-peer",
                    &id,
                    &from.to_string(),
                    &to.to_string(),
                ]);
            }
            all_placed &= *voters == serde_json::json!([to]) && region["learners"] == serde_json::json!([]);
        }
        if all_placed {
            return;
        }
        assert!(MonoTime::now() < deadline, "{regions:?}\n{}", cluster.logs());
        std::thread::park_timeout(std::time::Duration::from_millis(200));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for elections, or for stores to count as down"]
async fn empty_region_replaces_one_that_lost_all_replicas() {
    let (mut cluster, _config) = start(2);
    must(&cluster, &["placement", "scheduler", "balance", "off"]);
    must(&cluster, &["placement", "rule", "set", "app/copies", "--count", "1", "--yes"]);
    let ids: Vec<u64> = (1..=2).map(|node| cluster.nodes[node].store_id()).collect();
    let (kept, lost) = (1, 2);
    let (kept_id, lost_id) = (ids[0], ids[1].to_string());
    let region = rows(&must(&cluster, &["region", "--json", "--raw", "--key", "c"]))[0]["id"].to_string();
    must_place_apart(&cluster, kept_id, (&region, ids[1]));
    let client = connect(&cluster).await;
    let mut written = Written::new();
    write(&client, &mut written, "early", 10).await;
    let deadline = MonoTime::now() + TIMEOUT;
    while cluster.nodes[kept].regions() != 4 {
        assert!(
            MonoTime::now() < deadline,
            "the moved replica still exists:\n{}",
            cluster.logs()
        );
        std::thread::park_timeout(std::time::Duration::from_millis(50));
    }
    for node in [lost, kept] {
        cluster.nodes[node].kill();
    }
    cluster.nodes[lost].wipe();

    let data = dir(&cluster, kept);
    let reported = must(&cluster, &["offline", "unsafe-recover", "--lost-stores", &lost_id, &data]);
    let hole = "none of the given stores has data from c to d";
    assert!(text(&reported.stderr).contains(hole), "{}", text(&reported.stderr));
    let create = ["offline", "create-region", &data, "--end", "d", "--yes", "--start"];
    let taken = must_exit(&cluster, 2, &[&create[..], &["b", &region]].concat());
    assert!(
        text(&taken.stderr).contains("another region on this store"),
        "{}",
        text(&taken.stderr)
    );
    must(&cluster, &[&create[..], &["c"]].concat());
    must(&cluster, &["offline", "check", &data]);
    cluster.nodes[kept].start();
    cluster.nodes[kept].must_be_ready();
    must_place_apart(&cluster, kept_id, (&region, kept_id));
    written.retain(|key, _| !key.starts_with('c'));
    let client = connect(&cluster).await;
    assert_eq!(client.get("c-early-0".to_owned()).await.expect("the region serves"), None);
    write(&client, &mut written, "after", 5).await;
    must_read_all(&client, &written).await;
}

/// Compares replicas online: equal ones, one with a stray key, and one whose store is down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for elections, or for stores to count as down"]
async fn compare_reports_diverged_and_unreachable_replicas() {
    let (mut cluster, _config) = start(3);
    cluster.must_be_replicated();
    let mut stores = [1, 2, 3].map(|node| cluster.nodes[node].store_id());
    let client = connect(&cluster).await;
    write(&client, &mut Written::new(), "a", 50).await;
    let lists = |output: &Output| -> Vec<[Vec<u64>; 3]> {
        let list = |row: &Value, name: &str| {
            let stores = row[name].as_array().expect("a list");
            let mut stores: Vec<u64> = stores.iter().filter_map(Value::as_u64).collect();
            stores.sort_unstable();
            stores
        };
        let regions = rows(output);
        assert_eq!(regions.len(), REGIONS.len());
        let lists = |row: &Value| ["equal", "differ", "silent"].map(|name| list(row, name));
        regions.iter().map(lists).collect()
    };
    let compare = ["region", "--compare", "--json"];
    let all = lists(&must(&cluster, &compare));
    let odd = stores[2];
    stores.sort_unstable();
    assert!(all.iter().all(|lists| *lists == [stores.to_vec(), vec![], vec![]]), "{all:?}");

    cluster.nodes[3].stop();
    let all = lists(&must_exit(&cluster, 1, &compare));
    assert!(
        all.iter().all(|[_, differ, silent]| differ.is_empty() && *silent == [odd]),
        "{all:?}"
    );
    {
        let disk = LsmEngine::open(&cluster.nodes[3].data_dir().join("store/engine"), &EngineConfig::default());
        let disk = disk.expect("the store has ended");
        let mut stray = Batch::new();
        stray.put(Cf::Default, keys::data_key(b"c-stray"), "no write brought it");
        disk.write(stray).and_then(|()| disk.sync()).expect("write the file");
    }
    cluster.nodes[3].start();
    cluster.nodes[3].must_be_ready();
    let all = lists(&must_exit(&cluster, 1, &compare));
    for (region, [equal, differ, silent]) in REGIONS.iter().zip(&all) {
        // Replicas are compared with the leader, so a stray key on the leader makes the other two differ.
        let is_odd = if equal.len() == 1 { *equal == [odd] } else { *differ == [odd] };
        assert!(silent.is_empty() && is_odd == (*region == "c"), "{region}: {all:?}");
    }
}

/// Starts `pd-ctl unsafe remove-failed-stores`, and returns its last message.
fn remove_failed_stores(cluster: &Cluster, body: &Value) -> String {
    const PATH: &str = "admin/unsafe/remove-failed-stores";
    eventually(cluster, "the recovery starts", || http(cluster, "POST", PATH, body));
    eventually(cluster, "the recovery ends", || {
        let stages = http(cluster, "GET", &format!("{PATH}/show"), &Value::Null)?;
        Some(stages[1]["info"].as_str()?.to_owned())
    })
}

/// PD and two of three stores are lost, so the rebuilt PD has never seen the failed stores.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for elections, or for stores to count as down"]
async fn pd_ctl_detects_and_removes_failed_stores() {
    let (mut cluster, _config) = start(3);
    let ids: Vec<u64> = (1..=3).map(|node| cluster.nodes[node].store_id()).collect();
    must_be_placed_on(&cluster, &ids);
    let mut written = Written::new();
    write(&connect(&cluster).await, &mut written, "early", 20).await;
    must_in_time(&cluster, &["region", "--compare"]);
    let running = remove_failed_stores(&cluster, &json!({ "stores": ids[1..] }));
    assert!(
        running.contains("failed") && running.contains("sent a heartbeat"),
        "{running}"
    );

    (0..=3).for_each(|node| cluster.nodes[node].kill());
    cluster.nodes[0].wipe();
    let (store, pd) = (dir(&cluster, 1), dir(&cluster, 0));
    must(&cluster, &["offline", "found-pd", &store, "--yes"]);
    std::fs::create_dir(&pd).expect("create PD's directory");
    std::fs::rename(format!("{store}/pd"), format!("{pd}/pd")).expect("move the new PD");
    (0..=1).for_each(|node| cluster.nodes[node].start());
    (0..=1).for_each(|node| cluster.nodes[node].must_be_ready());

    // Stores have 20 s to register with the new PD.
    let deadline = MonoTime::now() + 2 * TIMEOUT;
    loop {
        match remove_failed_stores(&cluster, &json!({ "auto-detect": true })) {
            result if result == "Unsafe recovery Finished" => break,
            result => assert!(result.contains("retry") && MonoTime::now() < deadline, "{result}"),
        }
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
    let client = connect(&cluster).await;
    must_read_all(&client, &written).await;
    write(&client, &mut written, "after", 5).await;
}
