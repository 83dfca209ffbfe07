//! A stopped cluster of each release starts with this build, has all its data, and completes what it had left unfinished.
//!
//! Each cluster has three nodes and several regions. One node was stopped early, so it needs log entries that the release wrote,
//! and a Raft snapshot. Where the release had them, the cluster also has an unfinished restore, a stopped standby and log backup,
//! a schedule, and a key with a TTL.

mod contents;
mod site;
mod write;

use self::contents::*;
use self::site::*;
use super::*;

const LOG_JOB: &str = "continuous-backup";
const RESTORE_JOB: &str = "restore";
const STANDBY_JOB: &str = "standby";

/// The first release with backups and restores.
const RESTORES: &str = "0.2.0";
/// The first release with standbys, log backups and a list of jobs.
const FOLLOWERS: &str = "0.3.0";
/// The first release with transactional TTLs and write fences.
const EXPIRIES: &str = "0.4.0";
const SCHEDULES: &str = "0.5.0";

const FOLLOW: [&str; 2] = ["standby follow --raw", "standby follow --txn"];

/// Defines the tests of each release, so that they run in parallel.
macro_rules! releases {
    ($($name:ident: $release:literal,)*) => {
        #[test]
        fn every_release_has_its_tests() {
            assert_eq!([$($release),*], RELEASES);
        }

        $(mod $name {
            #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
            async fn continues_at_its_addresses() {
                super::check($release, super::Addresses::Stored).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
            #[ignore = "slow: repeats the start on the data of each release"]
            async fn continues_at_new_addresses_without_its_source() {
                super::check($release, super::Addresses::New).await;
            }
        })*
    };
}

releases! {
    v0_1: "0.1.0",
    v0_2: "0.2.0",
    v0_3: "0.3.0",
    v0_4: "0.4.0",
    v0_5: "0.5.0",
    v0_6: "0.6.0",
}

fn has(release: &str, first_release: &str) -> bool {
    level_of(release) >= level_of(first_release)
}

async fn check(release: &str, addresses: Addresses) {
    let mut site = Site::stopped(release, addresses);
    tar("-xzf", release, FIXTURE, site.dir.path());
    site.cluster.start_all();
    assert_eq!(level(&site.cluster), oldest_level());
    must_catch_up(&site);

    let mut contents = stored_contents(release);
    if has(release, RESTORES) {
        complete_restore(&site, release).await;
    }
    contents.must_be_in(&site.cluster, "").await;
    let clients = connect(&site.cluster, Api::V1).await;
    if has(release, EXPIRIES) {
        let (key, _, expires_at) = EXPIRING;
        let snapshot = clients.1.snapshot(clients.1.timestamp().await.unwrap());
        assert_eq!(
            snapshot.get_entry(key).await.unwrap().unwrap().expires_at_ms(),
            Some(expires_at * 1000)
        );
        let fenced = clients.0.put(STANDBY, "late").await.unwrap_err();
        assert_eq!(fenced.last_code(), Some(client::ErrorCode::Fenced), "{fenced}");
    }
    if has(release, SCHEDULES) {
        assert!(site.cluster.must_run("backup schedule").contains("nightly"));
    }
    if has(release, FOLLOWERS) {
        assert_eq!(standbys(&site.cluster), 2);
        if addresses == Addresses::Stored {
            continue_standby_and_log(&mut site, &contents).await;
            contents.add(STANDBY, [2]);
        }
        site.cluster.must_run("standby promote --yes");
        assert_eq!(standbys(&site.cluster), 0);
        contents.must_be_in(&site.cluster, "").await;
    }

    for (round, expected) in [(SNAPSHOT_ROUNDS + 1, oldest_level()), (SNAPSHOT_ROUNDS + 2, newest_level())] {
        if expected == newest_level() {
            must_finish_upgrade(&site.cluster);
        }
        assert_eq!(level(&site.cluster), expected);
        for prefix in [ENTRIES, RESTORED, SNAPSHOT, STANDBY] {
            write(&clients, prefix, round).await;
            contents.add(prefix, [round]);
        }
    }
    contents.must_be_in(&site.cluster, "").await;
    site.cluster.must_run("region --compare");
}

/// Returns what the cluster of `release` holds once its restore is complete.
fn stored_contents(release: &str) -> Contents {
    let mut contents = Contents::default();
    contents.add(ENTRIES, 0..=1);
    contents.add(SNAPSHOT, 0..=SNAPSHOT_ROUNDS);
    if has(release, RESTORES) {
        contents.add(RESTORED, 0..=1);
    }
    if has(release, FOLLOWERS) {
        contents.add(STANDBY, 0..=1);
    }
    if has(release, EXPIRIES) {
        contents.txn.insert(EXPIRING.0.into(), EXPIRING.1.into());
    }
    contents
}

/// Checks that all replicas become equal, and that the lagging node has needed both log entries and a snapshot for that.
fn must_catch_up(site: &Site) {
    let cluster = &site.cluster;
    let region_of = |key: &str| {
        let region = cluster.must_run(&format!("region --json --txn --key {key}"));
        format!("region_id={} ", test_cluster::row(&region)["id"])
    };
    let is_equal = || cluster.run("region --compare").status.success();
    test_cluster::Wait::up_to(4 * TIMEOUT).must_hold("all replicas are equal", is_equal);
    let has_snapshot = |region: &str| {
        let log = std::fs::read_to_string(&site.lagging_log).unwrap();
        log.lines()
            .any(|line| line.contains("installed a Raft snapshot") && line.contains(region))
    };
    let [of_entries, of_snapshot] = [ENTRIES, SNAPSHOT].map(region_of);
    // The node writes its log in the background.
    test_cluster::Wait::up_to(4 * TIMEOUT).must_hold("a snapshot is installed", || has_snapshot(&of_snapshot));
    assert!(!has_snapshot(&of_entries));
}

async fn must_have_half_of_the_restore(cluster: &Cluster) {
    let mut half = Contents::default();
    half.add(RESTORED, [0]);
    half.raw.clear();
    half.must_be_in(cluster, RESTORED).await;
}

async fn complete_restore(site: &Site, release: &str) {
    let is_unfinished = || {
        let jobs = site.cluster.ctl_json(&["job", "--timeout", "60s"]);
        jobs.iter()
            .any(|job| job["kind"] == RESTORE_JOB && job["state"] == "unfinished")
    };
    must_have_half_of_the_restore(&site.cluster).await;
    assert_eq!(is_unfinished(), has(release, FOLLOWERS));
    let outcome = test_cluster::row(&site.restore(ferrite()).must_succeed());
    // Without a job, the restore starts over.
    assert_eq!(outcome["resumed_files"] == 1, has(release, FOLLOWERS), "{outcome}");
    assert!(!is_unfinished());
}

fn standbys(cluster: &Cluster) -> usize {
    let roles = cluster.ctl_json(&["standby", "status", "--timeout", "60s"]);
    assert!(!roles.is_empty());
    roles.iter().filter(|keys| keys["role"] == "standby").count()
}

/// Lets the standby and the log backup catch up, and checks that the log restores its keys. The source is stopped afterwards.
async fn continue_standby_and_log(site: &mut Site, contents: &Contents) {
    site.source.start_all();
    let (standby, log) = (site.follow_source(ferrite(), FOLLOW), site.follow_to_log(ferrite()));
    site.catch_up(STANDBY_JOB, standby, &site.source).await;
    site.catch_up(LOG_JOB, [log], &site.cluster).await;
    site.source
        .must_run(&format!("restore --to-time latest --from {}", site.path("log")));
    contents.must_be_in(&site.source, ENTRIES).await;
    site.source.nodes[0].kill();
}
