//! Deletes old backups and the old part of their log, without breaking a chain or a window that is kept.
//!
//! A finished backup is deleted only if a newer one of the same cluster and keys is kept, and its chain has been verified.
//! Decisions are about IDs, because links, copies and bind mounts give one backup several names.
//!
//! Pruning takes no lock and needs no write to succeed, so it works without a cluster and on a full disk. It reads the directory
//! twice instead, and deletes nothing if the second [`plan`] needs anything that the first one would delete.

mod decide;
mod delete;
mod judge;
mod leftovers;
mod links;
mod prove;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use base::{ClockMap, Ts, WallTime};

use self::delete::apply;
pub use self::prove::Reader;
use crate::catalog::Catalog;
use crate::directory::Directory;
use crate::log::verifier::{Local, Verifier};
use crate::log::{FileSet, Log};
use crate::retry::{Limit, Retry};
use crate::stored::Entry;
use crate::{Error, Location, ReadOptions, Report, Result};

/// An incomplete backup may still be running, so it is kept for at least this long after its last write.
const INCOMPLETE_AGE_MIN: Duration = Duration::from_secs(24 * 3600);
/// A backup or a follower that runs at the same time can outdate a plan.
const REPLAN: Retry = Retry::every(Duration::ZERO, Limit::Attempts(3));

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Delete,
    KeepRecent,
    /// The newest restorable backup of a cluster and key range is kept, however old it is.
    KeepLatest,
    /// A kept backup, or one in another directory, depends on it.
    KeepBase,
    /// A restore to the oldest recent time, or to the end of the log, starts from it.
    KeepWindow,
    /// A restore is reading it, or was interrupted recently.
    KeepRestore,
    /// It lacks a file, and no restorable backup is newer. The file may yet be found.
    KeepBroken,
    /// It is reached through a symbolic link that leaves the directory, or a kept backup has links to its files.
    KeepLink,
    /// A copy of the directory's owner has taken it.
    KeepForeign,
    /// Its manifest is in an archive tier, so nothing shows which newer backup replaces it.
    KeepArchived,
    KeepUnreadable,
    /// BR does not record which backup an increment is based on, so backups in TiKV's format are never deleted.
    KeepTikv,
}

/// A name of a backup, and what [`plan`] has decided about it. All names of a backup are kept or deleted together.
pub struct Decision {
    pub entry: Entry,
    pub snapshot_ts: Option<Ts>,
    pub verdict: Verdict,
    place: Place,
    /// It is the restorable backup that allows the older ones of its cluster and key range to be deleted.
    is_latest: bool,
    /// The IDs of the backups that must be kept with this one, and why.
    needs: BTreeMap<String, Verdict>,
}

/// Where the files of a backup are. Nothing is deleted through a symbolic link, and no link counts as a backup that is kept.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Here,
    /// The name is a link to another entry of the directory.
    Alias,
    /// The name is a link to any other directory.
    Elsewhere,
}

/// What [`run`] deletes.
pub struct Plan {
    /// Oldest first.
    pub decisions: Vec<Decision>,
    pub log: Option<LogDecision>,
    /// [`run`] fails until the directory is claimed.
    pub is_disputed: bool,
    directory: Directory,
    keep: Duration,
    now: WallTime,
}

/// The files of a log that no kept backup needs.
pub struct LogDecision {
    pub location: Location,
    /// The log is behind a symbolic link. Backups elsewhere may need it, so it is kept whole.
    pub is_link: bool,
    log: Log,
    /// For each track, the segments and then their data.
    old_files: Vec<[FileSet; 2]>,
}

/// Decides about the backups at and directly below `location`, and about their log. It reads no data file.
pub async fn plan(location: &Location, keep: Duration, now: WallTime) -> Result<Plan> {
    Plan::new(Directory::open(location.clone())?, keep, now, &|_| {}).await
}

/// Plans, verifies what remains, and deletes. It starts again if the directory changes meanwhile. `check` can reject each plan
/// before it is applied.
pub async fn run<E: From<Error>>(
    location: &Location,
    keep: Duration,
    now: WallTime,
    report: Report<'_>,
    check: impl AsyncFn(&Plan) -> Result<(), E>,
) -> Result<Plan, E> {
    let reader = Reader {
        verifier: &Local,
        has_read_latest: false,
    };
    run_with(location, keep, now, &reader, report, check).await
}

/// Like [`run`], which downloads the files to this process.
pub async fn run_with<E: From<Error>>(
    location: &Location,
    keep: Duration,
    now: WallTime,
    reader: &Reader<'_, impl Verifier>,
    report: Report<'_>,
    check: impl AsyncFn(&Plan) -> Result<(), E>,
) -> Result<Plan, E> {
    let attempt = async || {
        let plan = Plan::new(Directory::open(location.clone())?, keep, now, report).await?;
        if !plan.is_disputed {
            prove::remaining(&plan, reader, report).await?;
        }
        match check(&plan).await {
            // Nothing was verified, so it does not help if a claim has ended the dispute since.
            Ok(()) if plan.is_disputed => Err(plan.disputed()),
            Ok(()) => {
                apply(&plan, report).await?;
                leftovers::delete(&plan).await;
                Ok(Ok(plan))
            }
            Err(rejection) => Ok(Err(rejection)),
        }
    };
    REPLAN.run(attempt, |error| matches!(error, Error::Changed { .. })).await?
}

impl Plan {
    /// The backups that the plan does not keep.
    pub fn deleted(&self) -> impl Iterator<Item = &Location> {
        self.decisions
            .iter()
            .filter(|decision| !decision.is_kept())
            .map(|decision| &decision.entry.location)
    }

    fn disputed(&self) -> Error {
        let location = self.directory.location.to_string();
        Error::Disputed { location }
    }

    async fn new(directory: Directory, keep: Duration, now: WallTime, report: Report<'_>) -> Result<Plan> {
        let mut catalog = Catalog::of(directory, &ReadOptions::default(), None).await?;
        catalog.check_files_exist(report).await;
        catalog.find_lost_log().await?;
        let Catalog {
            directory,
            backups,
            log,
            ownership,
            losses,
            ..
        } = catalog;
        // Without its jumps, a timestamp seems younger than it is, which only keeps more.
        let clock = log.as_ref().map(|log| log.clock.clone()).unwrap_or_default();
        let mut decisions = judge::backups(&directory, backups, keep, now).await?;
        if let Some(end) = losses.log_end {
            decide::keep_bases_of_lost_log(&mut decisions, end, before(&clock, now, keep));
        }
        decide::backups(&mut decisions, log.as_ref(), before(&clock, now, keep));
        let log = match log {
            Some(log) => {
                let is_link = judge::is_behind_link(&log).await?;
                Some(decide::trim(
                    log,
                    is_link,
                    &decisions,
                    before(&clock, now, keep.max(INCOMPLETE_AGE_MIN)),
                ))
            }
            None => None,
        };
        Ok(Plan {
            decisions,
            log,
            is_disputed: ownership.is_disputed(),
            directory,
            keep,
            now,
        })
    }
}

impl Decision {
    fn id(&self) -> Option<&str> {
        self.entry.header.as_ref().map(|header| header.id.as_str())
    }

    fn is_kept(&self) -> bool {
        self.verdict != Verdict::Delete
    }

    /// The first reason to keep a backup stays.
    fn keep(&mut self, reason: Verdict) {
        if !self.is_kept() {
            self.verdict = reason;
        }
    }
}

impl LogDecision {
    pub fn files(&self) -> usize {
        self.old_files.iter().flatten().flat_map(FileSet::names).count()
    }
}

fn before(clock: &ClockMap, now: WallTime, age: Duration) -> Ts {
    clock.ts_at(WallTime(now.0.saturating_sub(age.as_millis().try_into().unwrap_or(u64::MAX))))
}
