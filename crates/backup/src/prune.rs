//! Deletes old backups and the old part of their log, without breaking a chain or a window that is kept.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{Ts, WallTime};
use futures::{StreamExt, TryStreamExt, stream};
use proto::ferrite_backup::Manifest;

use crate::catalog::{self, Entry, MANIFEST, STARTED};
use crate::directory::{Directory, unblock};
use crate::error::Defect;
use crate::log::Log;
use crate::{Error, Location, ReadOptions, Result};

/// An incomplete backup may still be running, so it is kept for at least this long.
const INCOMPLETE_AGE_MIN: Duration = Duration::from_secs(24 * 3600);
const DELETES_AT_ONCE: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Delete,
    KeepRecent,
    /// The newest restorable backup of a cluster and key range is kept, however old it is.
    KeepLatest,
    /// A kept backup depends on it.
    KeepBase,
    /// A restore to the oldest recent time starts from it.
    KeepWindow,
    KeepUnreadable,
    /// BR does not record which backup an increment is based on, so backups in TiKV's format are never deleted.
    KeepTikv,
}

/// A backup, and what [`plan`] has decided about it.
pub struct Decision {
    pub entry: Entry,
    pub snapshot_ts: Option<Ts>,
    pub verdict: Verdict,
}

/// What [`apply`] deletes.
pub struct Plan {
    /// Oldest first.
    pub decisions: Vec<Decision>,
    pub log: Option<LogDecision>,
}

/// The files of a log that no kept backup needs.
pub struct LogDecision {
    pub location: Location,
    /// Each group is deleted before the next.
    groups: Vec<(Directory, Vec<String>)>,
}

impl LogDecision {
    pub fn files(&self) -> usize {
        self.groups.iter().map(|(_, files)| files.len()).sum()
    }
}

/// Decides about each backup directly below `location`, and about their log.
pub async fn plan(location: &Location, keep: Duration, now: WallTime) -> Result<Plan> {
    let before = |age: Duration| Ts::compose(now.0.saturating_sub(age.as_millis().try_into().unwrap_or(u64::MAX)), 0);
    let (log, mut decisions) = (Log::open(&Directory::open(location.clone())?).await?, Vec::new());
    for entry in catalog::list(location, &ReadOptions::default()).await? {
        let snapshot_ts = entry.header.as_ref().map(|header| Ts(header.snapshot_ts));
        let age = |ts: Ts| Duration::from_millis(now.0.saturating_sub(ts.physical_ms()));
        let keep = if entry.summary.is_ok() {
            keep
        } else {
            keep.max(INCOMPLETE_AGE_MIN)
        };
        let verdict = match snapshot_ts {
            None if entry.summary.is_ok() => Verdict::KeepTikv,
            None => Verdict::KeepUnreadable,
            Some(ts) if age(ts) < keep => Verdict::KeepRecent,
            Some(_) => Verdict::Delete,
        };
        match (entry.summary, entry.broken) {
            // Such a backup may be valid, and may depend on any other one.
            (Err(error), _) | (_, Some(error)) if is_inconclusive(&error) => return Err(error),
            (summary, broken) => decisions.push(Decision {
                entry: Entry {
                    summary,
                    broken,
                    ..entry
                },
                snapshot_ts,
                verdict,
            }),
        }
    }
    decisions.sort_by_key(|decision| decision.snapshot_ts.unwrap_or(Ts::MAX));
    if let Some(log) = &log {
        keep_window(log, &mut decisions, before(keep));
    }

    // Increments are newer than their bases, so one pass from the newest follows every chain.
    let (mut series, mut bases) = (Vec::new(), BTreeSet::new());
    for Decision { entry, verdict, .. } in decisions.iter_mut().rev() {
        let Some(header) = &entry.header else { continue };
        let key = (header.cluster_id, header.spans.clone());
        let is_latest = entry.summary.is_ok() && entry.broken.is_none() && !series.contains(&key);
        series.extend(is_latest.then_some(key));
        *verdict = match *verdict {
            Verdict::Delete if bases.contains(&header.id) => Verdict::KeepBase,
            Verdict::Delete if is_latest => Verdict::KeepLatest,
            other => other,
        };
        if *verdict != Verdict::Delete {
            bases.extend(header.base.as_ref().map(|base| base.id.clone()));
        }
    }
    let log = log.map(|log| decide_log(&log, &decisions, before(keep.max(INCOMPLETE_AGE_MIN))));
    Ok(Plan { decisions, log })
}

/// Every time after `oldest` stays restorable. A backup that finished after that time does not serve all of them.
fn keep_window(log: &Log, decisions: &mut [Decision], oldest: Ts) {
    let serves = |decision: &&mut Decision| log.window(&decision.entry).is_some_and(|window| window.to >= oldest);
    for decision in decisions.iter_mut().rev().filter(serves) {
        if decision.verdict == Verdict::Delete {
            decision.verdict = Verdict::KeepWindow;
        }
        if log.window(&decision.entry).is_some_and(|window| window.from <= oldest) {
            break;
        }
    }
}

/// Keeps the log from the oldest kept backup that it continues. If there is none, one may be starting, so `fallback` applies.
fn decide_log(log: &Log, decisions: &[Decision], fallback: Ts) -> LogDecision {
    let kept = decisions.iter().filter(|decision| decision.verdict != Verdict::Delete);
    let reaches = Vec::from_iter(kept.filter_map(|decision| log.reaches(decision.entry.header.as_ref()?)));
    let groups = log.tracks.iter().enumerate().flat_map(|(index, track)| {
        let needed_after = reaches.iter().map(|reaches| reaches[index].start).min();
        let groups = track.files_up_to(needed_after.unwrap_or(fallback));
        groups.map(|files| (track.directory.clone(), files))
    });
    LogDecision {
        location: log.directory.location.clone(),
        groups: groups.collect(),
    }
}

/// Deletes the backups with [`Verdict::Delete`], increments before their bases, and then the log's files. It is safe to interrupt and to repeat.
pub async fn apply(plan: &Plan) -> Result<()> {
    for Decision { entry, verdict, .. } in plan.decisions.iter().rev() {
        if let (Verdict::Delete, Some(header)) = (verdict, &entry.header) {
            delete(entry, header).await?;
        }
    }
    for (directory, files) in plan.log.iter().flat_map(|log| &log.groups) {
        let deletes = stream::iter(files).map(|name| directory.delete(name));
        deletes.buffered(DELETES_AT_ONCE).try_collect::<()>().await?;
    }
    Ok(())
}

/// The manifest goes last, so that a later run still finds the rest. Files of other programs stay.
async fn delete(entry: &Entry, header: &Manifest) -> Result<()> {
    let (directory, prefix) = (&entry.directory, format!("{}_", header.id));
    let files = directory.list().await?.files;
    let deletes = stream::iter(files.keys().filter(|name| name.starts_with(&prefix))).map(|name| directory.delete(name));
    deletes.buffer_unordered(DELETES_AT_ONCE).try_collect::<()>().await?;
    for name in [STARTED, MANIFEST].into_iter().filter(|name| files.contains_key(*name)) {
        directory.delete(name).await?;
    }
    if let Some(path) = entry.location.local_path().map(ToOwned::to_owned) {
        let _not_empty = unblock(move || std::fs::remove_dir(path)).await;
    }
    Ok(())
}

fn is_inconclusive(error: &Error) -> bool {
    matches!(
        error,
        Error::Storage { .. }
            | Error::File {
                defect: Defect::Version(_),
                ..
            }
    )
}
