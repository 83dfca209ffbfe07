//! The requests of single calls, and what the store's timestamps must not change about their results.

use std::collections::BTreeMap;

use client::{ClientOptions, Database, LeaseOptions, Mutation, RequestOutcome};
use test_cluster::{Cluster, TIMEOUT};

pub async fn open(cluster: &Cluster) -> Database {
    let options = ClientOptions {
        deadline: TIMEOUT,
        ..Default::default()
    };
    client::open_with(&cluster.endpoints().join(","), options).await.unwrap()
}

/// Returns the requests that `call` sends to stores, and those for timestamps.
async fn requests_of<T>(db: &Database, call: impl Future<Output = Result<T, client::Error>>) -> Vec<String> {
    let counts = || {
        let commands = db.metrics().commands.into_iter().filter(|of| of.command != "pd");
        BTreeMap::from_iter(commands.map(|of| (of.command, of.count(RequestOutcome::Ok))))
    };
    let before = counts();
    call.await.unwrap();
    db.txn_client().settled().await;
    let added = |(command, count): (&str, u64)| vec![command.to_owned(); (count - before.get(command).unwrap_or(&0)) as usize];
    counts().into_iter().flat_map(added).collect()
}

#[tokio::test]
async fn a_call_takes_one_request_and_sees_what_others_have_committed() {
    let cluster = Cluster::one(&[]);
    let (db, other) = (open(&cluster).await, open(&cluster).await);
    db.put("first", "").await.unwrap();
    assert_eq!(requests_of(&db, db.put("a", "1")).await, ["kv_apply"]);
    assert_eq!(requests_of(&db, db.get("a")).await, ["kv_get"]);
    assert_eq!(requests_of(&db, db.get_many(["a", "b"])).await, ["kv_batch_get"]);
    assert_eq!(requests_of(&db, db.delete("a")).await, ["kv_apply"]);
    let update = db.run(async |txn| {
        txn.get("a").await?;
        txn.put("a", "2").await
    });
    assert_eq!(requests_of(&db, update).await, ["kv_get", "kv_prewrite"]);
    let lock = db.lock("lock", LeaseOptions::new(10 * TIMEOUT)).await.unwrap();
    assert_eq!(requests_of(&db, lock.release()).await, ["kv_apply"]);

    // The spare timestamp of `db` is older than all these records. After many, the store does not search back to it.
    let add = async |db: &Database| {
        db.apply([], [Mutation::add("n", 1)])
            .await
            .map(|committed| committed.counters[0])
    };
    for (others, requests) in [(10, &["kv_apply"][..]), (400, &["kv_apply", "kv_apply"])] {
        let before = add(&db).await.unwrap();
        futures::future::try_join_all((0..others).map(|_| add(&other))).await.unwrap();
        assert_eq!(db.get("n").await.unwrap().unwrap(), (before + others).to_string());
        assert_eq!(requests_of(&db, add(&db)).await, requests);
        assert_eq!(other.get("n").await.unwrap().unwrap(), (before + others + 1).to_string());
    }
}
