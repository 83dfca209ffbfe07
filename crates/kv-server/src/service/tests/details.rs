//! Execution details.

use engine::kv::WriteTimes;

use super::txn::Client;
use super::*;

const PAUSE: Duration = Duration::from_millis(20);

/// Removes the details from a response. Every response of every test passes here, and must have them if it has the field.
pub(super) fn without(mut answer: Answer) -> Answer {
    take(&mut answer);
    answer
}

fn take(answer: &mut Answer) -> Option<Box<ExecDetailsV2>> {
    macro_rules! field_of {
        ($($kind:ident),*) => {
            match answer {
                $(Answer::$kind(response) => &mut response.exec_details_v2,)*
                _ => return None,
            }
        };
    }
    let field = field_of!(
        Get,
        BatchGet,
        BufferBatchGet,
        ScanLock,
        Prewrite,
        Apply,
        Flush,
        Commit,
        BatchRollback,
        PessimisticLock,
        PessimisticRollback,
        TxnHeartBeat,
        CheckTxnStatus,
        CheckSecondaryLocks,
        ResolveLock
    );
    let details = field.take().expect("the response has execution details");
    let time = details.time_detail_v2.expect("the details have times");
    assert!(
        time.wait_wall_time_ns + time.process_wall_time_ns <= time.total_rpc_wall_time_ns,
        "{time:?}"
    );
    Some(details)
}

async fn details_of(service: &TikvService, request: Request) -> Box<ExecDetailsV2> {
    take(&mut unary_with_details(service, request).await.unwrap()).unwrap()
}

fn client() -> Client {
    Client {
        store: Fixture::new(V1),
        batched: false,
    }
}

fn with_context() -> Option<Box<Context>> {
    Some(context(V1).into())
}

#[tokio::test]
async fn reads_report_their_keys_and_bytes() {
    let client = client();
    client.must_put(&[("a", "1"), ("b", &"v".repeat(5000))], 10, 11).await;
    let (service, encoded_key) = (&client.store.service, 9);
    let read = |details: &ExecDetailsV2| {
        let scan = details.scan_detail_v2.unwrap();
        (scan.processed_versions, scan.processed_versions_size, scan.total_versions)
    };

    let get = |name| GetRequest {
        context: with_context(),
        ..client.get_of(name, 20)
    };
    let found = details_of(service, Request::Get(get("b"))).await;
    assert_eq!(read(&found), (1, encoded_key + 5000, 1));
    assert_eq!(
        (found.ru_v2.unwrap().storage_processed_keys_get, found.write_detail),
        (1, None)
    );
    assert_eq!(read(&*details_of(service, Request::Get(get("c"))).await), (0, 0, 0));

    let batch_get = BatchGetRequest {
        context: with_context(),
        keys: client.keys(&["a", "b", "c"]),
        version: 20,
        ..Default::default()
    };
    let both = details_of(service, Request::BatchGet(batch_get)).await;
    assert_eq!(read(&both), (2, 2 * encoded_key + 5001, 2));
    assert_eq!(both.ru_v2.unwrap().storage_processed_keys_batch_get, 2);

    let lock = PessimisticLockRequest {
        context: with_context(),
        return_values: true,
        ..client.locks_of("b", 20, 20)
    };
    assert_eq!(
        read(&*details_of(service, Request::PessimisticLock(lock)).await),
        (1, encoded_key + 5000, 1)
    );
}

#[tokio::test]
async fn a_wait_for_the_snapshot_is_not_process_time() {
    let kv = SlowKv::new(true);
    let service = service(kv.clone(), V1);
    let get = GetRequest {
        context: with_context(),
        ..client().get_of("a", u64::MAX)
    };
    let mut get = Box::pin(details_of(&service, Request::Get(get)));
    assert!(futures::poll!(&mut get).is_pending());
    tokio::time::sleep(PAUSE).await;
    kv.release();
    let details = get.await;
    let snapshot = details.scan_detail_v2.unwrap().get_snapshot_nanos;
    assert!(Duration::from_nanos(snapshot) >= PAUSE && details.time_detail_v2.unwrap().wait_wall_time_ns >= snapshot);
}

#[tokio::test]
async fn writes_report_their_latch_wait_and_raft_stages() {
    let kv = SlowKv::new(false);
    let service = service(kv.clone(), V1);
    let client = client();
    let prewrite = PrewriteRequest {
        context: with_context(),
        ..client.puts(&[("a", "1")], 10)
    };
    let commit = CommitRequest {
        context: with_context(),
        ..client.commit_of(&["a"], 10, 11)
    };
    let mut prewrite = Box::pin(details_of(&service, Request::Prewrite(prewrite)));
    let mut commit = Box::pin(details_of(&service, Request::Commit(commit)));
    assert!(futures::poll!(&mut prewrite).is_pending() && futures::poll!(&mut commit).is_pending());
    tokio::time::sleep(PAUSE).await;
    let proposed = MonoTime::now();
    let after = |nanos| proposed + Duration::from_nanos(nanos);
    let times = WriteTimes {
        proposed,
        synced: after(1),
        committed: after(2),
        apply_started: after(5),
        applied: after(9),
    };
    times.scope(|| kv.release());
    kv.release();

    let write = prewrite.await.write_detail.unwrap();
    assert!(Duration::from_nanos(write.store_batch_wait_nanos) >= PAUSE);
    let stages = [
        write.persist_log_nanos,
        write.commit_log_nanos,
        write.apply_batch_wait_nanos,
        write.apply_log_nanos,
    ];
    assert_eq!(stages, [1, 2, 3, 4]);
    assert!(Duration::from_nanos(commit.await.write_detail.unwrap().latch_wait_nanos) >= PAUSE);
}
