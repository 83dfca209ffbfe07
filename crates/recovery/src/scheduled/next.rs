//! Chooses how a schedule's next backup starts: from an interrupted one, from a base, or from nothing. It reads nothing.
//!
//! A *chain* is a full backup and the increments after it. A prune can delete a chain only as a whole, and a restore reads all of
//! it, so its length, its age and its size are limited.

use backup::Location;
use backup::log::clock;
use backup::stored::Entry;
use base::WallTime;
use proto::ferrite_agent::{Run, Spec};
use proto::ferrite_backup::Span;

const INCREMENT_SUFFIX: &str = "-increment";
/// An interrupted backup holds back GC while it is retried, so it is given up at this age.
const RESUMED_AGE_MS_MAX: u64 = 24 * 3600 * 1000;

/// A backup that the schedule itself has started.
pub struct Earlier {
    pub id: String,
    pub location: Location,
    pub base: Option<Location>,
    pub snapshot_ms: u64,
    pub is_finished: bool,
    /// It can restore all its keyspaces.
    is_whole: bool,
    bytes: u64,
}

/// The name of a run's backup.
pub fn name(run: &Run, is_increment: bool) -> String {
    let started = clock::format(WallTime(run.started_ms)).replace([':', '-'], "");
    let suffix = if is_increment { INCREMENT_SUFFIX } else { "" };
    format!("{}Z-{}{suffix}", started.split('.').next().unwrap_or_default(), run.id)
}

/// Returns the base of the next backup, or `None` if a full one is due. `earlier` ascends by time.
pub fn base<'a>(earlier: &'a [Earlier], spec: &Spec, now_ms: u64) -> Option<&'a Earlier> {
    let latest = earlier
        .iter()
        .rfind(|backup| backup.is_finished)
        .filter(|backup| backup.is_whole)?;
    let (mut first, mut increment_bytes) = (latest, 0);
    for _ in 1..spec.chain_len_max() {
        let Some(base) = &first.base else {
            // Half an interval allows for a backup that started late.
            let age_ms = now_ms.saturating_sub(first.snapshot_ms) + spec.every_ms / 2;
            // Each increment has all raw data, so increments may save nothing.
            let is_worthwhile = increment_bytes <= first.bytes / 2;
            return (age_ms < spec.chain_len_max() * spec.every_ms && is_worthwhile).then_some(latest);
        };
        increment_bytes += first.bytes;
        first = earlier.iter().find(|backup| backup.location == *base)?;
    }
    None
}

impl Earlier {
    /// Returns `None` for the backup of an operator or of a log, who may still be writing it, and for one of other keys.
    pub fn of(entry: &Entry, spans: &[Span]) -> Option<Earlier> {
        let header = entry
            .header
            .as_ref()
            .filter(|header| header.spans == spans && !entry.is_foreign)?;
        is_name_of_run(entry.location.to_string().rsplit('/').next()?).then(|| Earlier {
            id: header.id.clone(),
            location: entry.location.clone(),
            base: header.base.as_ref().map(|base| entry.location.join(&base.path)),
            snapshot_ms: header.snapshot_time_ms,
            is_finished: entry.summary.is_ok(),
            is_whole: entry.broken.is_none() && header.incomplete_keyspaces.is_empty(),
            bytes: entry.summary.as_ref().map_or(0, |summary| summary.totals.bytes),
        })
    }

    pub fn is_worth_resuming(&self, spec: &Spec, now_ms: u64) -> bool {
        now_ms < self.snapshot_ms + RESUMED_AGE_MS_MAX.max(spec.every_ms)
    }
}

fn is_name_of_run(name: &str) -> bool {
    let parts = name.trim_end_matches(INCREMENT_SUFFIX).split_once("Z-");
    parts.is_some_and(|(time, id)| time.replacen('T', "", 1).parse::<u64>().is_ok() && id.parse::<u64>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 24 * 3600 * 1000;

    /// Returns `F` or `i` for a backup on each of the days. A full backup has 100 bytes.
    fn kinds(keep_days: u64, full_days: u64, increment_bytes: u64, days: impl IntoIterator<Item = u64>) -> String {
        let spec = Spec {
            every_ms: DAY_MS,
            keep_ms: keep_days * DAY_MS,
            full_every_ms: full_days * DAY_MS,
            ..Spec::default()
        };
        let mut taken = Vec::new();
        for day in days {
            let base = base(&taken, &spec, day * DAY_MS).map(|base| base.location.clone());
            taken.push(Earlier {
                id: String::new(),
                location: Location::parse(&format!("/{}", taken.len())).unwrap(),
                bytes: if base.is_some() { increment_bytes } else { 100 },
                base,
                snapshot_ms: day * DAY_MS,
                is_finished: true,
                is_whole: true,
            });
        }
        taken
            .iter()
            .map(|backup| if backup.base.is_some() { 'i' } else { 'F' })
            .collect()
    }

    #[test]
    fn a_chain_ends_at_its_length_its_age_or_its_size() {
        assert_eq!(kinds(14, 0, 1, 0..9), "FiiiiiiFi");
        assert_eq!(kinds(6, 0, 1, 0..5), "FiiFi");
        assert_eq!(kinds(0, 1, 1, 0..3), "FFF");
        assert_eq!(kinds(0, 3, 1, [0; 4]), "FiiF");
        assert_eq!(kinds(0, 0, 1, [0, 1, 7]), "FiF");
        assert_eq!(kinds(14, 0, 30, 0..5), "FiiFi");
    }

    #[test]
    fn only_the_backups_of_runs_are_continued() {
        let names = [false, true].map(|is_increment| name(&Run::default(), is_increment));
        assert_eq!(names, ["19700101T000000Z-0", "19700101T000000Z-0-increment"]);
        assert!(names.iter().all(|name| is_name_of_run(name)));
        assert!(!is_name_of_run("full-19700101T000000.000Z") && !is_name_of_run("monday"));
    }
}
