//! [`Directory`]: what the jobs have promised about one directory of backups, and who may rely on it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, ensure};
use backup::catalog::{self, Catalog, Verified};
use backup::{Location, ReadOptions};
use base::{Ts, WallTime, runtime};

use super::World;
use super::files::BadFile;
use super::past::Point;

/// The path of the agents' destination in the bucket.
pub const DESTINATION: &str = "ferrite";
/// A timestamp may be this much behind the clock.
const AGE_MARGIN_MS: u64 = 200;

#[derive(Default)]
pub struct Directory {
    pub path: String,
    /// The clusters that may have written to it.
    pub users: BTreeSet<usize>,
    /// The cluster whose jobs must work. There is none if the model cannot tell which of several has won.
    pub owner: Option<usize>,
    /// The owner's claim was uncontested, so a copy that writes later still disputes the directory.
    pub has_rival: bool,
    /// The points of the log that its follower has reported as restorable.
    pub promises: Vec<Point>,
    /// The same for the logs of the clusters that have inherited the directory's schedule.
    pub of_successors: Vec<Point>,
    /// A restore to a time must return data of a cluster that has all these in its past.
    pub lineage: Vec<Point>,
    /// The latest report of each cluster's follower.
    pub reported: BTreeMap<usize, Ts>,
    /// How often it may have changed hands.
    pub claims: usize,
    /// The retention of a schedule.
    pub keep: Option<Duration>,
    /// How many prunes by hand are running.
    pub prunes: usize,
    /// Pruning may have deleted the times before this one.
    pub horizon: WallTime,
    /// Nothing must succeed any more, but whatever does must be right.
    pub is_damaged: bool,
    /// Set if that is its only damage.
    pub bad_file: Option<BadFile>,
    /// The cluster, path and keys of a backup by hand that was abandoned.
    pub abandoned: Option<(usize, String, &'static str)>,
}

impl Directory {
    pub fn new(name: &str) -> Directory {
        Directory {
            path: format!("{DESTINATION}/{name}"),
            ..Directory::default()
        }
    }

    pub fn location(&self) -> Location {
        location(&self.path)
    }

    pub fn must_serve(&self, cluster: usize) -> bool {
        self.owner == Some(cluster) && !self.is_damaged
    }

    pub fn on_damaged(&mut self, file: Option<BadFile>) {
        self.bad_file = file.filter(|_| !self.is_damaged);
        self.is_damaged = true;
    }

    pub fn on_pruned(&mut self, keep: Duration) {
        let horizon = WallTime(runtime::wall().0 + AGE_MARGIN_MS - keep.as_millis() as u64);
        self.horizon = self.horizon.max(horizon);
    }
}

impl World {
    /// Notes that a cluster is about to write to a directory.
    pub(super) fn enter(&mut self, on: usize, dir: usize) {
        let id = |cluster: usize| self.clusters[cluster].pd().cluster_id();
        let directory = &mut self.directories[dir];
        match directory.owner {
            None if directory.users.is_empty() => directory.owner = Some(on),
            Some(owner) if owner == on => {}
            // An unrelated cluster must not even disturb a log or a schedule.
            Some(owner) if id(owner) != id(on) && !directory.lineage.is_empty() && !directory.is_damaged => return,
            _ => directory.owner = None,
        }
        directory.users.insert(on);
    }

    /// Returns true if `point` is in the past of a cluster.
    pub(super) fn inherits(&self, cluster: usize, point: Point) -> bool {
        let author = |mut cluster: usize| {
            while let Some(fork) = self.clusters[cluster].fork.filter(|fork| point.ts <= fork.ts) {
                cluster = fork.cluster;
            }
            cluster
        };
        author(cluster) == author(point.cluster)
    }

    /// Returns the clusters whose data a restore to a time may return.
    pub(super) fn heirs(&self, dir: usize) -> Vec<usize> {
        let directory = &self.directories[dir];
        let is_heir =
            |cluster: &usize| directory.is_damaged || directory.lineage.iter().all(|point| self.inherits(*cluster, *point));
        (0..self.clusters.len()).filter(is_heir).collect()
    }

    /// Returns when another cluster first took the directory's schedule over.
    pub(super) fn first_handover(&self, dir: usize) -> Option<Ts> {
        let records = format!("{}/{}/", self.directories[dir].path, backup::handover::DIRECTORY);
        let parse = |path: &String| path.strip_prefix(&records)?.split('_').next()?.parse().ok().map(Ts);
        self.bucket.with(|objects| objects.keys().find_map(parse))
    }

    pub(super) fn is_retained(&self, dir: usize, point: Point) -> bool {
        self.clusters[point.cluster].past.time_before(point.ts) >= self.directories[dir].horizon
    }

    /// Learns what the followers have reported, and which backups were finished.
    pub(super) async fn observe(&mut self) -> Result<()> {
        for cluster in self.clusters.iter().filter(|cluster| cluster.servers.is_running()) {
            let jobs = cluster.jobs().await?;
            for job in jobs
                .running
                .iter()
                .chain(&jobs.unfinished)
                .filter(|job| job.kind() == pd::jobs::Kind::Log)
            {
                let mut directories = self.directories.iter_mut();
                if is_of_successor(&job.subject) {
                    let directory = directories.find(|directory| job.subject.contains(&directory.path));
                    let promises = &mut directory.expect("every log is in a known directory").of_successors;
                    let (cluster, ts) = (cluster.index, job.work.recoverable_ts());
                    let is_new = ts > Ts(0) && !promises.contains(&Point { cluster, ts });
                    promises.extend(is_new.then_some(Point { cluster, ts }));
                    continue;
                }
                let directory = directories.find(|directory| job.subject.ends_with(&directory.path));
                let directory = directory.expect("every log is in a known directory");
                let inherited = cluster.fork.map(|fork| fork.ts).unwrap_or_default();
                let (cluster, ts) = (cluster.index, job.work.recoverable_ts());
                if ts > *directory.reported.get(&cluster).unwrap_or(&inherited) {
                    directory.reported.insert(cluster, ts);
                    directory.promises.push(Point { cluster, ts });
                    directory.lineage.push(Point { cluster, ts });
                }
            }
        }
        for directory in &mut self.directories {
            directory.keep.into_iter().for_each(|keep| directory.on_pruned(keep));
        }
        self.discover_backups()
    }

    /// Checks that `backup verify` accepts every log, and every backup that must be restorable.
    pub(super) async fn verify_files(&self) -> Result<()> {
        let needed = Vec::from_iter(self.backups.iter().filter(|backup| self.is_needed(backup)));
        for dir in BTreeSet::from_iter(needed.iter().map(|backup| backup.dir)) {
            for (place, verified) in
                catalog::verify_all(&self.directories[dir].location(), &ReadOptions::default(), &|_| {}).await?
            {
                let matters =
                    matches!(verified, Verified::Log(_)) || needed.iter().any(|backup| place.to_string().ends_with(&backup.path));
                ensure!(
                    !matters || matches!(verified, Verified::Unrestorable(_)) || verified.errors().is_empty(),
                    "{place} is invalid: {:?}",
                    verified.errors()
                );
            }
        }
        Ok(())
    }

    /// Checks that a listing of the destination shows all that must be restorable.
    pub(super) async fn check_catalog(&self) -> Result<()> {
        if self.directories.iter().any(|directory| directory.is_damaged) {
            return Ok(());
        }
        let (mut listed, mut windows) = (BTreeSet::new(), BTreeMap::new());
        for catalog in Catalog::discover(&location(DESTINATION), &ReadOptions::default()).await? {
            let complete = catalog
                .backups
                .iter()
                .filter(|entry| entry.summary.is_ok() && entry.broken.is_none());
            listed.extend(complete.map(|entry| entry.location.to_string()));
            windows.extend(
                catalog
                    .windows()
                    .await?
                    .map(|log| (catalog.location().to_string(), log.windows)),
            );
        }
        for backup in self.backups.iter().filter(|backup| self.is_needed(backup)) {
            ensure!(
                listed.contains(&location(&backup.path).to_string()),
                "{} is not listed as complete",
                backup.path
            );
        }
        for (dir, directory) in self.directories.iter().enumerate() {
            let windows = windows.remove(&directory.location().to_string()).unwrap_or_default();
            for point in directory.promises.iter().filter(|point| self.is_retained(dir, **point)) {
                let is_listed = windows.iter().any(|window| window.from <= point.ts && point.ts <= window.to);
                ensure!(
                    is_listed,
                    "{point:?} is not listed in a window of {}: {windows:?}",
                    directory.path
                );
            }
        }
        Ok(())
    }
}

/// Returns true for a path of a cluster that has inherited a schedule.
pub fn is_of_successor(path: &str) -> bool {
    path.contains("/cluster-")
}

/// The location of a path in the simulated bucket.
pub fn location(path: &str) -> Location {
    Location::parse(&format!("s3://simulated/{path}")).expect("the model's paths are valid")
}
