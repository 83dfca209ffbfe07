//! `ferrite ctl flashback`: what it changes, what it rejects, and how it continues after crashes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use prost::Message;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use proto::ferrite_backup::{FlashbackCheckpoint, Job};
use proto::kvrpcpb::{
    CommitRequest, Context, DeleteRangeRequest as DeleteKeysRequest, Mutation, PrewriteRequest, UnsafeDestroyRangeRequest,
};
use proto::metapb::Region;
use proto::tikvpb::tikv_client::TikvClient;
use recovery::Selection;
use test_cluster::Part;
use tonic::transport::Channel;

use super::*;

impl Clients {
    pub(super) async fn now(&self) -> Ts {
        self.txn.timestamp().await.unwrap()
    }

    /// Returns PD's view of a key's region.
    pub(super) async fn region_of(&self, key: &str) -> Region {
        let found = self.txn.pd().region(self.txn.border(bytes(key))).await;
        found.unwrap().region.unwrap()
    }

    async fn wait_until_closed(&self, key: &str, is_closed: bool) {
        let is_so = async || self.region_of(key).await.is_in_flashback == is_closed;
        wait_until("a region to close or reopen", is_so).await;
    }

    /// Connects to the store of a region with one replica.
    pub(super) async fn store_of(&self, key: &str) -> (TikvClient<Channel>, Option<Box<Context>>) {
        let region = self.region_of(key).await;
        let (store, _) = self.txn.pd().store(base::StoreId(region.peers[0].store_id)).await.unwrap();
        let context = Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            ..Context::default()
        };
        let client = TikvClient::connect(format!("http://{}", store.address)).await.unwrap();
        (client, Some(Box::new(context)))
    }

    /// Deletes a transactional range within one region. Returns false if the store rejects that.
    pub(super) async fn delete_range(&self, start: &str, end: &str) -> bool {
        let (mut store, context) = self.store_of(start).await;
        let request = DeleteKeysRequest {
            context,
            start_key: bytes(start),
            end_key: bytes(end),
            ..DeleteKeysRequest::default()
        };
        let response = store.kv_delete_range(request).await.unwrap().into_inner();
        response.region_error.is_none() && response.error.is_empty()
    }

    /// Sends UnsafeDestroyRange to the store of the key `near`, and returns its error.
    pub(super) async fn destroy_range(&self, near: &str, start: &[u8], end: &[u8]) -> String {
        let request = UnsafeDestroyRangeRequest {
            context: None,
            start_key: start.to_vec().into(),
            end_key: end.to_vec().into(),
        };
        let mut store = self.store_of(near).await.0;
        store.unsafe_destroy_range(request).await.unwrap().into_inner().error
    }

    /// Prewrites two keys of one region, as a client does that then crashes. The first is the primary. Returns the `start_ts`.
    pub(super) async fn abandon(&self, keys: [&str; 2], value: &str, use_async_commit: bool) -> Ts {
        let ((mut store, context), start_ts) = (self.store_of(keys[0]).await, self.now().await);
        let mutation = |key| Mutation {
            key: bytes(key),
            value: bytes(value),
            ..Mutation::default()
        };
        let request = PrewriteRequest {
            context,
            mutations: keys.map(mutation).into(),
            primary_lock: bytes(keys[0]),
            secondaries: Vec::from_iter(use_async_commit.then(|| bytes(keys[1]))),
            start_version: start_ts.0,
            lock_ttl: 3_600_000,
            use_async_commit,
            ..PrewriteRequest::default()
        };
        let response = store.kv_prewrite(request).await.unwrap().into_inner();
        assert!(response.region_error.is_none() && response.errors.is_empty(), "{response:?}");
        start_ts
    }

    async fn commit_primary(&self, key: &str, start_ts: Ts) {
        let (mut store, context) = self.store_of(key).await;
        let request = CommitRequest {
            context,
            keys: vec![bytes(key)],
            start_version: start_ts.0,
            commit_version: self.now().await.0,
            ..CommitRequest::default()
        };
        let response = store.kv_commit(request).await.unwrap().into_inner();
        assert!(response.region_error.is_none() && response.error.is_none(), "{response:?}");
    }
}

fn ts_of(outcome: &Value, field: &str) -> Ts {
    Ts(outcome[field].as_u64().unwrap())
}

/// Kills the command, and removes its lease so that the test need not wait for that.
async fn crash(cluster: &Cluster, command: Background) {
    drop(command);
    let mut etcd = KvClient::connect(format!("http://{}", cluster.endpoints()[0])).await.unwrap();
    let running = client::KeyRange::prefix(pd::jobs::RUNNING);
    let request = DeleteRangeRequest {
        key: running.start,
        range_end: running.end,
        ..DeleteRangeRequest::default()
    };
    let is_gone = async || {
        etcd.delete_range(request.clone()).await.unwrap();
        column(cluster, &["job"], "state").iter().all(|state| state != "running")
    };
    wait_until("the lease to end", is_gone).await;
}

/// Stores the record of a flashback of all keys that was killed right after its checks, which need every region.
async fn record_first_check(cluster: &Cluster, clients: &Clients, to_ts: Ts) -> Ts {
    let start_ts = clients.now().await;
    record(cluster, to_ts, start_ts, Ts(0)).await;
    start_ts
}

async fn record(cluster: &Cluster, to_ts: Ts, Ts(start_ts): Ts, Ts(commit_ts): Ts) {
    let job = Job {
        id: start_ts.to_string(),
        kind: "flashback".to_owned(),
        spans: vec![Selection::client_span(None, &client::KeyRange::default(), true)],
        snapshot_ts: to_ts.0,
        checkpoint: FlashbackCheckpoint { start_ts, commit_ts }.encode_to_vec().into(),
        ..Job::default()
    };
    let request = PutRequest {
        key: format!("{}{}", pd::jobs::UNFINISHED, job.id).into(),
        value: job.encode_to_vec().into(),
        ..PutRequest::default()
    };
    let mut etcd = KvClient::connect(format!("http://{}", cluster.endpoints()[0])).await.unwrap();
    etcd.put(request).await.unwrap();
}

fn restart(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].start();
    cluster.nodes[node].must_be_ready();
}

fn has_barrier(cluster: &Cluster) -> bool {
    String::from_utf8_lossy(&run(cluster, &["gc"], 0).stdout).contains("flashback-")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn only_the_selected_transactional_keys_change_and_no_transaction_is_torn() {
    let cluster = Cluster::one(&[]);
    let clients = Clients::of(&cluster).await;
    clients.put_both("in/changed", "old").await;
    clients.commit(&[("in/deleted", Some("old")), ("out", Some("old"))]).await;
    let committed = clients.abandon(["a", "in/locked"], "old", false).await;
    clients.commit_primary("a", committed).await;
    let to_ts = clients.now().await;

    clients.put_both("in/changed", "new").await;
    let changes = [("in/deleted", None), ("in/added", Some("new")), ("out", Some("new"))];
    clients.commit(&changes).await;
    clients.abandon(["in/async", "x-async"], "new", true).await;
    clients.abandon(["x-uncommitted", "in/uncommitted"], "new", false).await;

    let to_time = to_ts.to_string();
    let flashback = ["flashback", "--prefix", "in/", "--to-time", &to_time, "--yes"];
    must_fail(&cluster, &flashback[..5], 2, "pass --yes");
    let plan = must_succeed(&cluster, &[&flashback[..], &["--dry-run"]].concat());
    assert_eq!(plan["changed"], true);
    assert!(column(&cluster, &["job"], "state").is_empty());

    let outcome = must_succeed(&cluster, &flashback);
    assert_eq!(outcome["verified_pairs"], 3);
    let inside = [("in/changed", "old"), ("in/deleted", "old"), ("in/locked", "old")];
    let with_outside =
        |inside: &[(&str, &str)]| pairs(&[&[("a", "old")], inside, &[("out", "new"), ("x-async", "new")]].concat());
    assert_eq!(clients.txn_pairs().await, with_outside(&inside));
    assert_eq!(clients.raw_pairs().await, pairs(&[("in/changed", "new")]));
    assert!(!has_barrier(&cluster));

    let undo_ts = ts_of(&outcome, "undo_ts").to_string();
    must_succeed(&cluster, &["flashback", "--prefix", "in/", "--to-time", &undo_ts, "--yes"]);
    let inside = [
        ("in/added", "new"),
        ("in/async", "new"),
        ("in/changed", "new"),
        ("in/locked", "old"),
    ];
    assert_eq!(clients.txn_pairs().await, with_outside(&inside));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_keyspace_is_reverted_alone_and_only_to_a_time_that_it_can_reach() {
    let (cluster, backups) = (Cluster::one(&["--api-version", "v2"]), Backups::new());
    must_succeed(&cluster, &["keyspace", "create", "shop"]);
    let shop = Clients::of_keyspace(&cluster, "shop").await;
    let other = Clients::of_keyspace(&cluster, "DEFAULT").await;
    let collected = shop.now().await.to_string();
    shop.commit(&[("key", Some("old"))]).await;
    shop.txn.gc(shop.now().await).await.unwrap();
    let to_time = shop.now().await.to_string();
    for clients in [&shop, &other] {
        clients.commit(&[("key", Some("new"))]).await;
    }
    other.txn.gc(other.now().await).await.unwrap();

    let flashback = |time| ["flashback", "--to-time", time, "--yes", "--keyspace", "shop"];
    must_fail(&cluster, &flashback(&to_time)[..4], 2, "requires --keyspace");
    must_fail(&cluster, &flashback(&collected), 2, "before the GC safe point");
    must_fail(&cluster, &flashback("3000-01-01 00:00:00Z"), 2, "in the future");
    assert!(column(&cluster, &["job"], "state").is_empty());
    must_succeed(&cluster, &flashback(&to_time));
    assert_eq!(shop.txn_pairs().await, pairs(&[("key", "old")]));
    assert_eq!(other.txn_pairs().await, pairs(&[("key", "new")]));

    let url = backups.at("shop");
    must_succeed(&cluster, &["backup", "create", "--to", &url, "--keyspace", "shop"]);
    must_succeed(&cluster, &["restore", "--from", &url, "--keyspace", "shop", "--yes"]);
    must_fail(&cluster, &flashback(&to_time), 2, "because of a restore of");
    // A later restore of other keys does not hide it.
    let copy = ["--keyspace", "shop", "--into-keyspace", "DEFAULT", "--yes"];
    must_succeed(&cluster, &[&["restore", "--from", &url][..], &copy].concat());
    must_fail(&cluster, &flashback(&to_time), 2, "because of a restore of");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn removing_the_job_of_a_flashback_reopens_its_regions() {
    let cluster = Cluster::one(&[]);
    let clients = Clients::of(&cluster).await;
    clients.commit(&[("key", Some("old"))]).await;
    let (to_ts, start_ts) = (clients.now().await, clients.now().await);
    let (mut store, context) = clients.store_of("key").await;
    let request = proto::kvrpcpb::PrepareFlashbackToVersionRequest {
        context,
        start_ts: start_ts.0,
        version: to_ts.0,
        ..Default::default()
    };
    store.kv_prepare_flashback_to_version(request).await.unwrap();
    clients.wait_until_closed("key", true).await;
    record(&cluster, to_ts, start_ts, clients.now().await).await;

    run(&cluster, &["job", "remove", &start_ts.to_string(), "--yes"], 0);
    assert!(!clients.region_of("key").await.is_in_flashback);
    clients.commit(&[("key", Some("new"))]).await;
    assert_eq!(column(&cluster, &["job"], "state"), ["succeeded"]);
}

/// Each of two stores has the only replica of one region, so a store that is down stops the command at a known step.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_flashback_survives_a_crash_of_every_process_at_every_step() {
    const PD: usize = 0;
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&config, "[pd]\nreplicas = 1\n[raft]\nentry-max = \"64KiB\"\n").unwrap();
    let parts = [Part::Pd, Part::Store, Part::Store];
    let mut cluster = Cluster::start(&parts, &["--config", config.path().to_str().unwrap()]);
    let clients = Clients::of(&cluster).await;
    must_succeed(&cluster, &["placement", "scheduler", "remove", "balance-region"]);
    clients.split("m").await;
    let (a, z) = (1, 2);
    for (key, node) in [("a", a), ("z", z)] {
        let to = cluster.nodes[node].store_id();
        let is_placed = async || {
            let region = clients.region_of(key).await;
            let [id, from, target] = [region.id, region.peers[0].store_id, to].map(|id| id.to_string());
            let _may_be_running = cluster.ctl(&["placement", "operator", "add", "transfer-peer", &id, &from, &target]);
            region.peers.iter().all(|peer| peer.store_id == to)
        };
        wait_until("a region to move", is_placed).await;
    }
    let write_all = async |value: &str| {
        for key in ["a", "a1", "a2", "a3", "z"] {
            clients.commit(&[(key, Some(&value.repeat(10_000)))]).await;
        }
        clients.txn_pairs().await
    };
    let (old, to_ts, new) = (write_all("old").await, clients.now().await, write_all("new").await);
    let (to_time, other_time) = (to_ts.to_string(), clients.now().await.to_string());
    let flashback = ["flashback", "--to-time", &to_time, "--yes"];
    let cancel = ["flashback", "--cancel", "--yes"];

    // The first phase is interrupted, and then cancelled.
    record_first_check(&cluster, &clients, to_ts).await;
    cluster.nodes[z].kill();
    let command = Background::ctl(&cluster, &flashback);
    clients.wait_until_closed("a", true).await;
    crash(&cluster, command).await;
    restart(&mut cluster, z);
    must_succeed(&cluster, &["put", "--raw", "a", "raw keys stay available"]);
    assert!(!clients.delete_range("a", "b").await);
    assert!(
        clients
            .destroy_range("a", b"a", b"b")
            .await
            .contains("a flashback has closed")
    );
    assert!(clients.txn_pairs_at(to_ts).await == old);
    assert_eq!(must_succeed(&cluster, &cancel)["reopened_regions"], 1);
    assert!(clients.txn_pairs().await == new && !has_barrier(&cluster));

    // The first phase is interrupted together with PD.
    let start_ts = record_first_check(&cluster, &clients, to_ts).await;
    cluster.nodes[z].kill();
    let command = Background::ctl(&cluster, &flashback);
    clients.wait_until_closed("a", true).await;
    crash(&cluster, command).await;
    cluster.nodes[PD].kill();
    restart(&mut cluster, PD);
    must_fail(
        &cluster,
        &["flashback", "--to-time", &other_time, "--yes"],
        2,
        "is unfinished",
    );
    assert!(has_barrier(&cluster));
    // The new PD must learn of both regions, or the job's progress counts only one.
    restart(&mut cluster, z);
    for key in ["a", "z"] {
        clients.wait_until_closed(key, key == "a").await;
    }
    cluster.nodes[z].kill();

    // The second phase is interrupted after one region, while the other one's store is down.
    let command = Background::ctl(&cluster, &flashback);
    let is_half_done = async || {
        let jobs = cluster.ctl_json(&["job"]);
        jobs.iter().any(|job| job["state"] == "running" && job["percent"] == 50)
    };
    wait_until("the first region to be prepared again", is_half_done).await;
    let version = async || clients.region_of("z").await.region_epoch.unwrap().version;
    let reopened = version().await + 2;
    cluster.nodes[a].kill();
    restart(&mut cluster, z);
    clients.wait_until_closed("z", true).await;
    crash(&cluster, command).await;
    // The second check needs both regions, so its result is stored here.
    record(&cluster, to_ts, start_ts, clients.now().await).await;
    let command = Background::ctl(&cluster, &flashback);
    wait_until("the second region to be reverted", async || version().await == reopened).await;
    crash(&cluster, command).await;
    restart(&mut cluster, a);
    must_fail(&cluster, &cancel, 2, "has begun to change keys");
    let impatient = clients.txn.with_deadline(Duration::from_millis(500));
    let is_rejected = async || {
        let error = impatient.snapshot(clients.now().await).get("a").await.unwrap_err();
        base::log::chain(&error).to_string().contains("closed for a flashback")
    };
    wait_until("the restarted store to reject a read", is_rejected).await;
    clients.commit(&[("z", Some("written after its region has reopened"))]).await;

    // All regions are reverted, but not verified.
    cluster.nodes[z].kill();
    let command = Background::ctl(&cluster, &flashback);
    clients.wait_until_closed("a", false).await;
    crash(&cluster, command).await;
    restart(&mut cluster, z);

    let outcome = must_succeed(&cluster, &flashback);
    assert_eq!(outcome["resumed"], true);
    assert!(clients.txn_pairs_at(ts_of(&outcome, "undo_ts")).await == new);
    assert!(clients.txn_pairs_at(ts_of(&outcome, "commit_ts")).await == old);
    let later = pairs(&[("z", "written after its region has reopened")]);
    assert!(clients.txn_pairs().await == [&old[..4], &later].concat());
    assert_eq!(column(&cluster, &["job"], "state"), ["succeeded"]);
    assert!(!has_barrier(&cluster));

    // A range is deleted after the first check, so the flashback reopens the regions and gives up.
    let (before, to_ts) = (clients.txn_pairs().await, clients.now().await);
    record_first_check(&cluster, &clients, to_ts).await;
    wait_until("a range deletion", async || clients.delete_range("n", "o").await).await;
    let to_time = to_ts.to_string();
    let flashback = ["flashback", "--to-time", &to_time, "--yes"];
    must_fail(&cluster, &flashback, 2, "because of a range deletion");
    assert!(clients.txn_pairs().await == before && !has_barrier(&cluster));
    assert_eq!(column(&cluster, &["job"], "state"), ["succeeded"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn flashbacks_during_transfers_keep_the_total_while_stores_and_pd_are_killed() {
    let mut cluster = Cluster::three(&[]);
    cluster.must_be_replicated();
    let clients = Clients::of(&cluster).await;
    let accounts = (0..bank::ACCOUNTS).map(|n| (bank::account(n).into(), Some(bank::encode(bank::BALANCE))));
    clients.txn.write(accounts.collect(), TxnOptions::default()).await.unwrap();
    let commits = Arc::new(AtomicU64::new(0));
    let teller = |seed| tokio::spawn(bank::teller(clients.txn.clone(), seed, commits.clone()));
    let tellers: Vec<_> = (0..4).map(teller).collect();
    let transfer = async || {
        let goal = commits.load(Ordering::Relaxed) + 20;
        wait_until("transfers", async || commits.load(Ordering::Relaxed) >= goal).await;
    };
    let total = |accounts: &[Pair]| accounts.iter().map(|(_, value)| bank::decode(value)).sum::<u64>();
    let version = async || clients.region_of("a").await.region_epoch.unwrap().version;

    for (round, victim) in [cluster.stores()[0], 0].into_iter().enumerate() {
        for n in [20, 60, 100] {
            clients.split(&bank::account(n + round)).await;
        }
        let to_ts = clients.now().await;
        transfer().await;
        let open = version().await;
        let command = Background::ctl(&cluster, &["flashback", "--to-time", &to_ts.to_string(), "--yes"]);
        wait_until("the flashback to start", async || version().await > open).await;
        cluster.nodes[victim].kill();
        restart(&mut cluster, victim);
        let outcome = command.must_succeed();
        transfer().await;
        let reverted = clients.txn_pairs_at(ts_of(&outcome, "commit_ts")).await;
        assert!(reverted == clients.txn_pairs_at(to_ts).await);
        let before = clients.txn_pairs_at(ts_of(&outcome, "undo_ts")).await;
        assert!(before != reverted);
        for accounts in [before, reverted, clients.txn_pairs().await] {
            assert_eq!(total(&accounts), bank::ACCOUNTS as u64 * bank::BALANCE);
        }
    }
    tellers.iter().for_each(|teller| teller.abort());
    let are_equal = async || cluster.ctl(&["region", "--compare"]).status.success();
    wait_until("all replicas to be equal", are_equal).await;
}
