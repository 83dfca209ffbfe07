//! What a prune reads before it deletes, and the increments and logs that its listing does not show.

use std::cell::RefCell;

use proto::ferrite_backup::{Base, Contents, DataFile};

use super::*;
use crate::increments;

/// Has the names of the files that it has verified.
#[derive(Default)]
struct Recording(RefCell<Vec<String>>);

impl Verifier for Recording {
    fn concurrency(&self) -> usize {
        1
    }

    async fn verify(&self, directory: &Directory, file: &DataFile, contents: Contents) -> Result<()> {
        self.0.borrow_mut().push(file.name.clone());
        Local.verify(directory, file, contents).await
    }
}

impl Backups {
    /// Prunes, and returns the files that were read.
    async fn run(&self, has_read_latest: bool) -> Result<Vec<String>> {
        let verifier = &Recording::default();
        let reader = Reader {
            verifier,
            has_read_latest,
        };
        run_with(&self.location(""), KEEP, NOW, &reader, &|_| {}, async |_| Ok::<_, Error>(())).await?;
        Ok(verifier.0.take())
    }

    async fn must_reject(&self, damaged: &str) {
        let (before, error) = (self.names(""), self.run(false).await.unwrap_err());
        assert!(
            matches!(&error, Error::KeptBackupDamaged { location, .. } if location.ends_with(damaged)),
            "{error}"
        );
        assert_eq!(self.names(""), before);
    }

    /// Adds an increment of the backup of day 1, in another directory.
    async fn add_elsewhere(&self, marker: &str) {
        let (id, path) = ("1".to_owned(), "../../backups/full".to_owned());
        self.add_as(marker, "../other/next", 3, Some((1, &path)));
        let increment = Directory::open(self.location("../other/next")).unwrap();
        for _repetition in 0..2 {
            let (id, path) = (id.clone(), path.clone());
            increments::mark(&increment, &Base { id, path }).await.unwrap();
        }
    }
}

#[tokio::test]
async fn nothing_is_deleted_if_any_backup_of_the_remaining_chain_is_damaged() {
    for (name, file) in [("full", "full/2_0.data"), ("next", "next/3_0.data")] {
        let backups = Backups::new();
        backups.add("old", 1);
        backups.add("full", 2);
        backups.add_as(MANIFEST, "next", 3, Some((2, "../full")));
        backups.flip_bit(file);
        backups.must_reject(name).await;
        backups.flip_bit(file);
        backups.run(false).await.unwrap();
        assert_eq!(backups.names(""), ["full", "next"]);
    }
}

#[tokio::test]
async fn only_the_replacements_are_read_and_each_of_them_once() {
    let backups = Backups::new();
    backups.add("recent", 95);
    backups.add("latest", 99);
    assert_eq!(backups.run(false).await.unwrap(), [""; 0]);
    for expected in [&["99_0.data"][..], &[]] {
        backups.add("old", 1);
        assert_eq!(backups.run(false).await.unwrap(), expected);
        assert_eq!(backups.names(""), ["latest", "recent"]);
    }
}

#[tokio::test]
async fn the_last_backup_is_read_again_unless_a_schedule_has_just_verified_it() {
    let backups = Backups::new();
    backups.add("latest", 2);
    for expected in [&["2_0.data"][..], &[]] {
        backups.add("old", 1);
        assert_eq!(backups.run(true).await.unwrap(), expected);
    }
    backups.add("old", 1);
    backups.flip_bit("latest/2_0.data");
    backups.must_reject("latest").await;
    // Its marker is gone.
    assert!(backups.run(true).await.is_err());
}

#[tokio::test]
async fn the_log_is_trimmed_only_for_a_valid_base() {
    let backups = Backups::new();
    backups.add_log("log", 99);
    for (name, day) in [("old", 70), ("window", 80), ("latest", 95)] {
        backups.add(name, day);
    }
    backups.flip_bit("window/80_0.data");
    backups.must_reject("window").await;
    assert_eq!(backups.names("log/txn").len(), 99);
    fs::remove_dir_all(backups.path("window")).unwrap();
    assert_eq!(backups.run(false).await.unwrap(), ["70_0.data"]);
}

#[tokio::test]
async fn an_increment_elsewhere_keeps_its_base_until_it_is_deleted() {
    for marker in [STARTED, MANIFEST] {
        let backups = Backups::new();
        backups.add("full", 1);
        backups.add("newer", 2);
        let outdated = backups.plan().await;
        backups.add_elsewhere(marker).await;
        assert!(matches!(apply(&outdated, &|_| {}).await, Err(Error::Changed { .. })));
        assert_eq!(backups.prune().await, [KeepBase, KeepLatest]);
        backups.flip_bit(&format!("../other/next/{marker}"));
        assert_eq!(backups.prune().await, [KeepBase, KeepLatest]);

        // Another backup takes its name.
        fs::remove_dir_all(backups.path("../other")).unwrap();
        backups.add("../other/next", 4);
        assert_eq!(backups.prune().await, [Delete, KeepLatest]);
        assert_eq!(backups.names(""), ["newer"]);
    }
}

#[tokio::test]
async fn an_increment_that_cannot_mark_its_base_is_rejected() {
    let backups = Backups::new();
    backups.write("full", b"no directory");
    let mark = async |increment: &str, path: &str| {
        let (id, path) = ("1".to_owned(), path.to_owned());
        increments::mark(&Directory::open(backups.location(increment)).unwrap(), &Base { id, path }).await
    };
    assert!(matches!(mark("a/next", "../../full").await, Err(Error::Base { .. })));
    mark("next", "../full").await.unwrap();
}

#[tokio::test]
async fn a_log_that_is_not_mounted_keeps_its_bases() {
    for (end, expected) in [(99, [KeepWindow, KeepRecent]), (85, [Delete, KeepRecent])] {
        let backups = Backups::new();
        backups.add_log("log", end);
        backups.state(end..=end).await;
        backups.add("mon", 80);
        backups.add("tue", 95);
        fs::remove_dir_all(backups.path("log")).unwrap();
        assert_eq!(backups.prune().await, expected);
    }
}
