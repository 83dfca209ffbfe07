//! Standbys of standbys.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_chain_passes_on_only_recovery_points_and_cannot_be_closed() {
    let [first, second, third] = [(); 3].map(|()| Cluster::one_short(&[]));
    let (primary, middle, last) = (
        Clients::of(&first).await,
        Clients::of(&second).await,
        Clients::of(&third).await,
    );
    primary.commit(&[("a", Some("old")), ("b", Some("old"))]).await;
    let of_first = follow_source(&second, &first, &["--txn"]);
    must_catch_up(STANDBY, &middle, &primary).await;
    let of_second = follow_source(&third, &second, &["--txn"]);
    primary.commit(&[("a", Some("new")), ("b", Some("new"))]).await;
    must_catch_up(STANDBY, &last, &middle).await;
    for (source, error) in [
        (&first, "are the same"),
        (&second, "itself a standby"),
        (&third, "itself a standby"),
    ] {
        let from = source.endpoints().join(",");
        must_fail(&first, &standby_args("follow", &from, &["--txn", "--yes"]), 2, error);
    }
    assert_eq!(first.ctl_json(&["job"]), [] as [Value; 0]);

    // As if the first follower had been killed in the middle of a transaction.
    must_stop(of_first);
    as_follower(&second).await.commit(&[("a", Some("half"))]).await;
    export_must_fail(&second, &["--txn"], "pass --stale");
    must_stop(of_second);
    must_succeed(&third, &["standby", "promote", "--force", "--yes"]);
    assert_eq!(last.txn_pairs().await, pairs(&[("a", "new"), ("b", "new")]));

    let (backups, from) = (Backups::new(), second.endpoints().join(","));
    must_succeed(
        &third,
        &migrate(&from, &["--txn", "--yes", "--checkpoint", &backups.at("checkpoint")]),
    );
    assert_eq!(last.txn_pairs().await, pairs(&[("a", "new"), ("b", "new")]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn of_two_opposite_followers_that_start_at_once_at_most_one_begins() {
    let (left, right, args) = (Cluster::one(&[]), Cluster::one(&[]), ["--txn", "--yes", "--allow-empty"]);
    let mut followers = [follow_source(&left, &right, &args), follow_source(&right, &left, &args)];
    let mut rejected = || {
        let codes = followers.each_mut().map(|follower| follower.0.try_wait().unwrap()?.code());
        codes.iter().position(|code| *code == Some(2))
    };
    wait_until("a rejection", async || rejected().is_some()).await;
    let cluster = [&left, &right][rejected().unwrap()];
    assert_eq!(cluster.ctl_json(&["job"]), [] as [Value; 0]);
    Clients::of(cluster).await.commit(&[("a", Some("1"))]).await;
}
