//! A restore, a listing and a verification agree about a directory that has lost files.

use proto::ferrite_backup::{Family, Span};

use super::fixture::segment;
use super::*;
use crate::log::name::SegmentName;

impl Backups {
    /// A backup of day 1, and a log that has stated its 6 days.
    async fn with_stated_log() -> Backups {
        let backups = Backups::new();
        backups.add("base", 1);
        backups.add_log("log", 6);
        backups.state(1..=6).await;
        backups
    }

    async fn defects(&self, from: &str) -> Vec<String> {
        let results = verify_all(&self.location(from), &ReadOptions::default(), &|_| {}).await;
        let results = results.unwrap();
        let errors = results.iter().flat_map(|(_, verified)| verified.errors());
        errors.map(ToString::to_string).collect()
    }

    async fn check_latest(&self) -> Option<Error> {
        let mut catalog = Catalog::read(&self.location(""), &ReadOptions::default()).await.unwrap();
        catalog.check_latest().await.unwrap()
    }

    async fn must_be_whole(&self, latest: &str) {
        assert_eq!(self.latest("").await, latest);
        assert_eq!(self.defects("").await, [""; 0]);
        assert!(self.check_latest().await.is_none());
    }

    /// Also checks that the timestamp in the error can be restored.
    async fn must_have_lost(&self, reason: &str) {
        let error = self.latest("").await;
        must_fail(&error, &[reason]);
        let named = Target::Ts(Ts(error.rsplit(' ').next().unwrap().parse().unwrap()));
        let point = self.find("", named, &Selection::default()).await;
        assert!(!point.starts_with("error"), "{point}");
        assert!(!self.defects("").await.is_empty() && self.check_latest().await.is_some());
    }

    fn remove(&self, name: &str) {
        let path = self.path(name);
        fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)).unwrap();
    }
}

#[tokio::test]
async fn the_newest_segments_are_missed_until_they_are_rewritten_or_a_backup_is_newer() {
    let backups = Backups::with_stated_log().await;
    backups.must_be_whole("base + log").await;
    backups.lose_segments(5..=6);
    backups.must_have_lost("has a gap for all keys").await;

    // A follower that catches up has written more than it has confirmed.
    let mut again = SegmentName {
        from: ts(4),
        confirmed: ts(5),
        ..segment(7)
    };
    backups.write_message(&format!("log/txn/{again}"), &());
    backups.must_have_lost("may be longer").await;
    again.confirmed = ts(6);
    backups.write_message(&format!("log/txn/{again}"), &());
    backups.must_be_whole("base + log").await;

    backups.lose_segments(7..=7);
    backups.add("newer", 8);
    assert_eq!(backups.latest("").await, "newer");
}

#[tokio::test]
async fn a_lost_track_header_log_or_statement_fails_latest() {
    for (lost, reason) in [
        ("log/txn", ".segment is missing"),
        ("log/LOG", "log/LOG is missing"),
        ("log", "log/LOG is missing"),
        ("REACH", "REACH/txn_*.reach is missing"),
    ] {
        let backups = Backups::with_stated_log().await;
        backups.remove(lost);
        backups.must_have_lost(reason).await;
        must_fail(&backups.latest("base").await, &[reason]);
    }
}

#[tokio::test]
async fn a_log_that_was_deleted_is_missed_only_until_a_backup_is_newer() {
    let backups = Backups::with_stated_log().await;
    backups.remove("log");
    backups.add("newer", 7);
    backups.must_be_whole("newer").await;
}

#[tokio::test]
async fn old_statements_are_deleted_and_any_one_of_them_is_enough() {
    let backups = Backups::new();
    backups.add("base", 1);
    backups.add_log("log", 365);
    backups.state(1..=362).await;
    backups.state(363..=365).await;
    assert_eq!(fs::read_dir(backups.path("REACH")).unwrap().count(), 360);
    backups.remove(&format!("REACH/txn_{}.reach", segment(365)));
    backups.must_be_whole("base + log").await;
}

#[tokio::test]
async fn an_old_log_is_missed_if_it_has_lost_its_header_or_the_end_of_one_track() {
    let backups = Backups::new();
    let spans = [Family::Txn, Family::RawDefault].map(|family| Span {
        family: family.into(),
        ..Span::default()
    });
    backups.add_log("log", 3);
    backups.add("base", 1);
    backups.remove("log/LOG");
    backups.must_have_lost("log/LOG is missing").await;

    let mut manifest = Backup::open(&backups.location("base")).await.unwrap().manifest;
    manifest.spans = spans.to_vec();
    manifest.pieces.push(proto::ferrite_backup::Piece {
        span: Some(spans[1].clone()),
        ..Default::default()
    });
    backups.write_message("base/MANIFEST", &manifest);
    let header = LogHeader {
        spans: spans.to_vec(),
        ..LogHeader::default()
    };
    backups.write_message("log/LOG", &header);
    backups.write_message(&format!("log/raw/{}", segment(1)), &());
    let changes = SegmentName { files: 1, ..segment(4) };
    for file in changes.all_files() {
        backups.write(&format!("log/txn/{file}"), b"");
    }
    must_fail(&backups.latest("").await, &["log/raw ends earlier"]);
    // With its statement, the raw track has only stalled.
    backups.state(1..=1).await;
    assert!(backups.latest("").await.starts_with("base; log/txn has changes until"));
}

#[tokio::test]
async fn data_files_without_a_manifest_fail_latest_unless_they_are_older() {
    for file in ["tue/0123456789abcdef_0.data", "tue/SECTIONS/0_0/0123456789abcdef_0.index"] {
        let backups = Backups::new();
        backups.add("mon", 1);
        backups.write("notes/2026_01.data", b"");
        backups.write(file, b"");
        backups.must_have_lost("tue may be newer, but its MANIFEST is missing").await;
        let file = fs::File::open(backups.path(file)).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        backups.must_be_whole("mon").await;
    }
}

#[tokio::test]
async fn a_log_without_a_base_fails_its_verification() {
    let backups = Backups::with_stated_log().await;
    assert_eq!(backups.defects("log").await, [""; 0]);
    backups.remove("base");
    for from in ["", "log", ".."] {
        let defects = backups.defects(from).await;
        assert!(
            matches!(&defects[..], [only] if only.contains("restores no time")),
            "{defects:?}"
        );
    }
}

#[tokio::test]
async fn a_stated_log_must_have_its_grants() {
    let backups = Backups::with_stated_log().await;
    backups.remove("log/TENANTS_00000000000000000001");
    let defects = backups.defects("").await;
    assert!(
        matches!(&defects[..], [only] if only.ends_with("TENANTS_* is missing")),
        "{defects:?}"
    );
}
