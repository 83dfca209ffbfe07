//! The `ImportSST` service, called as TiDB calls it.

use base::{MonoTime, Ts};
use bytes::Bytes;
use client::{ClientOptions, ErrorCode, RawClient, TxnClient, TxnOptions};
use futures::TryStreamExt;
use proto::errorpb;
use proto::import_sstpb::import_sst_client::ImportSstClient;
use proto::import_sstpb::*;
use proto::kvrpcpb::Context;
use tonic::transport::Channel;

use super::replica::{ReadMode, Replicas};
use super::{Setup, TIMEOUT, wait_until};

/// Imports into the first region. The leader's store comes first.
struct Tool {
    context: Option<Box<Context>>,
    meta: SstMeta,
    stores: Vec<ImportSstClient<Channel>>,
    store_ids: Vec<u64>,
}

impl Tool {
    async fn connect(setup: &Setup) -> Tool {
        let replicas = Replicas::of(setup, "a").await;
        let context = replicas.context(0, ReadMode::Leader).expect("a context");
        let mut stores = Vec::new();
        for (peer, _) in &replicas.peers {
            let report = setup.cluster.nodes[setup.node_of(peer.store_id)].report();
            let address = report["stores"][0]["address"].as_str().expect("an address");
            stores.push(ImportSstClient::connect(format!("http://{address}")).await.expect("connect"));
        }
        let meta = SstMeta {
            uuid: Bytes::from_static(b"0123456789abcdef"),
            region_id: context.region_id,
            region_epoch: context.region_epoch,
            ..Default::default()
        };
        Tool {
            context: Some(context),
            meta,
            stores,
            store_ids: replicas.peers.iter().map(|(peer, _)| peer.store_id).collect(),
        }
    }

    async fn write(&mut self, store: usize, ts: Ts, pairs: &[Pair]) -> WriteResponse {
        use write_request::Chunk;
        let batches = pairs.chunks(500).map(|pairs| {
            Chunk::Batch(WriteBatch {
                commit_ts: ts.0,
                pairs: pairs.to_vec(),
            })
        });
        let chunks = [Chunk::Meta(self.meta.clone())].into_iter().chain(batches);
        let requests: Vec<_> = chunks
            .map(|chunk| WriteRequest {
                chunk: Some(chunk),
                context: None,
            })
            .collect();
        self.stores[store]
            .write(futures::stream::iter(requests))
            .await
            .expect("a response")
            .into_inner()
    }

    async fn import(&mut self, ts: Ts, pairs: &[Pair]) -> Result<(), Box<errorpb::Error>> {
        for store in 0..self.stores.len() {
            assert_eq!(self.write(store, ts, pairs).await.error, None);
        }
        self.ingest().await
    }

    async fn ingest(&mut self) -> Result<(), Box<errorpb::Error>> {
        let request = MultiIngestRequest {
            context: self.context.clone(),
            ssts: vec![self.meta.clone()],
        };
        let response = self.stores[0].multi_ingest(request).await.expect("a response");
        response.into_inner().error.map_or(Ok(()), Err)
    }
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Pair {
    Pair {
        key: key.into(),
        value: value.into(),
        op: pair::Op::Put.into(),
    }
}

fn delete(key: &'static str) -> Pair {
    Pair {
        op: pair::Op::Delete.into(),
        ..put(key, "")
    }
}

async fn now(client: &TxnClient) -> Ts {
    client.begin(TxnOptions::default()).start_ts().await.expect("a timestamp")
}

async fn must_be_equal_without_files(setup: &Setup) {
    wait_until("the replicas are equal and their files are deleted", async || {
        let files = |node: usize| std::fs::read_dir(setup.cluster.nodes[node].data_dir().join("store/ingest"));
        let is_empty = |node| files(node).expect("a directory").next().is_none();
        setup.cluster.stores().into_iter().all(is_empty) && setup.cluster.ctl(&["region", "--compare"]).status.success()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingested_versions_are_durable_conflict_and_show_as_duplicates() {
    let mut setup = Setup::v1();
    setup.spread_leaders().await;
    let (client, mut tool) = (setup.own().await, Tool::connect(&setup).await);
    let mut earlier = client.begin(TxnOptions::default());
    let before = earlier.start_ts().await.expect("a timestamp");
    let pairs: Vec<Pair> = (0..3000).map(|n| put(format!("a{n:04}"), "v".repeat(n % 1000 + 1))).collect();
    let (first, second) = (now(&client).await, now(&client).await);
    tool.import(first, &pairs).await.expect("ingested");
    tool.import(second, &[delete("a0001"), put("a0999", "new"), put("b", "once")])
        .await
        .expect("ingested");

    earlier.put("a0002", "lost update").await.expect("put");
    earlier.commit().await.expect_err("a write conflict");
    let request = DuplicateDetectRequest {
        context: tool.context.clone(),
        ..Default::default()
    };
    let responses = tool.stores[0].duplicate_detect(request).await.expect("a stream").into_inner();
    let found = responses.map_ok(|response| response.pairs).try_concat().await.expect("pairs");
    let found: Vec<_> = found
        .iter()
        .map(|pair| (&pair.key[..], pair.value.len(), Ts(pair.commit_ts)))
        .collect();
    assert_eq!(found, [(&b"a0999"[..], 3, second), (b"a0999", 1000, first)]);

    for node in setup.cluster.stores() {
        setup.cluster.nodes[node].kill();
        setup.cluster.nodes[node].start();
    }
    assert_eq!(client.snapshot(before).get("a0001").await.expect("get"), None);
    let changed = client
        .snapshot(second)
        .get("a0001")
        .await
        .expect_err("it was absent at that time");
    assert_eq!(changed.last_code(), Some(ErrorCode::BrokenHistory), "{changed}");
    let current = client.snapshot(now(&client).await);
    assert_eq!(current.get("a0001").await.expect("get"), None);
    for pair in pairs.into_iter().step_by(110) {
        assert_eq!(current.get(pair.key).await.expect("get"), Some(pair.value));
    }
    must_be_equal_without_files(&setup).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_imports_are_rejected_and_change_nothing() {
    let setup = Setup::v1();
    setup.spread_leaders().await;
    let (client, mut tool) = (setup.own().await, Tool::connect(&setup).await);
    let (ts, pairs) = (now(&client).await, [put("a", "1")]);

    let unsorted = tool
        .write(0, ts, &[put("b", "1"), put("a", "1")])
        .await
        .error
        .expect("unsorted");
    assert!(unsorted.message.contains("ascending"), "{unsorted:?}");
    assert!(tool.ingest().await.expect_err("nothing is staged").stale_command.is_some());
    for on_followers in [&[][..], &[put("a", "2")]] {
        for (store, pairs) in [&pairs, on_followers, on_followers].into_iter().enumerate() {
            assert_eq!(tool.write(store, ts, pairs).await.error, None);
        }
        let error = tool.ingest().await.expect_err("a majority lacks the file");
        assert!(
            error.stale_command.is_some() && error.message.contains("not staged"),
            "{error:?}"
        );
    }
    let outside = tool
        .import(ts, &[put("a", "1"), put("z", "1")])
        .await
        .expect_err("outside the region");
    assert!(outside.key_not_in_region.is_some(), "{outside:?}");
    tool.import(Ts::compose(ts.physical_ms() + 3_600_000, 0), &pairs)
        .await
        .expect_err("from the future");
    tool.meta.region_epoch.as_mut().expect("an epoch").conf_ver -= 1;
    assert!(
        tool.import(ts, &pairs)
            .await
            .expect_err("other members")
            .epoch_not_match
            .is_some()
    );
    assert_eq!(client.snapshot(Ts::MAX).get("a").await.expect("get"), None);

    Tool::connect(&setup).await.import(ts, &pairs).await.expect("ingested");
    must_be_equal_without_files(&setup).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn a_replica_without_the_file_catches_up_by_snapshot() {
    let mut setup = Setup::v1();
    setup.spread_leaders().await;
    let client = setup.own().await;
    for (key, is_down) in [("a1", false), ("a2", true)] {
        let mut tool = Tool::connect(&setup).await;
        let (ts, absent) = (now(&client).await, setup.node_of(tool.store_ids[2]));
        let installed = r#"ferrite_raftstore_region_events_total{kind="snapshot_installed"}"#;
        let mut before = setup.cluster.nodes[absent].metric(installed);
        if is_down {
            setup.cluster.nodes[absent].kill();
            before = 0.0;
        }
        for store in 0..2 {
            assert_eq!(tool.write(store, ts, &[put(key, "1")]).await.error, None);
        }
        tool.ingest().await.expect("a majority has the file");
        let current = client.snapshot(now(&client).await);
        assert_eq!(current.get(key).await.expect("get"), Some("1".into()));
        if is_down {
            setup.cluster.nodes[absent].start();
            setup.cluster.nodes[absent].must_be_ready();
        }
        // A comparison would wait in vain for a digest whose entry the snapshot skips.
        wait_until("the snapshot is installed", async || {
            setup.cluster.nodes[absent].metric(installed) > before
        })
        .await;
        must_be_equal_without_files(&setup).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raw_pairs_are_ingested_with_their_ttl() {
    use raw_write_request::Chunk;
    let setup = Setup::v2();
    setup.spread_leaders().await;
    let options = ClientOptions {
        api: setup.api.clone(),
        deadline: TIMEOUT,
        ..Default::default()
    };
    let client = RawClient::connect(&setup.cluster.endpoints(), options)
        .await
        .expect("connect");
    client.put("a", "old").await.expect("put");
    let mut tool = Tool::connect(&setup).await;
    let batch = RawWriteBatch {
        ttl: 1000,
        pairs: vec![delete("r\0\0\0a"), put("r\0\0\0b", "new")],
        ts: 0,
    };
    for store in &mut tool.stores {
        let chunks = [Chunk::Meta(tool.meta.clone()), Chunk::Batch(batch.clone())];
        let requests = chunks.map(|chunk| RawWriteRequest {
            chunk: Some(chunk),
            context: None,
        });
        let response = store.raw_write(futures::stream::iter(requests)).await.expect("a response");
        assert_eq!(response.into_inner().error, None);
    }
    tool.ingest().await.expect("ingested");
    assert_eq!(client.get("a").await.expect("get"), None);
    assert_eq!(client.get("b").await.expect("get"), Some("new".into()));
    let ttl = client.ttl("b").await.expect("ttl").expect("the key exists");
    assert!(
        matches!(ttl, client::Ttl::Left(left) if (900..=1000).contains(&left.as_secs())),
        "{ttl:?}"
    );
    must_be_equal_without_files(&setup).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn ingestions_that_leave_out_different_followers_keep_two_copies() {
    let mut setup = Setup::v1();
    setup.spread_leaders().await;
    let (client, mut tool) = (setup.own().await, Tool::connect(&setup).await);
    for round in 0..3 {
        let (ts, pairs) = (now(&client).await, [put(format!("a{round}"), "v")]);
        let deadline = MonoTime::now() + TIMEOUT;
        loop {
            for store in [0, 1 + round % 2] {
                assert_eq!(tool.write(store, ts, &pairs).await.error, None);
            }
            match tool.ingest().await {
                Ok(()) => break,
                Err(error) => assert!(MonoTime::now() < deadline, "{error:?}"),
            }
        }
    }
    // One follower must be able to apply all three entries without a snapshot from this leader.
    let leader = setup.node_of(tool.store_ids[0]);
    setup.cluster.nodes[leader].kill();
    for round in 0..3 {
        let value = client.snapshot(Ts::MAX).get(format!("a{round}")).await.expect("get");
        assert_eq!(value, Some(Bytes::from("v")));
    }
}
