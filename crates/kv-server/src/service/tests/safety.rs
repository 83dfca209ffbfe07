//! Requests that must not hide or destroy other data, and behaviour that TiKV's clients rely on.

use super::txn::{Client, clients};
use super::*;

fn v1() -> Client {
    clients().swap_remove(0)
}

#[tokio::test]
async fn a_read_from_the_future_does_not_hide_later_commits() {
    let client = v1();
    let far = client.get(client.get_of("k", Ts::compose(1_800_000, 0).0)).await;
    assert!(far.error.unwrap().abort.contains("in the future"));
    let within_drift = Ts::compose(55_000, 0).0;
    assert_eq!(client.must_get("k", within_drift).await, None);
    let one_phase = PrewriteRequest {
        try_one_pc: true,
        ..client.puts(&[("k", "v")], 2000)
    };
    let commit_ts = Ts(client.must_prewrite(one_phase).await.one_pc_commit_ts);
    assert!(commit_ts.is_some() && commit_ts.physical_ms() <= 1, "{commit_ts}");
}

#[tokio::test]
async fn raw_and_transactional_data_are_separate_in_every_column_family() {
    let (client, long) = (v1(), "v".repeat(1000));
    let store = &client.store;
    client.must_put(&[("k", &long)], 10, 11).await;
    client.must_prewrite(client.puts(&[("l", "locked")], 12)).await;
    for cf in ["default", "lock", "write"] {
        let scan = RawScanRequest {
            context: store.context(),
            cf: cf.into(),
            limit: 10,
            ..Default::default()
        };
        assert_eq!(store.unary(Request::RawScan(scan)).await, Answer::RawScan(Default::default()));
        let delete = RawDeleteRangeRequest {
            context: store.context(),
            cf: cf.into(),
            start_key: text("a"),
            end_key: text("z"),
        };
        assert_eq!(
            store.unary(Request::RawDeleteRange(delete)).await,
            Answer::RawDeleteRange(Default::default())
        );
        let put = RawPutRequest {
            context: store.context(),
            cf: cf.into(),
            key: base::codec::encode_bytes(b"k").into(),
            value: text("not a lock"),
            ..Default::default()
        };
        assert_eq!(store.unary(Request::RawPut(put)).await, Answer::RawPut(Default::default()));
    }
    assert_eq!(client.must_get("k", 20).await, Some(long));
    client.must_commit(&["l"], 12, 21).await;

    store.put("r", "raw").await;
    client
        .delete_range(DeleteRangeRequest {
            start_key: text("a"),
            end_key: text("z"),
            ..Default::default()
        })
        .await;
    store.service.handlers.txn.destroy_range(b"a", b"z").await.unwrap();
    assert_eq!(client.must_get("k", 30).await, None);
    assert_eq!(store.get("r").await.as_deref(), Some("raw"));
}

#[tokio::test]
async fn destroy_range_requires_both_bounds() {
    let client = v1();
    client.must_put(&[("k", "v")], 10, 11).await;
    for (start, end) in [("", ""), ("a", ""), ("", "z")] {
        let destroyed = client
            .store
            .service
            .handlers
            .txn
            .destroy_range(start.as_bytes(), end.as_bytes())
            .await;
        assert!(destroyed.is_err(), "{start:?}..{end:?}");
    }
    assert_eq!(client.must_get("k", 20).await.as_deref(), Some("v"));
}

#[tokio::test]
async fn keys_that_skip_the_pessimistic_check_do_not_conflict() {
    for (try_one_pc, use_async_commit) in [(true, false), (false, true)] {
        let client = v1();
        assert_eq!(client.lock(client.locks_of("row", 10, 10)).await.errors, []);
        client.must_put(&[("index", "other")], 5000, 5001).await;
        let request = PrewriteRequest {
            try_one_pc,
            use_async_commit,
            for_update_ts: 10,
            pessimistic_actions: vec![1, 0],
            secondaries: client.keys(&["index"]),
            ..client.puts(&[("row", "1"), ("index", "1")], 10)
        };
        let response = client.must_prewrite(request).await;
        assert!(response.one_pc_commit_ts.max(response.min_commit_ts) > 5001, "{response:?}");
    }
}

#[tokio::test]
async fn a_batch_may_have_100_000_short_keys() {
    let client = v1();
    let context = Some(Box::new(Context {
        max_execution_duration_ms: 120_000,
        ..client.store.context_of(1)
    }));
    let keys: Vec<Bytes> = (0..100_000).map(|n| n.to_string().into()).collect();
    let pair = |key: &Bytes| KvPair {
        key: key.clone(),
        value: text("v"),
        ..Default::default()
    };
    let put = RawBatchPutRequest {
        context: context.clone(),
        pairs: keys.iter().map(pair).collect(),
        ..Default::default()
    };
    assert_eq!(
        client.store.batched(Request::RawBatchPut(put)).await,
        Answer::RawBatchPut(Default::default())
    );
    client.must_put(&[("99999", "v")], 10, 11).await;
    let found = client
        .batch_get(BatchGetRequest {
            context,
            keys,
            version: 20,
            ..Default::default()
        })
        .await;
    assert_eq!(found.pairs, [pair(&text("99999"))]);
}

#[tokio::test]
async fn health_feedback_is_served_in_a_batch() {
    let commands = message(vec![(1, Request::GetHealthFeedback(Default::default()))]);
    let mut stream = batch_stream(v1().store.service.handlers, futures::stream::iter([Ok(commands)]));
    let response = stream.next().await.unwrap().unwrap();
    assert_eq!(response.health_feedback.unwrap().store_id, STORE);
    assert!(matches!(response.responses[0].cmd, Some(Answer::GetHealthFeedback(_))));
}
