//! Runs the transaction tests with Ferrite's client, and with `ferrite ctl txn` on top of it.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use client::{Api, Error, Hint, Keyspace, LockWait, ScanOptions, TxnClient, TxnOptions};
use futures::TryStreamExt;

use super::{Setup, connect_ferrite, wait_until};

fn commit_modes() -> [TxnOptions; 4] {
    let causal = TxnOptions {
        causal: true,
        ..Default::default()
    };
    [
        TxnOptions::default(),
        TxnOptions::two_phase(),
        TxnOptions::pessimistic(),
        causal,
    ]
}

async fn must_write(client: &TxnClient, options: TxnOptions, pairs: &[(&'static str, &str)]) -> Ts {
    let mut txn = client.begin(options);
    let pairs = pairs
        .iter()
        .map(|(key, value)| (*key, Bytes::copy_from_slice(value.as_bytes())));
    txn.batch_put(pairs).await.expect("put");
    txn.commit().await.expect("commit").expect("something was written")
}

async fn get(client: &TxnClient, ts: Ts, key: &'static str) -> Option<Bytes> {
    client.snapshot(ts).get(key).await.expect("get")
}

async fn now(client: &TxnClient) -> Ts {
    client.pd().timestamp().await.expect("timestamp")
}

async fn commits(client: &TxnClient) {
    for (round, mode) in commit_modes().into_iter().enumerate() {
        let value = &*format!("v{round}");
        for pairs in [
            vec![("a", value), ("b", value)],
            vec![("a", value), ("h", value), ("z", value)],
        ] {
            let before = now(client).await;
            let commit_ts = must_write(client, mode.clone(), &pairs).await;
            for (key, _) in &pairs {
                assert_eq!(
                    get(client, commit_ts, key).await,
                    Some(Bytes::copy_from_slice(value.as_bytes()))
                );
                assert!(get(client, Ts::MAX, key).await.is_some());
            }
            assert_eq!(
                get(client, before, "a").await == Some(Bytes::copy_from_slice(value.as_bytes())),
                pairs.len() == 3
            );
        }
    }
}

/// Tests single-call writes. They are atomic, are ordered after earlier commits, and succeed despite concurrent writers.
async fn writes_in_one_call(client: &TxnClient) {
    let value = |text: &str| Some(Bytes::copy_from_slice(text.as_bytes()));
    for options in commit_modes() {
        let before = must_write(client, options.clone(), &[("one/a", "old"), ("one/z", "old")]).await;
        let changes = vec![("one/a".into(), None), ("one/z".into(), value("new"))];
        let written = client
            .write(changes, options.clone())
            .await
            .expect("writes")
            .expect("a commit");
        assert!(written > before);
        assert_eq!(
            (get(client, written, "one/a").await, get(client, written, "one/z").await),
            (None, value("new"))
        );
        assert_eq!(get(client, before, "one/a").await, value("old"));
        assert_eq!(client.write(Vec::new(), options.clone()).await.expect("nothing to do"), None);
        // Half of the writers use the reverse key order, so pessimistic ones can deadlock.
        let rivals = (0..16).map(|n| {
            let mut keys = ["one/cold", "one/hot"];
            keys.rotate_left(n % 2);
            let changes = keys.map(|key| (key.into(), value(&n.to_string())));
            client.write(changes.into(), options.clone())
        });
        futures::future::try_join_all(rivals)
            .await
            .expect("conflicts are tried again");
    }
}

/// Scans across both region boundaries, in both directions and over several pages.
async fn scans(client: &TxnClient) {
    let pairs: BTreeMap<Bytes, Bytes> = ["f", "g", "o", "p"]
        .into_iter()
        .flat_map(|first| (0..400).map(move |n| (format!("{first}scan{n:03}").into(), Bytes::from(vec![b'v'; 3000]))))
        .collect();
    let options = TxnOptions {
        deadline: Some(Duration::from_secs(30)),
        ..Default::default()
    };
    let mut txn = client.begin(options);
    txn.batch_put(pairs.clone()).await.expect("put");
    txn.commit().await.expect("commit of 4.8 MB");
    let snapshot = client.snapshot(now(client).await);
    let all: Vec<_> = snapshot
        .scan("fscan".."pscan999", ScanOptions::default())
        .try_collect()
        .await
        .expect("scan");
    assert!(
        all.iter().map(|(key, value)| (key, value)).eq(pairs.iter()),
        "{} pairs",
        all.len()
    );
    let reverse = ScanOptions {
        reverse: true,
        keys_only: true,
        ..Default::default()
    };
    let keys: Vec<_> = snapshot.scan("fscan".."pscan999", reverse).try_collect().await.expect("scan");
    assert!(keys.iter().map(|(key, _)| key).eq(pairs.keys().rev()));
    assert!(keys.iter().all(|(_, value)| value.is_empty()));
}

async fn conflicts(client: &TxnClient) {
    for mode in [TxnOptions::default(), TxnOptions::two_phase()] {
        let mut first = client.begin(mode.clone());
        assert!(first.start_ts().await.expect("begins") > Ts(0));
        first.put("conflict", "1").await.expect("put");
        first.put("qconflict", "1").await.expect("put");
        let commit_ts = must_write(client, mode, &[("conflict", "2"), ("qconflict", "2")]).await;
        let lost = first.commit().await.expect_err("another transaction committed first");
        assert!(
            matches!(lost, Error::WriteConflict { conflict_commit_ts, .. } if conflict_commit_ts == commit_ts),
            "{lost:?}"
        );
        assert_eq!(get(client, Ts::MAX, "conflict").await, Some("2".into()));
    }
    let mut txn = client.begin(TxnOptions::default());
    txn.insert("conflict", "3").await.expect("insert");
    let error = txn.commit().await.expect_err("is there");
    assert!(
        matches!(&error, Error::AlreadyExists { key } if key == "conflict"),
        "{error:?}"
    );
    let mut txn = client.begin(TxnOptions::pessimistic());
    let error = txn.insert("conflict", "3").await.expect_err("is there");
    assert!(matches!(error, Error::AlreadyExists { .. }), "{error:?}");
}

async fn pessimistic_locks(client: &TxnClient) {
    let mut holder = client.begin(TxnOptions::pessimistic());
    holder.put("held", "1").await.expect("put");
    let held_since = holder.start_ts().await.expect("has begun");
    let impatient = TxnOptions {
        lock_wait: LockWait::No,
        ..TxnOptions::pessimistic()
    };
    let error = client.begin(impatient).put("held", "2").await.expect_err("is locked");
    assert!(
        matches!(error, Error::Locked { holder: reported, .. } if reported == held_since),
        "{error:?}"
    );
    // A waiter gets the lock when it is released, and reads the value that the holder committed.
    let waits = {
        let client = client.clone();
        tokio::spawn(async move {
            let mut txn = client.begin(TxnOptions::pessimistic());
            let value = txn.get_for_update("held").await?;
            txn.rollback().await?;
            Ok::<_, Error>(value)
        })
    };
    holder.commit().await.expect("commit");
    assert_eq!(waits.await.expect("no panic").expect("lock"), Some("1".into()));
    deadlock(client).await;
}

/// Two transactions lock two keys outside the first region in opposite order. One gets a deadlock error, and the other proceeds.
async fn deadlock(client: &TxnClient) {
    let (mut first, mut second) = (
        client.begin(TxnOptions::pessimistic()),
        client.begin(TxnOptions::pessimistic()),
    );
    first.lock_keys(["hdead"]).await.expect("lock");
    second.lock_keys(["qdead"]).await.expect("lock");
    let ends = |mut txn: client::Transaction, key: &'static str| {
        tokio::spawn(async move {
            let locked = txn.lock_keys([key]).await;
            txn.rollback().await.expect("rollback");
            locked
        })
    };
    let (first, second) = (ends(first, "qdead"), ends(second, "hdead"));
    let outcomes = [first.await.expect("no panic"), second.await.expect("no panic")];
    let reported: Vec<_> = outcomes.iter().filter_map(|outcome| outcome.as_ref().err()).collect();
    assert!(matches!(reported[..], [Error::Deadlock { .. }]), "{outcomes:?}");
}

/// The deadlock detector runs on the leader of the first region. It first receives waits from two other stores, and then moves to
/// each of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn deadlocks_over_stores_while_the_detector_moves() {
    let setup = Setup::v1();
    let client = setup.own().await;
    for detector in setup.spread_leaders().await {
        setup.must_lead(detector, 0).await;
        deadlock(&client).await;
    }
}

/// Pessimistic locks are only in the old leader's memory, so a leader transfer must carry them over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pessimistic_locks_survive_a_leader_transfer() {
    let setup = Setup::v1();
    let client = setup.own().await;
    let leaders = setup.spread_leaders().await;
    let mut holder = client.begin(TxnOptions::pessimistic());
    holder.put("a", "1").await.expect("lock");
    setup.must_lead(leaders[1], 0).await;
    let locks = ctl_json(&setup, &["debug", "locks"]);
    assert_eq!(locks.iter().map(|lock| &lock["key"]).collect::<Vec<_>>(), ["a"]);
    holder.commit().await.expect("commit");
}

fn amount(value: &Bytes) -> i64 {
    String::from_utf8_lossy(value).parse().expect("a number")
}

/// Transfers money between accounts in all regions, while readers check that the total is constant.
async fn bank(client: &TxnClient) {
    const ACCOUNTS: [&str; 6] = ["bank0", "bank1", "hbank0", "hbank1", "zbank0", "zbank1"];
    must_write(client, TxnOptions::default(), &ACCOUNTS.map(|account| (account, "100"))).await;
    let transfer = |client: TxnClient, mode: TxnOptions, from: usize, to: usize| async move {
        let mut txn = client.begin(mode);
        for (account, change) in [(from, -1), (to, 1)] {
            let value = txn.get_for_update(ACCOUNTS[account]).await?.expect("accounts are not closed");
            txn.put(ACCOUNTS[account], (amount(&value) + change).to_string()).await?;
        }
        txn.commit().await
    };
    let tellers: Vec<_> = (0..6)
        .map(|teller: usize| {
            let (client, mode) = (client.clone(), commit_modes()[teller % 4].clone());
            tokio::spawn(async move {
                for turn in 0..20 {
                    let (from, to) = ((teller + turn) % 6, (teller + turn * 5 + 1) % 6);
                    if from == to {
                        continue;
                    }
                    while let Err(error) = transfer(client.clone(), mode.clone(), from, to).await {
                        assert_eq!(error.hint(), Hint::RetryTransaction, "{error:?}");
                    }
                }
            })
        })
        .collect();
    while !tellers.iter().all(|teller| teller.is_finished()) {
        let pairs = client
            .snapshot(now(client).await)
            .batch_get(ACCOUNTS)
            .await
            .expect("batch get");
        assert_eq!(pairs.iter().map(|(_, value)| amount(value)).sum::<i64>(), 600, "{pairs:?}");
    }
    for teller in tellers {
        teller.await.expect("transfers");
    }
}

async fn garbage_collection(client: &TxnClient) {
    must_write(client, TxnOptions::default(), &[("old", "1")]).await;
    let before = now(client).await;
    must_write(client, TxnOptions::default(), &[("old", "2")]).await;
    let safe_point = now(client).await;
    assert!(client.gc(safe_point).await.expect("gc") >= safe_point);
    wait_until("an old version is collected", async || {
        let read = client.snapshot(before).get("old").await;
        read.is_err_and(|error| error.to_string().contains("older than"))
    })
    .await;
    assert_eq!(get(client, Ts::MAX, "old").await, Some("2".into()));
}

async fn whole_api(setup: &Setup) {
    let client = setup.own().await;
    // Run the scans first, while the cluster has no other keys.
    scans(&client).await;
    commits(&client).await;
    writes_in_one_call(&client).await;
    conflicts(&client).await;
    pessimistic_locks(&client).await;
    bank(&client).await;
    garbage_collection(&client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn whole_api_v1() {
    whole_api(&Setup::v1()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whole_api_v2() {
    whole_api(&Setup::v2()).await;
}

/// Runs `ctl --json` with these arguments, and returns one object per output line.
fn ctl_json(setup: &Setup, args: &[&str]) -> Vec<serde_json::Value> {
    test_cluster::rows(&setup.cluster.new_ctl().line("--json").args(args).must_exit(0))
}

/// `ctl` shows all versions and locks of a key (including in-memory locks), the locks of all regions, and lock waits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctl_mvcc_and_locks() {
    let mut setup = Setup::v1();
    let stores = setup.spread_leaders().await;
    setup.must_lead(stores[0], 1).await;
    let client = setup.own().await;
    let long = "v".repeat(300);
    let first = must_write(&client, TxnOptions::default(), &[("a", "1")]).await;
    let second = must_write(&client, TxnOptions::default(), &[("a", &long)]).await;
    let mut holder = client.begin(TxnOptions::pessimistic());
    for key in ["a", "z"] {
        holder.get_for_update(key).await.expect("lock");
    }
    let of = |rows: &[serde_json::Value], field: &str| rows.iter().map(|row| row[field].clone()).collect::<Vec<_>>();
    let rows = ctl_json(&setup, &["debug", "mvcc", "a"]);
    assert_eq!(of(&rows, "family"), ["lock", "write", "write", "default"], "{rows:?}");
    let held_since = holder.start_ts().await.expect("has begun").0;
    assert_eq!(rows[0]["start_ts"], held_since);
    assert_eq!(of(&rows[1..3], "commit_ts"), [second.0, first.0]);
    assert_eq!((&rows[2]["value"], &rows[3]["value"]), (&"1".into(), &long.as_str().into()));
    // The human-readable output has a header and one line per row.
    for (args, head, lines) in [
        (&["debug", "mvcc", "a"][..], "commit_ts", 4),
        (&["debug", "locks"], "primary", 2),
    ] {
        let reported = String::from_utf8(setup.cluster.ctl(args).stdout).expect("text");
        let reported: Vec<_> = reported.lines().map(str::to_lowercase).collect();
        assert!(
            reported[0].contains(head) && reported[1].contains(&held_since.to_string()),
            "{reported:#?}"
        );
        assert_eq!(reported.len(), 1 + lines, "{reported:#?}");
    }

    let waiter = {
        let client = client.clone();
        tokio::spawn(async move {
            let mut waiter = client.begin(TxnOptions::pessimistic());
            let start_ts = waiter.start_ts().await.expect("begins");
            waiter.get_for_update("z").await.expect("lock");
            waiter.rollback().await.expect("roll back");
            start_ts
        })
    };
    let mut rows = Vec::new();
    wait_until("the wait is reported", async || {
        rows = ctl_json(&setup, &["debug", "locks"]);
        rows.iter().any(|row| row.get("waiter").is_some())
    })
    .await;
    let locks: Vec<_> = rows.iter().filter(|row| row.get("waiter").is_none()).cloned().collect();
    assert_eq!(of(&locks, "key"), ["a", "z"], "{rows:?}");
    let wait = rows
        .iter()
        .find(|row| row.get("waiter").is_some())
        .expect("just seen")
        .clone();
    assert_eq!((&wait["holder"], &wait["key"]), (&held_since.into(), &"z".into()));
    holder.rollback().await.expect("roll back");
    assert_eq!(wait["waiter"], waiter.await.expect("the waiter gets its turn").0);
    assert_eq!(ctl_json(&setup, &["debug", "locks"]), Vec::<serde_json::Value>::new());

    let node = setup.node_of(stores[1]);
    setup.cluster.nodes[node].kill();
    let mut holder = client.begin(TxnOptions::pessimistic());
    holder.get_for_update("a").await.expect("lock");
    let output = setup.cluster.ctl(&["debug", "locks", "--json"]);
    let warned = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{warned}");
    assert!(warned.contains(&format!("store {} is not known", stores[1])), "{warned}");
    assert_eq!(of(&test_cluster::rows(&output), "key"), ["a"]);
}

/// Uses the same key in a named keyspace and in keyspace 0, with Ferrite's client and `ctl`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyspaces_keep_transactions_apart() {
    let setup = Setup::v2();
    setup.spread_leaders().await;
    assert_eq!(ctl_json(&setup, &["keyspace", "create", "shop"]).len(), 1);
    let endpoints = setup.cluster.endpoints();
    let first = setup.own().await;
    let shop = connect_ferrite(&endpoints, &Api::V2(Keyspace::Name("shop".into()))).await;
    must_write(&first, TxnOptions::default(), &[("z", "first"), ("zz", "first")]).await;
    let written = must_write(&shop, TxnOptions::default(), &[("z", "shop")]).await;
    assert_eq!(get(&first, written, "z").await.expect("is there"), "first");

    // Both keys are in the last region, where the key of keyspace 0 sorts first.
    let mut holders = Vec::new();
    for client in [&first, &shop] {
        let mut holder = client.begin(TxnOptions {
            lock_wait: LockWait::No,
            ..TxnOptions::pessimistic()
        });
        holder.lock_keys(["z"]).await.expect("is free");
        holders.push(holder);
    }
    for (keyspace, holder) in ["0", "shop"].into_iter().zip(&holders) {
        let locks = ctl_json(&setup, &["debug", "locks", "--limit", "1", "--keyspace", keyspace]);
        let start_ts = holder.start_ts().await.expect("has begun").0;
        assert!(matches!(&locks[..], [only] if only["start_ts"] == start_ts), "{locks:?}");
    }
    let versions = ctl_json(&setup, &["debug", "mvcc", "z", "--keyspace", "shop"]);
    assert_eq!(versions.last().expect("has one")["value"], "shop");
}

/// Runs a `ctl txn` script, and returns its exit code, standard output and standard error.
fn run_script(setup: &Setup, script: &str) -> (i32, String, String) {
    setup.cluster.new_ctl().timeout("20s").line("txn").input(script).texts()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctl_txn() {
    let setup = Setup::v1();
    let (code, out, err) = run_script(
        &setup,
        "begin\nput a 1\nput 'h h' 'two words'\nscan\ncommit\nbegin pessimistic\nlock a\nget a\nrollback\n",
    );
    assert_eq!(code, 0, "{err}");
    let lines: Vec<_> = out.lines().collect();
    assert_eq!(lines[1..3], ["a\t1", "h h\ttwo words"]);
    assert_eq!(lines[5..], ["a\t1", "1"]);
    let number = |line: &str| line.parse::<u64>().expect("a timestamp");
    assert!(
        number(lines[0]) < number(lines[3]) && number(lines[3]) <= number(lines[4]),
        "{out}"
    );
    let (code, _, err) = run_script(&setup, "begin\nput a 2\n");
    assert_eq!((code, err.contains("rolled back")), (1, true), "{err}");
    let (code, _, err) = run_script(&setup, "put a 2\nbegin\n");
    assert_eq!(code, 2);
    assert!(err.contains("line 1: put a 2") && err.contains("run `begin` first"), "{err}");
    assert_eq!(get(&setup.own().await, Ts::MAX, "a").await, Some("1".into()));
}
