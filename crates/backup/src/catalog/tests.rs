//! Finds the points of made-up backups. All times are in days, and a log of N days ends just before day N.

pub mod fixture;
mod losses;

use std::fs;
use std::time::Duration;

use base::WallTime;
use base::expiry::Expiry;
use client::{KeyRange, Keyspace};
use proto::ferrite_backup::{LogHeader, Manifest, Mark, Marks, StandbyPoint};
use proto::keyspacepb::KeyspaceMeta;

use self::fixture::{Backups, DAY_MS, ts};
use super::*;
use crate::log::Target;
use crate::log::changes::{self, Change};
use crate::prune::{self, Verdict};
use crate::summary::{MANIFEST, STARTED};
use crate::{Selection, span};

impl Backups {
    async fn add_with(&self, name: &str, day: u64, edit: impl FnOnce(&mut Manifest)) {
        self.add(name, day);
        let mut manifest = Backup::open(&self.location(name)).await.unwrap().manifest;
        edit(&mut manifest);
        manifest.pieces[0].span = Some(manifest.spans[0].clone());
        self.write_message(&format!("{name}/{MANIFEST}"), &manifest);
    }

    /// Describes the point and its warnings, or the error, with relative paths.
    async fn find(&self, from: &str, target: Target, selection: &Selection) -> String {
        let text = match find(&self.location(from), &Query::new(target, selection)).await {
            Ok(point) => {
                let source = format!("{}{}", point.backup, point.replay.map_or("", |_| " + log"));
                [vec![source], point.warnings].concat().join("; ")
            }
            Err(error) => format!("error: {error}"),
        };
        text.replace(&format!("{}/", self.location("")), "")
    }

    async fn latest(&self, from: &str) -> String {
        self.find(from, Target::Latest, &Selection::default()).await
    }

    async fn at(&self, from: &str, day: u64) -> String {
        self.find(from, Target::Ts(ts(day)), &Selection::default()).await
    }

    /// Deletes the segments that end on these days.
    fn lose_segments(&self, days: std::ops::RangeInclusive<u64>) {
        for file in fs::read_dir(self.path("log/txn")).unwrap().map(Result::unwrap) {
            let end = crate::log::name::timestamp(file.file_name().to_str().unwrap());
            if days.clone().any(|day| end == Some(ts(day))) {
                fs::remove_file(file.path()).unwrap();
            }
        }
    }
}

#[track_caller]
fn must_fail(outcome: &str, parts: &[&str]) {
    assert!(
        outcome.starts_with("error: ") && parts.iter().all(|part| outcome.contains(part)),
        "{outcome}"
    );
}

fn only_prefix(prefix: &'static str) -> impl FnOnce(&mut Manifest) {
    move |manifest| manifest.spans = vec![span::of_client(None, &KeyRange::prefix(prefix), true)]
}

#[tokio::test]
async fn latest_is_the_newer_of_the_log_and_the_backups() {
    let backups = Backups::new();
    must_fail(&backups.latest("").await, &["has no log"]);
    backups.add("mon", 1);
    backups.add("tue", 2);
    assert_eq!(backups.latest("").await, "tue");
    must_fail(&backups.at("", 3).await, &["has no log", "the last backup before it, tue"]);
    backups.add_log("log", 4);
    assert_eq!(backups.latest("").await, "tue + log");
    assert_eq!(backups.latest("mon").await, "mon + log");
    backups.add("fri", 5);
    assert_eq!(backups.latest("").await, "fri");
    assert_eq!(backups.at("", 3).await, "tue + log");
    assert!(backups.latest("mon").await.starts_with("mon + log; fri is newer"));
}

#[tokio::test]
async fn a_damaged_newer_backup_fails_latest_with_a_timestamp_that_works() {
    for (file, reason) in [("tue/2_0.data", "tue is newer"), ("tue/MANIFEST", "tue may be newer")] {
        let backups = Backups::new();
        backups.add("mon", 1);
        backups.add("tue", 2);
        backups.write(file, b"cut");
        must_fail(&backups.latest("").await, &[reason, &format!("--to-time {}", ts(1))]);
        assert_eq!(backups.at("", 1).await, "mon");
        backups.add_log("log", 4);
        assert_eq!(backups.at("", 3).await, "mon + log");
        let latest = backups.latest("").await;
        // The log has passed the damaged backup, but only a manifest can show that.
        if file.ends_with(MANIFEST) {
            must_fail(&latest, &[reason, &format!("--to-time {}", ts(4).0 - 1)]);
        } else {
            assert_eq!(latest, "mon + log");
        }
    }
}

#[tokio::test]
async fn changes_that_no_backup_leads_to_fail_latest() {
    for (lost, reason) in [(4..=4, "has a gap for all keys"), (1..=4, "no backup leads to them")] {
        let backups = Backups::new();
        backups.add("old", 1);
        backups.add_log("log", 6);
        backups.lose_segments(lost);
        must_fail(&backups.latest("").await, &[reason]);
        backups.add("new", 7);
        assert_eq!(backups.latest("").await, "new");
    }
}

#[tokio::test]
async fn latest_names_each_newer_backup_that_is_no_point_of_its_keys() {
    let backups = Backups::new();
    backups.add("base", 1);
    backups.add_log("log", 3);
    backups.add_with("part", 4, only_prefix("a")).await;
    backups.add_with("foreign", 5, |manifest| manifest.cluster_id = 7).await;
    backups.add_as(STARTED, "running", 6, None);
    let others = "running is newer, but has not finished; foreign is newer, but is a backup of another cluster, 7";
    let part = "part is newer, but is limited to keys with prefix \"a\"";
    assert_eq!(backups.latest("").await, format!("base + log; {others}; {part}"));
    for (prefix, source) in [("ab", "part"), ("b", "base + log")] {
        let selection = Selection {
            keyspace: None,
            range: KeyRange::prefix(prefix),
        };
        assert_eq!(
            backups.find("", Target::Latest, &selection).await,
            format!("{source}; {others}")
        );
    }
}

#[tokio::test]
async fn a_newer_backup_does_not_widen_the_range_of_a_log() {
    let backups = Backups::new();
    let spans = vec![span::of_client(None, &KeyRange::prefix("a"), true)];
    backups.add_log("log", 3);
    backups.write_message(
        "log/LOG",
        &LogHeader {
            spans: spans.clone(),
            ..LogHeader::default()
        },
    );
    backups.add("whole", 4);
    let point = find(&backups.location(""), &Query::new(Target::Latest, &Selection::default()))
        .await
        .unwrap();
    assert_eq!((point.ts, point.keys), (ts(4), spans));
    assert!(point.omission.unwrap().contains("whole has more"));
}

#[tokio::test]
async fn each_keyspace_has_its_own_latest_point() {
    let backups = Backups::new();
    let keyspaces = [(1, "shop"), (2, "billing")].map(|(id, name)| KeyspaceMeta {
        id,
        name: name.into(),
        ..KeyspaceMeta::default()
    });
    for (name, day, incomplete) in [("mon", 1, vec![]), ("tue", 2, vec![1])] {
        let edit = |manifest: &mut Manifest| {
            manifest.api_version = storage::ApiVersion::V2.name().to_owned();
            (manifest.keyspaces, manifest.incomplete_keyspaces) = (keyspaces.to_vec(), incomplete);
        };
        backups.add_with(name, day, edit).await;
    }
    let latest = async |name: &str| {
        let selection = Selection {
            keyspace: Some(Keyspace::Name(name.into())),
            ..Selection::default()
        };
        backups.find("", Target::Latest, &selection).await
    };
    assert_eq!(latest("shop").await, "mon; tue is newer, but has an incomplete keyspace");
    assert_eq!(latest("billing").await, "tue");
    must_fail(&latest("typo").await, &["there is no keyspace"]);
}

#[tokio::test]
async fn a_destination_restores_its_only_schedule_and_names_several() {
    let backups = Backups::new();
    backups.add("nightly/mon", 1);
    backups.add_log("nightly/log", 4);
    backups.add("manual", 2);
    assert_eq!(backups.latest("").await, "nightly/mon + log");
    backups.add("later", 5);
    must_fail(&backups.latest("").await, &["later is a newer backup"]);
    assert_eq!(backups.at("", 3).await, "nightly/mon + log");

    // A copy of the cluster has the same ID, and the time must not decide between the two.
    backups.add("copy/sat", 6);
    for outcome in [backups.latest("").await, backups.at("", 3).await] {
        must_fail(&outcome, &["copy (cluster 0, all keys", "nightly (cluster 0, all keys"]);
    }
    backups.write("copy/log/LOG", b"cut");
    must_fail(&backups.latest("").await, &["copy (unreadable", "nightly (cluster"]);
    assert_eq!(backups.latest("nightly").await, "nightly/mon + log");
}

#[tokio::test]
async fn an_abandoned_log_does_not_hide_the_schedule_below_it() {
    let backups = Backups::new();
    backups.add("mon", 1);
    backups.add_log("log", 3);
    backups.add("nightly/tue", 2);
    backups.add_log("nightly/log", 9);
    must_fail(&backups.latest("").await, &["nightly has a newer log"]);
    must_fail(&backups.at("", 5).await, &["nightly has another log"]);
    assert_eq!(backups.at("", 2).await, "mon + log");
}

#[tokio::test]
async fn backups_of_different_clusters_or_keys_are_never_ranked_by_time() {
    let backups = Backups::new();
    backups.add_with("a", 2, only_prefix("a")).await;
    backups.add_with("b", 3, only_prefix("b")).await;
    must_fail(&backups.latest("").await, &["a (cluster 0", "b (cluster 0"]);
    backups.add("whole", 4);
    assert_eq!(backups.latest("").await, "whole");
    backups.add_with("foreign", 5, |manifest| manifest.cluster_id = 7).await;
    must_fail(&backups.latest("").await, &["whole (cluster 0", "foreign (cluster 7"]);
}

#[tokio::test]
async fn a_backup_in_the_directory_of_a_schedule_hides_nothing() {
    for marker in [MANIFEST, STARTED] {
        let backups = Backups::new();
        backups.add_as(marker, "nightly", 1, None);
        backups.add("nightly/tue", 2);
        backups.add_log("nightly/log", 4);
        for from in ["", "nightly"] {
            assert_eq!(backups.latest(from).await, "nightly/tue + log");
            let catalogs = Catalog::discover(&backups.location(from), &ReadOptions::default())
                .await
                .unwrap();
            assert_eq!(catalogs.iter().flat_map(|catalog| &catalog.backups).count(), 2);
        }
    }
}

#[tokio::test]
async fn the_backup_of_a_copy_never_replaces_that_of_its_original() {
    let backups = Backups::new();
    for (name, day) in [("original", 1), ("copy", 3)] {
        let marks = vec![Mark { ts: day, token: day }];
        backups
            .add_with(name, day, |manifest| manifest.lineage = Some(Marks { floor_ts: 0, marks }))
            .await;
    }
    let verdicts = async || {
        let plan = prune::plan(&backups.location(""), Duration::ZERO, WallTime(9 * DAY_MS))
            .await
            .unwrap();
        Vec::from_iter(plan.decisions.iter().map(|decision| decision.verdict))
    };
    must_fail(&backups.latest("").await, &["copy; original (of another copy"]);
    assert_eq!(verdicts().await, [Verdict::KeepLatest; 2]);

    let term = ownership::Term {
        number: 1,
        claim: 1,
        fork_ts: ts(2),
        ..Default::default()
    };
    let claim = ownership::Record {
        term,
        mark: Mark::default(),
    };
    backups.write(&format!("{}/{claim}", ownership::DIRECTORY), b"");
    assert!(backups.latest("").await.starts_with("original; copy is newer"));
    assert_eq!(verdicts().await, [Verdict::KeepLatest, Verdict::KeepForeign]);
}

#[tokio::test]
async fn a_pair_may_be_as_new_as_a_standby_point_after_the_snapshot() {
    let backups = Backups::new();
    let change = Change {
        key: "a".into(),
        value: Some("value".into()),
        start_ts: ts(1),
        commit_ts: ts(3),
        expires_at: Expiry::NEVER,
    };
    let (file, content) = changes::encode(vec![change], "1_0.data".to_owned()).unwrap();
    for (point_day, defects) in [(2, 1), (3, 0)] {
        let name = format!("point-{point_day}");
        let edit = |manifest: &mut Manifest| {
            manifest.pieces[0].file = Some(file.clone());
            manifest.standby_points = vec![StandbyPoint {
                span: Some(manifest.spans[0].clone()),
                ts: ts(point_day).0,
                source_ts: 1,
            }];
        };
        backups.add_with(&name, 1, edit).await;
        backups.write(&format!("{name}/{}", file.name), &content);
        let verified = verify_all(&backups.location(&name), &ReadOptions::default(), &|_| {}).await;
        assert_eq!(verified.unwrap()[0].1.errors().len(), defects, "{name}");
    }
}
