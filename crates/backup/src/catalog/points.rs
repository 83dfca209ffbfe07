//! Decides which point a restore returns to. It is pure.
//!
//! [`choose_series`] first settles whose data is restored, without looking at the requested time. A mistyped time therefore never
//! selects another cluster's backups. [`Series::at`] or [`Series::latest`] then finds the point within that series.
//!
//! For example, a schedule's log has stopped on Monday, and its backups have continued until Wednesday. The latest point is
//! Wednesday's backup. If that one lacks a file, `latest` fails, and the error has the timestamp that selects Tuesday's.

use base::{Ts, WallTime};
use client::Keyspace;
use proto::ferrite_backup::{Manifest, Span};
use proto::keyspacepb::KeyspaceMeta;
use storage::ApiVersion;

use super::Catalog;
use crate::injected_bugs::{self, Bug};
use crate::log::{self, Log, Track, clock};
use crate::stored::{self, Entry};
use crate::summary::MANIFEST;
use crate::{Coverage, Error, Location, Result, Selection, handover, migrate, ownership, policy, span};

/// A restore names at most this many of the backups that it passes over.
const WARNINGS_MAX: usize = 8;

/// The points of one cluster and key range in one directory.
pub struct Series<'a> {
    /// The position of `catalog` in the result of [`Catalog::discover`]. Zero is the location that the operator has named.
    pub index: usize,
    pub catalog: &'a Catalog,
    pub log: Option<&'a Log>,
    pub cluster_id: u64,
    api: ApiVersion,
    /// The selected part of its keys.
    pub keys: Vec<Span>,
}

/// How a log ends for the selected keys.
pub struct LogEnd {
    /// The end of the last window.
    pub ts: Ts,
    /// The latest time in a window at which the keys have no gap.
    pub valid_ts: Option<Ts>,
    /// The keys whose restore is unfinished at `ts`.
    pub restoring: Vec<Span>,
}

/// A point of a [`Series`].
pub struct Choice<'a> {
    pub ts: Ts,
    pub backup: &'a Entry,
    /// The log leads from `backup` to `ts`. Otherwise `ts` is the backup's snapshot.
    pub replays_log: bool,
    pub warnings: Vec<String>,
    /// Why the point leaves out later changes of some selected keys, although the log has them.
    pub outdated: Option<String>,
}

/// Something that is, or may be, newer than the latest restorable point.
struct Newer {
    reason: String,
    /// It should have been the latest point, so only the operator may decide to do without it.
    is_fatal: bool,
}

/// Returns the only series that has the selected keys. `keyspaces` are those that the log of each catalog knows.
pub fn choose_series<'a>(catalogs: &'a [Catalog], keyspaces: &[Vec<KeyspaceMeta>], selection: &Selection) -> Result<Series<'a>> {
    let (mut all, mut mismatch) = (Vec::new(), None);
    for (index, catalog) in catalogs.iter().enumerate() {
        for mut series in Series::all(index, catalog) {
            let named = series.named_keyspace(&keyspaces[index], selection);
            match selection.overlap(series.api, &series.keys, named.as_slice()) {
                Ok(keys) if keys.is_empty() => mismatch = Some(Selection::uncovered()),
                Ok(keys) => {
                    let has_log = series.log.is_some();
                    series.keys = keys;
                    all.retain(|other: &Series| {
                        (other.index, other.cluster_id, &other.keys) != (index, series.cluster_id, &series.keys)
                    });
                    all.push(series);
                    // A directory with a log belongs to that log's cluster and keys.
                    if has_log {
                        break;
                    }
                }
                // Another series may have the keyspace.
                Err(error) if selection.keyspace.is_some() => mismatch = Some(error),
                Err(error) => return Err(error),
            }
        }
    }
    if all.first().is_some_and(|series| series.index == 0 && series.log.is_some()) {
        return Ok(all.swap_remove(0));
    }
    let candidates = Vec::from_iter((0..all.len()).filter(|at| !all.iter().any(|other| other.supersedes(&all[*at]))));
    // A schedule with another key may be the one that the operator means.
    let unreadable = Vec::from_iter(catalogs[1..].iter().filter_map(|catalog| {
        let error = catalog.first_unreadable().filter(|_| Series::all(0, catalog).is_empty())?;
        Some(format!("{} (unreadable: {error})", catalog.location()))
    }));
    let location = catalogs[0].location().to_string();
    match candidates[..] {
        [only] if unreadable.is_empty() => Ok(all.swap_remove(only)),
        [] => Err(match (catalogs.iter().find_map(Catalog::first_unreadable), mismatch) {
            (_, Some(mismatch)) if unreadable.is_empty() => mismatch,
            (Some(error), _) => Error::NoPoint {
                location,
                reason: error.to_string(),
            },
            (None, _)
                if catalogs
                    .iter()
                    .flat_map(|catalog| &catalog.backups)
                    .any(|entry| entry.is_foreign) =>
            {
                Error::NoPoint {
                    location,
                    reason: "a claim has made its backups foreign, so name one of them in --from, without --to-time".to_owned(),
                }
            }
            (None, _) => Error::NoPoint {
                location,
                reason: "it has no log, and no finished backup in Ferrite's format".to_owned(),
            },
        }),
        _ => {
            let choices = candidates.iter().map(|at| all[*at].describe()).chain(unreadable).collect();
            Err(Error::Ambiguous { location, choices })
        }
    }
}

impl<'a> Series<'a> {
    /// Returns the point at `ts`: a time of the log, or the snapshot of a backup.
    pub fn at(&self, ts: Ts) -> Option<Choice<'a>> {
        let is_of_standby = |header: &Manifest| !header.standby_points.is_empty();
        match (self.base_of(ts), self.snapshot(ts)) {
            // The log has a gap for the keys of a standby.
            (_, Some(choice)) if choice.backup.header.as_ref().is_some_and(is_of_standby) => Some(choice),
            (Some(base), _) => Some(Choice::new(ts, base, true)),
            (None, choice) => choice,
        }
    }

    /// Returns the backup whose snapshot is at `ts`.
    pub fn snapshot(&self, ts: Ts) -> Option<Choice<'a>> {
        let (entry, _) = self.restorable().rfind(|(_, header)| Ts(header.snapshot_ts) == ts)?;
        Some(Choice::new(ts, entry, false))
    }

    /// Returns the end of the log or the snapshot of the last backup, whichever is later, or zero.
    pub fn newest_ts(&self, end: Option<&LogEnd>) -> Ts {
        let of_backups = self.finished().map(|(_, header)| Ts(header.snapshot_ts));
        of_backups.chain(end.map(|end| end.ts)).max().unwrap_or_default()
    }

    /// Returns the newest point. Whatever is newer in `catalogs` is named in a warning or in the error.
    pub fn latest(&self, catalogs: &[Catalog], end: Option<&LogEnd>) -> Result<Choice<'a>> {
        let of_log = end.and_then(|end| {
            let ts = end.valid_ts.filter(|_| !end.restoring.is_empty()).unwrap_or(end.ts);
            Some(Choice::new(ts, self.base_of(ts)?, true))
        });
        let mut choice = match (of_log, self.latest_backup(end)) {
            (Some(of_log), _) if injected_bugs::on(Bug::LatestIgnoresBackups) => return Ok(of_log),
            (Some(of_log), Some(backup)) if backup.ts > of_log.ts => backup,
            (of_log, backup) => of_log.or(backup).ok_or_else(|| self.nothing_restorable())?,
        };
        // Timestamps do not show which of two copies is the original.
        if let Some(rival) = self.rival(&choice).filter(|_| !choice.replays_log) {
            let choices = vec![
                choice.backup.location.to_string(),
                format!("{} (of another copy of the cluster)", rival.location),
            ];
            return Err(Error::Ambiguous {
                location: self.catalog.location().to_string(),
                choices,
            });
        }
        let mut newer = self.newer_losses(&choice);
        if let Some(log) = self.log {
            newer.extend(rest_of_log(log, end, &choice)?.map(|rest| self.with_unchecked_base(rest)));
            newer.extend(longer_track(log, end.map_or(choice.ts, |end| end.ts.max(choice.ts))));
            if let Some(end) = end.filter(|end| end.ts > choice.ts) {
                self.explain_unfinished_restore(log, end, &mut choice);
            }
        }
        for (index, catalog) in catalogs.iter().enumerate() {
            let other_log = catalog.log.as_ref().filter(|_| index != self.index || self.log.is_none());
            newer.extend(other_log.and_then(|log| self.newer_log(catalog, log, choice.ts)));
            newer.extend(
                catalog
                    .backups
                    .iter()
                    .rev()
                    .filter_map(|entry| self.newer_backup(index, entry, &choice)),
            );
        }
        if let Some(fatal) = newer.iter().find(|newer| newer.is_fatal) {
            return Err(Error::NotLatest {
                reason: fatal.reason.clone(),
                ts: choice.ts,
            });
        }
        let more = newer.len().saturating_sub(WARNINGS_MAX);
        choice
            .warnings
            .extend(newer.into_iter().take(WARNINGS_MAX).map(|newer| newer.reason));
        choice
            .warnings
            .extend((more > 0).then(|| format!("{more} more backups may be newer; see `ferrite ctl backup list`")));
        Ok(choice)
    }

    /// Returns the reason if `choice` may be the state of a copy of the cluster.
    pub fn dispute(&self, choice: &Choice) -> Option<String> {
        (self.catalog.ownership.is_disputed() || self.rival(choice).is_some()).then(|| {
            let location = self.catalog.location();
            format!("two copies of the cluster have used {location}, so this may be the data of the other one")
        })
    }

    /// Returns the reason if the backup of `choice` has selected keys outside the range of the log.
    pub fn omitted_keys(&self, choice: &Choice, selection: &Selection) -> Option<String> {
        let header = choice.backup.header.as_ref()?;
        let saved = selection.overlap(self.api, &header.spans, &header.keyspaces).ok()?;
        let (keys, location) = (Coverage::of(self.api, &self.keys), &choice.backup.location);
        (Coverage::of(self.api, &saved) != keys)
            .then(|| format!("the log limits this restore to {keys}, but {location} has more"))
    }

    /// Explains what can be restored instead of `ts`.
    pub fn outside(&self, catalogs: &[Catalog], ts: Ts) -> Error {
        let map = self.log.map(|log| log.clock.clone()).unwrap_or_default();
        let windows = self.log.map(|log| log.windows(&self.catalog.backups)).unwrap_or_default();
        let time = map.time_of(ts);
        let earlier = self.restorable().rfind(|(_, header)| migrate::snapshot_time(header) <= time);
        let mut text = match (self.log, &windows[..]) {
            (Some(_), []) if earlier.is_none() => return self.nothing_restorable(),
            (Some(log), []) => format!("{} continues no complete backup", log.directory.location),
            (None, _) => format!("{} has no log of these keys", self.catalog.location()),
            _ => Vec::from_iter(windows.iter().map(|window| window.display(&map))).join(", and "),
        };
        if let Some((entry, header)) = earlier {
            text += &format!(
                "; --to-time {} selects the last backup before it, {}",
                header.snapshot_ts, entry.location
            );
        }
        if self.catalog.succession.is_some() {
            text += "; `ferrite ctl backup list` also has the windows of the other primaries";
        }
        for other in catalogs[1..].iter().filter(|other| self.index == 0 && other.log.is_some()) {
            text += &format!("; {} has another log", other.location());
        }
        Error::OutsideWindow {
            time: clock::format(time),
            windows: text,
        }
    }

    /// Returns the series of a directory, with all their keys. That of the log comes first.
    pub fn all(index: usize, catalog: &'a Catalog) -> Vec<Series<'a>> {
        let new = |log, cluster_id, api, keys: &[Span]| Series {
            index,
            catalog,
            log,
            cluster_id,
            api,
            keys: keys.to_vec(),
        };
        let log = catalog.log.as_ref();
        let mut all = Vec::from_iter(log.map(|log| new(Some(log), log.header.cluster_id, log.api(), &log.header.spans)));
        for header in catalog.backups.iter().filter_map(Entry::finished_header) {
            if !all
                .iter()
                .any(|series| series.cluster_id == header.cluster_id && series.keys == header.spans)
            {
                all.push(new(None, header.cluster_id, stored::api(header), &header.spans));
            }
        }
        all
    }

    /// The newest record of the keyspace that `selection` names. `logged` are those of the directory's log.
    fn named_keyspace(&self, logged: &[KeyspaceMeta], selection: &Selection) -> Option<KeyspaceMeta> {
        let Some(Keyspace::Name(name)) = &selection.keyspace else {
            return None;
        };
        let saved = self.finished().rev().flat_map(|(_, header)| &header.keyspaces);
        let mut known = logged.iter().filter(|_| self.log.is_some()).chain(saved);
        known.find(|keyspace| keyspace.name == *name).cloned()
    }

    /// Returns true if `other` only adds single backups to this series. They are in its directory, or next to its schedule.
    fn supersedes(&self, other: &Series) -> bool {
        let is_addition = if self.index == other.index {
            self.keys != other.keys
        } else {
            other.index == 0 && other.catalog.ownership.term().is_none()
        };
        // A log may follow only one kind of data, so one family decides.
        let range = other.keys.iter().find(|span| span.family == self.keys[0].family);
        is_addition && self.cluster_id == other.cluster_id && range.is_some_and(|span| span::is_within(span, &self.keys))
    }

    /// Starts with the location that selects this series.
    fn describe(&self) -> String {
        let newest = self.finished().next_back();
        let has_own_directory = self.log.is_some() || (self.index > 0 && Series::all(0, self.catalog).len() == 1);
        let location = newest
            .filter(|_| !has_own_directory)
            .map_or(self.catalog.location(), |(entry, _)| &entry.location);
        let logged = self.log.map(|log| log.clock.time_of(log.confirmed()));
        let until = logged
            .max(newest.map(|(_, header)| migrate::snapshot_time(header)))
            .unwrap_or_default();
        let keys = Coverage::of(self.api, &self.keys);
        format!(
            "{location} (cluster {}, {keys}, until {})",
            self.cluster_id,
            clock::format(until)
        )
    }

    fn is_covered_by(&self, spans: &[Span]) -> bool {
        self.keys.iter().all(|span| span::is_within(span, spans))
    }

    /// The backups that have all keys of the series, oldest first.
    fn finished(&self) -> impl DoubleEndedIterator<Item = (&'a Entry, &'a Manifest)> {
        let finished = self
            .catalog
            .backups
            .iter()
            .filter_map(|entry| Some((entry, entry.finished_header()?)));
        finished.filter(|(_, header)| header.cluster_id == self.cluster_id && self.is_covered_by(&header.spans))
    }

    fn restorable(&self) -> impl DoubleEndedIterator<Item = (&'a Entry, &'a Manifest)> {
        self.finished().filter(|(entry, _)| entry.broken.is_none())
    }

    /// The newest backup whose history has diverged from that of `choice`.
    fn rival(&self, choice: &Choice) -> Option<&'a Entry> {
        let chosen = choice.backup.header.as_ref()?;
        let (entry, _) = self.finished().rfind(|(_, header)| ownership::are_diverged(chosen, header))?;
        Some(entry)
    }

    /// The newest base that leads to `ts`, which leaves the least to replay.
    fn base_of(&self, ts: Ts) -> Option<&'a Entry> {
        let log = self.log?;
        self.catalog
            .backups
            .iter()
            .rfind(|base| log.window(base).is_some_and(|window| window.contains(ts)))
    }

    /// A backup with an incomplete keyspace counts only if it has the newest state of other selected keyspaces. Its restore then
    /// requires `--allow gaps`.
    fn latest_backup(&self, end: Option<&LogEnd>) -> Option<Choice<'a>> {
        let has_several_keyspaces = span::keyspace_of(&self.keys).is_none();
        let (entry, header) = self.restorable().rfind(|(_, header)| {
            let is_whole = !header
                .incomplete_keyspaces
                .iter()
                .any(|id| policy::has_keyspace(&self.keys, *id));
            is_whole || (has_several_keyspaces && end.is_none_or(|end| end.ts < Ts(header.snapshot_ts)))
        })?;
        Some(Choice::new(Ts(header.snapshot_ts), entry, false))
    }

    fn nothing_restorable(&self) -> Error {
        let reason = match (self.finished().rev().find_map(|(entry, _)| entry.broken.as_ref()), self.log) {
            (Some(error), _) => error.to_string(),
            (None, Some(_)) => "its log continues no complete backup".to_owned(),
            (None, None) => "the keyspace is incomplete in each of its backups".to_owned(),
        };
        Error::NoPoint {
            location: self.catalog.location().to_string(),
            reason,
        }
    }

    /// Names a backup that may be the missing base of the log, so that the operator tries again before settling for less.
    fn with_unchecked_base(&self, mut rest: Newer) -> Newer {
        let unchecked = self.finished().rev().find_map(|(entry, _)| match &entry.broken {
            Some(error @ Error::Storage { .. }) => Some((&entry.location, error)),
            _ => None,
        });
        if let Some((location, error)) = unchecked {
            rest.reason += &format!(", unless {location} does, which could not be checked in this attempt ({error})");
        }
        rest
    }

    fn explain_unfinished_restore(&self, log: &Log, end: &LogEnd, choice: &mut Choice) {
        let first = end
            .restoring
            .first()
            .expect("only an unfinished restore moves the latest point before the log's end");
        let (keys, time) = (Coverage::of_any(self.api, first), log::time(&log.clock, choice.ts));
        let cause = format!("the log ends inside an unfinished restore of {keys}, so the latest time is {time}");
        // The raw feed of API V2 covers less than an unbounded span, so the first track decides.
        let has_other_keys = !span::outside(&self.keys[0], &end.restoring).is_empty();
        choice.outdated = has_other_keys.then(|| {
            format!(
                "{cause}, which would leave out the later changes of the other keys; select those or pass --except-keyspace, or restore \
                 everything with --to-time {} --allow gaps, or go back with --to-time {}",
                end.ts, choice.ts
            )
        });
        choice.warnings.push(choice.outdated.clone().unwrap_or(cause));
    }

    fn time_of(&self, choice: &Choice) -> WallTime {
        match (self.log, &choice.backup.header) {
            (Some(log), _) if choice.replays_log => log.clock.time_of(choice.ts),
            (_, header) => header.as_ref().map(migrate::snapshot_time).unwrap_or_default(),
        }
    }

    fn newer_losses(&self, choice: &Choice) -> Vec<Newer> {
        let Catalog { directory, losses, .. } = self.catalog;
        let time = self.time_of(choice);
        let of_log = losses.log_end.filter(|end| *end > choice.ts).map(|_| {
            let header = directory.location.join(log::DIRECTORY).join(log::HEADER);
            format!("the log was newer, but {header} is missing")
        });
        let backups = losses.backups.iter().filter(|(_, written)| *written > time);
        let of_backups = backups.map(|(location, _)| format!("{location} may be newer, but its {MANIFEST} is missing"));
        let reasons = of_log.into_iter().chain(of_backups);
        reasons.map(|reason| Newer { reason, is_fatal: true }).collect()
    }

    /// Such a directory is seen only if the record of its handover is lost.
    fn is_succeeded_by(&self, directory: &Location, cluster_id: u64) -> bool {
        *directory == self.catalog.location().join(&handover::subdirectory(cluster_id))
    }

    fn newer_log(&self, catalog: &Catalog, log: &Log, ts: Ts) -> Option<Newer> {
        let (cluster_id, spans) = (log.header.cluster_id, &log.header.spans);
        (log.confirmed() > ts && span::overlap(spans, &self.keys)).then(|| Newer {
            reason: format!(
                "{} has a newer log of cluster {cluster_id}, which you can name in --from",
                catalog.location()
            ),
            is_fatal: (cluster_id == self.cluster_id && self.is_covered_by(spans))
                || self.is_succeeded_by(catalog.location(), cluster_id),
        })
    }

    /// `index` is the position of the entry's catalog.
    fn newer_backup(&self, index: usize, entry: &Entry, choice: &Choice) -> Option<Newer> {
        let (why, is_fatal) = match (&entry.header, &entry.summary) {
            _ if entry.archived_before.is_some_and(|time| time <= self.time_of(choice)) => return None,
            (None, Err(error)) => (format!("may be newer, but is unreadable ({error})"), true),
            // BR's raw backups have no timestamp.
            (None, Ok(summary)) if (Ts(1)..=choice.ts).contains(&summary.snapshot_ts) => return None,
            (None, Ok(_)) => ("may be newer, but is in TiKV's format".to_owned(), false),
            (Some(header), _) if Ts(header.snapshot_ts) <= choice.ts || !span::overlap(&header.spans, &self.keys) => return None,
            (Some(header), _) if header.cluster_id != self.cluster_id => (
                format!("is newer, but is a backup of another cluster, {}", header.cluster_id),
                self.is_succeeded_by(&entry.location.join(".."), header.cluster_id),
            ),
            (Some(_), _) if entry.is_foreign => ("is newer, but is a backup of a copy of the cluster".to_owned(), false),
            (Some(_), Err(_)) => ("is newer, but has not finished".to_owned(), false),
            (Some(header), Ok(summary)) if !self.is_covered_by(&header.spans) => {
                (format!("is newer, but is limited to {}", summary.coverage), false)
            }
            (Some(_), Ok(_)) => match &entry.broken {
                Some(error @ Error::Storage { .. }) => {
                    (format!("is newer, but could not be checked in this attempt ({error})"), true)
                }
                Some(error) => (format!("is newer, but cannot be restored ({error})"), true),
                None if index != self.index => (
                    "is a newer backup in another directory, which you can name in --from".to_owned(),
                    true,
                ),
                None => ("is newer, but has an incomplete keyspace".to_owned(), false),
            },
        };
        Some(Newer {
            reason: format!("{} {why}", entry.location),
            is_fatal,
        })
    }
}

impl<'a> Choice<'a> {
    fn new(ts: Ts, backup: &'a Entry, replays_log: bool) -> Choice<'a> {
        Choice {
            ts,
            backup,
            replays_log,
            warnings: Vec::new(),
            outdated: None,
        }
    }
}

/// Describes the changes of `log` that are later than its windows and than `choice`. Fails if some of them are missing.
fn rest_of_log(log: &Log, end: Option<&LogEnd>, choice: &Choice) -> Result<Option<Newer>> {
    let reached = end.map_or(choice.ts, |end| end.ts.max(choice.ts));
    if let Some(hole) = log.holes().into_iter().find(|hole| hole.times.to > reached) {
        if !choice.replays_log {
            let (times, cause) = (hole.times.display(&log.clock), hole.cause());
            return Err(Error::NotLatest {
                reason: format!("the log has a gap for all keys from {times} ({cause})"),
                ts: choice.ts,
            });
        }
        let ts = end.and_then(|end| end.valid_ts).unwrap_or(choice.ts);
        return Err(Error::Hole {
            times: hole.times.display(&log.clock),
            cause: hole.cause(),
            time: log::time(&log.clock, ts),
            ts,
        });
    }
    if let Some(error) = log.tracks.iter().find_map(|track| track.missing_end(reached)) {
        return Err(Error::NotLatest {
            reason: format!("the log may be longer than its files show ({error})"),
            ts: choice.ts,
        });
    }
    let (location, confirmed) = (&log.directory.location, log.confirmed());
    Ok((confirmed > reached).then(|| Newer {
        reason: format!(
            "{location} has changes until {}, but no backup leads to them",
            log::time(&log.clock, confirmed)
        ),
        is_fatal: true,
    }))
}

/// Describes the changes after `reached` that one track has, although the other one has ended. The tracks take turns, so one more
/// segment is normal. Only a statement shows that the shorter track has stalled, and has not lost its end.
fn longer_track(log: &Log, reached: Ts) -> Option<Newer> {
    let end_of = |track: &Track| track.last().map_or(Ts(0), |last| last.to);
    let shorter = log.tracks.iter().min_by_key(|track| end_of(track))?;
    let longer = log.tracks.iter().max_by_key(|track| end_of(track))?;
    let end = end_of(shorter).max(reached);
    let later = Vec::from_iter(longer.segments.iter().filter(|name| name.to > end));
    let is_behind = later.iter().filter(|name| name.from >= end_of(shorter)).count() > 1;
    (is_behind && later.iter().any(|name| name.files > 0)).then(|| Newer {
        reason: format!(
            "{} has changes until {}, but {} ends earlier",
            longer.directory.location,
            log::time(&log.clock, end_of(longer)),
            shorter.directory.location
        ),
        is_fatal: !shorter.stated.is_required(),
    })
}
