//! The closed keys of a standby, from the follower's start to the promotion.

use client::ErrorCode;

use super::*;

/// Returns why a raw write and a transaction fail.
async fn rejections(clients: &Clients, key: &str) -> [Option<ErrorCode>; 2] {
    let raw = clients.raw.put(bytes(key), "late").await.err();
    let changes = vec![(bytes(key), Some(bytes("late")))];
    let txn = clients.txn.write(changes, TxnOptions::default()).await.err();
    [raw, txn].map(|error| error?.last_code())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn only_the_follower_writes_before_the_promotion_and_only_applications_after_it() {
    let (source, target) = (Cluster::one_short(&[]), Cluster::one_short(&[]));
    let (primary, standby) = (Clients::of(&source).await, Clients::of(&target).await);
    primary.put_both("a", "1").await;
    let followers = follow_both(&target, &source);
    must_both_catch_up(&standby, &primary).await;
    for follower in followers {
        must_stop(follower);
    }
    assert_eq!(rejections(&standby, "b").await, [Some(ErrorCode::Fenced); 2]);
    let directory = Backups::new();
    let file = directory.at("pairs.csv");
    std::fs::write(&file, "key,value\nb,1\n").unwrap();
    must_fail(&target, &["data", "import", &file, "--txn"], 2, "nothing was imported");

    let (late, before) = (as_follower(&target).await, standby.txn.timestamp().await.unwrap());
    let promote = ["standby", "promote", "--force", "--yes"];
    assert_eq!(column(&target, &promote, "compared"), [false, false]);
    assert_eq!(rejections(&late, "b").await, [Some(ErrorCode::Fenced); 2]);
    let error = standby.txn.snapshot(before).get("a").await.unwrap_err();
    assert!(error.to_string().contains("promotion"), "{error}");
    standby.put_both("b", "2").await;

    // As if the promotions had been killed after they lifted the fences.
    let connections = Connections::new(standby.txn.pd());
    for job in lease::list(&connections).await.unwrap().succeeded {
        let interrupted = Lease::hold(
            &connections,
            pd::jobs::Job::new(job.work, String::new(), job.spans),
            async |lease| {
                lease.begin().await?;
                Err::<(), _>(backup::Error::LeaseLost)
            },
        );
        interrupted.await.unwrap_err();
    }
    assert_eq!(column(&target, &promote, "undone_keys"), [0, 0]);
    standby.must_both_be(&[("a", "1"), ("b", "2")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_fence_without_a_job_is_taken_over_or_lifted_only_on_request() {
    let (source, target) = (Cluster::one_short(&[]), Cluster::one_short(&[]));
    let (primary, standby) = (Clients::of(&source).await, Clients::of(&target).await);
    let (from, connections) = (source.endpoints().join(","), Connections::new(standby.txn.pd()));
    for value in ["1", "2"] {
        primary.commit(&[("a", Some(value))]).await;
        let follower = follow_source(&target, &source, &["--txn", "--yes"]);
        must_catch_up(STANDBY, &standby, &primary).await;
        must_stop(follower);
        // This deletes only the record, like the loss of PD.
        let job = lease::list(&connections).await.unwrap().unfinished.remove(0);
        assert!(lease::forget(&connections, &job).await.unwrap());
    }
    must_fail(&target, &standby_args("follow", &from, &["--txn"]), 2, "overwrite or delete");
    export_must_fail(&target, &["--txn"], "--as-is");
    must_fail(&target, &["standby", "promote", "--yes"], 2, "--as-is");
    must_fail(&target, &["standby", "promote", "--as-is"], 2, "pass --yes");
    assert_eq!(rejections(&standby, "b").await, [None, Some(ErrorCode::Fenced)]);

    assert_eq!(
        column(&target, &["standby", "promote", "--as-is", "--force", "--yes"], "data"),
        ["txn"]
    );
    standby.commit(&[("b", Some("3"))]).await;
    assert_eq!(standby.txn_pairs().await, pairs(&[("a", "2"), ("b", "3")]));
    must_fail(
        &target,
        &standby_args("follow", &from, &["--txn", "--yes"]),
        2,
        "were promoted",
    );
}
