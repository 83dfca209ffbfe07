//! A [`Catalog`] in the form that PD stores for a schedule. `backup list` and the dashboard show it.

use std::collections::BTreeMap;

use base::{Ts, WallTime};
use pd::backups::CATALOG_BYTES_MAX;
use prost::Message;
use proto::ferrite_agent::{self, Window};

use super::{Catalog, Windows};
use crate::log::clock;
use crate::stored::Entry;
use crate::{Coverage, Location, Result};

/// Returns the verified backups and the windows of the logs of a schedule's directories. `listed_ts` is from before they were read.
pub async fn report(
    root: &Location,
    catalogs: &[Catalog],
    listed_ts: Ts,
    listed_time: WallTime,
) -> Result<ferrite_agent::Catalog> {
    let mut windows = Vec::new();
    for catalog in catalogs {
        windows.extend(catalog.windows().await?.as_ref().map(of_log).unwrap_or_default());
        // A backup in the directory itself is not the schedule's, and has no name below it.
        for entry in catalog.backups.iter().filter(|entry| entry.location != *catalog.location()) {
            if entry.is_verified().await? {
                windows.extend(of_backup(root, entry));
            }
        }
    }
    Ok(newest(windows, listed_ts.0, listed_time.0))
}

fn of_backup(root: &Location, entry: &Entry) -> Option<Window> {
    let summary = entry.summary.as_ref().ok()?;
    let mut keyspace_ids = Vec::from_iter(entry.keyspaces().into_iter().map(|(id, _)| id));
    keyspace_ids.sort_unstable();
    Some(Window {
        from_ms: summary.time().0,
        to_ms: summary.time().0,
        backup: root.path_to(&entry.location)?,
        is_whole_cluster: summary.coverage == Coverage::default() && summary.incomplete_keyspaces.is_empty(),
        keyspace_ids,
        is_incremental: summary.base.is_some(),
    })
}

/// Keyspaces with the same times share a window.
fn of_log(log: &Windows) -> Vec<Window> {
    // Without its clock, the log restores timestamps but no times.
    if log.clock_error.is_some() {
        return Vec::new();
    }
    let mut scopes = Vec::from_iter(log.keyspaces.iter().map(|keyspace| Some(keyspace.id)).chain([None]));
    scopes.retain(|scope| log.keys.keyspace_id.is_none() || log.keys.keyspace_id == *scope);
    scopes.sort_unstable();
    let mut windows = BTreeMap::<_, Window>::new();
    for scope in scopes {
        for times in log.restorable(scope) {
            let (from_ms, to_ms) = (
                clock::first_time(&log.clock, times.from).0,
                clock::last_time(&log.clock, times.to).0,
            );
            let window = windows.entry((from_ms, to_ms)).or_default();
            (window.from_ms, window.to_ms) = (from_ms, to_ms);
            window.is_whole_cluster |= scope.is_none();
            window.keyspace_ids.extend(scope);
        }
    }
    windows
        .into_values()
        .filter(|window| window.from_ms <= window.to_ms)
        .collect()
}

/// Keeps as many of the newest windows as PD accepts.
fn newest(mut windows: Vec<Window>, listed_ts: u64, listed_ms: u64) -> ferrite_agent::Catalog {
    let mut catalog = ferrite_agent::Catalog {
        listed_ts,
        listed_ms,
        windows: Vec::new(),
    };
    let mut bytes = catalog.encoded_len();
    windows.sort_by_key(|window| window.to_ms);
    let fits = |window: &&Window| {
        // A tag, a length and the message.
        bytes += 1 + prost::length_delimiter_len(window.encoded_len()) + window.encoded_len();
        bytes <= CATALOG_BYTES_MAX
    };
    let count = windows.iter().rev().take_while(fits).count();
    catalog.windows = windows.split_off(windows.len() - count);
    catalog
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_catalog_loses_its_oldest_windows() {
        let window = |to_ms| Window {
            to_ms,
            keyspace_ids: (0..100).collect(),
            ..Window::default()
        };
        let catalog = newest((0..5000).rev().map(window).collect(), u64::MAX, u64::MAX);
        assert!((CATALOG_BYTES_MAX - 110..=CATALOG_BYTES_MAX).contains(&catalog.encoded_len()));
        assert_eq!(catalog.windows.last(), Some(&window(4999)));
    }
}
