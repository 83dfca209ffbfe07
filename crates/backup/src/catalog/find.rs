//! [`find`]: reads what [`points`] needs to resolve `restore --from LOCATION --to-time TIME`.

use base::{ClockMap, Ts};
use client::Keyspace;
use proto::ferrite_backup::Span;
use proto::keyspacepb::KeyspaceMeta;

use super::Catalog;
use super::points::{self, LogEnd, Series};
use crate::log::{Interval, Log, Target};
use crate::ownership::Ownership;
use crate::{Location, ReadOptions, Result, Selection, migrate, span};

/// A state that can be restored.
pub struct Point {
    pub ts: Ts,
    /// The backup whose snapshot is at `ts`, or from which `replay` leads there.
    pub backup: Location,
    pub replay: Option<Continuation>,
    /// The directory of the backup and the log.
    pub directory: Location,
    /// All directories of its cluster that were found. Each may record newer grants and revocations.
    pub neighbors: Vec<Location>,
    /// The directory has an owner, so it holds one history.
    pub is_owned: bool,
    /// The selected keys. The backup may have more.
    pub keys: Vec<Span>,
    /// Name whatever `latest` has passed over.
    pub warnings: Vec<String>,
    /// Why the point leaves out later changes of some selected keys, although the log has them.
    pub outdated: Option<String>,
}

/// The log that continues the backup of a [`Point`].
pub struct Continuation {
    pub log: Log,
    pub windows: Vec<Interval>,
    /// The latest known version of each keyspace.
    pub keyspaces: Vec<KeyspaceMeta>,
}

/// Returns the point of the selected keys at `target`.
///
/// `from` is a directory of backups, or a destination with such directories. If it is one backup, the point is that backup or
/// starts from it.
pub async fn find(from: &Location, target: Target, selection: &Selection) -> Result<Point> {
    let mut catalogs = Catalog::discover(from, &ReadOptions::default()).await?;
    let is_one_backup = super::is_one_backup(&catalogs);
    if is_one_backup {
        let catalog = &mut catalogs[0];
        catalog.directory = catalog.directory.join("..")?;
        catalog.ownership = Ownership::read(&catalog.directory).await?;
        catalog.log = Log::open(&catalog.directory).await?;
    }
    let mut keyspaces = Vec::new();
    for catalog in &catalogs {
        keyspaces.push(keyspaces_for(catalog, selection).await?);
    }
    let series = points::choose_series(&catalogs, &keyspaces, selection)?;
    let index = series.index;
    let at = |ts| series.at(ts).ok_or_else(|| series.outside(&catalogs, ts));
    let mut choice = match (target, series.log) {
        (Target::Latest, _) => series.latest(&catalogs, log_end(&series).await?.as_ref())?,
        (Target::Ts(ts), _) => at(ts)?,
        (Target::Snapshot(ts), _) => series.snapshot(ts).map_or_else(|| at(ts), Ok)?,
        (Target::Time(time), None) => return Err(series.outside(&catalogs, ClockMap::default().ts_at(time))),
        (Target::Time(time), Some(log)) if log.clock_error.is_none() => at(log.clock.ts_at(time))?,
        (Target::Time(_), Some(_)) => {
            let error = catalogs.swap_remove(index).log.and_then(|log| log.clock_error);
            return Err(error.expect("the log lacks its clock"));
        }
    };
    choice.warnings.extend(series.dispute(&choice));
    choice.warnings.extend(series.omitted_keys(&choice, selection));
    if is_one_backup && target == Target::Latest {
        choice.warnings.extend(newer_neighbor(&series, choice.ts).await);
    }
    let is_of_cluster = |catalog: &&Catalog| {
        let mut headers = catalog.backups.iter().filter_map(super::Entry::finished_header);
        headers.any(|header| header.cluster_id == series.cluster_id)
    };
    let neighbors = catalogs
        .iter()
        .filter(is_of_cluster)
        .map(|catalog| catalog.location().clone());
    let mut point = Point {
        neighbors: neighbors.collect(),
        ts: choice.ts,
        backup: choice.backup.location.clone(),
        replay: None,
        directory: series.catalog.location().clone(),
        is_owned: series.catalog.ownership.term().is_some(),
        keys: series.keys,
        warnings: choice.warnings,
        outdated: choice.outdated,
    };
    if choice.replays_log {
        let Catalog { backups, log, .. } = catalogs.swap_remove(index);
        point.replay = log.map(|log| Continuation {
            windows: log.windows(&backups),
            keyspaces: keyspaces.swap_remove(index),
            log,
        });
    }
    Ok(point)
}

/// Like [`Catalog::keyspaces`], but also looks for the selected one in the segments of an old log.
async fn keyspaces_for(catalog: &Catalog, selection: &Selection) -> Result<Vec<KeyspaceMeta>> {
    let mut known = catalog.keyspaces().await?;
    if let (Some(log), Some(Keyspace::Name(name))) = (&catalog.log, &selection.keyspace)
        && !known.iter().any(|keyspace| keyspace.name == *name)
        && log.tenants().await?.is_none()
    {
        let segments = log.tracks[0].read_all(log.tracks[0].segments.iter()).await?;
        known.extend(migrate::keyspace_in_segments(segments, name));
    }
    Ok(known)
}

/// Returns `None` if the series has no window.
async fn log_end(series: &Series<'_>) -> Result<Option<LogEnd>> {
    let Some(log) = series.log else { return Ok(None) };
    let windows = log.windows(&series.catalog.backups);
    let Some(ts) = windows.last().map(|window| window.to) else {
        return Ok(None);
    };
    let mut gaps = log.gaps(ts).await?;
    gaps.retain(|gap| gap.is_unfinished && Interval::of_gap(gap).contains(ts));
    let valid_ts = log.last_outside_gaps(ts, &series.keys).await?;
    Ok(Some(LogEnd {
        ts,
        valid_ts: windows.iter().any(|window| window.contains(valid_ts)).then_some(valid_ts),
        restoring: gaps
            .iter()
            .filter_map(|gap| span::select(gap.span.as_ref()?, &series.keys))
            .collect(),
    }))
}

/// Returns a warning if the backup that the operator has named leads only to `ts`, and one next to it is newer.
async fn newer_neighbor(series: &Series<'_>, ts: Ts) -> Option<String> {
    let directory = series.catalog.location();
    let neighbors = match super::list(directory, &ReadOptions::default()).await {
        Ok(neighbors) => neighbors,
        Err(error) => return Some(format!("cannot look for newer backups: {error}")),
    };
    let newer = neighbors.iter().rfind(|entry| {
        let own = entry
            .finished_header()
            .filter(|header| header.cluster_id == series.cluster_id);
        own.is_some_and(|header| Ts(header.snapshot_ts) > ts && span::overlap(&header.spans, &series.keys))
    })?;
    Some(format!(
        "{} is newer; pass --from {directory} to consider all backups",
        newer.location
    ))
}
