//! `backup follow` and `restore --to-time`.

use std::cell::{Cell, RefCell};

use backup::prune::Verdict;
use test_cluster::Part;

use super::follower::*;
use super::*;

const V2: [&str; 2] = ["--api-version", "v2"];

/// Keeps the default timing of a job's progress reports.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn an_encrypted_log_restores_every_time_across_flashbacks_range_deletions_and_ingestions() {
    let (source, target, backups) = (Cluster::one(&[]), Cluster::one(&[]), Backups::new());
    let (clients, restored) = (Clients::of(&source).await, Clients::of(&target).await);
    let (url, old, key_file) = (backups.at("all"), backups.at("old"), backups.at("key"));
    std::fs::write(&key_file, "17".repeat(32)).unwrap();
    let key = ["--encryption-key-file", &key_file];
    for key in ["a", "m1", "m2", "z"] {
        clients.put_both(key, "old").await;
    }
    must_succeed(&source, &["backup", "create", "--to", &old, "--prefix", "m"]);
    let follower = follow_log(&source, &url, &key);
    let first = must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await.to_string();

    let mut states = Vec::new();
    let mut record = async || {
        // A gap may end a little after the step that causes it.
        must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
        let ts = must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
        states.push((ts, clients.txn_pairs().await, clients.raw_pairs().await));
    };
    clients.split("m2").await;
    for key in ["m1", "m3"] {
        clients.put_both(key, "new").await;
    }
    clients.commit(&[("a", None), ("b", Some(&"long".repeat(1000)))]).await;
    clients.raw.delete("z").await.unwrap();
    record().await;
    must_succeed(&source, &["flashback", "--end", "m2", "--to-time", &first, "--yes"]);
    clients.raw.delete_range("a".."m2").await.unwrap();
    clients.raw.put("b", "after").await.unwrap();
    record().await;
    // This deletes a range, and ingests versions that are older than the log.
    must_succeed(&source, &["restore", "--from", &old, "--yes"]);
    clients.put_both("m2", "after").await;
    record().await;

    // The same while the follower is stopped. The deletion destroys a change that it has not read.
    must_stop(follower);
    clients.put_both("m1", "lost").await;
    clients.put_both("z", "kept").await;
    let in_gap = clients.txn.timestamp().await.unwrap().0.to_string();
    must_succeed(&source, &["restore", "--from", &old, "--yes"]);
    // Raw changes are in the journal, which a deletion leaves alone.
    clients.raw.delete_range("z"..).await.unwrap();
    must_fail(&source, &["backup", "follow", "--to", &url], 2, "is encrypted");
    let follower = follow_log(&source, &url, &key);
    record().await;
    must_stop(follower);

    must_fail(&target, &restore(&url, "latest", &[]), 2, "is encrypted");
    let restore_to = |time: &str, args: &[&str], code| run(&target, &restore(&url, time, &[&key, args].concat()), code);
    for (ts, txn, raw) in states {
        let summary = test_cluster::rows(&restore_to(&ts.to_string(), &["--yes"], 0)).remove(0);
        assert_eq!(summary["verified_pairs"], txn.len() + raw.len());
        assert_eq!((restored.txn_pairs().await, restored.raw_pairs().await), (txn, raw));
    }
    restore_to(&in_gap, &["--prefix", "z", "--into-prefix", "zz"], 0);
    for found in [restored.txn_pairs().await, restored.raw_pairs().await] {
        assert_eq!(found.last(), pairs(&[("zz", "kept")]).last());
    }
    // The deletion has covered two regions.
    let gaps = intervals(&source, &[&url, key[0], key[1]], "gap");
    let is_listed = |(from, to): &&(u64, u64)| (*from..=*to).contains(&in_gap.parse().unwrap());
    assert_eq!(gaps.iter().filter(is_listed).count(), 1, "{gaps:?}");
    let stderr = |output: Output| String::from_utf8(output.stderr).unwrap();
    assert!(stderr(restore_to(&in_gap, &["--yes"], 2)).contains("has a gap"));
    assert!(stderr(restore_to(&in_gap, &["--yes", "--allow=gaps"], 0)).contains("may be incomplete"));

    // With a key, these commands fail for a file that is not encrypted.
    let (later, log) = (format!("{url}/later"), format!("{url}/log"));
    let with_key = |args: &[&str]| must_succeed(&source, &[args, &key].concat());
    assert_eq!(with_key(&["backup", "verify", &log])["valid"], true);
    with_key(&["backup", "create", "--to", &later]);
    must_fail(
        &source,
        &["backup", "prune", &url, "--keep", "1ms", "--yes"],
        2,
        "is encrypted",
    );
    assert_eq!(
        with_key(&["backup", "prune", &url, "--keep", "1ms", "--yes"])["action"],
        "trim"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_follower_outlives_its_stores_and_notices_a_lost_or_foreign_log() {
    let (config, backups) = (tempfile::NamedTempFile::new().unwrap(), Backups::new());
    std::fs::write(&config, "[pd]\nreplicas = 1\n").unwrap();
    let mut cluster = Cluster::start(&[Part::Pd, Part::Store], &["--config", config.path().to_str().unwrap()]);
    let (clients, url, other) = (Clients::of(&cluster).await, backups.at("all"), backups.at("other"));
    let _follower = follow_log(&cluster, &url, &["--txn"]);
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;

    cluster.add_store().must_be_ready();
    let old = cluster.nodes[1].store_id();
    wait_until("the first store to be removed", async || {
        let _may_be_rejected = cluster.ctl(&["store", "drain", &old.to_string()]);
        clients
            .txn
            .pd()
            .stores(true)
            .await
            .unwrap()
            .iter()
            .all(|store| store.id != old)
    })
    .await;
    cluster.nodes[1].kill();

    std::fs::rename(&url, backups.at("lost")).unwrap();
    let has_error = |text: &str| {
        let errors = column(&cluster, &["job"], "retrying");
        errors.iter().filter_map(Value::as_str).any(|error| error.contains(text))
    };
    wait_until("an alert", async || has_error("mount its storage")).await;
    must_succeed(&cluster, &["backup", "claim", &url]);
    clients.commit(&[("key", Some("1"))]).await;
    // The first time may precede the new base.
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    let recoverable = must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await.to_string();
    must_succeed(&cluster, &restore(&url, &recoverable, &["--into-prefix", "other-"]));
    assert_eq!(clients.txn_pairs().await, pairs(&[("key", "1"), ("other-key", "1")]));

    // As if two followers had started at the same moment in one directory.
    let _rival = follow_log(&cluster, &other, &["--raw"]);
    let header = format!("{other}/log/LOG");
    wait_until("another log", async || Path::new(&header).exists()).await;
    std::fs::copy(&header, backups.at("header")).unwrap();
    std::fs::rename(backups.at("header"), format!("{url}/log/LOG")).unwrap();
    wait_until("an error", async || has_error("of other keys")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn the_window_is_enforced_and_follows_pruning_and_lost_files() {
    let (cluster, backups) = (Cluster::one_short(&[]), Backups::new());
    let (clients, url) = (Clients::of(&cluster).await, backups.at("all"));
    let (log, changes) = (format!("{url}/log"), || files(format!("{url}/log/txn"), ".changes"));
    let write = async |value| {
        clients.commit(&[("key", Some(value))]).await;
        must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await.0.to_string()
    };
    must_fail(&cluster, &restore(&url, "latest", &[]), 2, "has no log");
    let follower = follow_log(&cluster, &url, &["--txn"]);
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    must_report(&cluster, "job_running", CONTINUOUS_BACKUP).await;
    // Another log of the same keys can run, but not this one under another name.
    let (second, alias) = (backups.at("second"), backups.at("alias"));
    let other = follow_log(&cluster, &second, &["--txn"]);
    let both_follow = async || {
        column(&cluster, &["job"], "phase")
            .iter()
            .filter(|phase| *phase == "follow")
            .count()
            == 2
    };
    wait_until("the second log", both_follow).await;
    must_stop(other);
    std::os::unix::fs::symlink(&url, &alias).unwrap();
    must_fail(&cluster, &["backup", "follow", "--to", &alias, "--txn"], 2, "is running");
    must_fail(&cluster, &["backup", "follow", "--to", &url], 2, "follows the txn data");
    let first = write("1").await;
    write("2").await;
    write("3").await;
    must_succeed(&cluster, &["backup", "create", "--to", &format!("{url}/later")]);
    let last = write("4").await;
    must_stop(follower);

    must_fail(&cluster, &["restore", "--from", &url, "--yes"], 2, "pass --to-time");
    let verified = column(&cluster, &["backup", "verify", &url], "location");
    assert_eq!(verified[1..], [format!("{url}/later"), log.clone()]);
    let [(from, to)] = intervals(&cluster, &[&url], "window")[..] else {
        panic!("expected one window")
    };
    for outside in [from - 1, to + 1] {
        must_fail(
            &cluster,
            &restore(&url, &outside.to_string(), &["--yes"]),
            2,
            "outside the window",
        );
    }
    assert_eq!(clients.txn_pairs().await, pairs(&[("key", "4")]));
    let window = must_succeed(&cluster, &["backup", "list", &url]);
    for edge in ["from", "to"] {
        must_succeed(
            &cluster,
            &restore(&url, window[edge].as_str().unwrap(), &["--dry-run", "--allow=empty"]),
        );
    }

    // The oldest recent time needs the first backup, although that is older.
    let (location, now) = (
        backup::Location::parse(&url).unwrap(),
        Ts(first.parse().unwrap()).physical_ms(),
    );
    let keep = backup::prune::plan(&location, Duration::from_millis(1), base::WallTime(now)).await;
    let verdicts = Vec::from_iter(keep.unwrap().decisions.iter().map(|decision| decision.verdict));
    assert_eq!(verdicts, [Verdict::KeepWindow, Verdict::KeepRecent]);
    let before = changes().len();
    must_fail(&cluster, &["backup", "prune", &url, "--keep", "1ms"], 2, "files of their log");
    must_succeed(&cluster, &["backup", "prune", &url, "--keep", "1ms", "--yes"]);
    assert!(changes().len() < before);
    must_succeed(&cluster, &["backup", "verify", &log]);
    must_fail(&cluster, &restore(&url, &first, &["--yes"]), 2, "outside the window");
    must_succeed(
        &cluster,
        &restore(&format!("{url}/later"), &last, &["--into-prefix", "copy-"]),
    );
    assert_eq!(clients.txn_pairs().await, pairs(&[("copy-key", "4"), ("key", "4")]));

    let newest = changes().into_iter().max().unwrap();
    std::fs::write(&newest, "corrupt").unwrap();
    must_fail(&cluster, &["backup", "verify", &log], 1, "corrupt");
    must_fail(&cluster, &["backup", "verify", &backups.at("")], 1, "corrupt");
    must_fail(&cluster, &restore(&url, &last, &["--yes"]), 2, "corrupt");
    std::fs::remove_file(&newest).unwrap();
    must_fail(&cluster, &["backup", "verify", &log], 1, "is missing");
    // The window ends before the file, which may leave none.
    let message = must_fail(&cluster, &restore(&url, &last, &["--yes"]), 2, "");
    assert!(
        message.contains("outside the window") || message.contains("restores no time"),
        "{message}"
    );
    assert_eq!(clients.txn_pairs().await.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_stopped_follower_holds_gc_and_is_reported_until_it_is_forgotten() {
    let (source, target, backups) = (Cluster::one_short(&V2), Cluster::one_short(&V2), Backups::new());
    let (default, url) = (Clients::of_keyspace(&source, "DEFAULT").await, backups.at("all"));
    let follower = follow_log(&source, &url, &[]);
    must_catch_up(CONTINUOUS_BACKUP, &default, &default).await;
    must_succeed(&source, &["keyspace", "create", "shop"]);
    let shop = Clients::of_keyspace(&source, "shop").await;
    shop.put_both("gone", "1").await;
    shop.raw.delete("gone").await.unwrap();
    shop.raw.put_with_ttl("key", "1", Duration::from_secs(3600)).await.unwrap();
    must_stop(follower);
    let stopped = default.txn.timestamp().await.unwrap();

    must_succeed(&target, &restore(&url, "latest", &[]));
    let restored = Clients::of_keyspace(&target, "shop").await;
    assert_eq!(restored.txn_pairs().await, pairs(&[("gone", "1")]));
    assert_eq!(restored.raw_pairs().await, pairs(&[("key", "1")]));
    assert!(matches!(restored.raw.ttl("key").await.unwrap(), Some(client::Ttl::Left(_))));

    must_report(&source, "recovery_point_old", "has stopped").await;
    let lag = r#"ferrite_pd_job_lag_seconds{kind="continuous-backup"}"#;
    wait_until("the lag to grow", async || source.nodes[0].metric(lag) >= 2.0).await;
    // A follower of the same keys does not replace this one unless it continues its log.
    let other = follow_log(&source, &backups.at("other"), &["--txn"]);
    must_catch_up(CONTINUOUS_BACKUP, &default, &default).await;
    must_stop(other);
    forget(&source, &backups.at("other"));
    let collect = async || default.txn.gc(default.txn.timestamp().await.unwrap()).await.unwrap();
    assert!(collect().await < stopped);
    assert!(forget(&source, &url).contains("feed disable"));
    wait_until("the lag to end", async || source.nodes[0].metric(lag) == 0.0).await;
    let missed = default.txn.timestamp().await.unwrap();
    assert!(collect().await > missed);
    let is_known_to_the_store = async || default.txn.snapshot(missed).get("key").await.is_err();
    wait_until("the safe point", is_known_to_the_store).await;

    let follower = follow_log(&source, &url, &[]);
    shop.put_both("key", "2").await;
    must_catch_up(CONTINUOUS_BACKUP, &default, &default).await;
    must_stop(follower);
    assert_eq!(intervals(&source, &[&url], "window").len(), 2);
    must_fail(
        &target,
        &restore(&url, &missed.0.to_string(), &["--yes"]),
        2,
        "outside the window",
    );
    must_succeed(&target, &restore(&url, "latest", &["--keyspace", "shop", "--yes"]));
    assert_eq!(restored.raw_pairs().await, pairs(&[("key", "2")]));
    must_succeed(&source, &["backup", "verify", &format!("{url}/log")]);

    let journaled = || column(&source, &["feed", "ranges", "--keyspace", "shop"], "since").len();
    assert_eq!(journaled(), 1);
    must_succeed(&source, &["feed", "disable", "--prefix", "", "--yes"]);
    assert_eq!(journaled(), 0);
}

pub fn restore<'a>(from: &'a str, time: &'a str, args: &[&'a str]) -> Vec<&'a str> {
    [&["restore", "--from", from, "--to-time", time], args].concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_restore_sorts_again_what_a_restarted_store_has_lost() {
    let (cluster, backups) = (Cluster::start(&[Part::Pd, Part::Store], &[]), Backups::new());
    let (clients, url) = (Clients::of(&cluster).await, backups.at("all"));
    let follower = follow_log(&cluster, &url, &["--txn"]);
    let mut ts = must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    for key in ["b", "c"] {
        clients.commit(&[("a", Some(key)), (key, Some("logged"))]).await;
        ts = must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    }
    must_stop(follower);
    clients.commit(&[("a", None)]).await;

    let options = ::recovery::RestoreOptions {
        to_time: Some(backup::log::Target::Ts(ts)),
        replace: true,
        ..::recovery::RestoreOptions::new(backup::Location::parse(&url).unwrap())
    };
    let target = ::recovery::Cluster::connect(&[&cluster.endpoints()[0]], ClientOptions::default())
        .await
        .unwrap();
    let (cluster, restarts) = (RefCell::new(cluster), Cell::new(0));
    // The store loses its runs after each step of the sort.
    let restart = |progress: backup::Progress| {
        if ["sort", "merge"].contains(&progress.phase) && progress.done == progress.total {
            let store = &mut cluster.borrow_mut().nodes[1];
            store.kill();
            store.start();
            store.must_be_ready();
            restarts.set(restarts.get() + 1);
        }
    };
    Box::pin(::recovery::restore(&target, &options, &restart, &|_| {}, &|_| {}))
        .await
        .unwrap();
    assert_eq!(restarts.get(), 2);
    assert_eq!(
        clients.txn_pairs().await,
        pairs(&[("a", "c"), ("b", "logged"), ("c", "logged")])
    );
}
