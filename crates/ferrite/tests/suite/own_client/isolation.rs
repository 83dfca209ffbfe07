//! What a commit depends on: expiries, guards and serializable reads. The simulator covers them under faults.

use std::collections::BTreeMap;
use std::time::Duration;

use client::{
    Applied, Check, ClientOptions, Error, ErrorCode, Hint, Isolation, Mutation, RequestOutcome, RunOptions, RunStep, ScanOptions,
    Transaction, TxnClient, TxnOptions,
};
use futures::TryStreamExt;
use test_cluster::{Cluster, TIMEOUT};

#[tokio::test]
async fn a_commit_fails_if_what_it_depends_on_has_changed() {
    let cluster = Cluster::one(&[]);
    let options = ClientOptions {
        deadline: TIMEOUT,
        ..Default::default()
    };
    let client = TxnClient::connect(&cluster.endpoints(), options).await.unwrap();
    // Guards and expiries must hold without the validation of reads.
    let client = &client.with_isolation(Isolation::Snapshot);
    assert_eq!(client.get_entry("a").await.unwrap(), None);
    check_round_trips(client).await;
    let without_timers = async || {
        for options in [TxnOptions::default(), TxnOptions::pessimistic()] {
            check_serializable_reads(client, &options).await;
            check_guards(client, &options).await;
            check_renewals(client, &options).await;
        }
    };
    // In one region the store validates, and across regions the client does.
    without_timers().await;
    client.pd().split_regions(vec![client.border("m")]).await.unwrap();
    tokio::join!(without_timers(), check_expiries(client), check_automatic_locks(client));
    check_restore(&cluster, client).await;
}

/// The store takes both timestamps.
async fn check_round_trips(client: &TxnClient) {
    let client = client.with_isolation(Isolation::Serializable);
    let requests = || {
        let commands = client.metrics().commands.into_iter().filter(|of| of.command != "pd");
        BTreeMap::from_iter(commands.map(|of| (of.command, of.count(RequestOutcome::Ok))))
    };
    let before = requests();
    // On a slow machine, the default bound of the commit timestamp would select 2PC.
    let mut txn = client.begin(TxnOptions {
        commit_ts_max: Some(base::Ts::MAX),
        ..TxnOptions::default()
    });
    txn.get("a").await.unwrap();
    txn.put("b", "1").await.unwrap();
    txn.commit().await.unwrap();
    client.settled().await;
    let added = requests()
        .into_iter()
        .map(|(command, count)| (command, count - before.get(command).unwrap_or(&0)));
    assert_eq!(
        Vec::from_iter(added.filter(|(_, count)| *count > 0)),
        [("kv_get", 1), ("kv_prewrite", 1)]
    );
}

/// The restored version is older than the transactions' snapshots.
async fn check_restore(cluster: &Cluster, client: &TxnClient) {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup").display().to_string();
    must_apply(client, [Mutation::put("price", "100")]).await;
    assert!(
        cluster
            .ctl(&["backup", "create", "--to", &backup, "--prefix", "price"])
            .status
            .success()
    );
    must_apply(client, [Mutation::put("price", "1")]).await;
    let mut open = Vec::new();
    for (is_scan, written) in [(false, "price"), (false, "receipt"), (false, "bill"), (true, "invoice")] {
        let mut txn = client.with_isolation(Isolation::Serializable).begin(TxnOptions::default());
        if is_scan {
            txn.scan("price".."pricf", ScanOptions::default()).try_next().await.unwrap();
        } else {
            txn.get("price").await.unwrap();
        }
        txn.put(written, "1").await.unwrap();
        open.push((txn, written));
    }
    assert!(
        cluster
            .ctl(&["restore", "--from", &backup, "--prefix", "price", "--yes"])
            .status
            .success()
    );
    for (txn, written) in open {
        let error = txn.commit().await.expect_err(written);
        assert_eq!(
            (error.last_code(), error.hint()),
            (Some(ErrorCode::BrokenHistory), Hint::RetryTransaction),
            "{error:?}"
        );
    }
}

async fn check_renewals(client: &TxnClient, options: &TxnOptions) {
    let hold = |record| {
        must_apply(
            client,
            [Mutation::put("leader", record).with_ttl(Duration::from_millis(3_600_000))],
        )
    };
    for (record, conflicts) in [("lease:1:ada", false), ("lease:2:ada", true)] {
        hold("lease:1:ada").await;
        let mut txn = client.with_isolation(Isolation::Serializable).begin(options.clone());
        txn.get("leader").await.unwrap();
        txn.scan("lead".."leaf", ScanOptions::default()).try_next().await.unwrap();
        hold(record).await;
        txn.put("result", record).await.unwrap();
        assert_eq!(has_conflict(txn).await, conflicts, "{record}, {options:?}");
    }
    must_apply(client, [Mutation::delete("leader")]).await;
}

async fn must_apply(client: &TxnClient, mutations: impl Into<Vec<Mutation>>) {
    let applied = client.try_apply(vec![], mutations.into()).await.unwrap();
    assert!(matches!(applied, Applied::Committed { .. }), "{applied:?}");
}

async fn has_conflict(txn: Transaction) -> bool {
    match txn.commit().await {
        Ok(_) => false,
        Err(Error::WriteConflict { .. }) => true,
        Err(error) => panic!("{error:?}"),
    }
}

async fn check_serializable_reads(client: &TxnClient, options: &TxnOptions) {
    let put = |key| Mutation::put(key, "new");
    // The keys that exist are `l2` and, with a large value, `n2`.
    for (read, change, conflicts) in [
        ("l2", put("l2"), true),
        ("l2", Mutation::delete("l2"), true),
        ("l1", put("l1"), true),
        ("n2", put("n2"), true),
        ("n2", put("n3"), false),
        ("all", put("n3"), true),
        ("all", Mutation::delete("n2"), true),
        ("first", put("l1"), true),
        ("first", put("n2"), false),
        ("delete", put("n3"), true),
        ("delete", put("p"), false),
    ] {
        let existing = [Mutation::put("l2", "old"), Mutation::put("n2", vec![0; 20_000])];
        must_apply(client, [existing, ["l1", "n3"].map(Mutation::delete)].concat()).await;
        let mut txn = client.with_isolation(Isolation::Serializable).begin(options.clone());
        let (savepoint, mut scan) = (txn.savepoint(), txn.scan("l".."o", ScanOptions::default()));
        match read {
            "all" => assert_eq!(scan.try_collect::<Vec<_>>().await.unwrap().len(), 2),
            "first" => assert_eq!(scan.try_next().await.unwrap().unwrap().0, "l2"),
            "delete" => assert_eq!(txn.delete_range("l".."o").await.unwrap(), 2),
            key => assert_eq!(txn.exists(key).await.unwrap(), key != "l1"),
        }
        txn.rollback_to(&savepoint);
        must_apply(client, [change.clone()]).await;
        txn.put("result", read).await.unwrap();
        assert_eq!(has_conflict(txn).await, conflicts, "{read}, {change:?}, {options:?}");
        client.settled().await;
    }
}

async fn check_guards(client: &TxnClient, options: &TxnOptions) {
    for (holder, writes) in [("ada", true), ("bob", true), ("ada", false), ("bob", false)] {
        must_apply(client, [Mutation::put("holder", "ada"), Mutation::delete("report")]).await;
        let mut txn = client.begin(options.clone());
        txn.guard(Check::value("holder", txn.get("holder").await.unwrap().unwrap()));
        if writes {
            txn.put("report", "done").await.unwrap();
        }
        must_apply(client, [Mutation::put("holder", holder)]).await;
        let failure = txn.commit().await.err().map(|error| error.last_code());
        assert_eq!(failure, (holder == "bob").then_some(Some(ErrorCode::GuardFailed)));
        assert_eq!(client.get_entry("report").await.unwrap().is_some(), writes && holder == "ada");
    }
}

/// Repeats with a longer TTL if the machine is so slow that the values expire before they are used.
async fn check_expiries(client: &TxnClient) {
    let protocols = [TxnOptions::default(), TxnOptions::two_phase(), TxnOptions::pessimistic()];
    let uses = [
        "get",
        "scan",
        "lock",
        "for update",
        "keep",
        "two regions",
        "blind",
        "delete range",
    ];
    let cases = Vec::from_iter(protocols.iter().flat_map(|options| uses.map(|usage| (options, usage))));
    for ttl_ms in [1_000, 4_000, 30_000] {
        let keys = Vec::from_iter((0..cases.len()).map(|number| format!("e/{ttl_ms}/{number:02}")));
        must_apply(
            client,
            Vec::from_iter(
                keys.iter()
                    .map(|key| Mutation::put(key.clone(), "old").with_ttl(Duration::from_millis(ttl_ms))),
            ),
        )
        .await;
        let mut open = Vec::new();
        for (key, (options, usage)) in keys.iter().zip(&cases) {
            let mut txn = client.begin((*options).clone());
            use_key(&mut txn, key, usage).await.unwrap();
            open.push(txn);
        }
        let Some(exact) = client.get_entry(keys[0].clone()).await.unwrap() else {
            continue;
        };
        assert_eq!(exact.expires_at_ms(), Some(exact.commit_ts.physical_ms() + ttl_ms));
        while client.get_entry(keys[0].clone()).await.unwrap().is_some() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        for (txn, case) in open.into_iter().zip(&cases) {
            let is_exempt = matches!(case.1, "blind" | "delete range");
            match txn.commit().await {
                Ok(_) => assert!(is_exempt, "{case:?}"),
                // The sweep's delete conflicts with every write.
                Err(Error::WriteConflict { conflict_ts, .. }) => assert!(!is_exempt || conflict_ts.is_some(), "{case:?}"),
                Err(error) => panic!("{case:?}: {error:?}"),
            }
        }
        return;
    }
    panic!("the values always expired too early");
}

async fn use_key(txn: &mut Transaction, key: &str, usage: &str) -> Result<(), Error> {
    let (range, key) = (client::KeyRange::prefix(key.to_owned()), key.to_owned());
    match usage {
        "get" => _ = txn.get(key.clone()).await?,
        "scan" => _ = txn.scan(range, ScanOptions::default()).try_next().await?,
        "lock" => return txn.lock_keys([key]).await,
        "for update" => _ = txn.get_for_update(key.clone()).await?,
        "keep" => return txn.put_with_ttl(key, "new", client::Expiry::Keep).await,
        "two regions" => {
            txn.batch_get([key.clone()]).await?;
            txn.put(format!("z{key}"), "new").await?;
        }
        "delete range" => return txn.delete_range(range).await.map(drop),
        _ => _ = txn.start_ts().await?,
    }
    txn.put(key, "new").await
}

/// After a conflict, `run` locks its whole write set. Those locks end with its deadline, although the function hangs.
async fn check_automatic_locks(client: &TxnClient) {
    let keys = Vec::from_iter((0..300).map(|number| format!("w/{number:03}")));
    for seconds in [2, 6, 20] {
        let mut run = client.start_run(RunOptions {
            deadline: Duration::from_secs(seconds),
            lock_after: 1,
            ..RunOptions::default()
        });
        let mut txn = client.begin(TxnOptions::default());
        txn.start_ts().await.unwrap();
        txn.batch_put(keys.iter().map(|key| (key.clone(), "mine"))).await.unwrap();
        must_apply(client, [Mutation::put("w/000", "theirs")]).await;
        let (Ok(RunStep::Retry), Ok(hung)) = (run.commit(txn).await, run.begin().await) else {
            continue;
        };
        must_apply(&client.with_deadline(2 * TIMEOUT), [Mutation::put("w/299", "theirs")]).await;
        let waited_ms = client.timestamp().await.unwrap().physical_ms() - hung.start_ts().await.unwrap().physical_ms();
        return assert!(waited_ms >= 3_000, "the last key was not locked");
    }
    panic!("the run never reached its second attempt");
}
