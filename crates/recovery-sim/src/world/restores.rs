//! [`Restore`]: what the operator asks to restore, whether that must succeed, and whose data it may return.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use backup::log::{self, Target};
use backup::summary::Summary;
use backup::{Error, ownership};
use base::Ts;
use client::KeyRange;
use recovery::{Plan, RestoreOptions, Selection};

use super::World;
use super::backups::Backup;
use super::changes::{Goal, Origin};
use super::directory::{is_of_successor, location};
use super::operator::Turn;
use super::past::Point;
use super::trials;
use crate::guarantee::Guarantee;
use crate::shape::Shape;
use crate::step::{Action, Step};

/// How far a time on the clock may be from its timestamp, because each restart of PD skips up to 3 seconds.
const CLOCK_MARGIN_MS: u64 = 10_000;

#[derive(Clone)]
pub struct Restore {
    pub dir: usize,
    path: String,
    to_time: Option<Target>,
    /// The point that is asked for. For `latest`, the newest one that was promised at the start.
    point: Option<Point>,
    /// How often the directory had been claimed at the start.
    claims: usize,
    /// `latest` was refused, and the operator has chosen the time that the error names.
    is_overridden: Rc<Cell<bool>>,
    /// The log has refused a time after a switchover, and the operator has accepted the last state of the fenced keys.
    is_after_switchover: Rc<Cell<bool>>,
    /// It puts the keys under another prefix.
    pub is_trial: bool,
    /// `path` is a copy of the directory, which may lack files.
    pub is_copy: bool,
    /// The clusters whose data the directory had at the start. Another one may take it over later.
    heirs: Vec<usize>,
    /// How many backups had been finished at the start.
    backups: usize,
    /// The only zone that a trial selects.
    zone: &'static str,
}

impl Restore {
    pub fn is_to_latest(&self) -> bool {
        self.to_time == Some(Target::Latest)
    }

    /// Runs the command, and keeps what it restores in `announced`.
    pub async fn run(
        &self,
        cluster: &recovery::Cluster,
        mut selection: Selection,
        shape: Shape,
        announced: &RefCell<Option<Summary>>,
    ) -> Result<()> {
        if self.is_trial {
            selection.range = KeyRange::prefix(self.zone);
        }
        let mut options = RestoreOptions {
            to_time: self.to_time,
            selection,
            destination: self.is_trial.then(|| trials::destination(shape)),
            replace: true,
            allow_empty: true,
            allow_disputed: true,
            allow_partial: true,
            allow_unmarked: true,
            ..RestoreOptions::new(location(&self.path))
        };
        let announce = |plan: &Plan| drop(announced.replace(Some(plan.summary.clone())));
        loop {
            let earlier = announced.borrow().as_ref().map(|summary| Target::Ts(summary.snapshot_ts));
            match recovery::restore(cluster, &options, &|_| {}, &announce, &|_| {}).await {
                // The latest time has moved since the interruption, and the error names the one to resume.
                Err(Error::Unfinished(_)) if matches!(options.to_time, Some(Target::Latest)) && earlier.is_some() => {
                    options.to_time = earlier;
                }
                // A log has no base yet. The time that the error names must still be the newest that was promised.
                // After a failure of the storage, the operator repeats the command instead.
                Err(Error::NotLatest { ts, reason })
                    if options.to_time == Some(Target::Latest) && !reason.contains("cannot access") =>
                {
                    options.to_time = Some(Target::Ts(ts));
                    self.is_overridden.set(true);
                }
                Err(Error::Gap { cause, .. }) if cause == log::gaps::SWITCHOVER && !options.allow_gaps => {
                    options.allow_gaps = true;
                    self.is_after_switchover.set(true);
                }
                outcome => return Ok(outcome.map(drop)?),
            }
        }
    }
}

impl World {
    pub(super) async fn restore(&mut self, mut step: Step) -> Result<()> {
        let may_supersede = step.action == Action::Restore && step.interruption.is_none();
        if !may_supersede {
            self.finish_change(step.on).await?;
        }
        self.observe().await?;
        let (dir, directory) = (step.dir, &self.directories[step.dir]);
        let mut path = directory.path.clone();
        let is_trial = step.action == Action::RestoreTrial;
        let is_by_name = is_trial || step.action == Action::Restore;
        let (to_time, point) = match (step.action, &directory.promises[..]) {
            (Action::RestoreLatest, _) => (Some(Target::Latest), self.newest_point(dir)),
            (Action::Restore | Action::RestoreTrial, _) | (_, []) => {
                let backups = self.backups.iter().rev().filter(|backup| backup.dir == dir);
                let Some(backup) = backups.take(1 + step.pick / 2).last() else {
                    return Ok(());
                };
                if step.keys.is_empty() {
                    step.keys = backup.keys;
                }
                if is_by_name {
                    path.clone_from(&backup.path);
                }
                ((!is_by_name).then_some(Target::Ts(backup.snapshot.ts)), Some(backup.snapshot))
            }
            (action, [first, ..]) => {
                let last = directory.promises[directory.promises.len() - 1];
                let (ts, time) = self.clusters[last.cluster].past.back(1 + step.pick, first.ts);
                let ts = ts.min(last.ts);
                let target = if action == Action::RestoreTs {
                    Target::Ts(ts)
                } else {
                    Target::Time(time)
                };
                (Some(target), Some(Point { ts, ..last }))
            }
        };
        self.journal.note(format_args!("restore {point:?} from {path}"));
        let claims = directory.claims;
        let restore = Restore {
            dir,
            path,
            to_time,
            point,
            claims,
            is_overridden: Rc::default(),
            is_after_switchover: Rc::default(),
            is_trial,
            is_copy: false,
            heirs: self.heirs(dir),
            backups: self.backups.len(),
            zone: step.keys,
        };
        // Instead of repeating an abandoned restore, the operator may restore something else over it.
        if may_supersede
            && self.clusters[step.on].is_primary()
            && self.must_restore(&restore, step.keys, false)
            && self.directories[dir].keep.is_none()
            && self.clusters[step.on]
                .change
                .take_if(|change| change.is_restore_within(step.keys) && change.keys != trials::TRIAL)
                .is_some()
        {
            self.count("over another");
        }
        self.change(step, Goal::Restore(restore)).await
    }

    /// Returns the restore of the latest time from a copy of a directory, which starts now and goes below `site`.
    pub(super) fn restore_of_copy(&self, dir: usize, site: &str) -> Restore {
        Restore {
            dir,
            path: format!("{site}/{}", self.directories[dir].path),
            to_time: Some(Target::Latest),
            point: self.newest_point(dir),
            claims: self.directories[dir].claims,
            is_overridden: Rc::default(),
            is_after_switchover: Rc::default(),
            is_trial: false,
            is_copy: true,
            heirs: self.heirs(dir),
            backups: self.backups.len(),
            zone: "",
        }
    }

    pub(super) fn restore_of_latest(&self, dir: usize) -> Restore {
        Restore {
            path: self.directories[dir].path.clone(),
            is_copy: false,
            ..self.restore_of_copy(dir, "")
        }
    }

    pub(super) async fn restore_copies(&mut self) -> Result<()> {
        for restore in std::mem::take(&mut self.copies) {
            // The model knows only whose data a directory has since its last claim.
            if restore.claims == self.directories[restore.dir].claims {
                let step = Step {
                    on: self.add_cluster().await?,
                    ..Step::plain(Action::RestoreLatest)
                };
                self.journal
                    .note(format_args!("== restore {:?} from {}", restore.point, restore.path));
                self.turn = Turn::new(step);
                self.change(step, Goal::Restore(restore)).await.context("restore a copy")?;
            }
        }
        Ok(())
    }

    /// An unfinished restore holds its backup, so no prune may keep it from finishing.
    pub(super) fn must_restore(&self, restore: &Restore, keys: &str, is_unfinished: bool) -> bool {
        let directory = &self.directories[restore.dir];
        let Some(point) = restore
            .point
            .filter(|_| !directory.is_damaged && directory.claims == restore.claims)
        else {
            return false;
        };
        // The name of a removed keyspace cannot return.
        let may_conflict = self.is_guest_removed && keys.is_empty() && !self.is_ending;
        if restore.is_copy || may_conflict || (restore.is_trial && self.shape.has_long_keys) {
            return false;
        }
        // The model promises the later times only of a cluster that has remained the only primary.
        let is_earlier = |ts: Ts| restore.to_time.is_none() || (restore.to_time == Some(Target::Ts(point.ts)) && point.ts < ts);
        if !self.first_handover(restore.dir).is_none_or(is_earlier) {
            return false;
        }
        let source = &self.clusters[point.cluster];
        let is_unbroken_since = |ts| source.change.is_none() && source.past.is_unbroken_since("", ts);
        let is_unshared = directory.users.len() == 1;
        match restore.to_time {
            None => {
                let is_whole = |backup: &Backup| !backup.is_partial && keys.starts_with(backup.keys) && self.is_needed(backup);
                // The name of a stray backup is that of its directory too.
                restore.path != directory.path && (is_unfinished || self.backup_at(&restore.path, point.ts).is_some_and(is_whole))
            }
            Some(Target::Latest) => {
                // A log can end in the gap of a break, even if a backup has followed that break.
                let header = format!("{}/{}/{}", directory.path, log::DIRECTORY, log::HEADER);
                let since = match directory.promises.last() {
                    Some(promise) => promise.ts.min(point.ts),
                    None if self.bucket.with(|objects| objects.contains_key(&header)) => Ts(0),
                    None => point.ts,
                };
                (is_unshared && is_unfinished)
                    || ((is_unshared || directory.promises.contains(&point)) && is_unbroken_since(since))
            }
            Some(Target::Ts(_) | Target::Snapshot(_)) => {
                let earlier = directory.promises.iter().rfind(|promise| promise.ts <= point.ts);
                let is_promised = earlier.is_some_and(|promise| promise.ts == point.ts || is_unbroken_since(promise.ts));
                // The log has a gap for the keys of a standby.
                let mut periods = source.past.as_standby.iter();
                let is_promised = is_promised && !periods.any(|it| it.window.contains(point.ts) && it.keys.starts_with(keys));
                (is_unshared && is_unfinished) || (is_promised && self.is_retained(restore.dir, point))
            }
            Some(Target::Time(_)) => is_unshared && is_unfinished,
        }
    }

    /// Checks that the restore has chosen the right point, and returns what the data may be there.
    pub(super) fn origins(&self, on: usize, restore: &Restore, summary: &Summary) -> Result<Vec<Origin>> {
        let (ts, directory) = (summary.snapshot_ts, &self.directories[restore.dir]);
        self.journal.note(format_args!("it has chosen {ts} of {}", summary.location));
        let is_reclaimed = directory.claims != restore.claims;
        let handover = self.first_handover(restore.dir);
        if is_of_successor(&summary.location) {
            ensure!(
                !matches!(restore.to_time, Some(Target::Ts(asked)) if ts > asked),
                "it has restored a later time than the requested one"
            );
            let successors = self.clusters.iter().filter(|it| it.pd().cluster_id() == summary.cluster_id);
            return Ok(successors.map(|it| Origin::at(it.index, ts)).collect());
        }
        if let Some(handover) = handover.filter(|_| restore.is_to_latest() && !restore.is_overridden.get() && !restore.is_copy) {
            let has_chosen_early = self.turn.is_interrupted || !directory.of_successors.iter().any(|it| it.ts > handover);
            ensure!(ts > handover || has_chosen_early, "`latest` has ignored the new primary");
        }
        match (restore.to_time, restore.point) {
            // Nobody writes between a fence and the next primary.
            (Some(Target::Ts(_) | Target::Time(_)), Some(point))
                if handover.is_some() && self.clusters[point.cluster].past.may_be_fenced_at(point.ts) => {}
            // The operator has gone back to the last time of the old primary.
            (Some(Target::Latest), _) if handover.is_some() && restore.is_overridden.get() => {}
            (Some(Target::Latest), Some(newest)) => {
                let checked = (ts >= newest.ts || is_reclaimed).then_some(());
                let checked =
                    checked.with_context(|| format!("`latest` has restored {ts}, but {newest:?} was reported as restorable"));
                match &directory.bad_file {
                    _ if !restore.is_copy && !directory.is_damaged => checked?,
                    _ if restore.is_overridden.get() => {}
                    // The end of an idle log adds nothing.
                    _ if !self.clusters[newest.cluster].past.has_write_between(ts, newest.ts) => {}
                    Some(bad) if bad.is_of_backup && !restore.is_copy => self.require(Guarantee::LatestBackup, checked)?,
                    None if !restore.is_copy => {}
                    _ => self.require(Guarantee::LogReach, checked)?,
                }
            }
            (Some(Target::Time(time)), Some(point)) => {
                let window = self.clusters[point.cluster].past.window_of(time, CLOCK_MARGIN_MS);
                ensure!(window.contains(ts), "it has restored {ts} for a time {window}");
            }
            (_, Some(point)) => ensure!(ts == point.ts, "it has restored {ts} instead of {point:?}"),
            (_, None) => {}
        }
        if restore.is_after_switchover.get() {
            ensure!(
                self.clusters.iter().any(|cluster| cluster.past.may_be_fenced_at(ts)),
                "the log has refused {ts} because of a switchover, but the keys were open"
            );
        }
        let of_backup = self.backup_at(&summary.location, ts).map(|backup| {
            let cluster = backup.snapshot.cluster;
            Origin {
                finished: Some(self.clusters[cluster].past.window_of(backup.finished, 0).to),
                ..Origin::at(cluster, ts)
            }
        });
        if restore.to_time.is_none() {
            return Ok(vec![of_backup.context("it has restored another backup")?]);
        }
        if let Some(Origin { cluster, .. }) = of_backup
            && restore.to_time == Some(Target::Latest)
            && !restore.is_overridden.get()
            && summary.cluster_id == self.clusters[on].pd().cluster_id()
        {
            let records = format!("{}/{}/", directory.path, ownership::DIRECTORY);
            let is_owned = self
                .bucket
                .with(|objects| objects.keys().any(|path| path.starts_with(&records)));
            ensure!(
                is_owned || self.inherits(on, Point { cluster, ts }),
                "`latest` has chosen a backup of the cluster's copy"
            );
        }
        // A copy keeps the earlier data, and a paused command may have chosen its point before the pause.
        let has_chosen_early = self.backups[..restore.backups].iter().any(|backup| backup.snapshot.ts == ts);
        let mut heirs = self.heirs(restore.dir);
        if restore.is_copy {
            heirs.clone_from(&restore.heirs);
        } else if has_chosen_early && self.turn.is_interrupted && !heirs.is_empty() {
            heirs.extend(&restore.heirs);
        }
        ensure!(
            !heirs.is_empty(),
            "{} holds two histories: {:?}",
            directory.path,
            directory.lineage
        );
        let is_inherited = |origin: &Origin| {
            heirs.iter().any(|heir| {
                self.inherits(
                    *heir,
                    Point {
                        cluster: origin.cluster,
                        ts,
                    },
                )
            })
        };
        // Until a claim decides between two copies, the exact snapshot of a backup from before the owner selects that backup.
        let is_named = |cluster| {
            restore.to_time == Some(Target::Ts(ts)) && restore.point == Some(Point { cluster, ts }) && restore.claims == 0
        };
        Ok(match of_backup {
            Some(origin) if is_named(origin.cluster) => vec![origin],
            Some(origin) => Vec::from_iter(Some(origin).filter(is_inherited)),
            None => heirs.iter().map(|heir| Origin::at(*heir, ts)).collect(),
        })
    }

    /// The newest point with all keys that `latest` must consider.
    fn newest_point(&self, dir: usize) -> Option<Point> {
        let directory = &self.directories[dir];
        let is_whole =
            |backup: &&Backup| backup.dir == dir && backup.keys.is_empty() && !backup.is_partial && !backup.is_disowned;
        let snapshots = self.backups.iter().filter(is_whole).map(|backup| backup.snapshot);
        let owned = snapshots.filter(|point| directory.users.len() == 1 || directory.lineage.contains(point));
        owned.chain(directory.promises.iter().copied()).max_by_key(|point| point.ts)
    }

    pub(super) fn backup_at(&self, location: &str, ts: Ts) -> Option<&Backup> {
        self.backups
            .iter()
            .find(|backup| backup.snapshot.ts == ts && location.ends_with(&backup.path))
    }
}
