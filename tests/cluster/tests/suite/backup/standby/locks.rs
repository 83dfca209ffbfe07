//! A lock never returns to an earlier holder.

use client::{Applied, Check, LeaseOptions, Mutation};

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

async fn acquire(clients: &Clients, name: &'static str) -> client::Lease {
    let options = LeaseOptions::new(HOUR).value(name);
    clients
        .txn
        .try_lock("leader", options)
        .await
        .unwrap()
        .expect("the lock is free")
}

/// Returns true if a guarded write commits. A renewal and a release have the same check, in every client.
async fn holds(clients: &Clients, guard: Check) -> bool {
    let applied = clients.txn.try_apply(vec![guard], vec![Mutation::put("report", "1")]).await;
    matches!(applied.unwrap(), Applied::Committed { .. })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_promotion_returns_no_lock_and_no_fencing_token() {
    let (source, target) = (Cluster::one_short(&[]), Cluster::one_short(&[]));
    let (primary, standby) = (Clients::of(&source).await, Clients::of(&target).await);
    let ahead = Ts::compose(primary.now().await.physical_ms() + 600_000, 0);
    let cluster = recovery::Cluster::connect(&[&source.endpoints()[0]], ClientOptions::default()).await;
    recovery::raise_tso(&cluster.unwrap(), ahead.0).await.unwrap();
    // The first lock arrives in the copy, and the second in the feed.
    let copied = primary.txn.lock("copied", LeaseOptions::new(HOUR)).await.unwrap();
    let follower = follow_source(&target, &source, &["--txn"]);
    must_catch_up(STANDBY, &standby, &primary).await;
    let earlier = acquire(&primary, "ada").await;
    must_stop(follower);
    let from = source.endpoints().join(",");
    must_succeed(&target, &standby_args("compare", &from, &["--txn"]));
    let stopped = primary.now().await;
    assert!(earlier.release().await.unwrap());
    let has_passed = async || primary.now().await.physical_ms() > stopped.physical_ms() + 5000;
    wait_until("the source's time has passed all that the standby has seen", has_passed).await;
    let later = acquire(&primary, "bob").await;

    must_succeed(&target, &["standby", "promote", "--yes", "--force"]);
    assert!(!holds(&standby, earlier.guard()).await && !holds(&standby, copied.guard()).await);
    // The holder may still be working, so the lock stays taken until it expires or is deleted.
    assert!(
        standby
            .txn
            .try_lock("leader", LeaseOptions::default())
            .await
            .unwrap()
            .is_none()
    );
    standby.commit(&[("leader", None)]).await;
    assert!(acquire(&standby, "eve").await.token() > later.token());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_flashback_and_a_restore_return_no_lock() {
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let (clients, url) = (Clients::of(&cluster).await, backups.at("old"));
    let earlier = acquire(&clients, "ada").await;
    let lookalike = Mutation::put("flat", "lease:42:ada").with_ttl(HOUR);
    let applied = clients.txn.try_apply(Vec::new(), vec![lookalike]).await;
    assert!(matches!(applied, Ok(Applied::Committed { .. })), "{applied:?}");
    let then = snapshot_ts(&must_succeed(&cluster, &["backup", "create", "--to", &url])).to_string();
    let flash_back = || must_succeed(&cluster, &["flashback", "--to-time", &then, "--yes"]);
    assert!(earlier.release().await.unwrap());
    clients.commit(&[("flat", None)]).await;
    flash_back();
    assert_eq!(clients.txn_pairs().await, pairs(&[("flat", "lease:42:ada")]));

    let later = acquire(&clients, "bob").await;
    clients.commit(&[("flat", None)]).await;
    flash_back();
    assert!(!holds(&clients, earlier.guard()).await && holds(&clients, later.guard()).await);

    must_succeed(&cluster, &["restore", "--from", &url, "--yes"]);
    assert!(!holds(&clients, earlier.guard()).await && !holds(&clients, later.guard()).await);
    let restored = pairs(&[("flat", "lease:42:ada"), ("leader", "lease:0:ada")]);
    assert_eq!(clients.txn_pairs().await, restored);
}
