//! Tests the unmodified `tikv-client` crate against real processes: its whole raw API, and writes while stores are killed.
//!
//! Scans here request exactly as many pairs as exist. If the last region returns fewer, `scan` in version 0.4 of that client
//! treats the region's empty end key as a start key, wraps around and returns pairs twice. `batch_scan` does not have this bug.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::MonoTime;
use history::Recorder;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use test_cluster::{Cluster, TIMEOUT};
use tikv_client::{Backoff, Config, KvPair, RawClient};
use tokio::task::JoinSet;

/// The number of records in the large tests.
const RECORDS: u32 = 100_000;
/// The number of records per call in the large tests.
const BATCH: u32 = 1_000;
/// How often a store is killed while clients write.
const KILLS: usize = 10;

/// Starts three fully replicated stores. The regions are pre-split among the keys of [`raw_api`] and in the middle of record
/// batches.
fn three_split() -> Cluster {
    let split_keys = ["d".to_owned(), key(25_500), key(50_000), key(75_001)];
    let cluster = Cluster::three_with(&format!("[pd]\nsplit-keys = {split_keys:?}\n"));
    cluster.must_be_replicated();
    assert_eq!(regions(&cluster).len(), split_keys.len() + 1);
    cluster
}

async fn connect(cluster: &Cluster) -> RawClient {
    connect_with(cluster, Config::default()).await
}

/// Connects with a longer backoff. By default the client gives up after 1.5 s, which is shorter than an election may take. Its
/// scans ignore this setting.
async fn connect_with(cluster: &Cluster, config: Config) -> RawClient {
    let config = config.with_timeout(Duration::from_secs(10));
    RawClient::new_with_config(cluster.endpoints(), config)
        .await
        .expect("the client connects")
        .with_backoff(Backoff::no_jitter_backoff(2, 500, 40))
}

/// A key that sorts by number.
fn key(number: u32) -> String {
    format!("record-{number:08}")
}

/// Returns a value of about 100 bytes that identifies its key and write.
fn value(number: u32, write: u64) -> String {
    format!("{number}:{write}:{:0>80}", number as u64 ^ write.rotate_left(32))
}

fn text(pairs: Vec<KvPair>) -> Vec<(String, String)> {
    let string = |bytes: Vec<u8>| String::from_utf8(bytes).expect("tests put text");
    pairs
        .into_iter()
        .map(|pair| (string(Vec::from(pair.key().clone())), string(pair.value().clone())))
        .collect()
}

fn owned(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs
        .iter()
        .map(|(key, value)| (key.to_string(), value.to_string()))
        .collect()
}

/// Exercises every raw API call that does not need TTLs.
async fn raw_api(client: &RawClient) {
    let bytes = |text: &str| Some(text.as_bytes().to_vec());
    let none: Option<Vec<u8>> = None;
    assert_eq!(client.get("k".to_owned()).await.expect("get"), none);
    client.put("k".to_owned(), "v").await.expect("put");
    assert_eq!(client.get("k".to_owned()).await.expect("get"), bytes("v"));
    client.delete("k".to_owned()).await.expect("delete");
    assert_eq!(client.get("k".to_owned()).await.expect("get"), none);

    let all = [("a", "1"), ("b", "2"), ("c", "3"), ("d", "4"), ("e", "5")];
    client
        .batch_put(all.map(|(key, value)| (key.to_owned(), value)))
        .await
        .expect("batch put");
    let found = client
        .batch_get(["e", "absent", "a"].map(String::from))
        .await
        .expect("batch get");
    let mut found = text(found);
    found.sort();
    assert_eq!(found, owned(&[("a", "1"), ("e", "5")]));
    let scan = |from: &str, to: &str| from.to_owned()..to.to_owned();
    assert_eq!(text(client.scan(scan("a", "z"), 5).await.expect("scan")), owned(&all));
    assert_eq!(text(client.scan(scan("b", "d"), 2).await.expect("scan")), owned(&all[1..3]));
    assert_eq!(text(client.scan(scan("a", "z"), 2).await.expect("scan")), owned(&all[..2]));
    let reverse: Vec<_> = owned(&all[1..3]).into_iter().rev().collect();
    assert_eq!(
        text(client.scan_reverse(scan("b", "d"), 2).await.expect("reverse scan")),
        reverse
    );
    let keys = client.scan_keys(scan("a", "z"), 3).await.expect("scan of keys");
    assert_eq!(keys.into_iter().map(Vec::from).collect::<Vec<Vec<u8>>>(), [b"a", b"b", b"c"]);
    let found = client
        .batch_scan([scan("a", "c"), scan("d", "z")], 10)
        .await
        .expect("batch scan");
    assert_eq!(text(found), owned(&[("a", "1"), ("b", "2"), ("d", "4"), ("e", "5")]));

    client
        .batch_delete(["a", "absent"].map(String::from))
        .await
        .expect("batch delete");
    client.delete_range(scan("c", "e")).await.expect("delete range");
    assert_eq!(
        text(client.scan(scan("a", "z"), 2).await.expect("scan")),
        owned(&[("b", "2"), ("e", "5")])
    );

    let atomic = client.with_atomic_for_cas();
    let swap = async |expected: Option<&str>, value: &str| {
        let expected = expected.map(|expected| expected.as_bytes().to_vec());
        atomic
            .compare_and_swap("cas".to_owned(), expected, value)
            .await
            .expect("compare and swap")
    };
    assert_eq!(swap(None, "1").await, (None, true));
    assert_eq!(swap(None, "2").await, (bytes("1"), false));
    assert_eq!(swap(Some("2"), "3").await, (bytes("1"), false));
    assert_eq!(swap(Some("1"), "2").await, (bytes("1"), true));
    assert_eq!(client.get("cas".to_owned()).await.expect("get"), bytes("2"));
    client.delete_range(scan("a", "z")).await.expect("delete range");
}

/// Exercises the calls with TTLs.
async fn time_to_live(client: &RawClient) {
    put_to_expire(client).await;
    must_expire(client).await;
}

async fn put_to_expire(client: &RawClient) {
    client.put("forever".to_owned(), "v").await.expect("put");
    client.put_with_ttl("long".to_owned(), "v", 1_000).await.expect("put");
    client.put_with_ttl("brief".to_owned(), "v", 1).await.expect("put");
}

/// Checks that the expired key is gone and the others remain.
async fn must_expire(client: &RawClient) {
    let left = client
        .get_key_ttl_secs("long".to_owned())
        .await
        .expect("ttl")
        .expect("is there");
    assert!((900..=1_000).contains(&left), "{left}");
    assert_eq!(client.get_key_ttl_secs("forever".to_owned()).await.expect("ttl"), Some(0));
    assert_eq!(client.get_key_ttl_secs("absent".to_owned()).await.expect("ttl"), None);
    let deadline = MonoTime::now() + TIMEOUT;
    while client.get("brief".to_owned()).await.expect("get").is_some() {
        assert!(MonoTime::now() < deadline, "a key with one second to live is still there");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let found = client.scan("a".to_owned().."z".to_owned(), 2).await.expect("scan");
    assert_eq!(text(found), owned(&[("forever", "v"), ("long", "v")]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raw_api_against_one_process() {
    let cluster = Cluster::one(&[]);
    let client = connect(&cluster).await;
    raw_api(&client).await;
    let refused = client
        .put_with_ttl("k".to_owned(), "v", 5)
        .await
        .expect_err("V1 has no time to live");
    assert!(refused.to_string().contains("--api-version v1ttl"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raw_api_with_time_to_live() {
    let cluster = Cluster::one(&["--api-version", "v1ttl"]);
    let client = connect(&cluster).await;
    raw_api(&client).await;
    time_to_live(&client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raw_api_of_keyspaces() {
    let cluster = Cluster::one(&["--api-version", "v2"]);
    let client = connect_with(&cluster, Config::default().with_default_keyspace()).await;
    raw_api(&client).await;
    time_to_live(&client).await;
    // Raw keys are never in the last region, so a scan may request more pairs than exist.
    client.put("only/1".to_owned(), "v").await.expect("put");
    let pairs = client.scan("only/".to_owned().."only0".to_owned(), 10).await;
    assert_eq!(pairs.expect("scan").len(), 1);
    let plain = connect(&cluster).await;
    let refused = plain.get("k".to_owned()).await.expect_err("a client of V1");
    assert!(refused.to_string().contains("store holds data of API V2"), "{refused}");
    let refused = plain.scan("a".to_owned().."z".to_owned(), 1).await;
    let refused = refused.expect_err("an error is not returned as a pair");
    assert!(refused.to_string().contains("store holds data of API V2"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raw_api_against_three_stores() {
    let cluster = three_split();
    raw_api(&connect(&cluster).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs under load or kills"]
async fn time_to_live_on_three_stores_whose_leader_is_killed() {
    let mut cluster = Cluster::three(&["--api-version", "v1ttl"]);
    cluster.must_be_replicated();
    let client = connect(&cluster).await;
    put_to_expire(&client).await;
    let leads = |store: &usize| cluster.nodes[*store].leaders() > 0;
    let leader = cluster.stores().into_iter().find(leads).expect("it has just answered");
    cluster.nodes[leader].kill();
    let deadline = MonoTime::now() + TIMEOUT;
    while client.get("forever".to_owned()).await.is_err() {
        assert!(
            MonoTime::now() < deadline,
            "no other store became the leader:\n{}",
            cluster.logs()
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    must_expire(&client).await;
}

/// Loads records in batches, then reads every one of them back, by key and by scan.
async fn load_and_read_back(cluster: &Cluster) {
    let client = connect(cluster).await;
    let began = MonoTime::now();
    for first in (0..RECORDS).step_by(BATCH as usize) {
        let pairs = (first..first + BATCH).map(|number| (key(number), value(number, 0)));
        client.batch_put(pairs).await.expect("batch put");
    }
    let loaded = MonoTime::now();
    for first in (0..RECORDS).step_by(BATCH as usize) {
        let expected: Vec<_> = (first..first + BATCH).map(|number| (key(number), value(number, 0))).collect();
        let scanned = client.scan(key(first)..key(first + BATCH), BATCH).await.expect("scan");
        assert_eq!(text(scanned), expected);
        let mut found = text(client.batch_get((first..first + BATCH).map(key)).await.expect("batch get"));
        found.sort();
        assert_eq!(found, expected);
    }
    let seconds = |from: MonoTime, to: MonoTime| to.since(from).as_secs_f64();
    let (load, read) = (seconds(began, loaded), seconds(loaded, MonoTime::now()));
    println!("{RECORDS} records: loaded in {load:.1} s, scanned and read back in {read:.1} s");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs under load or kills"]
async fn a_hundred_thousand_records_in_one_process() {
    load_and_read_back(&Cluster::one(&[])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs under load or kills"]
async fn a_hundred_thousand_records_on_three_stores() {
    load_and_read_back(&three_split()).await;
}

/// Records that four writers overwrite and read, with their history. Each writer has its own keys, because this client retries
/// puts with an unknown outcome.
#[derive(Default)]
struct Records {
    recorder: Arc<Recorder>,
    /// The counter that numbers the writes.
    begun: Arc<AtomicU64>,
    acknowledged: Arc<AtomicU64>,
    writers: JoinSet<()>,
}

impl Records {
    const WRITERS: u32 = 4;
    const COUNT: u32 = 10_000;

    /// Spreads the records over all regions of [`three_split`].
    fn key(number: u32) -> String {
        key(number * (RECORDS / Records::COUNT))
    }

    async fn load(cluster: &Cluster) -> Records {
        let (records, client) = (Records::default(), connect(cluster).await);
        for first in (0..Records::COUNT).step_by(BATCH as usize) {
            let pairs = (first..first + BATCH).map(|number| (Records::key(number), value(number, 0)));
            let calls: Vec<_> = pairs.clone().map(|(key, value)| records.recorder.put(key, value)).collect();
            client.batch_put(pairs).await.expect("batch put");
            calls.into_iter().for_each(|call| call.acknowledge());
        }
        records
    }

    async fn start_writers(&mut self, cluster: &Cluster) {
        for writer in 0..Records::WRITERS {
            let (client, recorder) = (connect(cluster).await, self.recorder.clone());
            let (begun, acknowledged) = (self.begun.clone(), self.acknowledged.clone());
            self.writers.spawn(async move {
                loop {
                    let write = begun.fetch_add(1, Ordering::Relaxed) + 1;
                    let mut rng = StdRng::seed_from_u64(write);
                    let number = rng.random_range(0..Records::COUNT / Records::WRITERS) * Records::WRITERS + writer;
                    let call = recorder.put(Records::key(number), value(number, write));
                    if client.put(Records::key(number), value(number, write)).await.is_ok() {
                        call.acknowledge();
                        acknowledged.fetch_add(1, Ordering::Relaxed);
                    }
                    let number = if rng.random() {
                        number
                    } else {
                        rng.random_range(0..Records::COUNT)
                    };
                    let call = recorder.get(Records::key(number));
                    if let Ok(found) = client.get(Records::key(number)).await {
                        call.found(found.map(|found| String::from_utf8_lossy(&found).into_owned()));
                    }
                }
            });
        }
    }

    /// Waits for fifty more acknowledged writes.
    async fn wait_for_writes(&self) {
        let (from, deadline) = (self.acknowledged.load(Ordering::Relaxed), MonoTime::now() + TIMEOUT);
        while self.acknowledged.load(Ordering::Relaxed) < from + 50 {
            assert!(MonoTime::now() < deadline, "writes do not get on");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Reads all records and checks the history: no acknowledged write is lost, and no read was wrong.
    async fn verify(mut self, cluster: &Cluster, kills: usize) {
        self.writers.shutdown().await;
        let client = connect(cluster).await;
        for first in (0..Records::COUNT).step_by(BATCH as usize) {
            let keys = (first..first + BATCH).map(Records::key);
            let calls: Vec<_> = keys.clone().map(|key| self.recorder.get(key)).collect();
            let found = text(client.batch_get(keys.clone()).await.expect("batch get"));
            let mut found: BTreeMap<String, String> = found.into_iter().collect();
            keys.zip(calls).for_each(|(key, call)| call.found(found.remove(&key)));
        }
        self.recorder.check().unwrap_or_else(|wrong| panic!("{wrong}"));
        let writes = self.acknowledged.load(Ordering::Relaxed);
        println!(
            "{kills} kills, {writes} writes acknowledged, {} records right",
            Records::COUNT
        );
    }
}

/// Kills each store in turn while writes are progressing, and restarts it once they progress without it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs under load or kills"]
async fn stores_killed_while_clients_write() {
    let mut cluster = three_split();
    let mut records = Records::load(&cluster).await;
    records.start_writers(&cluster).await;
    for victim in cluster.stores().into_iter().cycle().take(KILLS) {
        records.wait_for_writes().await;
        cluster.nodes[victim].kill();
        records.wait_for_writes().await;
        cluster.nodes[victim].start();
        cluster.nodes[victim].must_be_ready();
    }
    records.verify(&cluster, KILLS).await;
}

/// Kills all processes at once, including PD, while clients write.
async fn kill_everything(mut cluster: Cluster, kills: usize) {
    let mut records = Records::load(&cluster).await;
    for _ in 0..kills {
        records.start_writers(&cluster).await;
        records.wait_for_writes().await;
        cluster.nodes.iter_mut().for_each(|node| node.kill());
        records.writers.shutdown().await;
        cluster.nodes.iter_mut().for_each(|node| node.start());
        cluster.nodes.iter_mut().for_each(|node| node.must_be_ready());
    }
    records.verify(&cluster, kills).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs under load or kills"]
async fn one_process_killed_while_clients_write() {
    kill_everything(Cluster::one(&[]), KILLS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs under load or kills"]
async fn everything_killed_at_once() {
    kill_everything(three_split(), 2).await;
}

/// Returns the regions that PD knows, as `ferrite ctl` prints them.
fn regions(cluster: &Cluster) -> Vec<serde_json::Value> {
    cluster.ctl_json(&["region"])
}

/// Regions split by size while clients write and stores are killed. No data is lost, and a manual split works.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs under load or kills"]
async fn regions_split_while_stores_are_killed() {
    const SPLIT_RECORDS: u32 = 12_000;
    const REGIONS: usize = 8;
    let options = "[raft]\nregion-split-size = \"64KiB\"\nregion-max-size = \"96KiB\"\n";
    let mut cluster = Cluster::three_with(options);
    cluster.must_be_replicated();
    let client = connect(&cluster).await;
    let stores = cluster.stores();
    let mut numbers: Vec<u32> = (0..SPLIT_RECORDS).collect();
    // Write in scattered order, so that every region grows.
    numbers.sort_by_key(|number| number.wrapping_mul(2_654_435_761));
    for (at, part) in numbers.chunks(100).enumerate() {
        let pairs: Vec<_> = part.iter().map(|&number| (key(number), value(number, 1))).collect();
        let deadline = MonoTime::now() + TIMEOUT;
        // The write is idempotent, so it is safe to retry after an unknown outcome.
        while let Err(error) = client.batch_put(pairs.clone()).await {
            assert!(
                MonoTime::now() < deadline,
                "writes do not get on: {error}\n{}",
                cluster.logs()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        if at % 40 == 20 {
            let victim = stores[at / 40 % stores.len()];
            cluster.nodes[victim].kill();
            cluster.nodes[victim].start();
            cluster.nodes[victim].must_be_ready();
        }
    }
    let deadline = MonoTime::now() + TIMEOUT;
    while regions(&cluster).len() < REGIONS {
        assert!(MonoTime::now() < deadline, "regions did not split:\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.must_ctl(&["region", "--raw", "--split-at", "record-00000042x"]);
    assert!(regions(&cluster).iter().any(|region| region["start"] == "record-00000042x"));
    // Read with a new client, and with one whose region cache is stale.
    for reader in [connect(&cluster).await, client] {
        for part in numbers.chunks(1_000) {
            let found = reader
                .batch_get(part.iter().map(|&number| key(number)))
                .await
                .expect("batch get");
            let mut found = text(found);
            found.sort();
            let mut wanted: Vec<_> = part.iter().map(|&number| (key(number), value(number, 1))).collect();
            wanted.sort();
            assert!(found == wanted, "{} of {} records are right", found.len(), wanted.len());
        }
    }
    println!("{} regions, {SPLIT_RECORDS} records right", regions(&cluster).len());
}

/// Regions that have split are merged again after their data is deleted, while clients write and a store is killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs under load or kills"]
async fn regions_merge_when_their_data_is_gone() {
    const PUT: u32 = 6_000;
    let raft = "[raft]\nregion-split-size = \"64KiB\"\nregion-max-size = \"96KiB\"\nregion-heartbeat = \"1s\"\n";
    let mut cluster = Cluster::three_with(&format!("{raft}[pd]\nmerge-after = \"3s\"\n"));
    cluster.must_be_replicated();
    let client = connect(&cluster).await;
    let put = |number: u32, version: u64| {
        let client = client.clone();
        async move {
            let deadline = MonoTime::now() + TIMEOUT;
            while let Err(error) = client.put(key(number), value(number, version)).await {
                assert!(MonoTime::now() < deadline, "writes do not get on: {error}");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    };
    for first in (0..PUT).step_by(100) {
        let pairs = (first..first + 100).map(|number| (key(number), value(number, 1)));
        client.batch_put(pairs).await.expect("batch put");
    }
    let deadline = MonoTime::now() + TIMEOUT;
    while regions(&cluster).len() < 3 {
        assert!(MonoTime::now() < deadline, "regions did not split:\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let divided = regions(&cluster).len();
    let kept: Vec<u32> = (0..PUT).step_by(200).collect();
    for pair in kept.windows(2) {
        client
            .delete_range(key(pair[0] + 1)..key(pair[1]))
            .await
            .expect("delete range");
    }
    client.delete_range(key(PUT - 199)..).await.expect("delete range");
    let victim = cluster.stores()[1];
    let (mut version, deadline) = (1, MonoTime::now() + 3 * TIMEOUT);
    while regions(&cluster).len() > 1 {
        assert!(MonoTime::now() < deadline, "regions do not merge:\n{}", cluster.logs());
        version += 1;
        for &number in &kept {
            put(number, version).await;
        }
        if version == 5 {
            cluster.nodes[victim].kill();
            cluster.nodes[victim].start();
            cluster.nodes[victim].must_be_ready();
        }
    }
    for reader in [connect(&cluster).await, client.clone()] {
        let found = reader.scan(.., PUT).await.expect("scan");
        let wanted: Vec<_> = kept.iter().map(|&number| (key(number), value(number, version))).collect();
        assert_eq!(text(found), wanted, "after {version} rounds");
    }
    println!("{divided} regions became one under {version} rounds of writes");
    println!("{}", merge_pause_summary(&cluster));
}

/// Summarizes, over all stores, how long merging regions were unavailable before their merge committed.
fn merge_pause_summary(cluster: &Cluster) -> String {
    let sum = |what: &str| -> f64 {
        let name = format!("ferrite_raftstore_merge_seconds_{what}");
        cluster.nodes.iter().map(|node| node.metric(&name)).sum()
    };
    let (copies, seconds) = (sum("count"), sum("sum"));
    assert!(copies > 0.0, "no region was taken over:\n{}", cluster.logs());
    let holds_all = |bound: &f64| sum(&format!("bucket{{le=\"{bound}\"}}")) == copies;
    let bound = base::metrics::latency_buckets().into_iter().find(holds_all);
    format!(
        "{copies} merging replicas were unavailable for {:.1} ms on average, at most {:.1} ms",
        seconds / copies * 1e3,
        bound.unwrap_or(f64::INFINITY) * 1e3
    )
}

/// The Go and Java clients use this health check to detect that a failed store has recovered.
#[tokio::test]
async fn store_serves_grpc_health_checks() {
    use tonic_health::pb::health_check_response::ServingStatus;
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
    let cluster = Cluster::one(&[]);
    let address = cluster.ctl_json(&["store"])[0]["address"]
        .as_str()
        .expect("has one")
        .to_owned();
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}")).expect("an address");
    let mut health = HealthClient::new(endpoint.connect().await.expect("connects"));
    let reported = health.check(HealthCheckRequest::default()).await.expect("is answered");
    assert_eq!(reported.into_inner().status(), ServingStatus::Serving);
}
