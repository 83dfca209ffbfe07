//! Prunes local directories of made-up backups. All times are in days.

mod verification;

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::time::UNIX_EPOCH;

use proto::ferrite_backup::Manifest;

use super::Verdict::{Delete, KeepBase, KeepBroken, KeepLatest, KeepLink, KeepRecent, KeepRestore, KeepWindow};
use super::*;
use crate::catalog::tests::fixture::{Backups, DAY_MS, ts};
use crate::hold::Hold;
use crate::summary::{MANIFEST, STARTED};

/// Everything before day 90 is old.
const NOW: WallTime = WallTime(100 * DAY_MS);
const KEEP: Duration = Duration::from_millis(10 * DAY_MS);

fn verdicts(plan: &Plan) -> Vec<Verdict> {
    plan.decisions.iter().map(|decision| decision.verdict).collect()
}

impl Backups {
    fn link(&self, name: &str, target: &str) {
        let _may_be_absent = fs::remove_file(self.path(name));
        symlink(target, self.path(name)).unwrap();
    }

    fn names(&self, directory: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(directory)).unwrap();
        let mut names = Vec::from_iter(entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()));
        names.sort();
        names
    }

    async fn plan(&self) -> Plan {
        plan(&self.location(""), KEEP, NOW).await.unwrap()
    }

    async fn prune(&self) -> Vec<Verdict> {
        let plan = self.plan().await;
        apply(&plan, &|_| {}).await.unwrap();
        verdicts(&plan)
    }
}

#[tokio::test]
async fn all_names_of_a_backup_share_its_verdict() {
    let backups = Backups::new();
    for (name, day) in [("mon", 1), ("mon-copy", 1), ("tue", 2), ("tue-copy", 2)] {
        backups.add(name, day);
    }
    backups.link("first", "mon");
    backups.link("latest", "tue");
    backups.link("yesterday", "tue");
    assert_eq!(
        backups.prune().await,
        [[Delete; 3].as_slice(), [KeepLatest; 4].as_slice()].concat()
    );
    assert_eq!(backups.names(""), ["first", "latest", "tue", "tue-copy", "yesterday"]);
    assert_eq!(backups.names("tue"), ["2_0.data", MANIFEST]);
}

#[tokio::test]
async fn a_link_that_leaves_the_directory_is_neither_deleted_nor_relied_on() {
    let backups = Backups::new();
    for (name, day) in [("../old", 1), ("mon", 2), ("tue", 3), ("../new", 4)] {
        backups.add(name, day);
    }
    backups.add_log("../log", 3);
    for name in ["old", "new", "log"] {
        backups.link(name, &format!("../{name}"));
    }
    assert_eq!(backups.prune().await, [KeepLink, Delete, KeepLatest, KeepLink]);
    assert_eq!(backups.names("../old").len(), 2);
    assert!(backups.plan().await.log.unwrap().is_link);
}

#[tokio::test]
async fn the_targets_of_links_inside_a_kept_backup_are_kept() {
    let backups = Backups::new();
    for day in 1..=4 {
        backups.add(&day.to_string(), day);
    }
    backups.link("4/4_0.data", "../3/3_0.data");
    backups.link("3/3_0.data", "../2/2_0.data");
    backups.link("1/1_0.data", "../2/2_0.data");
    assert_eq!(backups.prune().await, [Delete, KeepLink, KeepLink, KeepLatest]);
    assert!(backups.path("4/4_0.data").is_file());
}

#[tokio::test]
async fn a_chain_may_leave_the_directory_and_return() {
    let backups = Backups::new();
    backups.add("full", 1);
    backups.add_as(MANIFEST, "../middle", 2, Some((1, "../backups/full")));
    backups.add_as(MANIFEST, "last", 3, Some((2, "../../middle")));
    assert_eq!(backups.prune().await, [KeepBase, KeepLatest]);
}

#[tokio::test]
async fn a_backup_is_deleted_only_for_a_newer_one_that_has_all_its_files() {
    let backups = Backups::new();
    backups.add("mon", 1);
    backups.add("tue", 2);
    backups.add("lost+found", 3);
    backups.write("tue/2_0.data", b"cut");
    assert_eq!(backups.prune().await, [KeepLatest, KeepBroken]);
    fs::remove_file(backups.path("mon/1_0.data")).unwrap();
    assert_eq!(backups.prune().await, [KeepBroken, KeepBroken]);

    // This is also what an interrupted run leaves.
    backups.add("wed", 4);
    assert_eq!(backups.prune().await, [Delete, Delete, KeepLatest]);
    assert_eq!(backups.names(""), ["lost+found", "wed"]);
}

#[tokio::test]
async fn an_incomplete_backup_and_its_base_are_kept_while_it_is_written() {
    let backups = Backups::new();
    backups.add("base", 1);
    backups.add_as(STARTED, "running", 2, Some((1, "../base")));
    backups.add("full", 3);
    assert_eq!(backups.prune().await, [KeepBase, KeepRecent, KeepLatest]);
    for name in ["running/STARTED", "running/2_0.data"] {
        File::open(backups.path(name)).unwrap().set_modified(UNIX_EPOCH).unwrap();
    }
    assert_eq!(backups.prune().await, [Delete, Delete, KeepLatest]);
    assert_eq!(backups.names(""), ["full"]);
}

#[tokio::test]
async fn nothing_is_deleted_if_the_plan_no_longer_holds() {
    let changes: [fn(&Backups); 4] = [
        |backups| backups.add_as(STARTED, "new", 99, Some((1, "../mon"))),
        |backups| fs::remove_file(backups.path("wed/3_0.data")).unwrap(),
        |backups| fs::remove_dir_all(backups.path("wed")).unwrap(),
        |backups| backups.link("wed/3_0.data", "../mon/1_0.data"),
    ];
    for change in changes {
        let backups = Backups::new();
        for (name, day) in [("mon", 1), ("tue", 2), ("wed", 3)] {
            backups.add(name, day);
        }
        let plan = backups.plan().await;
        change(&backups);
        assert!(matches!(apply(&plan, &|_| {}).await, Err(Error::Changed { .. })));
        assert_eq!([backups.names("mon").len(), backups.names("tue").len()], [2, 2]);
    }
}

#[tokio::test]
async fn an_unmounted_directory_is_not_reported_as_pruned() {
    let backups = Backups::new();
    backups.add("mon", 1);
    backups.add("tue", 2);
    let plan = backups.plan().await;
    fs::rename(backups.0.path().join("backups"), backups.0.path().join("away")).unwrap();
    assert!(matches!(apply(&plan, &|_| {}).await, Err(Error::Changed { .. })));
}

#[tokio::test]
async fn a_second_prune_spares_a_new_backup_with_a_deleted_name() {
    let backups = Backups::new();
    backups.add("mon", 1);
    backups.add("tue", 2);
    let slow = backups.plan().await;
    backups.prune().await;
    backups.add("mon", 99);
    apply(&slow, &|_| {}).await.unwrap();
    assert_eq!(backups.names("mon"), ["99_0.data", MANIFEST]);
}

#[tokio::test]
async fn the_log_is_trimmed_only_if_both_listings_agree() {
    let backups = Backups::new();
    backups.add_log("log", 99);
    backups.add("mon", 80);
    backups.add("tue", 95);
    let plan = backups.plan().await;
    assert_eq!(verdicts(&plan), [KeepWindow, KeepRecent]);
    backups.add_as(STARTED, "unseen", 70, None);
    assert!(matches!(apply(&plan, &|_| {}).await, Err(Error::Changed { .. })));
    assert_eq!(backups.names("log/txn").len(), 99);

    fs::remove_dir_all(backups.path("unseen")).unwrap();
    apply(&plan, &|_| {}).await.unwrap();
    assert_eq!(backups.names("log/txn").len(), 20);
    assert_eq!(backups.prune().await, [KeepWindow, KeepRecent]);
}

#[tokio::test]
async fn a_lagging_log_keeps_the_base_of_the_recent_times() {
    let backups = Backups::new();
    backups.add_log("log", 85);
    backups.add("sun", 70);
    backups.add("mon", 80);
    backups.add("tue", 95);
    assert_eq!(backups.prune().await, [Delete, KeepWindow, KeepRecent]);
}

#[tokio::test]
async fn a_log_whose_end_is_unknown_may_reach_the_recent_times() {
    let backups = Backups::new();
    backups.add_log("log", 85);
    backups.add("mon", 80);
    backups.add("tue", 88);
    let mut plan = backups.plan().await;
    assert_eq!(verdicts(&plan), [Delete, KeepLatest]);
    let mut log = plan.log.take().unwrap().log;
    log.tracks[0].is_end_known = false;
    decide::backups(&mut plan.decisions, Some(&log), ts(90));
    assert_eq!(verdicts(&plan), [KeepWindow, KeepLatest]);
}

#[tokio::test]
async fn the_end_of_the_log_stays_restorable_until_a_backup_is_newer() {
    let backups = Backups::new();
    backups.add_log("log", 50);
    backups.add("mon", 40);
    // The log has not confirmed the end of this backup, but it ends later than its snapshot.
    backups.add("tue", 49);
    let directory = backups.plan().await.directory.join("tue").unwrap();
    let (mut manifest, _) = directory.read_message::<Manifest>(MANIFEST).await.unwrap();
    manifest.finished_ts = ts(51).0;
    backups.write_message("tue/MANIFEST", &manifest);
    assert_eq!(backups.prune().await, [KeepWindow, KeepLatest]);
    backups.add("wed", 60);
    assert_eq!(backups.prune().await, [Delete, Delete, KeepLatest]);
}

#[tokio::test]
async fn the_kept_times_are_those_of_the_clock() {
    let backups = Backups::new();
    backups.add_log("log", 99);
    backups.add("mon", 80);
    backups.add("tue", 91);
    let plan = backups.plan().await;
    assert_eq!(verdicts(&plan), [KeepWindow, KeepRecent]);
    // Timestamps jumped by 3 days on day 85, so the second backup had finished before day 90.
    let jump = base::clock_map::Jump {
        from_ms: 85 * DAY_MS,
        to_ms: 88 * DAY_MS,
        time: WallTime(85 * DAY_MS),
        cause: base::clock_map::JumpCause::Raise,
    };
    let directory = plan.directory.join("log").unwrap();
    crate::log::clock::write(&directory, crate::ownership::Branch(0), &ClockMap::new([jump]), ts(99))
        .await
        .unwrap();
    assert_eq!(backups.prune().await, [Delete, KeepRecent]);
}

#[tokio::test]
async fn a_restore_keeps_its_backup_and_log_until_its_hold_is_released_or_expires() {
    let backups = Backups::new();
    backups.add("old", 1);
    backups.add("new", 5);
    backups.add_log("log", 5);
    let outdated = backups.plan().await;
    let old = vec![(outdated.directory.join("old").unwrap(), "1".to_owned())];
    let [first, second, abandoned] = [1, 2, 3].map(|target| Hold::new(old.clone(), target));
    abandoned.take(WallTime(98 * DAY_MS)).await.unwrap();
    for hold in [&first, &second] {
        hold.take(WallTime(99 * DAY_MS)).await.unwrap();
    }
    assert!(matches!(apply(&outdated, &|_| {}).await, Err(Error::Changed { .. })));
    for hold in [first, second] {
        assert_eq!(backups.prune().await, [KeepRestore, KeepLatest]);
        assert!(backups.names("log/txn").len() >= 4);
        hold.release().await;
    }
    assert_eq!(backups.prune().await, [Delete, KeepLatest]);
    assert_eq!(backups.names(""), ["log", "new"]);
}

#[tokio::test]
async fn a_prune_of_a_destination_keeps_the_base_of_a_schedules_log() {
    let backups = Backups::new();
    backups.add("nightly", 1);
    backups.add_log("nightly/log", 99);
    backups.add("manual", 2);
    assert_eq!(backups.prune().await, [KeepWindow, KeepLatest]);
}
