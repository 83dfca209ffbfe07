//! Lists what an archive can restore, in the form that PD stores.

use std::collections::BTreeMap;

use backup::log::{self, Windows, clock};
use backup::stored::Entry;
use backup::{Coverage, ReadOptions, Result, catalog};
use pd::backups::CATALOG_BYTES_MAX;
use prost::Message;
use proto::ferrite_agent::{Catalog, Window};

use super::{Archive, is_verified};

impl Archive<'_> {
    /// Returns the verified backups and the windows of the log. It reads no data file.
    pub async fn survey(&self) -> Result<Catalog> {
        let (location, listed) = (&self.directory.location, self.cluster.timestamp().await?);
        let backups = catalog::list(location, &ReadOptions::default()).await?;
        let mut windows = log::windows(location, &backups)
            .await?
            .as_ref()
            .map(of_log)
            .unwrap_or_default();
        for entry in &backups {
            if is_verified(entry).await? {
                windows.extend(of_backup(entry));
            }
        }
        let listed_ms = self.cluster.clock_map().await?.time_of(listed).0;
        Ok(newest(windows, listed.0, listed_ms))
    }
}

fn of_backup(entry: &Entry) -> Option<Window> {
    let summary = entry.summary.as_ref().ok()?;
    let mut keyspace_ids = Vec::from_iter(entry.keyspaces().into_iter().map(|(id, _)| id));
    keyspace_ids.sort_unstable();
    Some(Window {
        from_ms: summary.snapshot_time.0,
        to_ms: summary.snapshot_time.0,
        backup: summary.location.rsplit('/').next()?.to_owned(),
        is_whole_cluster: summary.coverage == Coverage::default() && summary.incomplete_keyspaces.is_empty(),
        keyspace_ids,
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
fn newest(mut windows: Vec<Window>, listed_ts: u64, listed_ms: u64) -> Catalog {
    let mut catalog = Catalog {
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
