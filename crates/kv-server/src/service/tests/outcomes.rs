//! A write that may have taken effect is never answered with an error that clients read as "not written".

use engine::Cf;
use storage::call::OpKind;
use storage::error::UNDETERMINED;
use tonic::Code;

use super::*;

/// Applies each write, and then reports this error.
struct DoubtfulKv(MemKv, kv::Error);

impl Kv for DoubtfulKv {
    fn snapshot(&self, ctx: &kv::Context, now: MonoTime, reply: Reply<SnapshotRef>) {
        self.0.snapshot(ctx, now, reply);
    }

    fn snapshot_at(&self, ctx: &kv::Context, index: u64, reply: Reply<SnapshotRef>) {
        self.0.snapshot_at(ctx, index, reply);
    }

    fn write(&self, ctx: &kv::Context, changes: Vec<Modify>, deadline: MonoTime, reply: Reply<()>) {
        let error = self.1.clone();
        self.0.write(ctx, changes, deadline, Box::new(move |_| reply(Err(error))));
    }
}

fn region() -> Option<Box<Context>> {
    Some(context(V1).into())
}

fn mutation(op: Op, name: &str) -> Vec<Mutation> {
    vec![Mutation {
        op: op.into(),
        key: text(name),
        ..Default::default()
    }]
}

fn prewrite(name: &str, try_one_pc: bool) -> Request {
    Request::Prewrite(PrewriteRequest {
        context: region(),
        mutations: mutation(Op::Put, name),
        primary_lock: text(name),
        start_version: 10,
        lock_ttl: 3000,
        try_one_pc,
        ..Default::default()
    })
}

fn commit(name: &str) -> Request {
    Request::Commit(CommitRequest {
        context: region(),
        keys: vec![text(name)],
        start_version: 10,
        commit_version: 20,
        ..Default::default()
    })
}

/// Returns requests that each write, if they run in this order.
fn writes() -> Vec<Request> {
    vec![
        Request::RawPut(RawPutRequest {
            context: region(),
            key: text("raw"),
            value: text("v"),
            ..Default::default()
        }),
        Request::RawDelete(RawDeleteRequest {
            context: region(),
            key: text("raw"),
            ..Default::default()
        }),
        Request::RawDeleteRange(RawDeleteRangeRequest {
            context: region(),
            start_key: text("r"),
            end_key: text("s"),
            ..Default::default()
        }),
        prewrite("one-phase", true),
        prewrite("two-phase", false),
        commit("two-phase"),
        Request::BatchRollback(BatchRollbackRequest {
            context: region(),
            keys: vec![text("rolled-back")],
            start_version: 10,
            ..Default::default()
        }),
    ]
}

#[tokio::test]
async fn unknown_outcome_fails_a_unary_call() {
    for error in [kv::Error::Deadline, kv::Error::Shutdown] {
        let service = service(Arc::new(DoubtfulKv(MemKv::whole(), error)), V1);
        for request in writes() {
            let status = unary(&service, request).await.expect_err("the outcome is unknown");
            assert_eq!((status.code(), status.message()), (Code::Unavailable, UNDETERMINED));
        }
    }
}

#[tokio::test]
async fn unknown_outcome_fails_only_its_command_of_a_batch() {
    let service = service(Arc::new(DoubtfulKv(MemKv::whole(), kv::Error::Deadline)), V1);
    for request in writes() {
        let get = Request::RawGet(RawGetRequest {
            context: region(),
            key: text("other"),
            ..Default::default()
        });
        let mut answers = batched(&service, vec![vec![(1, request)], vec![(2, get)]]).await;
        answers.sort_by_key(|(id, _)| *id);
        assert!(matches!(answers[..], [(1, None), (2, Some(_))]), "{answers:?}");
    }
}

#[tokio::test]
async fn lock_request_with_an_unknown_outcome_frees_its_place_in_the_stream() {
    let service = service(SlowKv::new(false), V1);
    // This disables locks in memory for a while, so the request has to write.
    let deadline = MonoTime::now() + Duration::from_secs(60);
    let whole = memory::region(1, b"", b"");
    service.handlers.txn.persist_locks(&whole, deadline).await;
    let lock = Request::PessimisticLock(PessimisticLockRequest {
        context: Some(Box::new(Context {
            max_execution_duration_ms: 100,
            ..context(V1)
        })),
        mutations: mutation(Op::PessimisticLock, "k"),
        primary_lock: text("k"),
        start_version: 10,
        for_update_ts: 10,
        lock_ttl: 3000,
        ..Default::default()
    });
    let commands = futures::stream::iter([Ok(encoded(message(vec![(1, lock)])))]);
    let mut stream = BatchCommands::new(service.handlers.clone(), commands);
    stream.next().await.expect("a message").expect("the stream continues");
    assert_eq!(stream.waiting, [0; 3]);
}

#[test]
fn unknown_outcome_fails_an_ingestion() {
    let code = |act, source| import::status_of(&storage::import::Error::Region { act, source }).map(|status| status.code());
    assert_eq!(code(OpKind::Write, kv::Error::Deadline), Some(Code::Unavailable));
    assert_eq!(code(OpKind::Write, kv::Error::StaleCommand), None);
    assert_eq!(code(OpKind::Read, kv::Error::Deadline), None);
}

/// An earlier attempt may have committed, and clients take a key error as proof that none has.
#[tokio::test]
async fn commit_that_cannot_read_its_lock_gets_a_region_error() {
    let store = Fixture::new(V1);
    let ctx = envelope::Envelope::of(Some(&context(V1))).ctx;
    let garbage = Modify::Put {
        cf: Cf::Lock,
        key: base::codec::encode_bytes(b"k").into(),
        value: text("?"),
    };
    let deadline = MonoTime::now() + Duration::from_secs(60);
    let written = |result: Result<(), kv::Error>| result.expect("the region accepts the write");
    store.kv.write(&ctx, vec![garbage], deadline, Box::new(written));
    let answer = store.batched(commit("k")).await;
    assert!(
        matches!(&answer, Answer::Commit(answer) if answer.region_error.is_some() && answer.error.is_none()),
        "{answer:?}"
    );
}
