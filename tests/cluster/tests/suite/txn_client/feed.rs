//! The stores' side of change feeds: the protocol as TiCDC speaks it, resolved timestamps, range events and the raw journal.

use std::time::Duration;

use base::{StoreId, Ts};
use bytes::Bytes;
use client::{Api, ChangeKind, ClientOptions, Keyspace, RawClient, TxnClient, TxnOptions, Watch, WatchError, WatchOptions};
use futures::StreamExt;
use futures::channel::mpsc;
use proto::cdcpb::change_data_client::ChangeDataClient;
use proto::cdcpb::event::{Event, LogType, Row};
use proto::cdcpb::{self, ChangeDataEvent, ChangeDataRequest};
use proto::kvrpcpb::{CommitRequest, ExtraOp, FlushRequest, Mutation, PrewriteRequest, UnsafeDestroyRangeRequest};
use tonic::{Code, Request, Status, Streaming};

use super::replica::{ReadMode, Replicas};
use super::{Setup, TIMEOUT, wait_until};

/// A stream to the leader of one region.
struct Stream {
    requests: mpsc::UnboundedSender<ChangeDataRequest>,
    events: Streaming<ChangeDataEvent>,
    /// Registers for the whole region.
    template: ChangeDataRequest,
}

impl Stream {
    async fn open(client: &TxnClient, key: &'static str, features: &'static str) -> Result<Stream, Status> {
        let found = client.pd().region(client.border(key)).await.expect("a region");
        let (region, leader) = (found.region.expect("a region"), found.leader.expect("a leader"));
        let (store, _) = client.pd().store(StoreId(leader.store_id)).await.expect("a store");
        let mut service = (ChangeDataClient::connect(format!("http://{}", store.address)).await).expect("connect");
        let (requests, receiver) = mpsc::unbounded();
        let mut call = Request::new(receiver);
        call.metadata_mut().insert("features", features.parse().expect("ASCII"));
        Ok(Stream {
            requests,
            events: service.event_feed_v2(call).await?.into_inner(),
            template: ChangeDataRequest {
                header: Some(cdcpb::Header {
                    cluster_id: client.pd().cluster_id(),
                    ticdc_version: "8.5.0".to_owned(),
                }),
                region_id: region.id,
                region_epoch: region.region_epoch,
                extra_op: ExtraOp::ReadOldValue.into(),
                ..ChangeDataRequest::default()
            },
        })
    }

    fn register(&self, request_id: u64, checkpoint: Ts, change: impl FnOnce(&mut ChangeDataRequest)) {
        let mut request = self.template.clone();
        (request.request_id, request.checkpoint_ts) = (request_id, checkpoint.0);
        change(&mut request);
        self.requests.unbounded_send(request).expect("the stream is open");
    }

    /// Returns the rows of a request until it is resolved up to `ts`, or its error.
    async fn read_until(&mut self, request_id: u64, ts: Ts) -> Result<Vec<Row>, cdcpb::Error> {
        let mut rows = Vec::new();
        let read = async {
            loop {
                let message = self.events.message().await.expect("a message").expect("the stream continues");
                if (message.resolved_ts).is_some_and(|resolved| resolved.request_id == request_id && resolved.ts >= ts.0) {
                    return Ok(());
                }
                for event in message.events.into_iter().filter(|event| event.request_id == request_id) {
                    match event.event.expect("a payload") {
                        Event::Entries(entries) => rows.extend(entries.entries),
                        Event::Error(error) => return Err(error),
                        Event::ResolvedTs(_) => panic!("this version gets batched resolved timestamps"),
                    }
                }
            }
        };
        tokio::time::timeout(TIMEOUT, read).await.expect("in time").map(|()| rows)
    }
}

async fn put(client: &TxnClient, key: &'static str, value: impl Into<Bytes>, options: TxnOptions) -> Ts {
    let committed = client.write(vec![(key.into(), Some(value.into()))], options).await;
    committed.expect("commit").expect("it wrote")
}

/// Commits a key as TiDB does for a transaction with a source, and returns the commit timestamp.
async fn put_from(setup: &Setup, client: &TxnClient, key: &'static str, txn_source: u64, is_pipelined: bool) -> Ts {
    let mut replicas = Replicas::of(setup, key).await;
    let mut context = replicas.context(0, ReadMode::Leader);
    context.as_mut().expect("a context").txn_source = txn_source;
    let (store, start) = (&mut replicas.peers[0].1, client.timestamp().await.expect("a timestamp"));
    let mutations = vec![Mutation {
        key: key.into(),
        value: "v".into(),
        ..Mutation::default()
    }];
    if is_pipelined {
        let request = FlushRequest {
            context: context.clone(),
            mutations,
            primary_key: key.into(),
            start_ts: start.0,
            generation: 1,
            lock_ttl: 60_000,
            ..FlushRequest::default()
        };
        store.kv_flush(request).await.expect("a response");
    } else {
        let request = PrewriteRequest {
            context: context.clone(),
            mutations,
            primary_lock: key.into(),
            start_version: start.0,
            lock_ttl: 60_000,
            ..PrewriteRequest::default()
        };
        store.kv_prewrite(request).await.expect("a response");
    }
    let commit_ts = client.timestamp().await.expect("a timestamp");
    let request = CommitRequest {
        context,
        keys: vec![key.into()],
        start_version: start.0,
        commit_version: commit_ts.0,
        ..CommitRequest::default()
    };
    let response = store.kv_commit(request).await.expect("a response").into_inner();
    assert!(response.region_error.is_none() && response.error.is_none(), "{response:?}");
    commit_ts
}

fn after(ts: Ts) -> WatchOptions {
    WatchOptions {
        after: Some(ts.into()),
        progress_interval: Duration::ZERO,
        ..WatchOptions::default()
    }
}

/// Describes the changes of a watch until its checkpoint reaches `ts`.
async fn changes_until(watch: &mut Watch, ts: Ts) -> Result<Vec<String>, WatchError> {
    let mut changes = Vec::new();
    while watch.checkpoint() < ts {
        let batch = tokio::time::timeout(TIMEOUT, watch.next()).await.expect("in time");
        changes.extend(batch.expect("a watch does not end")?.changes.iter().map(|change| {
            let (key, value, end) = (
                change.key.escape_ascii(),
                change.value.escape_ascii(),
                change.end_key.escape_ascii(),
            );
            match change.kind {
                ChangeKind::Put if change.expires_at.is_some() => format!("{key}={value} with TTL"),
                ChangeKind::Put => format!("{key}={value}"),
                ChangeKind::Delete => format!("delete {key}"),
                kind => format!("{kind:?} {key}..{end}"),
            }
        }));
    }
    Ok(changes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ticdc_gets_versions_old_values_and_errors_by_request() {
    let setup = Setup::v1();
    setup.spread_leaders().await;
    let (client, long) = (setup.own().await, Bytes::from(vec![b'2'; 1000]));
    let unknown = Stream::open(&client, "a", "stream-multiplexing,telepathy").await;
    assert_eq!(unknown.err().map(|status| status.code()), Some(Code::Unimplemented));

    let first = put(&client, "a", "1", TxnOptions::default()).await;
    let second = put(&client, "a", long.clone(), TxnOptions::two_phase()).await;
    let mut stream = Stream::open(&client, "a", "stream-multiplexing").await.expect("open");
    stream.register(7, first, |_| {});
    let describe = |row: &Row| (row.r#type(), Ts(row.commit_ts), row.value.clone(), row.old_value.clone());
    let scanned = stream.read_until(7, second).await.expect("rows");
    let initialized = (LogType::Initialized, Ts(0), Bytes::new(), Bytes::new());
    let expected = [(LogType::Committed, second, long.clone(), "1".into()), initialized];
    assert_eq!(Vec::from_iter(scanned.iter().map(describe)), expected);
    let third = put(&client, "a", "3", TxnOptions::pessimistic()).await;
    let live = stream.read_until(7, third).await.expect("rows");
    assert_eq!(
        Vec::from_iter(live.iter().map(describe)),
        [(LogType::Committed, third, "3".into(), long)]
    );
    let listed = setup.cluster.ctl_json(&["feed", "list"]);
    assert!(listed.len() == 1 && listed[0]["subscriptions"] == 1, "{listed:?}");

    put_from(&setup, &client, "a1", 1 << 8, false).await;
    put_from(&setup, &client, "a2", 1 << 16, true).await;
    let replicated = put_from(&setup, &client, "a3", 1, false).await;
    let sources = |rows: Vec<Row>| Vec::from_iter(rows.iter().filter(|row| !row.key.is_empty()).map(|row| row.txn_source));
    assert_eq!(sources(stream.read_until(7, replicated).await.expect("rows")), [1]);
    for (request_id, filter_loop, expected) in [(10, false, &[1][..]), (11, true, &[][..])] {
        stream.register(request_id, third, |request| request.filter_loop = filter_loop);
        assert_eq!(
            sources(stream.read_until(request_id, replicated).await.expect("rows")),
            expected
        );
    }
    let mut watch = client.watch("a".."b", after(third)).await.expect("watch");
    let watched = changes_until(&mut watch, replicated).await.expect("changes");
    assert_eq!(watched, ["a1=v", "a2=v", "a3=v"]);

    stream.register(8, third, |request| request.header.as_mut().expect("set").cluster_id ^= 1);
    let error = stream.read_until(8, Ts::MAX).await.expect_err("another cluster");
    assert!(error.cluster_id_mismatch.is_some(), "{error:?}");
    stream.register(9, third, |request| request.region_id = u64::MAX);
    let error = stream.read_until(9, Ts::MAX).await.expect_err("no such region");
    assert!(error.region_not_found.is_some(), "{error:?}");
    client.pd().split_regions(vec![client.border("c")]).await.expect("split");
    let error = stream.read_until(7, Ts::MAX).await.expect_err("the region has split");
    assert!(error.epoch_not_match.is_some() || error.not_leader.is_some(), "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn the_resolved_ts_passes_long_and_abandoned_transactions_and_lets_regions_hibernate() {
    let setup = Setup::start_with_raft(Api::V1, "hibernate-after = \"500ms\"", "");
    setup.spread_leaders().await;
    let client = setup.own().await;
    let now = async || client.timestamp().await.expect("a timestamp");
    // The primary locks are in another region than the watched ones. One transaction has an hour to live, and one has expired.
    for (secondary, primary, lock_ttl) in [("a", "q", 3_600_000), ("b", "r", 1)] {
        let start = now().await;
        for key in [primary, secondary] {
            let mut replicas = Replicas::of(&setup, key).await;
            let request = PrewriteRequest {
                context: replicas.context(0, ReadMode::Leader),
                mutations: vec![Mutation {
                    key: key.into(),
                    value: "uncommitted".into(),
                    ..Mutation::default()
                }],
                primary_lock: primary.into(),
                start_version: start.0,
                min_commit_ts: start.0 + 1,
                lock_ttl,
                ..PrewriteRequest::default()
            };
            let response = replicas.peers[0]
                .1
                .kv_prewrite(request)
                .await
                .expect("a response")
                .into_inner();
            assert!(response.region_error.is_none() && response.errors.is_empty(), "{response:?}");
        }
    }
    let (mut locked, start) = (Stream::open(&client, "a", "").await.expect("open"), now().await);
    locked.register(0, start, |_| {});
    assert_eq!(locked.read_until(0, start).await.expect("rows").len(), 1);
    assert_eq!(locked.read_until(0, now().await).await.expect("rows"), []);
    assert_eq!(
        setup.cluster.ctl_json(&["debug", "locks"]).len(),
        2,
        "only the live transaction keeps its locks"
    );
    drop(locked);

    let mut idle = Stream::open(&client, "h", "").await.expect("open");
    idle.register(0, start, |request| {
        request.extensions = Some(cdcpb::Extensions {
            resolve_interval_ms: 50,
            ..cdcpb::Extensions::default()
        });
    });
    let stores = || setup.cluster.stores().into_iter().map(|node| &setup.cluster.nodes[node]);
    let all_hibernate = || stores().all(|node| node.report()["stores"][0]["hibernating"] == 3);
    // A stalled machine can wake a region, so one undisturbed second suffices.
    wait_until("the resolved timestamp advances while all regions hibernate", async || {
        let (mut is_undisturbed, end) = (true, now().await.physical_ms() + 1000);
        while is_undisturbed && now().await.physical_ms() < end {
            idle.read_until(0, now().await).await.expect("rows");
            is_undisturbed = all_hibernate();
        }
        is_undisturbed
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn a_destroyed_range_is_reported_after_a_restart() {
    let mut setup = Setup::v1();
    let client = setup.own().await;
    let start = put(&client, "b", "gone", TxnOptions::default()).await;
    let skip_erased = WatchOptions {
        skip_erased: true,
        ..after(start)
    };
    let mut live = client.watch("a".."c", skip_erased.clone()).await.expect("watch");
    for (_, store) in &mut Replicas::of(&setup, "a").await.peers {
        let request = UnsafeDestroyRangeRequest {
            start_key: "b".into(),
            end_key: "d".into(),
            ..UnsafeDestroyRangeRequest::default()
        };
        assert_eq!(
            store
                .unsafe_destroy_range(request)
                .await
                .expect("a response")
                .into_inner()
                .error,
            ""
        );
    }
    let end = client.timestamp().await.expect("a timestamp");
    // Each store has its own timestamp for the event, so a change of leader can repeat it.
    let must_report = async |watch: &mut Watch| {
        let mut changes = changes_until(watch, end).await.expect("changes");
        changes.dedup();
        assert_eq!(changes, ["DeleteRange b..c"]);
    };
    must_report(&mut live).await;
    setup.cluster.nodes.iter_mut().for_each(|node| node.kill());
    setup.cluster.start_all();
    must_report(&mut client.watch("a".."c", skip_erased).await.expect("watch")).await;
    let resumed = changes_until(&mut client.watch("a".."c", after(start)).await.expect("watch"), end).await;
    assert!(matches!(resumed, Err(WatchError::HistoryErased { .. })), "{resumed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn a_flashback_arrives_as_one_transaction() {
    let setup = Setup::v1();
    let client = setup.own().await;
    let target = put(&client, "a", "kept", TxnOptions::default()).await;
    put(&client, "a", "mistake", TxnOptions::default()).await;
    let start = put(&client, "z", "mistake", TxnOptions::default()).await;
    let mut watch = client.watch(.., after(start)).await.expect("watch");
    changes_until(&mut watch, Ts(start.0 + 1)).await.expect("progress");
    setup
        .cluster
        .must_ctl(&["flashback", "--to-time", &target.to_string(), "--yes"]);
    let end = client.timestamp().await.expect("a timestamp");
    let mut batches = Vec::new();
    while watch.checkpoint().ts < end {
        let next = Ts(watch.checkpoint().ts.0 + 1);
        batches.push(changes_until(&mut watch, next).await.expect("changes"));
    }
    batches.retain(|changes| !changes.is_empty());
    assert_eq!(batches, [["a=kept", "delete z"]]);
}

/// Writes to a journaled range, moves it to a new store by a Raft snapshot, and watches it there from the beginning.
async fn raw_history_follows_its_range(api: Api) {
    let mut setup = Setup::start(api.clone());
    let keyspace: &[&str] = if api == Api::V1 { &[] } else { &["--keyspace", "0"] };
    let options = ClientOptions {
        api: api.clone(),
        deadline: TIMEOUT,
        ..ClientOptions::default()
    };
    let client = RawClient::connect(&setup.cluster.endpoints(), options)
        .await
        .expect("connect");
    let now = async || client.pd().timestamp().await.expect("a timestamp");
    let history = async |from: Ts| changes_until(&mut client.watch("a".."c", after(from)).await?, now().await).await;
    let too_early = now().await;
    assert!(matches!(history(too_early).await, Err(WatchError::FeedDisabled)));
    setup
        .cluster
        .must_ctl(&[keyspace, &["feed", "enable", "--start", "a", "--end", "d"]].concat());
    let ranges = setup.cluster.ctl_json(&[keyspace, &["feed", "ranges"]].concat());
    assert!(
        ranges.len() == 1 && ranges[0]["start"] == "a" && ranges[0]["end"] == "d",
        "{ranges:?}"
    );
    assert!(matches!(history(too_early).await, Err(WatchError::CheckpointTooOld { .. })));

    let start = now().await;
    let mut live = client.watch("a".."c", after(start)).await.expect("watch");
    client.batch_put([("a", "1"), ("z", "elsewhere")]).await.expect("put");
    client.put("a", "2").await.expect("put");
    // The boundary extends the key `a`, and leaves its journal entries on its side.
    let boundaries = vec![client.border("a\0"), client.border("c")];
    client.pd().split_regions(boundaries).await.expect("split");
    client.delete("a").await.expect("delete");
    client.delete_range("b".."y").await.expect("delete a range");
    let mut expected = vec!["a=1", "a=2", "delete a", "DeleteRange b..c"];
    if api != Api::V1 {
        client.put_with_ttl("b", "3", Duration::from_secs(3600)).await.expect("put");
        expected.push("b=3 with TTL");
    }
    assert_eq!(changes_until(&mut live, now().await).await.expect("changes"), expected);

    let node = setup.cluster.add_store();
    node.must_be_ready();
    let new_store = node.store_id();
    setup
        .cluster
        .must_ctl(&["placement", "scheduler", "remove", "balance-leader"]);
    setup
        .cluster
        .must_ctl(&["placement", "scheduler", "remove", "balance-region"]);
    for key in ["a", "b"] {
        wait_until("the new store leads the region", async || {
            let found = client.pd().region(client.border(key)).await.expect("a region");
            let region = found.region.expect("a region");
            let operator = if region.peers.iter().any(|peer| peer.store_id == new_store) {
                format!("placement operator add transfer-leader {} {new_store}", region.id)
            } else {
                format!(
                    "placement operator add transfer-peer {} {} {new_store}",
                    region.id, region.peers[0].store_id
                )
            };
            let is_there = found.leader.is_some_and(|leader| leader.store_id == new_store);
            if !is_there {
                let _in_progress = setup.cluster.ctl(&Vec::from_iter(operator.split(' ')));
            }
            is_there
        })
        .await;
    }
    assert_eq!(history(start).await.expect("changes"), expected);
    setup
        .cluster
        .must_ctl(&[keyspace, &["feed", "disable", "--prefix", "b", "--yes"]].concat());
    assert!(matches!(
        changes_until(&mut live, Ts::MAX).await,
        Err(WatchError::FeedDisabled)
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn raw_history_follows_its_range_on_v1() {
    raw_history_follows_its_range(Api::V1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raw_history_follows_its_range_on_v2() {
    raw_history_follows_its_range(Api::V2(Keyspace::Id(0))).await;
}
