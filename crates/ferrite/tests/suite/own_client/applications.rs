//! `run`, `apply`, TTLs and entries on a real server. The simulator covers them under faults.

use std::time::Duration;

use client::{Applied, Check, ClientOptions, Entry, Error, ErrorCode, Mutation, ScanOptions, TxnClient};
use futures::TryStreamExt;
use futures::future::join_all;
use test_cluster::{Cluster, TIMEOUT};

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn batches_mean_the_same_in_one_region_and_in_two() {
    let cluster = Cluster::one(&[]);
    let options = ClientOptions {
        deadline: TIMEOUT,
        ..Default::default()
    };
    let client = &TxnClient::connect(&cluster.endpoints(), options).await.unwrap();
    assert_eq!(client.get_entry("a").await.unwrap(), None);
    client.pd().split_regions(vec![client.border("m")]).await.unwrap();
    for (name, counter) in [("a-name", "a-count"), ("b-name", "z-count")] {
        let entry = check_conditions(client, name, counter).await;
        check_counter_errors(client, &entry, counter).await;
        check_contended_counter(client, name, counter).await;
        check_bounds_and_kept_ttl(client, &entry, counter).await;
    }
    check_hot_counter(&cluster, client).await;
    check_expiry(client).await;
}

/// Leaves the counter at one, and returns the entry of `name`.
async fn check_conditions(client: &TxnClient, name: &'static str, counter: &'static str) -> Entry {
    let register = || {
        let mutations = vec![Mutation::put(name, "ada").with_ttl(HOUR), Mutation::add(counter, 1)];
        client.try_apply(vec![Check::absent(counter), Check::absent(name)], mutations)
    };
    let applied = register().await.unwrap();
    let entry = client.get_entry(name).await.unwrap().expect("it was put");
    let (commit_ts, counters) = (entry.commit_ts, vec![1]);
    assert_eq!(applied, Applied::Committed { commit_ts, counters });
    assert!(entry.expires_at_ms() > Some(commit_ts.physical_ms() + 3_000_000), "{entry:?}");
    let current = client.get_entry(counter).await.unwrap();
    assert_eq!(register().await.unwrap(), Applied::CheckFailed { index: 0, current });
    entry
}

async fn check_counter_errors(client: &TxnClient, name: &Entry, counter: &'static str) {
    let cases = [
        (
            [Mutation::delete(counter), Mutation::min(name.key.clone(), 1)],
            ErrorCode::NotNumeric,
        ),
        (
            [Mutation::delete(name.key.clone()), Mutation::add(counter, i64::MAX)],
            ErrorCode::Overflow,
        ),
    ];
    for (mutations, kind) in cases {
        let unchanged = Check::commit_ts(name.key.clone(), name.commit_ts);
        let error = client.try_apply(vec![unchanged], mutations.into()).await.unwrap_err();
        assert_eq!(error.last_code(), Some(kind), "{error}");
    }
}

/// Batches and transactions increment the same counter.
async fn check_contended_counter(client: &TxnClient, name: &'static str, counter: &'static str) {
    let increment = |number: usize| async move {
        if number.is_multiple_of(2) {
            let applied = client
                .try_apply(vec![Check::exists(name)], vec![Mutation::add(counter, 1)])
                .await;
            return assert!(matches!(applied, Ok(Applied::Committed { .. })), "{applied:?}");
        }
        let run = client.run(async |txn| {
            let count = base::apply::decode_counter(&txn.get(counter).await?.unwrap()).unwrap();
            txn.put(counter, (count + 1).to_string()).await
        });
        run.await.unwrap();
    };
    join_all((0..16).map(increment)).await;
    assert_eq!(client.get_entry(counter).await.unwrap().unwrap().value, "17");
}

/// The counter is at 17.
async fn check_bounds_and_kept_ttl(client: &TxnClient, name: &Entry, counter: &'static str) {
    for is_enough in [true, false] {
        let checks = vec![Check::exists(name.key.clone()), Check::at_least(counter, 10)];
        let mutations = vec![
            Mutation::put(name.key.clone(), "paid").keep_ttl(),
            Mutation::add(counter, -10),
        ];
        match client.try_apply(checks, mutations).await.unwrap() {
            Applied::Committed { counters, .. } => assert_eq!((is_enough, counters), (true, vec![7])),
            Applied::CheckFailed { index, .. } => assert_eq!((is_enough, index), (false, 1)),
        }
    }
    let paid = client.get_entry(name.key.clone()).await.unwrap().unwrap();
    assert_eq!((paid.value, paid.expires_at), ("paid".into(), name.expires_at));
}

/// The store evaluates the first counter of a batch across regions.
async fn check_hot_counter(cluster: &Cluster, client: &TxnClient) {
    let evaluated = || cluster.nodes[0].metric("ferrite_txn_group_batches_sum");
    let sign_up = async |number: i64| {
        let own = format!("c-{number}");
        let mutations = vec![
            Mutation::add("users", 1),
            Mutation::add(own.clone(), number),
            Mutation::max("record", 0),
        ];
        let applied = client.try_apply(vec![Check::absent(own)], mutations).await.unwrap();
        let Applied::Committed { counters, .. } = applied else {
            panic!("{applied:?}")
        };
        assert_eq!(counters[1..], [number, 0]);
        counters[0]
    };
    let before = evaluated();
    let mut users = join_all((0..20).map(sign_up)).await;
    users.sort_unstable();
    assert_eq!(users, Vec::from_iter(1..=20));
    assert!(evaluated() >= before + 20.0);
}

async fn check_expiry(client: &TxnClient) {
    let run = client.run(async |txn| {
        txn.put_with_ttl("t-past", "v", std::time::UNIX_EPOCH + Duration::from_secs(1))
            .await?;
        txn.put_with_ttl("t-hour", "v", HOUR).await?;
        txn.put_with_ttl("t-kept", "v", HOUR).await?;
        txn.put("t-kept", "v").await?;
        Ok::<_, Error>(())
    });
    run.await.unwrap();
    let snapshot = client.snapshot(client.timestamp().await.unwrap());
    let scan = snapshot.scan_entries("t".."u", ScanOptions::default());
    let entries: Vec<Entry> = scan.try_collect().await.unwrap();
    let expiring: Vec<bool> = entries.iter().map(|entry| entry.expires_at.is_some()).collect();
    assert_eq!(expiring, [true, false], "{entries:?}");
    assert_eq!(
        snapshot.batch_get_entries(["t-hour", "t-kept", "t-past"]).await.unwrap(),
        entries
    );
}
