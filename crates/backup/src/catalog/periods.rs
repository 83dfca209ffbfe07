//! [`periods`]: the times that logs can and cannot restore, in an operator's terms.

use base::Ts;
use client::Keyspace;

use super::{Catalog, Windows};
use crate::log::{Interval, gaps, intervals};
use crate::selection::find_keyspace;
use crate::stored::keyspace_name;
use crate::{Coverage, Result};

/// The cause of a gap around a promotion: the writes that a failover has lost, or those before the first base of the new primary.
const NEW_PRIMARY: &str = "a change of the primary";

/// A window, or a gap for some keys.
pub struct Period {
    pub location: String,
    pub times: Interval,
    /// The first and the last time on the clock.
    pub clock_times: [String; 2],
    pub keys: Coverage,
    /// The name of the keys' keyspace.
    pub keyspace: Option<String>,
    /// `txn`, `raw`, or both.
    pub data: Vec<&'static str>,
    /// `None` for a window.
    pub cause: Option<String>,
}

/// Returns the periods of the logs of `catalogs`, and warnings. With a `keyspace`, the windows leave out all its gaps. The
/// directories of one schedule count as one log.
pub async fn periods(catalogs: &[Catalog], keyspace: Option<&Keyspace>) -> Result<(Vec<Period>, Vec<String>)> {
    let root = |catalog: &Catalog| {
        catalog
            .succession
            .as_ref()
            .map_or(catalog.location(), |own| &own.root)
            .to_string()
    };
    let mut sorted = Vec::from_iter(catalogs);
    sorted.sort_by_cached_key(|catalog| root(catalog));
    let (mut all, mut warnings) = (Vec::new(), Vec::new());
    for members in sorted.chunk_by(|a, b| root(a) == root(b)) {
        let mut found = Vec::new();
        for catalog in members {
            let Some(log) = catalog.windows().await? else { continue };
            warnings.extend(warning(&log));
            match keyspace.map(|keyspace| find_keyspace(keyspace, &log.keyspaces)) {
                Some(Err(_)) => {}
                id => found.push((of_log(&log, id.and_then(Result::ok)), log)),
            }
        }
        match &members[0].succession {
            Some(succession) => all.extend(join(found, &Vec::from_iter(succession.handovers.iter().map(|it| it.ts)))),
            None => all.extend(found.into_iter().flat_map(|(periods, _)| periods)),
        }
    }
    Ok((all, warnings))
}

fn warning(log: &Windows) -> Option<String> {
    match &log.clock_error {
        _ if log.windows.is_empty() => Some(format!(
            "{} restores no time yet, because it continues no complete backup",
            log.location
        )),
        Some(error) => Some(format!(
            "{error}; these times may be too late, so pass a timestamp or `latest` to --to-time"
        )),
        None => None,
    }
}

fn of_log(log: &Windows, keyspace_id: Option<u32>) -> Vec<Period> {
    let own = Coverage {
        keyspace_id: keyspace_id.or(log.keys.keyspace_id),
        ..log.keys.clone()
    };
    let windows = keyspace_id.map_or_else(|| log.windows.clone(), |id| log.restorable(Some(id)));
    let mut found = Vec::from_iter(windows.into_iter().map(|times| period(log, times, &own, &log.data, None)));
    let concerns = |keys: &Coverage| keyspace_id.zip(keys.keyspace_id).is_none_or(|(asked, own)| asked == own);
    let gaps = log.gaps.iter().filter(|gap| concerns(&gap.keys));
    let gaps = gaps.map(|gap| (gap.times, &gap.keys, gap.data, gap.cause.as_str()));
    // A base at a handover restores the last time of the hole before it.
    let holes = log.holes.iter().flat_map(|hole| {
        let parts = intervals::without(hole.times, &log.windows);
        parts.into_iter().map(|times| (times, &own, hole.data, hole.cause()))
    });
    for (times, keys, data, cause) in gaps.chain(holes) {
        let is_same = |other: &&mut Period| {
            other.cause.as_deref() == Some(cause) && other.keys == *keys && other.times.intersect(times).is_some()
        };
        match found.iter_mut().find(is_same) {
            Some(other) => {
                let data = [&other.data[..], &[data][usize::from(other.data.contains(&data))..]].concat();
                *other = period(log, intervals::union(vec![other.times, times])[0], keys, &data, Some(cause));
            }
            None => found.push(period(log, times, keys, &[data], Some(cause))),
        }
    }
    found
}

/// Cuts each log of a schedule to the times at which its cluster was the primary, and names the gaps between them.
fn join(logs: Vec<(Vec<Period>, Windows)>, handovers: &[Ts]) -> Vec<Period> {
    let is_away = |it: &Period| {
        let is_of_role = |cause: &String| [gaps::SWITCHOVER, gaps::STANDBY].contains(&cause.as_str());
        it.keys == Coverage::default() && it.cause.as_ref().is_some_and(is_of_role)
    };
    let (mut windows, mut gaps) = (Vec::new(), Vec::new());
    for (periods, log) in &logs {
        let away = intervals::union(periods.iter().filter(|it| is_away(it)).map(|it| it.times).collect());
        for it in periods.iter().filter(|it| !is_away(it)) {
            let list = if it.cause.is_none() { &mut windows } else { &mut gaps };
            list.extend(intervals::without(it.times, &away).into_iter().map(|times| (times, it, log)));
        }
    }
    windows.sort_by_key(|(times, ..)| times.from);
    let mut found = Vec::new();
    for (index, &(mut times, it, log)) in windows.iter().enumerate() {
        let next = windows.get(index + 1).map(|(times, ..)| times.from);
        let handover = handovers
            .iter()
            .find(|ts| times.to < **ts && next.is_none_or(|next| **ts <= next));
        let is_fenced = |gap: &super::Gap| gap.cause == gaps::SWITCHOVER && gap.times.contains(Ts(times.to.0 + 1));
        if let Some(ts) = handover.filter(|_| log.gaps.iter().any(is_fenced)) {
            times.to = Ts(ts.0 - 1);
        }
        found.push(period(log, times, &it.keys, &it.data, None));
        if let Some(next) = next.filter(|next| handover.is_some() && next.0 > times.to.0 + 1) {
            let (from, to) = (Ts(times.to.0 + 1), Ts(next.0 - 1));
            found.push(period(log, Interval { from, to }, &it.keys, &it.data, Some(NEW_PRIMARY)));
        }
    }
    // A returning primary's log lacks the times of its successor.
    let covered = intervals::union(found.iter().map(|it| it.times).collect());
    for (times, it, log) in gaps {
        let is_within_window = log.windows.iter().any(|window| window.intersect(times).is_some());
        let parts = intervals::without(times, if is_within_window { &[] } else { &covered });
        found.extend(
            parts
                .into_iter()
                .map(|times| period(log, times, &it.keys, &it.data, it.cause.as_deref())),
        );
    }
    found
}

fn period(log: &Windows, times: Interval, keys: &Coverage, data: &[&'static str], cause: Option<&str>) -> Period {
    Period {
        location: log.location.clone(),
        times,
        clock_times: times.times(&log.clock),
        keys: keys.clone(),
        keyspace: keys.keyspace_id.map(|id| keyspace_name(&log.keyspaces, id)),
        data: data.to_vec(),
        cause: cause.map(str::to_owned),
    }
}
