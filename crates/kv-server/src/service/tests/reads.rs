//! Edge cases of reads: large responses, panics, empty ranges and region boundaries among raw keys.

use base::codec;
use engine::kv::RegionSnapshot;
use engine::{Cf, Cursor};

use super::*;

const READ_TS: u64 = 900;

async fn commit(store: &Fixture, region: u64, key: Bytes, value: Bytes) {
    let prewrite = PrewriteRequest {
        context: Some(store.context_of(region).into()),
        primary_lock: key.clone(),
        mutations: vec![Mutation {
            key,
            value,
            ..Default::default()
        }],
        start_version: 10,
        lock_ttl: 1000,
        ..Default::default()
    };
    let commit = CommitRequest {
        context: prewrite.context.clone(),
        keys: vec![prewrite.primary_lock.clone()],
        start_version: 10,
        commit_version: 20,
        ..Default::default()
    };
    assert_eq!(
        store.unary(Request::Prewrite(prewrite)).await,
        Answer::Prewrite(Default::default())
    );
    let committed = store.unary(Request::Commit(commit)).await;
    assert!(matches!(&committed, Answer::Commit(done) if done.error.is_none() && done.region_error.is_none()));
}

/// Returns raw and transactional batch gets and scans for `keys` of region 1.
fn reads_of_many(keys: &[Bytes]) -> [Request; 4] {
    let context = Some(Box::new(Context {
        max_execution_duration_ms: 120_000,
        ..context(V1)
    }));
    [
        Request::RawBatchGet(RawBatchGetRequest {
            context: context.clone(),
            keys: keys.to_vec(),
            ..Default::default()
        }),
        Request::RawScan(RawScanRequest {
            context: context.clone(),
            limit: 10_240,
            ..Default::default()
        }),
        Request::BatchGet(BatchGetRequest {
            context: context.clone(),
            keys: keys.to_vec(),
            version: READ_TS,
            ..Default::default()
        }),
        Request::Scan(ScanRequest {
            context,
            limit: 10_240,
            version: READ_TS,
            ..Default::default()
        }),
    ]
}

fn pairs(answer: Answer) -> Vec<KvPair> {
    let (region_error, pairs) = match answer {
        Answer::RawBatchGet(a) => (a.region_error, a.pairs),
        Answer::RawScan(a) => (a.region_error, a.kvs),
        Answer::BatchGet(a) => (a.region_error, a.pairs),
        Answer::Scan(a) => (a.region_error, a.pairs),
        other => panic!("{other:?} has no pairs"),
    };
    assert_eq!(region_error, None);
    assert_eq!(pairs.iter().find_map(|pair| pair.error.as_ref()), None);
    pairs
}

#[tokio::test]
async fn a_response_can_hold_a_whole_region() {
    let (store, value) = (Fixture::new(V1), Bytes::from(vec![7; 4 << 20]));
    let keys: Vec<Bytes> = (0..36).map(|n| text(&format!("k{n:02}"))).collect();
    for key in &keys {
        commit(&store, 1, key.clone(), value.clone()).await;
        let put = RawPutRequest {
            context: store.context(),
            key: key.clone(),
            value: value.clone(),
            ..Default::default()
        };
        store.unary(Request::RawPut(put)).await;
    }
    for request in reads_of_many(&keys) {
        for answer in [store.unary(request.clone()).await, store.batched(request).await] {
            let found: Vec<_> = pairs(answer).into_iter().map(|pair| (pair.key, pair.value.len())).collect();
            assert_eq!(found, keys.iter().map(|key| (key.clone(), value.len())).collect::<Vec<_>>());
        }
    }
}

#[tokio::test]
async fn a_raw_scan_that_starts_after_its_end_is_empty() {
    let store = Fixture::new(V1);
    store.put("b", "1").await;
    for (start, end, reverse) in [("c", "a", false), ("a", "c", true)] {
        let (start_key, end_key) = (text(start), text(end));
        let scan = RawScanRequest {
            context: store.context(),
            start_key,
            end_key,
            limit: 1,
            reverse,
            ..Default::default()
        };
        assert_eq!(pairs(store.unary(Request::RawScan(scan)).await), []);
    }
}

/// Its snapshots panic when they are read.
struct PanickingKv(Region);

impl RegionSnapshot for PanickingKv {
    fn region(&self) -> &Region {
        &self.0
    }

    fn term(&self) -> u64 {
        1
    }

    fn applied(&self) -> engine::Result<u64> {
        Ok(1)
    }

    fn feed_state(&self) -> engine::Result<kv::FeedState> {
        Ok(kv::FeedState::default())
    }

    fn get(&self, _: Cf, _: &[u8]) -> engine::Result<Option<Bytes>> {
        panic!("a bug in a get")
    }

    fn cursor(&self, _: Cf, _: &[u8], _: &[u8]) -> engine::Result<Box<dyn Cursor>> {
        panic!("a bug in a scan")
    }
}

impl Kv for PanickingKv {
    fn snapshot(&self, ctx: &kv::Context, _: MonoTime, reply: Reply<SnapshotRef>) {
        self.snapshot_at(ctx, 0, reply);
    }

    fn snapshot_at(&self, _: &kv::Context, _: u64, reply: Reply<SnapshotRef>) {
        reply(Ok(Arc::new(PanickingKv(self.0.clone()))));
    }

    fn write(&self, _: &kv::Context, _: Vec<Modify>, _: MonoTime, reply: Reply<()>) {
        reply(Ok(()));
    }
}

#[tokio::test]
async fn a_panic_in_a_read_fails_only_that_request() {
    let service = service(Arc::new(PanickingKv(memory::region(1, b"", b""))), V1);
    let (context, key) = (Some(Box::new(context(V1))), text("k"));
    let others = [
        Request::RawGet(RawGetRequest {
            context: context.clone(),
            key: key.clone(),
            ..Default::default()
        }),
        Request::Get(GetRequest {
            context: context.clone(),
            key: key.clone(),
            version: READ_TS,
            ..Default::default()
        }),
        Request::ScanLock(ScanLockRequest {
            context,
            max_version: READ_TS,
            ..Default::default()
        }),
    ];
    let expected = storage::panic::Panicked.to_string();
    for request in reads_of_many(&[key]).into_iter().chain(others) {
        let alone = unary(&service, request.clone()).await.expect("the call ends well");
        assert!(format!("{alone:?}").contains(&expected), "{alone:?}");
        assert_eq!(batched(&service, vec![vec![(1, request)]]).await, [(1, Some(alone))]);
    }
}

/// Regions 1 and 3 can hold only raw keys.
fn split_among_raw_keys() -> Fixture {
    let boundaries: [&'static [u8]; 5] = [b"", b"\0\0", b"session:00100", b"session:00200", b""];
    let regions = (1..)
        .zip(boundaries.windows(2))
        .map(|(id, pair)| memory::region(id, pair[0], pair[1]));
    Fixture::of_regions(V1, regions.collect())
}

#[tokio::test]
async fn transactional_ranges_may_end_at_a_rounded_boundary() {
    let store = split_among_raw_keys();
    commit(&store, 2, text("account"), text("1")).await;
    let (context, end_key) = (
        Some(Box::new(store.context_of(2))),
        Bytes::from(codec::first_key_from(b"session:00100")),
    );
    let scan = Request::Scan(ScanRequest {
        context: context.clone(),
        end_key: end_key.clone(),
        limit: 9,
        version: READ_TS,
        ..Default::default()
    });
    assert_eq!(pairs(store.unary(scan.clone()).await).len(), 1);
    let delete = |end_key| {
        Request::DeleteRange(DeleteRangeRequest {
            context: context.clone(),
            end_key,
            ..Default::default()
        })
    };
    let beyond = store.unary(delete(text("t"))).await;
    assert!(
        matches!(&beyond, Answer::DeleteRange(failed) if failed.region_error.is_some()),
        "{beyond:?}"
    );
    assert_eq!(store.unary(delete(end_key)).await, Answer::DeleteRange(Default::default()));
    assert_eq!(pairs(store.unary(scan).await), []);
}

#[tokio::test]
async fn a_raw_scan_by_rounded_boundaries_gets_the_real_region() {
    let store = split_among_raw_keys();
    let mut context = store.context_of(2);
    context.peer.as_mut().expect("it names its peer").role = proto::TXN_VIEW_ROLE;
    let scan = RawScanRequest {
        context: Some(context.into()),
        start_key: text("a"),
        limit: 9,
        ..Default::default()
    };
    let Answer::RawScan(response) = store.unary(Request::RawScan(scan)).await else {
        panic!("another kind of response")
    };
    let mismatch = response
        .region_error
        .and_then(|error| error.epoch_not_match)
        .expect("it is rejected");
    assert_eq!(mismatch.current_regions, [memory::region(2, b"\0\0", b"session:00100")]);
}
