//! What happens to the files in the bucket, and what the commands must notice of it.
//!
//! One missing or corrupt file must be noticed. Several, or a rollback, can leave a directory that is valid in itself. After
//! those, the model only requires that whatever is restored has existed.

use std::time::Duration;

use anyhow::{Result, ensure};
use backup::catalog::{self, Catalog};
use backup::summary::MANIFEST;
use backup::{ReadOptions, log, ownership};

use super::World;
use super::backups::Backup;
use super::directory::location;
use crate::bucket::is_data_file;
use crate::guarantee::Guarantee;
use crate::process::below;
use crate::step::{Action, Step};

/// The durations of copies and rollbacks are multiples of this.
const UNIT: Duration = Duration::from_millis(600);

/// The only damage of a directory.
#[derive(Clone)]
pub struct BadFile {
    pub path: String,
    pub is_lost: bool,
    /// It belongs to a backup, and not to the log.
    pub is_of_backup: bool,
    /// A schedule or a prune may have verified its backup before.
    was_verified: bool,
}

impl World {
    /// The pick selects a data file or the manifest of the newest or the oldest backup, a file of the log, or any file.
    pub(super) async fn damage_file(&mut self, step: Step) -> Result<()> {
        self.observe().await?;
        let mut files = self.files(step.dir);
        // Only its records protect a directory from a clone.
        files.retain(|path| !path.contains(ownership::DIRECTORY));
        let mut backups = self
            .backups
            .iter()
            .filter(|backup| backup.dir == step.dir && self.exists(backup));
        let backup = if step.pick < 4 { backups.next_back() } else { backups.next() };
        let is_in_backup = |path: &str| backup.is_some_and(|backup| has_file(backup, path));
        let log = format!("{}/{}/", self.directories[step.dir].path, log::DIRECTORY);
        let mut selected = files.clone();
        selected.retain(|path| match step.pick {
            0 | 4 => is_in_backup(path) && is_data_file(path),
            1 | 5 => is_in_backup(path) && path.ends_with(MANIFEST),
            2 => path.starts_with(&log) && path.ends_with(".segment"),
            3 | 6 => path.starts_with(&log),
            _ => true,
        });
        let path = match (step.pick, &selected[..], &files[..]) {
            (_, _, []) => return Ok(()),
            (_, [], _) => files[below(files.len())].clone(),
            (2, [.., newest], _) => newest.clone(),
            _ => selected[below(selected.len())].clone(),
        };
        let is_lost = step.action == Action::LoseFile;
        self.journal
            .note(format_args!("{} {path}", if is_lost { "lose" } else { "corrupt" }));
        if let Some(mut object) = self.bucket.with(|objects| objects.remove(&path)).filter(|_| !is_lost) {
            let mut content = object.content.to_vec();
            let at = below(content.len().max(1));
            content.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1);
            object.content = content.into();
            self.bucket.with(|objects| objects.insert(path.clone(), object));
        }
        let owner = self.backups.iter().find(|backup| has_file(backup, &path));
        let directory = &mut self.directories[step.dir];
        let is_marked = |backup| files.iter().any(|file| has_file(backup, file) && file.ends_with("_VERIFIED"));
        directory.on_damaged(Some(BadFile {
            is_of_backup: owner.is_some(),
            was_verified: directory.keep.is_some() || directory.prunes > 0 || owner.is_some_and(is_marked),
            path,
            is_lost,
        }));
        Ok(())
    }

    pub(super) async fn archive_backup(&mut self, step: Step) -> Result<()> {
        self.observe().await?;
        let mut backups = self.backups.iter().filter(|it| it.dir == step.dir && self.exists(it));
        let Some(backup) = (if step.pick < 4 { backups.next() } else { backups.next_back() }) else {
            return Ok(());
        };
        self.bucket.with(|objects| {
            let files = objects.iter_mut().filter(|(path, _)| has_file(backup, path));
            files.for_each(|(_, object)| object.is_archived = true);
        });
        self.directories[step.dir].on_damaged(None);
        Ok(())
    }

    /// The copy must be valid at once. The end of the run restores its latest time.
    pub(super) async fn copy_backups(&mut self, step: Step) -> Result<()> {
        self.observe().await?;
        let (directory, site) = (&self.directories[step.dir], format!("copy-{}", base::runtime::now().0));
        let (from, to) = (directory.location(), location(&format!("{site}/{}", directory.path)));
        let has_backup = self.backups.iter().any(|it| it.dir == step.dir && self.exists(it));
        let (restore, target) = (self.restore_of_copy(step.dir, &site), to.clone());
        let command = async move |_| Ok(backup::copy::copy(&from, &target, &|_| {}).await?);
        let exit = self.execute(step.on, command).await?;
        let directory = &self.directories[step.dir];
        // A prune may have marked a backup before the copy has held it.
        let is_undisturbed = directory.must_serve(step.on) && directory.keep.is_none() && directory.horizon.0 == 0;
        if self.judge(exit, has_backup && is_undisturbed)?.is_some() && !self.directories[step.dir].is_damaged {
            self.await_storage().await?;
            for (place, verified) in catalog::verify_all(&to, &ReadOptions::default(), &|_| {}).await? {
                let is_valid = matches!(verified, catalog::Verified::Unrestorable(_)) || verified.errors().is_empty();
                ensure!(is_valid, "{place} is invalid: {:?}", verified.errors());
            }
            self.copies.push(restore);
        }
        Ok(())
    }

    pub(super) async fn lose_backups(&mut self, step: Step) -> Result<()> {
        self.observe().await?;
        let path = &self.directories[step.dir].path;
        let lost = self
            .backups
            .iter()
            .filter(|backup| backup.dir == step.dir && backup.path != *path);
        if lost.map(|backup| self.bucket.take(&backup.path).len()).sum::<usize>() > 0 {
            self.directories[step.dir].on_damaged(None);
        }
        Ok(())
    }

    pub(super) async fn lose_directory(&mut self, step: Step) -> Result<()> {
        if !self.bucket.take(&self.directories[step.dir].path).is_empty() {
            self.directories[step.dir].on_damaged(None);
        }
        self.wait(UNIT * step.pick as u32).await
    }

    pub(super) async fn roll_back(&mut self, step: Step) -> Result<()> {
        let directory = self.directories[step.dir].path.clone();
        let mut saved = self.bucket.with(|objects| objects.clone());
        saved.retain(|path, _| path.starts_with(&directory));
        if !saved.is_empty() {
            self.directories[step.dir].on_damaged(None);
            self.wait(UNIT * (1 + step.pick as u32)).await?;
            self.bucket.take(&directory);
            self.bucket.with(|objects| objects.extend(saved));
        }
        Ok(())
    }

    /// Copies like rsync, while the jobs go on. The end of the run restores the latest time from the copy.
    pub(super) async fn copy_files(&mut self, step: Step) -> Result<()> {
        self.observe().await?;
        let (files, site) = (self.files(step.dir), format!("site-{}", self.copies.len()));
        let restore = self.restore_of_copy(step.dir, &site);
        self.wait(UNIT * step.pick as u32).await?;
        for path in &files {
            self.bucket.copy(path, &format!("{site}/{path}"));
        }
        if !files.is_empty() && !self.directories[step.dir].is_damaged {
            self.copies.push(restore);
            self.count("done");
        }
        Ok(())
    }

    /// Returns the backups of a directory that a prune must not all delete, because a newer one has a bad file.
    pub(super) fn last_good_backups(&self, dir: usize) -> Vec<String> {
        // A file can go bad after its backup was verified.
        if self.directories[dir].bad_file.as_ref().is_none_or(|bad| bad.was_verified) {
            return Vec::new();
        }
        let is_good =
            |backup: &&Backup| backup.dir == dir && backup.keys.is_empty() && !backup.is_partial && self.is_intact(backup);
        self.backups
            .iter()
            .filter(is_good)
            .map(|backup| backup.path.clone())
            .collect()
    }

    /// Checks that `backup list` shows a missing file, and that `backup verify` fails for a bad backup or if it finds none.
    pub(super) async fn check_damage_is_reported(&self, dir: usize) -> Result<()> {
        let (directory, options) = (&self.directories[dir], ReadOptions::default());
        if !directory.is_damaged {
            return Ok(());
        }
        let verified = catalog::verify_all(&directory.location(), &options, &|_| {}).await;
        let is_valid = verified.is_ok_and(|all| all.iter().all(|(_, verified)| verified.errors().is_empty()));
        let backups = Vec::from_iter(self.backups.iter().filter(|backup| backup.dir == dir && self.exists(backup)));
        let mut catalogs = Catalog::discover(&directory.location(), &options).await.unwrap_or_default();
        for catalog in &mut catalogs {
            catalog.check_files_exist(&|_| {}).await;
        }
        let check = || {
            ensure!(
                !is_valid || !backups.is_empty(),
                "{} is valid, but has no backup",
                directory.path
            );
            let Some(BadFile { path, is_lost, .. }) = directory.bad_file.as_ref().filter(|bad| is_data_file(&bad.path)) else {
                return Ok(());
            };
            // A backup that was unfinished writes a lost file again, under another name.
            if *is_lost && is_valid && directory.bad_file.as_ref().is_some_and(|bad| !bad.is_of_backup) {
                return Ok(());
            }
            let Some(broken) = backups.iter().find(|backup| has_file(backup, path)) else {
                return Ok(());
            };
            ensure!(!is_valid, "{} is valid, although {path} is bad", directory.path);
            let mut entries = catalogs.iter().flat_map(|catalog| &catalog.backups);
            let is_complete =
                entries.any(|it| it.location.to_string().ends_with(&broken.path) && it.restorable_header().is_some());
            ensure!(
                !(is_complete && *is_lost),
                "{} is listed as complete, but lacks {path}",
                broken.path
            );
            Ok(())
        };
        self.require(Guarantee::Catalog, check())
    }

    pub(super) fn exists(&self, backup: &Backup) -> bool {
        self.bucket
            .with(|objects| objects.contains_key(&format!("{}/{MANIFEST}", backup.path)))
    }

    /// Returns true if a backup and its bases exist, and the directory's bad file is none of theirs.
    fn is_intact(&self, backup: &Backup) -> bool {
        let is_bad = self.directories[backup.dir]
            .bad_file
            .as_ref()
            .is_some_and(|bad| has_file(backup, &bad.path));
        let has_base = |id: &String| self.backups.iter().any(|base| base.id == *id && self.is_intact(base));
        self.exists(backup) && !is_bad && backup.base_id.as_ref().is_none_or(has_base)
    }

    fn files(&self, dir: usize) -> Vec<String> {
        let prefix = format!("{}/", self.directories[dir].path);
        self.bucket
            .with(|objects| objects.keys().filter(|path| path.starts_with(&prefix)).cloned().collect())
    }
}

fn has_file(backup: &Backup, path: &str) -> bool {
    let name = path.strip_prefix(&backup.path).and_then(|rest| rest.strip_prefix('/'));
    name.is_some_and(|name| !name.contains('/') || name.starts_with(backup::sections::DIRECTORY))
}
