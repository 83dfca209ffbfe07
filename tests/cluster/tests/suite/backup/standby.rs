//! `standby follow` and `standby promote`.

mod chains;
mod fences;
mod history;
mod imports;
mod locks;
mod reads;
mod timeline;

use client::KeyRange;
use proto::ferrite_backup::{Family, Span};
use recovery::lease::{self, Lease};
use recovery::{Connections, Selection, breaks};

use super::follower::*;
use super::*;

/// The transactional and the raw keys of a cluster with API V1.
fn all_keys() -> [Span; 2] {
    [true, false].map(|is_txn| Selection::client_span(None, &KeyRange::default(), is_txn))
}

fn follow_both(target: &Cluster, source: &Cluster) -> [Background; 2] {
    [
        follow_source(target, source, &["--txn"]),
        follow_source(target, source, &["--raw"]),
    ]
}

/// Waits until two running followers can recover the current time of `primary`.
async fn must_both_catch_up(standby: &Clients, primary: &Clients) {
    let (now, connections) = (primary.txn.timestamp().await.unwrap(), Connections::new(standby.txn.pd()));
    wait_until("both followers", async || {
        let running = lease::list(&connections).await.unwrap().running;
        running.iter().filter(|job| job.work.recoverable_ts() >= now).count() == 2
    })
    .await;
}

#[track_caller]
fn export_must_fail(cluster: &Cluster, args: &[&str], error: &str) {
    must_fail(cluster, &[&["data", "export"], args].concat(), 2, error);
}

/// Returns clients that read and write with the tokens of the cluster's latest followers.
async fn as_follower(target: &Cluster) -> Clients {
    let clients = Clients::of(target).await;
    let history = breaks::list(&Connections::new(clients.txn.pd()), &all_keys()).await.unwrap();
    for fence in history.fences {
        if fence.span.family() == Family::Txn {
            clients.txn.set_fence_token(fence.owner);
        } else {
            clients.raw.set_fence_token(fence.owner);
        }
    }
    clients
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_standby_follows_a_flashback_and_a_restore_and_is_promoted_once() {
    let (source, target, backups) = (Cluster::one_short(&[]), Cluster::one_short(&[]), Backups::new());
    let (primary, standby) = (Clients::of(&source).await, Clients::of(&target).await);
    let (from, old) = (source.endpoints().join(","), backups.at("old"));
    primary
        .commit(&[("a", Some("1")), ("m1", Some("old")), ("m2", Some("old"))])
        .await;
    must_succeed(&source, &["backup", "create", "--to", &old, "--prefix", "m"]);
    standby.commit(&[("a", Some("other")), ("stray", Some("1"))]).await;
    must_fail(&target, &["standby", "promote", "--yes"], 1, "no standby");
    must_fail(&target, &standby_args("follow", &from, &["--txn"]), 2, "overwrite or delete");

    let follower = follow_source(&target, &source, &["--txn", "--yes"]);
    let copied = must_catch_up(STANDBY, &standby, &primary).await.to_string();
    primary
        .commit(&[("a", None), ("m1", None), ("m2", Some("new")), ("m3", Some("new"))])
        .await;
    must_succeed(&source, &["flashback", "--prefix", "a", "--to-time", &copied, "--yes"]);
    must_catch_up(STANDBY, &standby, &primary).await;
    assert_eq!(as_follower(&target).await.txn_pairs().await, primary.txn_pairs().await);
    must_report(&target, "job_running", STANDBY).await;
    must_fail(&target, &standby_args("follow", &from, &["--txn"]), 2, "is running");
    must_fail(&target, &["standby", "promote", "--force", "--yes"], 2, "still following");
    must_succeed(&target, &standby_args("compare", &from, &["--txn"]));
    must_stop(follower);

    // The lost source may be replaced by a new cluster, while a supervisor restarts the follower.
    let replacement = Cluster::one_short(&[]);
    let mut overwrite = follow_source(&target, &replacement, &["--txn", "--yes", "--allow-empty"]);
    wait_until("the rejection", async || overwrite.0.try_wait().unwrap().is_some()).await;
    assert_eq!(overwrite.0.wait().unwrap().code(), Some(2));
    for command in [
        &["restore", "--from", &old, "--into-prefix", "copy-"][..],
        &migrate(&from, &["--txn", "--prefix", "m", "--yes"]),
    ] {
        must_fail(&target, command, 2, "has a recovery point");
    }

    // Without its recovery point, the follower continues to a new one.
    collect_past_standby(&target, &standby).await;
    must_succeed(&source, &["restore", "--from", &old, "--yes"]);
    primary.commit(&[("m2", Some("after"))]).await;
    let follower = follow_source(&target, &source, &["--txn"]);
    must_catch_up(STANDBY, &standby, &primary).await;
    let stopped = must_stop(follower);

    // As if the follower had been killed in the middle of a transaction.
    let killed = as_follower(&target).await;
    killed.commit(&[("m1", Some("other")), ("m2", Some("other"))]).await;
    killed
        .commit(&[
            ("a", None),
            ("m1", Some("half")),
            ("m2", Some("after")),
            ("new", Some("half")),
        ])
        .await;
    assert_eq!(
        test_cluster::rows(&run(&target, &["standby", "promote"], 2))[0]["keys_to_undo"],
        3
    );
    let promoted = must_succeed(&target, &["standby", "promote", "--force", "--yes"]);
    assert_eq!(
        (&promoted["source_ts"], &promoted["undone_keys"]),
        (&stopped["source_ts"], &3.into())
    );
    let expected = pairs(&[("a", "1"), ("m1", "old"), ("m2", "after")]);
    assert_eq!(standby.txn_pairs().await, expected);
    must_succeed(&target, &standby_args("compare", &from, &["--txn"]));
    let now = standby.txn.timestamp().await.unwrap();
    assert_eq!(standby.txn.gc(now).await.unwrap(), now);

    must_fail(
        &target,
        &standby_args("follow", &from, &["--txn", "--yes"]),
        2,
        "were promoted",
    );
    forget(&target, "promote");
    must_fail(&target, &standby_args("follow", &from, &["--txn"]), 2, "overwrite or delete");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_raw_standby_keeps_ttls_and_copies_again_after_the_source_has_collected() {
    let v2 = ["--api-version", "v2"];
    let (source, target) = (Cluster::one_short(&v2), Cluster::one_short(&v2));
    must_succeed(&source, &["keyspace", "create", "shop"]);
    let primary = Clients::of_keyspace(&source, "shop").await;
    let standby = Clients::of_keyspace(&target, "DEFAULT").await;
    let (args, hour) = (
        ["--raw", "--from-keyspace", "shop", "--keyspace", "DEFAULT"],
        Duration::from_secs(3600),
    );
    primary.raw.batch_put([("a", "1"), ("b", "1"), ("c", "1")]).await.unwrap();
    let follower = follow_source(&target, &source, &args);
    must_catch_up(STANDBY, &standby, &primary).await;
    primary.raw.put_with_ttl("a", "2", hour).await.unwrap();
    primary.raw.delete_range("b"..).await.unwrap();
    primary.raw.batch_put([("c", "2"), ("d", "2"), ("e", "2")]).await.unwrap();
    primary.raw.delete("d").await.unwrap();
    must_stop(follower);
    let inspector = Clients::of_keyspace(&target, "DEFAULT").await;
    inspector.raw.read_recovery_points();
    assert_eq!(inspector.raw_pairs().await, pairs(&[("a", "2"), ("c", "2"), ("e", "2")]));
    assert!(matches!(inspector.raw.ttl("a").await.unwrap(), Some(client::Ttl::Left(_))));
    must_report(&target, "recovery_point_old", "has stopped").await;

    primary.raw.delete("c").await.unwrap();
    primary.raw.put("f", "3").await.unwrap();
    collect_past_standby(&source, &primary).await;
    let follower = follow_source(&target, &source, &args);
    must_catch_up(STANDBY, &standby, &primary).await;
    must_stop(follower);
    must_succeed(&target, &["standby", "promote", "--force", "--yes"]);
    assert_eq!(standby.raw_pairs().await, pairs(&[("a", "2"), ("e", "2"), ("f", "3")]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn promote_and_forget_stay_within_the_given_keyspace() {
    let cluster = Cluster::one_short(&["--api-version", "v2"]);
    let origin = Cluster::one_short(&[]);
    for name in ["shop", "blog"] {
        must_succeed(&cluster, &["keyspace", "create", name]);
    }
    let source = Clients::of(&origin).await;
    let blog = Clients::of_keyspace(&cluster, "blog").await;
    source.commit(&[("a", Some("1"))]).await;
    let follower = follow_source(&cluster, &origin, &["--txn", "--keyspace", "blog"]);
    must_catch_up(STANDBY, &blog, &source).await;
    must_stop(follower);

    let job = must_succeed(&cluster, &["job"]);
    let id = job["id"].as_str().unwrap();
    must_fail(
        &cluster,
        &["standby", "promote", "--keyspace", "shop", "--yes"],
        1,
        "no standby",
    );
    must_fail(
        &cluster,
        &["standby", "promote", id, "--keyspace", "shop", "--yes"],
        2,
        "another keyspace",
    );
    must_fail(
        &cluster,
        &["job", "remove", id, "--keyspace", "shop", "--yes"],
        2,
        "differs from --keyspace",
    );
    must_succeed(&cluster, &["standby", "promote", "--force", "--keyspace", "blog", "--yes"]);
}
