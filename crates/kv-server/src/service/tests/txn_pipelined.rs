//! Pipelined transactions, which flush their writes before they commit, as the Go client does.

use super::txn::{Client, clients};
use super::*;

fn flush(client: &Client, generation: u64, mutations: &[(Op, &str, &str)]) -> FlushRequest {
    FlushRequest {
        mutations: mutations
            .iter()
            .map(|(op, name, value)| client.mutation(*op, name, value))
            .collect(),
        primary_key: client.key("a"),
        start_ts: 10,
        min_commit_ts: 11,
        generation,
        lock_ttl: 3000,
        ..Default::default()
    }
}

#[tokio::test]
async fn flushes_are_read_back_and_committed_by_their_primary() {
    for client in clients() {
        client.must_put(&[("b", "old"), ("c", "old")], 5, 6).await;
        let first = flush(&client, 1, &[(Op::Put, "a", "1"), (Op::Put, "b", "1")]);
        assert_eq!(client.flush(first).await, FlushResponse::default());
        let second = flush(&client, 2, &[(Op::Put, "a", "2"), (Op::Del, "b", ""), (Op::Lock, "c", "")]);
        assert_eq!(client.flush(second).await, FlushResponse::default());

        let request = BufferBatchGetRequest {
            keys: client.keys(&["a", "b", "c", "d"]),
            version: 10,
            ..Default::default()
        };
        let pairs = client.flushed(request).await.pairs;
        let pairs: Vec<_> = pairs.into_iter().map(|pair| (pair.key, pair.value)).collect();
        assert_eq!(pairs, [(client.key("a"), text("2")), (client.key("b"), text(""))]);

        client.must_commit(&["a"], 10, 20).await;
        let rest = ResolveLockRequest {
            start_version: 10,
            commit_version: 20,
            ..Default::default()
        };
        assert_eq!(client.resolve(rest).await, ResolveLockResponse::default());
        for (name, value) in [("a", Some("2")), ("b", None), ("c", Some("old"))] {
            assert_eq!(client.must_get(name, 30).await.as_deref(), value);
        }
    }
}

#[tokio::test]
async fn a_flush_reports_conflicting_locks_and_invalid_generations() {
    for client in clients() {
        client.must_prewrite(client.puts(&[("a", "other")], 5)).await;
        let errors = client.flush(flush(&client, 1, &[(Op::Put, "a", "1")])).await.errors;
        assert_eq!(errors[0].locked.as_ref().map(|lock| lock.lock_version), Some(5));
        let errors = client.flush(flush(&client, 0, &[(Op::Put, "b", "1")])).await.errors;
        assert!(errors[0].abort.contains("must start at 1"), "{errors:?}");
    }
}

#[tokio::test]
async fn a_broadcast_status_advances_the_resolved_ts_past_a_secondary_lock() {
    let client = clients().remove(0);
    assert_eq!(
        client.flush(flush(&client, 1, &[(Op::Put, "b", "1")])).await,
        FlushResponse::default()
    );
    let (service, context) = (&client.store.service, context(V1));
    for (min_commit_ts, commit_ts, expected) in [(0, 0, 10), (50, 0, 49), (50, 70, 69)] {
        let status = TxnStatus {
            start_ts: 10,
            min_commit_ts,
            commit_ts,
            ..Default::default()
        };
        let broadcast = BroadcastTxnStatusRequest {
            context: None,
            txn_status: vec![status],
        };
        service.broadcast_txn_status(tonic::Request::new(broadcast)).await.unwrap();
        let request = proto::ferrite_read::SafeTsRequest {
            cluster_id: context.cluster_id,
            region_id: context.region_id,
            epoch: context.region_epoch,
        };
        let response = service.safe_ts(tonic::Request::new(request)).await.unwrap();
        assert_eq!(response.into_inner().safe_ts, expected);
    }
}
