//! Decides which old backups and which files of the log are still needed. It reads nothing.

use base::Ts;
use proto::ferrite_backup::Manifest;

use super::{Decision, LogDecision, Place, Verdict};
use crate::log::Log;
use crate::ownership;

/// Keeps those of the old backups that are needed. `decisions` ascend by time, and times from `oldest` on are recent.
pub fn backups(decisions: &mut [Decision], log: Option<&Log>, oldest: Ts) {
    if let Some(log) = log {
        keep_window(log, decisions, oldest);
    }
    keep_latest(decisions);
    if let Some(log) = log
        && let Some(end) = time_after_last_backup(log, decisions)
    {
        keep_window(log, decisions, end);
    }
    if let Some(log) = log {
        keep_future_window(log, decisions, oldest);
    }
    keep_needed(decisions);
}

/// The log that has reached `end` may only be unmounted. Any backup before that may be its base, until a newer one replaces it.
pub fn keep_bases_of_lost_log(decisions: &mut [Decision], end: Ts, oldest: Ts) {
    let mut backups = decisions.iter().filter_map(restorable_here);
    if end < oldest && backups.any(|header| Ts(header.snapshot_ts) >= end) {
        return;
    }
    for decision in decisions {
        if restorable_here(decision).is_some_and(|header| (1..=end.0).contains(&header.finished_ts)) {
            decision.keep(Verdict::KeepWindow);
        }
    }
}

/// Keeps the log from the oldest kept backup that it continues. If there is none, one may be starting, so `fallback` applies.
pub fn trim(log: Log, is_link: bool, decisions: &[Decision], fallback: Ts) -> LogDecision {
    let kept = decisions.iter().filter(|decision| decision.is_kept());
    let reaches = Vec::from_iter(kept.filter_map(|decision| log.reaches(decision.entry.header.as_ref()?)));
    let old_files = Vec::from_iter(log.tracks.iter().enumerate().map(|(index, track)| {
        if is_link {
            return Default::default();
        }
        let needed_after = reaches.iter().map(|reaches| reaches[index].start).min();
        track.files_up_to(needed_after.unwrap_or(fallback))
    }));
    LogDecision {
        location: log.directory.location.clone(),
        is_link,
        log,
        old_files,
    }
}

/// Every time after `oldest` stays restorable. A backup that finished after that time does not serve all of them.
fn keep_window(log: &Log, decisions: &mut [Decision], oldest: Ts) {
    let may_be_longer = log.tracks.iter().any(|track| !track.is_end_known);
    for decision in decisions.iter_mut().rev() {
        let is_continued = restorable_here(decision).is_some_and(|header| log.reaches(header).is_some());
        let window = log.window(&decision.entry);
        if is_continued && (may_be_longer || window.is_some_and(|window| window.to >= oldest)) {
            decision.keep(Verdict::KeepWindow);
            if window.is_some_and(|window| window.from <= oldest) {
                break;
            }
        }
    }
}

/// A log that has not reached `oldest` may only lag. Its follower reports the times from there on when it catches up.
fn keep_future_window(log: &Log, decisions: &mut [Decision], oldest: Ts) {
    let is_base = |header: &Manifest| (1..=oldest.0).contains(&header.finished_ts) && log.reaches(header).is_some();
    if let Some(base) = decisions
        .iter_mut()
        .rfind(|decision| restorable_here(decision).is_some_and(is_base))
    {
        base.keep(Verdict::KeepWindow);
    }
}

/// The latest time that the log restores, unless a backup of its keys is newer.
fn time_after_last_backup(log: &Log, decisions: &[Decision]) -> Option<Ts> {
    let end = decisions
        .iter()
        .filter_map(|decision| Some(log.window(&decision.entry)?.to))
        .max()?;
    let mut backups = decisions.iter().filter_map(restorable_here);
    let is_overtaken = backups.any(|header| Ts(header.snapshot_ts) >= end && log.reaches(header).is_some());
    (!is_overtaken).then_some(end)
}

/// Keeps each finished backup that has keys which no newer restorable one of the same cluster and range has.
fn keep_latest(decisions: &mut [Decision]) {
    let replaces = |newer: &Manifest, older: &Manifest| {
        (newer.cluster_id, &newer.spans) == (older.cluster_id, &older.spans)
            && newer
                .incomplete_keyspaces
                .iter()
                .all(|id| older.incomplete_keyspaces.contains(id))
            && !ownership::are_diverged(newer, older)
    };
    let mut proven = Vec::new();
    for decision in decisions.iter_mut().rev() {
        let Some(header) = decision.entry.finished_header() else {
            continue;
        };
        if proven.iter().any(|newer| replaces(newer, header)) {
            continue;
        }
        decision.is_latest = restorable_here(decision).is_some();
        proven.extend(decision.is_latest.then(|| header.clone()));
        let reason = match decision.entry.broken {
            None => Verdict::KeepLatest,
            Some(_) => Verdict::KeepBroken,
        };
        decision.keep(reason);
    }
}

/// Keeps the other names of each kept backup, and everything that it needs.
fn keep_needed(decisions: &mut [Decision]) {
    let mut pending = Vec::from_iter((0..decisions.len()).filter(|index| decisions[*index].is_kept()));
    while let Some(index) = pending.pop() {
        let kept = &decisions[index];
        let mut reasons = kept.needs.clone();
        reasons.extend(kept.id().map(|id| (id.to_owned(), kept.verdict)));
        for (index, decision) in decisions.iter_mut().enumerate() {
            if !decision.is_kept()
                && let Some(reason) = decision.id().and_then(|id| reasons.get(id).copied())
            {
                decision.keep(reason);
                pending.push(index);
            }
        }
    }
}

pub fn restorable_here(decision: &Decision) -> Option<&Manifest> {
    decision.entry.restorable_header().filter(|_| decision.place == Place::Here)
}
