//! Takes and prunes backups, and knows which of them must exist.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use backup::summary::{MANIFEST, STARTED};
use backup::{Error, Location, envelope, prune};
use base::{Ts, WallTime, runtime};
use prost::Message as _;
use proto::ferrite_backup::{Format, Manifest};
use recovery::{CreateOptions, Selection, Site};

use super::World;
use super::directory::{is_of_successor, location};
use super::operator::Exit;
use super::past::Point;
use crate::guarantee::Guarantee;
use crate::step::{Action, Step, ZONES};

/// Starts the name of a backup that the operator takes. The name ends with its zone, if it has only one.
const BY_HAND: &str = "by-hand";
const KEEP_HISTORY: Duration = Duration::from_secs(3600);

/// A finished backup of the operator, a follower or a schedule.
#[derive(Clone)]
pub struct Backup {
    pub path: String,
    pub id: String,
    pub base_id: Option<String>,
    pub dir: usize,
    pub keys: &'static str,
    pub snapshot: Point,
    pub finished: WallTime,
    /// Orders the backups of a standby that share a snapshot.
    finished_ts: u64,
    /// It leaves out a keyspace that another job was changing.
    pub is_partial: bool,
    /// It was taken before a claim of its directory, which may have made it foreign.
    pub is_disowned: bool,
    /// GC must keep what an increment needs.
    keeps_history: bool,
}

impl World {
    /// Resumes the backup that was abandoned, if there is one. An increment without a base is a full backup.
    pub(super) async fn back_up(&mut self, step: Step) -> Result<()> {
        let Step { on, dir, .. } = step;
        let base = self.backups.iter().rfind(|backup| backup.dir == dir);
        let base = base.filter(|_| step.action == Action::Increment).cloned();
        let directory = &mut self.directories[dir];
        let resumed = directory.abandoned.take_if(|_| base.is_none());
        let keys = base.as_ref().map_or(step.keys, |base| base.keys);
        let new = (
            on,
            format!("{}/{BY_HAND}-{}{keys}", directory.path, runtime::now().0 / 1000),
            keys,
        );
        let (starter, path, keys) = resumed.unwrap_or(new);
        let was_owned = !directory.lineage.is_empty();
        self.enter(on, dir);

        let from = self.clusters[on].now().await?;
        let exit = self.create(Step { keys, ..step }, &path, base.as_ref()).await?;
        if matches!(exit, Exit::Killed) && base.is_none() {
            self.directories[dir].abandoned = Some((starter, path.clone(), keys));
        }
        let is_possible = starter == on && base.is_none_or(|base| self.can_be_base(on, &base));
        if self.judge(exit, is_possible && self.must_back_up(step))?.is_none() {
            return Ok(());
        }
        // A schedule may have pruned it already.
        if let Some(backup) = self
            .backups
            .iter_mut()
            .rfind(|backup| backup.path == path && backup.snapshot.ts > from)
        {
            backup.keeps_history = keeps_history(step) && !self.turn.is_interrupted;
            self.directories[dir].lineage.extend(was_owned.then_some(backup.snapshot));
        }
        Ok(())
    }

    /// Takes a backup into the directory itself. If that is rejected, moves one there, because old directories can have one.
    pub(super) async fn add_stray_backup(&mut self, step: Step) -> Result<()> {
        let (step, path) = (Step { keys: "", ..step }, self.directories[step.dir].path.clone());
        self.enter(step.on, step.dir);
        let mut exit = self.create(step, &path, None).await?;
        if matches!(exit, Exit::Failed(_))
            && !self.has_stray_backup(step.dir)
            && self.directories[step.dir].users == [step.on].into()
        {
            let elsewhere = format!("elsewhere/{}", runtime::now().0);
            exit = self.create(step, &elsewhere, None).await?;
            self.bucket.move_all(&elsewhere, &path);
        }
        self.judge(exit, false).map(drop)
    }

    pub(super) fn has_stray_backup(&self, dir: usize) -> bool {
        let paths = [STARTED, MANIFEST].map(|name| format!("{}/{name}", self.directories[dir].path));
        self.bucket
            .with(|objects| paths.iter().any(|path| objects.contains_key(path)))
    }

    pub(super) async fn prune(&mut self, step: Step) -> Result<()> {
        let (location, keep) = (
            self.directories[step.dir].location(),
            Duration::from_secs(step.pick as u64 / 2),
        );
        self.observe().await?;
        let command = async move |_| {
            let plan = prune::run(&location, keep, runtime::wall(), &|_| {}, async |_| Ok::<_, Error>(())).await?;
            Ok(plan.deleted().count())
        };
        // A step within this one must know what may be gone.
        self.directories[step.dir].on_pruned(keep);
        let good = self.last_good_backups(step.dir);
        self.directories[step.dir].prunes += 1;
        let exit = self.execute(step.on, command).await?;
        self.directories[step.dir].prunes -= 1;
        self.observe().await?;
        if !good.is_empty() && self.directories[step.dir].bad_file.is_some() {
            let checked = (!self.last_good_backups(step.dir).is_empty()).then_some(());
            let checked = checked.with_context(|| format!("it has deleted {good:?}, and left no intact backup"));
            self.require(Guarantee::Prune, checked)?;
        }
        let directory = &mut self.directories[step.dir];
        directory.on_pruned(keep);
        let must_succeed = directory.owner.is_some() && !directory.has_rival && !directory.is_damaged;
        if self.judge(exit, must_succeed)? > Some(0) {
            self.count("with deletions");
        }
        Ok(())
    }

    /// Returns true if the step's cluster must be able to write to its directory.
    pub(super) fn must_back_up(&self, step: Step) -> bool {
        self.clusters[step.on].is_settled() && self.directories[step.dir].must_serve(step.on)
    }

    /// A prune may delete only an old backup, for a newer one of the same keys and history.
    pub(super) fn is_needed(&self, backup: &Backup) -> bool {
        let replaces = |newer: &Backup| {
            (newer.dir, newer.keys) == (backup.dir, backup.keys)
                && (newer.snapshot.ts, newer.finished_ts) > (backup.snapshot.ts, backup.finished_ts)
                && self.inherits(newer.snapshot.cluster, backup.snapshot)
        };
        !self.directories[backup.dir].is_damaged
            && (self.is_retained(backup.dir, backup.snapshot) || !self.backups.iter().any(replaces))
    }

    pub(super) fn check_backups_exist(&self) -> Result<()> {
        for backup in self.backups.iter().filter(|backup| self.is_needed(backup)) {
            ensure!(
                self.exists(backup),
                "{} was deleted, although it is recent or the latest of its cluster",
                backup.path
            );
        }
        Ok(())
    }

    /// Finds the new manifests. Their snapshot is a claim, which a restore puts to the test.
    pub(super) fn discover_backups(&mut self) -> Result<()> {
        for (path, object) in self.bucket.take_new_manifests() {
            let Some(dir) = self
                .directories
                .iter()
                .position(|directory| path.starts_with(&directory.path) && !is_of_successor(&path))
            else {
                continue;
            };
            let manifest = Manifest::decode(envelope::open(&object.content)?.0)?;
            let is_by_hand = path.contains(BY_HAND) || path == self.directories[dir].path;
            if !is_by_hand && manifest.base.is_some() {
                self.journal.count(Action::Schedule, "increments");
            }
            let snapshot = Point {
                cluster: object.cluster,
                ts: Ts(manifest.snapshot_ts),
            };
            self.journal.note(format_args!("found {path} of {snapshot:?}"));
            self.directories[dir].lineage.extend((!is_by_hand).then_some(snapshot));
            self.backups.push(Backup {
                keys: ZONES
                    .into_iter()
                    .find(|zone| is_by_hand && path.ends_with(zone))
                    .unwrap_or_default(),
                path,
                id: manifest.id,
                base_id: manifest.base.map(|link| link.id),
                dir,
                snapshot,
                finished: object.written,
                finished_ts: manifest.finished_ts,
                is_partial: !manifest.incomplete_keyspaces.is_empty(),
                is_disowned: false,
                keeps_history: false,
            });
        }
        Ok(())
    }

    fn can_be_base(&self, on: usize, base: &Backup) -> bool {
        let (past, ts) = (&self.clusters[on].past, base.snapshot.ts);
        let has_history = past.is_unbroken_since(base.keys, ts) && (base.keeps_history || past.collected < ts);
        base.snapshot.cluster == on && has_history && !base.is_partial && !base.is_disowned && self.is_needed(base)
    }

    async fn create(&mut self, step: Step, path: &str, base: Option<&Backup>) -> Result<Exit<()>> {
        let (to, base) = (location(path), base.map(|base| location(&base.path)));
        let selection = self.clusters[step.on].selection(step.keys);
        let command = async move |site: Site| {
            let options = CreateOptions {
                base,
                selection,
                keep_history: keeps_history(step).then_some(KEEP_HISTORY),
                ..create_options(to)
            };
            match recovery::create(&site.connect().await?, &options, &|_| {}).await {
                // The interrupted run had finished.
                Ok(_) | Err(Error::Exists { .. }) => Ok(()),
                Err(error) => Err(error.into()),
            }
        };
        let exit = self.execute(step.on, command).await?;
        self.observe().await?;
        let is_found = self.backups.iter().any(|backup| backup.path == path) || step.action == Action::Stray;
        ensure!(is_found || !matches!(exit, Exit::Done(())), "{path} has no manifest");
        Ok(exit)
    }
}

/// The options of a full backup of all keys.
pub fn create_options(to: Location) -> CreateOptions {
    CreateOptions {
        allow_unencrypted: true,
        to,
        format: Format::Ferrite,
        kind: None,
        base: None,
        selection: Selection::default(),
        rate_limit: None,
        keep_history: None,
        allow_empty: true,
        is_log_base: false,
        records_failure: true,
    }
}

fn keeps_history(step: Step) -> bool {
    step.pick % 2 == 1
}
