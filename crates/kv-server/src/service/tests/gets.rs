//! Gets that share a snapshot in `BatchCommands`.

use std::sync::atomic::AtomicUsize;

use super::txn::Client;
use super::*;

/// Counts the snapshots that it returns without a wait.
struct CountingKv(Arc<MemKv>, AtomicUsize);

impl Kv for CountingKv {
    fn snapshot(&self, ctx: &kv::Context, now: MonoTime, reply: Reply<SnapshotRef>) {
        self.0.snapshot(ctx, now, reply);
    }

    fn local_snapshot(&self, ctx: &kv::Context, now: MonoTime) -> Option<SnapshotRef> {
        self.1.fetch_add(1, Ordering::SeqCst);
        self.0.local_snapshot(ctx, now)
    }

    fn snapshot_at(&self, ctx: &kv::Context, index: u64, reply: Reply<SnapshotRef>) {
        self.0.snapshot_at(ctx, index, reply);
    }

    fn write(&self, ctx: &kv::Context, changes: Vec<Modify>, deadline: MonoTime, reply: Reply<()>) {
        self.0.write(ctx, changes, deadline, reply);
    }
}

/// Returns a store in which `a` was committed at 11 and at 21, `locked` is locked from 30 on, and the raw key `a` exists.
async fn counted_store() -> (Fixture, Arc<CountingKv>) {
    let kv = Arc::new(MemKv::whole());
    let counting = Arc::new(CountingKv(kv.clone(), AtomicUsize::new(0)));
    let service = service_on(counting.clone(), kv.engine().clone(), V1);
    let client = Client {
        store: Fixture { api: V1, kv, service },
        batched: false,
    };
    client.must_put(&[("a", "old")], 10, 11).await;
    client.must_put(&[("a", "new")], 20, 21).await;
    client.must_prewrite(client.puts(&[("locked", "v")], 30)).await;
    client.store.put("a", "raw").await;
    (client.store, counting)
}

fn get(name: &str, version: u64, context: Context) -> Request {
    Request::Get(GetRequest {
        context: Some(context.into()),
        key: text(name),
        version,
        need_commit_ts: true,
    })
}

fn raw_get(name: &str) -> Request {
    Request::RawGet(RawGetRequest {
        context: Some(context(V1).into()),
        key: text(name),
        ..Default::default()
    })
}

/// Sends `gets` in one message, and checks that each has the response of a unary call. Returns the message's snapshots.
async fn snapshots_of(gets: Vec<Request>) -> usize {
    let (store, counting) = counted_store().await;
    counting.1.store(0, Ordering::SeqCst);
    let answers = batched(&store.service, vec![(0..).zip(gets.clone()).collect()]).await;
    let snapshots = counting.1.load(Ordering::SeqCst);
    assert_eq!(answers.len(), gets.len());
    for (id, answer) in answers {
        assert_eq!(answer, Some(store.unary(gets[id as usize].clone()).await), "get {id}");
    }
    snapshots
}

#[tokio::test]
async fn consecutive_gets_share_a_snapshot_and_keep_their_own_options() {
    let past_the_lock = Context {
        resolved_locks: vec![30],
        ..context(V1)
    };
    let gets = vec![
        get("a", 15, context(V1)),
        get("a", 25, context(V1)),
        get("locked", 40, past_the_lock),
        get("absent", u64::MAX, context(V1)),
        raw_get("a"),
        raw_get("absent"),
    ];
    assert_eq!(snapshots_of(gets).await, 2);
}

#[tokio::test]
async fn a_get_that_fails_runs_alone() {
    let elsewhere = Context {
        peer: Some(Peer {
            store_id: STORE + 1,
            ..Default::default()
        }),
        ..context(V1)
    };
    let gets = vec![
        get("a", 25, context(V1)),
        get("locked", 40, context(V1)),
        get("a", 15, context(V1)),
        get("a", 25, elsewhere),
    ];
    assert_eq!(snapshots_of(gets).await, 2, "one for the group, and one for the locked key");
}

#[tokio::test]
async fn each_get_of_a_group_reports_its_own_reads() {
    let (store, _) = counted_store().await;
    let gets = message(vec![(1, get("a", 25, context(V1))), (2, get("absent", 25, context(V1)))]);
    let mut stream = batch_stream(store.service.handlers.clone(), futures::stream::iter([Ok(gets)]));
    let message = stream.next().await.unwrap().unwrap();
    let keys = message.responses.into_iter().map(|response| match response.cmd {
        Some(Answer::Get(get)) => get.exec_details_v2.unwrap().ru_v2.unwrap().storage_processed_keys_get,
        other => panic!("{other:?}"),
    });
    assert_eq!(Vec::from_iter(keys), [1, 0]);
}

#[tokio::test]
async fn a_group_does_not_bypass_admission() {
    let kv = Arc::new(MemKv::whole());
    let identity = Identity {
        cluster: ClusterId(CLUSTER),
        store: StoreId(STORE),
    };
    let txn = transactions(kv.clone(), kv.engine().clone(), V1);
    let service = TikvService::with_admission(kv, txn, identity, V1, Admission::new(0, Duration::from_millis(1)));
    let answers = batched(&service, vec![vec![(1, raw_get("a"))]]).await;
    let [(1, Some(Answer::RawGet(answer)))] = &answers[..] else {
        panic!("{answers:?}")
    };
    assert!(
        answer
            .region_error
            .as_ref()
            .is_some_and(|error| error.server_is_busy.is_some())
    );
}
