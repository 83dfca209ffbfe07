//! The change log across breaks in history, lost files, remounts, disabled raw feeds and standbys.

use backup::log::Log;
use backup::log::name::SegmentKind;
use base::WallTime;
use pd::jobs::{Job, Kind, Work};
use recovery::breaks::Holder;
use recovery::{Connections, Selection, breaks, lease};

use super::follower::*;
use super::point_in_time::restore;
use super::restore_checks::close_as;
use super::*;

/// Returns the job of the only running follower.
async fn running_job(clients: &Clients) -> Job {
    let mut running = lease::list(&Connections::new(clients.txn.pd())).await.unwrap().running;
    running.retain(|job| job.kind() == Kind::Log);
    assert_eq!(running.len(), 1, "{running:?}");
    running.remove(0)
}

/// Commits a value, and returns a later time once the log restores it.
async fn write(clients: &Clients, key: &str, value: &str) -> String {
    clients.commit(&[(key, Some(value))]).await;
    must_catch_up(CONTINUOUS_BACKUP, clients, clients).await.0.to_string()
}

fn causes(cluster: &Cluster, url: &str, state: &str) -> Vec<Value> {
    let rows = test_cluster::rows(&run(cluster, &["backup", "list", url], 0));
    let of_state = rows.iter().filter(|row| row["state"] == state);
    of_state.map(|row| row["cause"].clone()).collect()
}

fn copy_directory(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for path in files(from, "") {
        let copy = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_directory(&path, &copy);
        } else {
            std::fs::copy(&path, &copy).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn no_time_inside_a_restore_or_before_a_recovery_is_offered() {
    let (source, target, backups) = (Cluster::one_short(&[]), Cluster::one_short(&[]), Backups::new());
    let (clients, restored, url) = (Clients::of(&source).await, Clients::of(&target).await, backups.at("all"));
    let (connections, now) = (Connections::new(clients.txn.pd()), async || {
        clients.txn.timestamp().await.unwrap()
    });
    let spans = [Selection::client_span(None, &client::KeyRange::prefix(bytes("m")), true)];
    let follower = follow_log(&source, &url, &["--txn"]);
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    write(&clients, "m1", "old").await;

    let (owner, restorer) = close_as(Holder::Restore, &source, &spans).await;
    let opened = now().await;
    restorer.commit(&[("m1", Some("half"))]).await;
    clients.commit(&[("z", Some("other"))]).await;
    let inside = now().await.0.to_string();
    assert_eq!(stop(follower), Some(1));
    // The next follower learns of the restore again.
    let follower = follow_log(&source, &url, &["--txn"]);
    let resumed = now().await;
    let is_logged = async || intervals(&source, &[&url], "window").iter().any(|(_, to)| *to >= resumed.0);
    wait_until("the log to continue", is_logged).await;
    assert!(running_job(&clients).await.work.recoverable_ts() < opened);
    must_fail(&target, &restore(&url, &inside, &[]), 2, "because of a restore");
    must_fail(&target, &restore(&url, "latest", &[]), 2, "would leave out the later changes");
    must_fail(
        &target,
        &restore(&url, "latest", &["--prefix", "m"]),
        0,
        "inside an unfinished restore",
    );
    must_succeed(&target, &restore(&url, &inside, &["--prefix", "z"]));
    assert_eq!(restored.txn_pairs().await, pairs(&[("m1", "old"), ("z", "other")]));
    breaks::reopen(&connections, &spans, Holder::Restore, owner).await.unwrap();
    write(&clients, "m2", "new").await;

    must_stop(follower);
    let unread = now().await.0.to_string();
    for cause in [breaks::Cause::UnsafeRecovery, breaks::Cause::PdRecovery] {
        // The second break makes the time of the first one unreadable.
        breaks::record(&connections, &spans, cause, now().await).await.unwrap();
    }
    let follower = follow_log(&source, &url, &["--txn"]);
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    write(&clients, "m3", "newer").await;
    must_stop(follower);
    assert_eq!(intervals(&source, &[&url], "window").len(), 1);
    let listed = causes(&source, &url, "gap");
    for cause in ["a restore", "an unsafe recovery", "a recovery of PD"] {
        assert!(listed.contains(&cause.into()), "{listed:?}");
    }
    must_fail(&target, &restore(&url, &unread, &["--yes"]), 2, "recovery");
    must_succeed(&target, &restore(&url, "latest", &["--yes"]));
    assert_eq!(restored.txn_pairs().await, clients.txn_pairs().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_follower_heals_holes_rollbacks_and_remounts_and_keeps_its_job() {
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let (clients, url, stale) = (Clients::of(&cluster).await, backups.at("all"), backups.at("stale"));
    let (log, away) = (format!("{url}/log"), backups.at("away"));
    let follower = follow_log(&cluster, &url, &["--txn"]);
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    write(&clients, "key", "1").await;
    must_stop(follower);
    copy_directory(Path::new(&url), Path::new(&stale));
    let follower = follow_log(&cluster, &url, &["--txn"]);
    let in_hole = write(&clients, "key", "2").await;
    let lost = files(format!("{log}/txn"), ".changes").into_iter().max().unwrap();
    write(&clients, "key", "3").await;
    must_stop(follower);

    std::fs::remove_file(lost).unwrap();
    assert_eq!(causes(&cluster, &url, "gap"), ["missing files"]);
    must_fail(&cluster, &["backup", "verify", &log], 1, "has a gap");
    let message = must_fail(&cluster, &restore(&url, "latest", &["--yes"]), 2, "has a gap for all keys");
    let before = message.split([' ', '\n']).rfind(|word| word.parse::<u64>().is_ok()).unwrap();
    must_succeed(&cluster, &restore(&url, before, &["--dry-run"]));
    let follower = follow_log(&cluster, &url, &["--txn"]);
    write(&clients, "key", "4").await;
    must_succeed(&cluster, &restore(&url, &in_hole, &["--dry-run"]));

    let job = running_job(&clients).await;
    let is_retrying = async || !running_job(&clients).await.retrying.is_empty();
    std::fs::rename(&url, &away).unwrap();
    let is_waiting = async || running_job(&clients).await.retrying.contains("mount its storage");
    wait_until("an alert", is_waiting).await;
    assert!(!Path::new(&log).join("LOG").exists());
    must_succeed(&cluster, &["backup", "claim", &url]);
    write(&clients, "key", "5").await;
    // An older copy of the first log returns. The follower may create its directory again between the two steps.
    let mut attempts = 0;
    while std::fs::rename(&stale, &url).is_err() {
        attempts += 1;
        std::fs::rename(&url, backups.at(&format!("hidden-{attempts}"))).unwrap();
    }
    write(&clients, "key", "6").await;
    wait_until("the alert to end", async || !is_retrying().await).await;
    let healed = running_job(&clients).await;
    let (Work::Log(new), Work::Log(old)) = (healed.work, job.work) else {
        unreachable!()
    };
    assert_eq!((healed.id, new.id), (job.id, old.id));
    must_stop(follower);
    assert_eq!(must_succeed(&cluster, &["backup", "verify", &log])["gaps"], 0);
    must_succeed(&cluster, &restore(&url, &in_hole, &["--into-prefix", "a-"]));
    must_succeed(&cluster, &restore(&url, "latest", &["--into-prefix", "b-"]));
    assert_eq!(
        clients.txn_pairs().await,
        pairs(&[("a-key", "2"), ("b-key", "6"), ("key", "6")])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_copy_of_a_running_log_restores_its_changes_or_names_what_it_lacks() {
    let (cluster, backups) = (Cluster::one_short(&[]), Backups::new());
    let (clients, url, copy) = (Clients::of(&cluster).await, backups.at("all"), backups.at("copy"));
    let follower = follow_log(&cluster, &url, &[]);
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    write(&clients, "key", "logged").await;
    let directory = backup::directory::Directory::open(backup::Location::parse(&url).unwrap()).unwrap();
    let is_idle = async || {
        let tracks = Log::open(&directory).await.unwrap().unwrap().tracks;
        let changed = tracks[0].segments.iter().rfind(|name| name.files > 0).map(|name| name.to);
        tracks.iter().all(|track| {
            let lasting = track.segments.iter().rfind(|name| name.kind != SegmentKind::Idle);
            track.last() != lasting && lasting.map(|name| name.confirmed) >= changed && track.is_end_known
        })
    };
    wait_until("an idle log", is_idle).await;
    let statements = || files(format!("{url}/REACH"), "").len();
    let before = statements();
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    must_stop(follower);
    assert_eq!(statements(), before);

    // These are the files that a running follower replaces.
    copy_directory(Path::new(&url), Path::new(&copy));
    let idle = ["txn", "raw"].map(|track| files(format!("{copy}/log/{track}"), ".idle").into_iter().max());
    let vanished = idle.into_iter().flatten().chain(files(format!("{copy}/OWNER"), ""));
    vanished.for_each(|file| std::fs::remove_file(file).unwrap());
    must_succeed(&cluster, &["backup", "verify", &copy]);
    must_succeed(&cluster, &restore(&copy, "latest", &["--into-prefix", "copy-"]));
    assert_eq!(clients.txn_pairs().await, pairs(&[("copy-key", "logged"), ("key", "logged")]));

    std::fs::remove_file(files(format!("{copy}/log/txn"), ".segment").into_iter().max().unwrap()).unwrap();
    must_fail(&cluster, &["backup", "verify", &copy], 1, "is missing");
    must_fail(&cluster, &restore(&copy, "latest", &["--dry-run"]), 2, "--to-time");

    // A follower that starts while the storage is not mounted writes nothing.
    std::fs::rename(&url, backups.at("away")).unwrap();
    must_fail(&cluster, &["backup", "follow", "--to", &url], 2, "mount its storage");
    assert!(!Path::new(&url).exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_disabled_raw_feed_and_a_standby_cost_only_their_own_times() {
    let (cluster, other, backups) = (Cluster::one_short(&[]), Cluster::one_short(&[]), Backups::new());
    let (clients, primary, url) = (Clients::of(&cluster).await, Clients::of(&other).await, backups.at("all"));
    let follower = follow_log(&cluster, &url, &[]);
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    must_stop(follower);
    clients.put_both("order", "paid").await;
    must_succeed(&cluster, &["feed", "disable", "--prefix", "session", "--yes"]);
    clients.raw.put("session", "unjournaled").await.unwrap();
    let between = clients.txn.timestamp().await.unwrap().0.to_string();
    let mut follower = follow_log(&cluster, &url, &[]);
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    let after = write(&clients, "later", "1").await;
    must_fail(&other, &restore(&url, &between, &[]), 2, "a disabled raw feed");
    must_succeed(&other, &restore(&url, &between, &["--prefix", "order"]));
    primary.must_both_be(&[("order", "paid")]).await;
    must_succeed(&other, &restore(&url, &after, &["--yes"]));
    assert_eq!(primary.raw_pairs().await, clients.raw_pairs().await);

    let standby = follow_source(&cluster, &other, &["--txn", "--yes"]);
    wait_until("the follower to exit", async || follower.0.try_wait().unwrap().is_some()).await;
    assert_eq!(follower.0.wait().unwrap().code(), Some(2));
    must_catch_up(STANDBY, &clients, &primary).await;
    must_stop(standby);
    let unpromoted = clients.txn.timestamp().await.unwrap().0.to_string();
    for to in [&url, &backups.at("new")] {
        must_fail(&cluster, &["backup", "follow", "--to", to], 2, "cannot back up a standby");
    }
    forget(&cluster, STANDBY);
    let _follower = follow_log(&cluster, &url, &[]);
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    must_fail(&other, &restore(&url, &unpromoted, &["--dry-run"]), 2, "a standby");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_follower_survives_the_loss_of_pd_and_times_follow_the_clock() {
    let (mut source, target, backups) = (Cluster::one(&[]), Cluster::one(&[]), Backups::new());
    let url = backups.at("all");
    let follower = follow_log(&source, &url, &["--txn"]);
    write(&Clients::of(&source).await, "old", "paid").await;
    source.nodes[0].stop();
    let dir = source.nodes[0].data_dir().to_owned();
    std::fs::remove_dir_all(dir.join("pd")).unwrap();
    run(&source, &["offline", "found-pd", dir.to_str().unwrap(), "--yes"], 0);
    source.nodes[0].start();
    source.nodes[0].must_be_ready();

    let clients = Clients::of(&source).await;
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    // Each write waits for the log, which separates it from the noted time.
    write(&clients, "new", "paid").await;
    let before_mistake = jiff::Timestamp::from_millisecond(WallTime::now().0 as i64).unwrap();
    write(&clients, "other", "1").await;
    write(&clients, "new", "mistake").await;
    let stopped = must_stop(follower);
    let end: jiff::Timestamp = stopped["recoverable_time"].as_str().unwrap().parse().unwrap();
    assert!((end.as_millisecond() as u64).abs_diff(WallTime::now().0) < 60_000, "{end}");
    assert!(causes(&source, &url, "gap").contains(&"a recovery of PD".into()));
    must_succeed(
        &target,
        &restore(&url, &before_mistake.to_string(), &["--start", "new", "--end", "old"]),
    );
    assert_eq!(Clients::of(&target).await.txn_pairs().await, pairs(&[("new", "paid")]));
}
