//! Tests follower reads and stale reads by sending requests directly to every replica, for both recent and old commits.

use base::{MonoTime, Ts};
use bytes::Bytes;
use client::{ReadFrom, ScanOptions, TxnClient, TxnOptions};
use futures::TryStreamExt;
use proto::kvrpcpb::{self, Context, GetRequest, GetResponse, KvPair, ScanRequest, StoreSafeTsRequest};
use proto::metapb::{Peer, Region};
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{GetMembersRequest, GetRegionRequest, GetStoreRequest, RequestHeader};
use proto::tikvpb::tikv_client::TikvClient;
use test_cluster::TIMEOUT;
use tonic::transport::Channel;

use super::{Setup, wait_until};

/// The kind of read.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ReadMode {
    Leader,
    Replica,
    Stale,
}

/// A region with a connection to each replica, the leader first.
pub struct Replicas {
    region: Region,
    pub peers: Vec<(Peer, TikvClient<Channel>)>,
}

impl Replicas {
    pub async fn of(setup: &Setup, key: &str) -> Replicas {
        let endpoint = format!("http://{}", setup.cluster.endpoints()[0]);
        let mut pd = PdClient::connect(endpoint).await.expect("connect");
        let members = pd
            .get_members(GetMembersRequest::default())
            .await
            .expect("members")
            .into_inner();
        let header = Some(RequestHeader {
            cluster_id: members.header.expect("a header").cluster_id,
            ..Default::default()
        });
        let request = GetRegionRequest {
            header: header.clone(),
            region_key: base::codec::encode_bytes(key.as_bytes()).into(),
            ..Default::default()
        };
        let found = pd.get_region(request).await.expect("region").into_inner();
        let (region, leader) = (found.region.expect("there"), found.leader.expect("led"));
        let mut peers = Vec::new();
        for peer in &region.peers {
            let store_id = peer.store_id;
            let request = GetStoreRequest {
                header: header.clone(),
                store_id,
            };
            let store = pd.get_store(request).await.expect("store").into_inner().store.expect("there");
            let client = TikvClient::connect(format!("http://{}", store.address))
                .await
                .expect("connect");
            peers.push((*peer, client));
        }
        peers.sort_by_key(|(peer, _)| peer.id != leader.id);
        Replicas { region, peers }
    }

    pub fn context(&self, copy: usize, mode: ReadMode) -> Option<Box<Context>> {
        Some(Box::new(Context {
            region_id: self.region.id,
            region_epoch: self.region.region_epoch,
            peer: Some(self.peers[copy].0),
            replica_read: mode == ReadMode::Replica,
            stale_read: mode == ReadMode::Stale,
            ..Default::default()
        }))
    }

    async fn get(&mut self, copy: usize, mode: ReadMode, key: &str, ts: Ts) -> GetResponse {
        let request = GetRequest {
            context: self.context(copy, mode),
            key: Bytes::copy_from_slice(key.as_bytes()),
            version: ts.0,
            ..Default::default()
        };
        self.peers[copy].1.kv_get(request).await.expect("answers").into_inner()
    }

    /// Reads a key, retrying while the replica is not ready.
    async fn must_get(&mut self, copy: usize, mode: ReadMode, key: &str, ts: Ts) -> String {
        let deadline = MonoTime::now() + TIMEOUT;
        loop {
            let answer = self.get(copy, mode, key, ts).await;
            if answer.region_error.is_none() && answer.error.is_none() {
                return String::from_utf8_lossy(&answer.value).into_owned();
            }
            assert!(MonoTime::now() < deadline, "copy {copy}, {mode:?}: {answer:?}");
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    }
}

async fn write(client: &TxnClient, options: TxnOptions, key: &'static str, value: String) -> Ts {
    let mut txn = client.begin(options);
    txn.put(key, value).await.expect("put");
    txn.commit().await.expect("commit").expect("something was written")
}

/// Every replica returns an acknowledged commit to a read that starts later, and hides it from a read at an earlier timestamp.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_replica_serves_reads() {
    let setup = Setup::v1();
    setup.spread_leaders().await;
    let client = setup.own().await;
    let mut replicas = Replicas::of(&setup, "a").await;
    let mut written = Vec::new();
    for round in 0..60 {
        let options = match round % 3 {
            0 => TxnOptions::default(),
            1 => TxnOptions::two_phase(),
            _ => TxnOptions::pessimistic(),
        };
        let value = format!("v{round}");
        let commit_ts = write(&client, options, "a", value.clone()).await;
        let now = client.pd().timestamp().await.expect("timestamp");
        for copy in 0..3 {
            assert_eq!(
                replicas.must_get(copy, ReadMode::Replica, "a", now).await,
                value,
                "copy {copy}"
            );
            let before = replicas.must_get(copy, ReadMode::Replica, "a", Ts(commit_ts.0 - 1)).await;
            assert_eq!(
                before,
                written.last().map_or("", |(_, value): &(Ts, String)| value),
                "copy {copy}"
            );
        }
        written.push((commit_ts, value));
    }
    let refused = replicas.get(1, ReadMode::Leader, "a", Ts::MAX).await;
    let error = refused.region_error.expect("a follower names the leader");
    assert_eq!(error.not_leader.expect("that").leader, Some(replicas.peers[0].0));

    // Ferrite's client spreads these reads over all stores, and falls back to the leader if a replica is not ready.
    let answered = |node: usize| setup.cluster.nodes[node].metric("ferrite_server_request_seconds_count{rpc=\"kv_get\"}");
    let before: Vec<f64> = setup.cluster.stores().into_iter().map(answered).collect();
    for from in [ReadFrom::Replica, ReadFrom::Stale] {
        for (ts, value) in &written {
            let snapshot = client.snapshot(*ts).read_from(from);
            assert_eq!(snapshot.get("a").await.expect("get"), Some(value.clone().into()));
        }
        let latest = client.snapshot(current_ts(&client).await).read_from(from);
        let last = vec![("a".to_owned(), "v59".to_owned())];
        assert_eq!(text(latest.batch_get(["a", "h"]).await.expect("batch get")), last);
        let pairs = latest.scan(.., ScanOptions::default()).try_collect::<Vec<_>>().await;
        assert_eq!(text(pairs.expect("scan")), last);
    }
    for (node, before) in setup.cluster.stores().into_iter().zip(before) {
        let more = answered(node) - before;
        assert!(more >= 20.0, "store {node} served {more} of 120");
    }

    // Scan and batch get on followers.
    let now = client.pd().timestamp().await.expect("timestamp");
    let request = ScanRequest {
        context: replicas.context(1, ReadMode::Replica),
        start_key: Bytes::from_static(b"a"),
        end_key: Bytes::from_static(b"b"),
        limit: 10,
        version: now.0,
        ..Default::default()
    };
    let scanned = replicas.peers[1].1.kv_scan(request).await.expect("answers").into_inner();
    assert_eq!(values(&scanned.pairs), ["v59"], "{:?}", scanned.region_error);
    let request = kvrpcpb::BatchGetRequest {
        context: replicas.context(2, ReadMode::Replica),
        keys: vec![Bytes::from_static(b"a"), Bytes::from_static(b"absent")],
        version: now.0,
        ..Default::default()
    };
    let found = replicas.peers[2].1.kv_batch_get(request).await.expect("answers").into_inner();
    assert_eq!(values(&found.pairs), ["v59"], "{:?}", found.region_error);

    // Stale reads at every past commit. The replicas contact the leader only occasionally.
    for (commit_ts, value) in &written {
        for copy in 0..3 {
            assert_eq!(
                replicas.must_get(copy, ReadMode::Stale, "a", *commit_ts).await,
                *value,
                "copy {copy}"
            );
        }
    }
    let future = Ts::compose(now.physical_ms() + 60_000, 0);
    let refused = replicas
        .get(1, ReadMode::Stale, "a", future)
        .await
        .region_error
        .expect("not over yet");
    let not_ready = refused.data_is_not_ready.expect("that");
    assert!(
        not_ready.safe_ts > written[59].0.0 && not_ready.safe_ts < future.0,
        "{not_ready:?}"
    );
}

async fn current_ts(client: &TxnClient) -> Ts {
    client.pd().timestamp().await.expect("timestamp")
}

fn text(pairs: Vec<client::Pair>) -> Vec<(String, String)> {
    let string = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    pairs.iter().map(|(key, value)| (string(key), string(value))).collect()
}

fn values(pairs: &[KvPair]) -> Vec<String> {
    pairs
        .iter()
        .map(|pair| String::from_utf8_lossy(&pair.value).into_owned())
        .collect()
}

/// Leaves a prewrite of `ab` uncommitted. Returns its start timestamp, which the resolved timestamp cannot reach.
async fn leave_lock(client: &TxnClient, replicas: &mut Replicas) -> Ts {
    let start_ts = client.pd().timestamp().await.expect("timestamp");
    let mutation = kvrpcpb::Mutation {
        op: kvrpcpb::Op::Put.into(),
        key: Bytes::from_static(b"ab"),
        value: Bytes::from_static(b"v"),
        ..Default::default()
    };
    let prewrite = kvrpcpb::PrewriteRequest {
        context: replicas.context(0, ReadMode::Leader),
        mutations: vec![mutation],
        primary_lock: Bytes::from_static(b"ab"),
        start_version: start_ts.0,
        lock_ttl: 60_000,
        ..Default::default()
    };
    let answer = replicas.peers[0].1.kv_prewrite(prewrite).await.expect("answers").into_inner();
    assert!(answer.region_error.is_none() && answer.errors.is_empty(), "{answer:?}");
    start_ts
}

/// Only its leader can resolve a region that gets writes while one of its stores is down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn a_store_resolves_busy_regions_without_a_request_for_each() {
    let mut setup = Setup::v1();
    setup.spread_leaders().await;
    let (client, mut replicas) = (setup.own().await, Replicas::of(&setup, "a").await);
    let start_ts = leave_lock(&client, &mut replicas).await;
    let [leader, stopped] = [0, 2].map(|copy| setup.node_of(replicas.peers[copy].0.store_id));
    setup.cluster.nodes[stopped].stop();
    for (_, store) in &mut replicas.peers[..2] {
        wait_until("the store's safe timestamp reaches the lock", async || {
            write(&client, TxnOptions::default(), "a", "busy".to_owned()).await;
            let answer = store.get_store_safe_ts(StoreSafeTsRequest::default()).await;
            let safe_ts = answer.expect("answers").into_inner().safe_ts;
            assert!(safe_ts < start_ts.0, "{safe_ts} has passed the lock at {start_ts:?}");
            safe_ts == start_ts.0 - 1
        })
        .await;
    }
    let single_requests = setup.cluster.nodes[leader].metric("ferrite_server_request_seconds_count{rpc=\"safe_ts\"}");
    assert_eq!(single_requests, 0.0);
}

/// A lock holds back the region's resolved timestamp. A replica serves reads at a resolved timestamp even if the leader is down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn stale_reads_survive_leader_loss_and_wait_for_locks() {
    let mut setup = Setup::v1();
    setup.spread_leaders().await;
    let client = setup.own().await;
    let commit_ts = write(&client, TxnOptions::default(), "a", "old".to_owned()).await;
    let mut replicas = Replicas::of(&setup, "a").await;

    let start_ts = leave_lock(&client, &mut replicas).await;
    assert_eq!(replicas.must_get(1, ReadMode::Stale, "a", commit_ts).await, "old");
    let later = client.pd().timestamp().await.expect("timestamp");
    let refused = replicas
        .get(1, ReadMode::Stale, "a", later)
        .await
        .region_error
        .expect("a lock is in the way");
    assert_eq!(refused.data_is_not_ready.expect("that").safe_ts, start_ts.0 - 1);
    let commit = kvrpcpb::CommitRequest {
        context: replicas.context(0, ReadMode::Leader),
        start_version: start_ts.0,
        keys: vec![Bytes::from_static(b"ab")],
        commit_version: client.pd().timestamp().await.expect("timestamp").0,
        ..Default::default()
    };
    let answer = replicas.peers[0].1.kv_commit(commit).await.expect("answers").into_inner();
    assert!(answer.region_error.is_none() && answer.error.is_none(), "{answer:?}");
    for copy in [1, 2] {
        assert_eq!(replicas.must_get(copy, ReadMode::Stale, "a", later).await, "old");
    }
    wait_until("the store's safe timestamp passes the lock", async || {
        let answer = replicas.peers[1].1.get_store_safe_ts(StoreSafeTsRequest::default()).await;
        answer.expect("answers").into_inner().safe_ts >= later.0
    })
    .await;

    // Kill all stores except one follower.
    let stores: Vec<usize> = setup.cluster.stores();
    let leader = replicas.peers[0].0.store_id;
    let keep = replicas.peers[1].0.store_id;
    assert_ne!(leader, keep);
    let kept = setup.node_of(keep);
    for node in stores {
        if node != kept {
            setup.cluster.nodes[node].kill();
        }
    }
    let answer = replicas.get(1, ReadMode::Stale, "a", later).await;
    assert_eq!((answer.value, answer.region_error), (Bytes::from_static(b"old"), None));
    wait_until("a replica read requires the leader", async || {
        replicas.get(1, ReadMode::Replica, "a", later).await.region_error.is_some()
    })
    .await;
}

/// Sends a request to the leader of a key until there is no region error.
macro_rules! at_leader {
    ($setup:expr, $key:expr, $rpc:ident, $request:expr) => {{
        use $crate::txn_client::replica::{ReadMode, Replicas};
        let mut response = None;
        $crate::txn_client::wait_until("the leader responds", async || {
            let (mut replicas, mut request) = (Replicas::of(&$setup, $key).await, $request.clone());
            request.context = replicas.context(0, ReadMode::Leader);
            let received = replicas.peers[0].1.$rpc(request).await.unwrap().into_inner();
            response.insert(received).region_error.is_none()
        })
        .await;
        response.unwrap()
    }};
}
pub(super) use at_leader;
