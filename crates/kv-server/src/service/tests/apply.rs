//! Atomic batches on the wire.

use std::pin::pin;
use std::time::Duration;

use net::limits::{RESPONSE_BUDGET_BYTES, SMALL_RESPONSE_BYTES, Share};
use proto::kvrpcpb::apply_mutation::Kind::{Add, Delete, Max, Min, Put};

use super::txn::{Client, clients};
use super::*;

/// The number is the operand, and its digits are the value.
fn batch_of(client: &Client, start_ts: u64, mutations: &[(apply_mutation::Kind, &str, i64)]) -> ApplyRequest {
    let mutation = |&(kind, name, operand): &(apply_mutation::Kind, &str, i64)| ApplyMutation {
        kind: kind.into(),
        key: client.key(name),
        value: operand.to_string().into(),
        operand,
        ..Default::default()
    };
    ApplyRequest {
        start_ts,
        mutations: mutations.iter().map(mutation).collect(),
        ..Default::default()
    }
}

#[tokio::test]
async fn a_batch_returns_its_counters_or_the_failed_check() {
    for client in clients() {
        client.must_put(&[("low", "5"), ("high", "5"), ("old", "")], 5, 6).await;
        let mutations = [
            (Put, "p", 1),
            (Add, "n", -2),
            (Min, "low", 3),
            (Max, "high", 3),
            (Delete, "old", 0),
        ];
        let request = batch_of(&client, 10, &mutations);
        let first = client.apply(request.clone()).await;
        assert_eq!(first.counters, [-2, 3, 5], "{first:?}");
        assert_eq!(client.apply(request).await, first);
        assert_eq!(client.must_get("p", first.commit_ts - 1).await, None);
        assert_eq!(client.must_get("p", first.commit_ts).await.as_deref(), Some("1"));
        assert_eq!(client.must_get("old", first.commit_ts).await, None);

        let mut request = batch_of(&client, 11, &[(Add, "n", 1)]);
        request.checks.push(ApplyCheck {
            kind: apply_check::Kind::CommitTs.into(),
            key: client.key("low"),
            commit_ts: 6,
            ..Default::default()
        });
        let failure = client.apply(request).await.failure.expect("the check fails");
        assert_eq!((failure.reason(), failure.index), (apply_failure::Reason::Check, 0));
        let current = failure.current.expect("the key exists");
        assert_eq!((current.value, current.commit_ts), (text("3"), first.commit_ts));
    }
}

#[tokio::test]
async fn a_failed_check_waits_for_the_memory_to_return_a_large_value() {
    // All stores of a process share the budget that this exhausts.
    if testkit::passed_alone() {
        return;
    }
    let (client, large) = (clients().remove(0), "x".repeat(2 * SMALL_RESPONSE_BYTES));
    client.must_put(&[("large", large.as_str())], 5, 6).await;
    let mut request = batch_of(&client, 10, &[(Add, "n", 1)]);
    request.checks.push(ApplyCheck {
        kind: apply_check::Kind::Absent.into(),
        key: client.key("large"),
        ..Default::default()
    });
    let unsent = Share::of(RESPONSE_BUDGET_BYTES + 1);
    let mut failing = pin!(client.apply(request));
    assert!(tokio::time::timeout(Duration::from_millis(200), &mut failing).await.is_err());
    drop(unsent);
    let failure = failing.await.failure.expect("the check fails");
    assert!(failure.current.expect("the key exists").value == large);
    assert_eq!(client.apply(batch_of(&client, 11, &[(Add, "n", 1)])).await.counters, [1]);
}

#[tokio::test]
async fn concurrent_adds_each_get_their_own_count_and_timestamp() {
    for client in clients() {
        let adds = (10..42).map(|start_ts| client.apply(batch_of(&client, start_ts, &[(Add, "n", 1)])));
        let responses = futures::future::join_all(adds).await.into_iter();
        let mut results: Vec<_> = responses.map(|response| (response.commit_ts, response.counters[0])).collect();
        results.sort_unstable();
        results.dedup_by_key(|(commit_ts, _)| *commit_ts);
        assert!(results.iter().map(|(_, counter)| *counter).eq(1..=32), "{results:?}");
    }
}

#[tokio::test]
async fn invalid_batches_are_rejected() {
    let abort = async |client: &Client, request: ApplyRequest| client.apply(request).await.error.expect("it is rejected").abort;
    for client in clients() {
        let (mut unknown, mut expiring) = (
            batch_of(&client, 10, &[(Put, "n", 1)]),
            batch_of(&client, 10, &[(Delete, "n", 1)]),
        );
        (unknown.mutations[0].kind, expiring.mutations[0].ttl_ms) = (99, 1000);
        let cases = [
            (batch_of(&client, 10, &[]), "at least one mutation"),
            (batch_of(&client, 10, &[(Add, "n", 1), (Put, "n", 1)]), "two mutations"),
            (batch_of(&client, 0, &[(Add, "n", 1)]), "placement driver"),
            (unknown, "unknown kind"),
            (expiring, "cannot have a TTL"),
        ];
        for (request, expected) in cases {
            let message = abort(&client, request).await;
            assert!(message.contains(expected), "{message}");
        }
    }
}
