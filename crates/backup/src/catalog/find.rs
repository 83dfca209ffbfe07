//! [`find`]: reads what [`points`] needs to resolve `restore --from LOCATION --to-time TIME`.

use base::{ClockMap, Ts};
use client::Keyspace;
use proto::ferrite_backup::Span;
use proto::keyspacepb::KeyspaceMeta;

use super::Catalog;
use super::points::{self, LogEnd, Series};
use super::succession;
use crate::log::{Interval, Log, Target};
use crate::ownership::Ownership;
use crate::selection::find_keyspace;
use crate::{Error, Location, ReadOptions, Result, Selection, migrate, span};

/// What a restore asks for.
#[derive(Clone, Copy)]
pub struct Query<'a> {
    pub target: Target,
    pub selection: &'a Selection,
    /// The restore leaves these keyspaces out, so their gaps do not matter.
    pub except: &'a [Keyspace],
    /// The cluster that restores, or zero.
    pub cluster_id: u64,
}

impl<'a> Query<'a> {
    pub fn new(target: Target, selection: &'a Selection) -> Query<'a> {
        Query {
            target,
            selection,
            except: &[],
            cluster_id: 0,
        }
    }
}

/// A state that can be restored.
pub struct Point {
    pub ts: Ts,
    /// The backup whose snapshot is at `ts`, or from which `replay` leads there.
    pub backup: Location,
    pub replay: Option<Continuation>,
    /// The directory of the backup and the log.
    pub directory: Location,
    /// All directories of its cluster and of later primaries, with their clusters. Each may record newer grants and revocations.
    pub neighbors: Vec<(Location, u64)>,
    /// The directory has an owner, so it holds one history.
    pub is_owned: bool,
    /// The selected keys. The backup may have more.
    pub keys: Vec<Span>,
    /// Name whatever `latest` has passed over.
    pub warnings: Vec<String>,
    /// Why the point leaves out later changes of some selected keys, although the log has them.
    pub outdated: Option<String>,
    /// Why it may be the state of a copy of the cluster.
    pub dispute: Option<String>,
    /// Why it has fewer of the selected keys than its backup.
    pub omission: Option<String>,
}

/// The log that continues the backup of a [`Point`].
pub struct Continuation {
    pub log: Log,
    pub windows: Vec<Interval>,
    /// The latest known version of each keyspace.
    pub keyspaces: Vec<KeyspaceMeta>,
}

/// Returns the point that answers `query`.
///
/// `from` is a directory of backups, or a destination with such directories. If it is one backup, the point is that backup or
/// starts from it.
pub async fn find(from: &Location, query: &Query<'_>) -> Result<Point> {
    let Query { target, selection, .. } = *query;
    let mut catalogs = Catalog::discover(from, &ReadOptions::default()).await?;
    let is_one_backup = super::is_one_backup(&catalogs);
    if is_one_backup {
        let catalog = &mut catalogs[0];
        catalog.directory = catalog.directory.join("..")?;
        catalog.ownership = Ownership::read(&catalog.directory).await?;
        catalog.log = Log::open(&catalog.directory).await?;
    }
    let mut verdicts = succession::choose(&mut catalogs, target, query.cluster_id).await?;
    let mut keyspaces = Vec::new();
    for catalog in &catalogs {
        keyspaces.push(keyspaces_for(catalog, selection).await?);
    }
    let index = points::choose_series(&catalogs, &keyspaces, selection)?.index;
    let verdict = verdicts.swap_remove(index);
    verdict.objection.map_or(Ok(()), Err)?;
    let target = catalogs[index].before_fence(target).await?;
    let except = query.except.iter().filter_map(|it| find_keyspace(it, &keyspaces[index]).ok());
    let except = Vec::from_iter(except);
    match target {
        Target::Latest if is_one_backup => catalogs[index].find_lost_log().await?,
        Target::Latest => catalogs[index].find_losses().await?,
        _ => {}
    }
    // The catalog has not listed the files of large backups. Each round that finds one missing rules out a backup.
    let (series, mut choice) = loop {
        let series = points::choose_series(&catalogs, &keyspaces, selection)?;
        let at = |ts| series.at(ts).ok_or_else(|| series.outside(&catalogs, ts));
        let choice = match (target, series.log) {
            (Target::Latest, _) => {
                let end = log_end(&series, &except).await?;
                // A returning primary has old points, and its log may have no window for the time since.
                if let (Some((handover, before)), Some(own)) = (&verdict.since, &series.catalog.succession)
                    && series.newest_ts(end.as_ref()) < handover.ts
                {
                    return Err(succession::unprotected(&own.root, handover, *before));
                }
                series.latest(&catalogs, end.as_ref())?
            }
            (Target::Ts(ts), _) => at(ts)?,
            (Target::Snapshot(ts), _) => series.snapshot(ts).map_or_else(|| at(ts), Ok)?,
            (Target::Time(time), None) => return Err(series.outside(&catalogs, ClockMap::default().ts_at(time))),
            (Target::Time(time), Some(log)) if log.clock_error.is_none() => at(log.clock.ts_at(time))?,
            (Target::Time(_), Some(_)) => {
                let error = catalogs.swap_remove(index).log.and_then(|log| log.clock_error);
                return Err(error.expect("the log lacks its clock"));
            }
        };
        let Some(defect) = choice.backup.find_missing_file().await? else {
            break (series, choice);
        };
        let location = choice.backup.location.clone();
        let chosen = catalogs[index].backups.iter_mut().find(|entry| entry.location == location);
        chosen.expect("the backup is in its series' catalog").broken = Some(defect);
        // An error must not advise another broken backup.
        catalogs[index].check_files_exist(&|_| {}).await;
    };
    let (dispute, omission) = (series.dispute(&choice), series.omitted_keys(&choice, selection));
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
        .map(|catalog| (catalog.location().clone(), series.cluster_id));
    let mut point = Point {
        neighbors: neighbors.chain(verdict.successors).collect(),
        ts: choice.ts,
        backup: choice.backup.location.clone(),
        replay: None,
        directory: series.catalog.location().clone(),
        is_owned: series.catalog.ownership.term().is_some(),
        keys: series.keys,
        warnings: choice.warnings,
        outdated: choice.outdated,
        dispute,
        omission,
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

impl Catalog {
    /// Returns the error of `restore --to-time latest` for the log's keys, or else for those of one of the backups. It reads no
    /// data file. A choice between two copies of a cluster is no defect.
    pub async fn check_latest(&mut self) -> Result<Option<Error>> {
        let is_superseded =
            |own: &super::Succession| own.handovers.last().is_some_and(|last| last.subdirectory != own.subdirectory);
        if !self.has_more_than_itself() || self.succession.as_ref().is_some_and(is_superseded) {
            return Ok(None);
        }
        self.find_losses().await?;
        let mut all = Series::all(0, self);
        if self.log.is_some() {
            all.truncate(1);
        }
        for series in all {
            let end = match log_end(&series, &[]).await {
                Err(error) if error.is_bad_backup() => return Ok(Some(error)),
                end => end?,
            };
            match series.latest(std::slice::from_ref(self), end.as_ref()) {
                Ok(_) | Err(Error::Ambiguous { .. }) => {}
                Err(error) => return Ok(Some(error)),
            }
        }
        Ok(None)
    }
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
async fn log_end(series: &Series<'_>, except: &[u32]) -> Result<Option<LogEnd>> {
    let Some(log) = series.log else { return Ok(None) };
    let windows = log.windows(&series.catalog.backups);
    let Some(ts) = windows.last().map(|window| window.to) else {
        return Ok(None);
    };
    let mut gaps = log.gaps(ts).await?;
    gaps.retain(|gap| gap.is_unfinished && Interval::of_gap(gap).contains(ts));
    let keys = span::without_keyspaces(&series.keys, except);
    gaps.retain(|gap| span::overlap(gap.span.as_slice(), &keys));
    let valid_ts = log.last_outside_gaps(ts, &keys).await?;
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
