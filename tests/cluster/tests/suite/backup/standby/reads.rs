//! What a standby and a fenced cluster let their clients read.

use client::ErrorCode;
use pd::jobs::{Job, Work};
use recovery::breaks::Holder;

use super::super::restore_checks::close_as;
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_standby_and_a_fenced_cluster_serve_only_their_recovery_points() {
    let (source, target) = (Cluster::one_short(&[]), Cluster::one_short(&[]));
    let (primary, standby) = (Clients::of(&source).await, Clients::of(&target).await);
    let from = source.endpoints().join(",");
    primary.put_both("a", "whole").await;
    let followers = follow_both(&target, &source);
    must_both_catch_up(&standby, &primary).await;
    for follower in followers {
        must_stop(follower);
    }
    as_follower(&target).await.commit(&[("a", Some("half"))]).await;

    let error = standby.txn.snapshot(standby.now().await).get("a").await.unwrap_err();
    assert_eq!(error.code(), ErrorCode::Fenced, "{error}");
    let point = standby.txn.recovery_point(..).await.unwrap();
    assert_eq!(point.get("a").await.unwrap(), Some(bytes("whole")));
    assert!(point.stale_time_ms().is_some());
    assert_eq!(primary.txn.recovery_point(..).await.unwrap().stale_time_ms(), None);
    must_fail(&target, &["scan", "--txn"], 2, "belong to a standby");
    assert_eq!(must_succeed(&target, &["get", "a", "--txn", "--stale"])["value"], "whole");
    must_fail(&target, &["get", "a", "--raw", "--stale"], 2, "have no snapshot");
    let exported = run(&target, &["data", "export", "--txn", "--stale"], 0).stdout;
    assert!(String::from_utf8(exported).unwrap().contains("whole"));

    as_follower(&target).await.commit(&[("a", Some("whole"))]).await;
    let _followers = follow_both(&target, &source);
    must_both_catch_up(&standby, &primary).await;
    run(&target, &["standby", "switch-over", "--from", &from, "--yes"], 0);
    standby.put_both("a", "new").await;
    for kind in [&["--txn"][..], &["--raw"]] {
        must_fail(&source, &[&["get", "a"], kind].concat(), 2, "a switchover has fenced");
        assert_eq!(
            must_succeed(&source, &[&["get", "a", "--stale"], kind].concat())["value"],
            "whole"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn the_backups_and_the_log_of_a_fenced_cluster_end_at_its_switchover() {
    let (source, target, backups) = (Cluster::one_short(&[]), Cluster::one_short(&[]), Backups::new());
    let (primary, standby, log) = (Clients::of(&source).await, Clients::of(&target).await, backups.at("log"));
    let _log = follow_log(&source, &log, &[]);
    primary.put_both("a", "last").await;
    let _followers = follow_both(&target, &source);
    must_catch_up(CONTINUOUS_BACKUP, &primary, &primary).await;
    must_both_catch_up(&standby, &primary).await;
    run(
        &target,
        &["standby", "switch-over", "--from", &source.endpoints()[0], "--yes"],
        0,
    );
    let create = |name| must_succeed(&source, &["backup", "create", "--to", &backups.at(name)]);
    let first = create("first");
    must_catch_up(CONTINUOUS_BACKUP, &primary, &primary).await;
    let late = must_catch_up(CONTINUOUS_BACKUP, &primary, &primary).await;
    must_catch_up(CONTINUOUS_BACKUP, &primary, &primary).await;
    assert_eq!(create("second")["time"], first["time"]);

    let restore = ["restore", "--yes", "--from"];
    let stderr = run(&target, &[&restore[..], &[&backups.at("second")]].concat(), 0).stderr;
    assert!(String::from_utf8(stderr).unwrap().contains("a fenced cluster"));
    standby.put_both("a", "later").await;
    let to_time = |time: &str, code| run(&target, &[&restore[..], &[&log, "--to-time", time]].concat(), code).stderr;
    let refusals = [&late.to_string(), "latest"].map(|time| String::from_utf8(to_time(time, 2)).unwrap());
    let named = refusals
        .each_ref()
        .map(|text| text.split_once("a switchover; restore ").expect(text).1);
    assert_eq!(named[0], named[1]);
    to_time(named[0].split_once(',').unwrap().0, 0);
    standby.must_both_be(&[("a", "last")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_keyspace_that_its_source_is_restoring_stays_incomplete_in_a_standby() {
    let v2 = ["--api-version", "v2"];
    let (source, target, backups) = (Cluster::one_short(&v2), Cluster::one_short(&v2), Backups::new());
    let mut ids = Vec::new();
    for name in ["shop", "blog"] {
        must_succeed(&source, &["keyspace", "create", name]);
        let clients = Clients::of_keyspace(&source, name).await;
        clients.put_both("a", "old").await;
        ids.push(clients.txn.pd().keyspace_id(name).await.unwrap());
    }
    let primary = Clients::of_keyspace(&source, "blog").await;
    let (connections, spans) = (Connections::new(primary.txn.pd()), backup::span::of_keyspace(ids[0]));
    let interrupted = Lease::hold(
        &connections,
        Job::new(Work::restore(Ts(1)), String::new(), spans.to_vec()),
        async |lease| {
            lease.begin().await?;
            close_as(Holder::Restore, &source, &spans).await;
            Err::<(), _>(backup::Error::LeaseLost)
        },
    );
    interrupted.await.unwrap_err();

    let follower = Background::ctl(&target, &["standby", "follow", "--from", &source.endpoints().join(",")]);
    let standby = Clients::of_keyspace(&target, "DEFAULT").await;
    must_both_catch_up(&standby, &primary).await;
    let get = |keyspace| ["get", "a", "--txn", "--stale", "--keyspace", keyspace];
    assert_eq!(must_succeed(&target, &get("blog"))["value"], "old");
    must_fail(&target, &get("shop"), 2, "only a part of keyspace");
    must_report(&target, "job_unfinished", "no recovery point for keyspace").await;
    let create = ["backup", "create", "--to", &backups.at("standby")];
    must_fail(
        &target,
        &[&create[..], &["--keyspace", "shop"]].concat(),
        2,
        "only a part of keyspace",
    );
    must_fail(&target, &create, 1, "cannot restore keyspace `shop`");

    drop(follower);
    drop(source);
    run(&target, &["standby", "promote", "--force", "--yes"], 0);
    assert_eq!(must_succeed(&target, &get("blog"))["value"], "old");
    must_fail(&target, &get("shop"), 2, "closed until restore job");
    must_report(&target, "job_unfinished", "restore").await;
    let jobs = lease::list(&Connections::new(standby.txn.pd())).await.unwrap().unfinished;
    assert_eq!(jobs.len(), 2, "{jobs:?}");
    for job in jobs {
        run(&target, &["job", "remove", &job.id, "--yes"], 0);
    }
    run(&target, &["put", "a", "new", "--txn", "--keyspace", "shop"], 0);
}
