//! [`Work`]: the selected part of a backup, translated to the keys of the target.

use backup::catalog::Query;
use backup::hold::Hold;
use backup::log::Target;
use backup::selection::find_keyspace;
use backup::stored::{is_removed, keyspace_name};
use backup::summary::Summary;
use backup::{Coverage, Error, Location, Report, Result, policy, span};
use base::expiry::ExpiryClock;
use client::Keyspace;
use pd::jobs::{self, Job, RestorePhase};
use prost::Message;
use proto::ferrite_backup::{DataFile, EtcdKeys, RestoreCheckpoint, Revival, Rewrite, Span};
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use storage::ApiVersion;

use super::access::SavedPolicy;
use super::batches::{Batches, Mapping};
use super::replay::Replay;
use super::source::Source;
use super::{Destination, RestoreOptions};
use crate::injected_bugs::{self, Bug};
use crate::metadata::Metadata;
use crate::owner::marks;
use crate::{Cluster, lease, tenants};

/// A backup has nothing of a keyspace that was removed this long before it. Cutting all of those out would read files repeatedly.
const DESTRUCTION_SECONDS_MAX: i64 = 24 * 3600;

pub struct Work {
    api: ApiVersion,
    backup_id: String,
    /// Zero unless a log is replayed.
    pub log_place: u64,
    /// Describes the selected keys.
    pub summary: Summary,
    /// The target range.
    pub spans: Vec<Span>,
    pub rewrite: Option<Rewrite>,
    pub revival: Option<Revival>,
    /// The grants and quotas of the selected keys. `None` if they are unknown.
    pub policy: Option<SavedPolicy>,
    /// Only a restore of the whole cluster has them.
    pub etcd: Option<EtcdKeys>,
    /// See [`Source::outdated`].
    pub outdated: Option<String>,
    /// The keyspaces and rules that belong to the target range.
    pub metadata: Metadata,
    pub probes: Vec<(Location, DataFile)>,
    pub hold: Hold,
    pub batches: Batches,
    pub warnings: Vec<String>,
}

impl Work {
    pub async fn select(cluster: &Cluster, options: &RestoreOptions, report: Report<'_>) -> Result<Work> {
        let mut source = match options.to_time {
            Some(target) => {
                let target = resumed_target(cluster, &options.from, target).await?;
                let query = Query {
                    except: &options.except,
                    cluster_id: cluster.id(),
                    ..Query::new(target, &options.selection)
                };
                Source::at(&options.from, &query).await?
            }
            None => Source::open(&options.from, &options.read).await?,
        };
        let api = cluster.api;
        if source.summary.api_version != api.name() {
            let (required, actual) = (&source.summary.api_version, api.name());
            return Err(Error::Incompatible(format!(
                "it requires --api-version {required}, but the cluster uses {actual}"
            )));
        }
        check_author(cluster, &source).await?;
        let risks = [
            (
                source.dispute.take(),
                options.allow_disputed,
                "see `ferrite ctl backup claim --help`, or pass --allow disputed",
            ),
            (
                source.omission.take(),
                options.allow_partial,
                "restore that backup without --to-time, or pass --allow partial",
            ),
        ];
        for (risk, is_allowed, advice) in risks {
            match risk {
                Some(risk) if !is_allowed => return Err(Error::Infeasible(format!("{risk}; {advice}"))),
                risk => source.warnings.extend(risk),
            }
        }
        let mut selected = options.selection.within(api, &source.spans, &source.metadata.keyspaces)?;
        let excepted = leave_out(cluster, &mut source, &selected, &options.except).await?;
        let removed = select_keyspaces(&mut source, &selected, options)?;
        let mut policy = SavedPolicy::read(options, &source, &selected).await?;
        let coverage = Coverage::of(api, &span::without_keyspaces(&selected, &excepted));
        if let Some(piece) = &options.piece {
            selected = selected.iter().filter_map(|span| span::select(span, piece)).collect();
            (policy, source.metadata) = (None, Metadata::default());
        }
        let rewrite = match &options.destination {
            Some(destination) => Some(rewrite(cluster, destination, coverage.keyspace_id, &source.metadata.keyspaces).await?),
            None => None,
        };
        let mapping = Mapping {
            api,
            selected,
            rewrite: rewrite.clone(),
            removed: removed
                .iter()
                .chain(&excepted)
                .flat_map(|id| span::of_keyspace(*id))
                .collect(),
            excepted,
        };
        let bounds = Vec::from_iter(mapping.selected.iter().filter_map(|span| mapping.translate(span)));
        let spans = span::without_keyspaces(&bounds, &mapping.excepted);
        if let Some(replay) = &source.replay {
            match replay.find_gap(&mapping.selected, &[&removed[..], &mapping.excepted].concat()).await? {
                Some(Error::Gap { keys, .. }) if options.allow_gaps => source.warnings.push(format!(
                    "the log has a gap at this time, so the restore of {keys} may be incomplete, and so may that of other deleted \
                     or ingested ranges; see `ferrite ctl backup list`"
                )),
                Some(gap) => {
                    // An interrupted run of this command may have caused the gap.
                    let mut earlier = lease::recorded(cluster).await?.unfinished;
                    earlier.retain(|job| span::overlap(&job.spans, &spans));
                    super::check_same_time(options, &source.summary, &earlier)?;
                    return Err(gap);
                }
                None => {}
            }
            source.summary.source_times = replay.source_times().await?;
            let layers = replay
                .layers(cluster, &mapping.selected, source.files.chain.len(), report)
                .await?;
            source.id = format!("{}/{:x}", source.id, layers.id);
            source.files.log = Some(layers);
        }
        source.summary = source.summary.select(&mapping.selected);
        source.warnings.extend(stale_keys(api, &source.summary));
        let batches = Batches::new(source.files, mapping, report).await?;
        let etcd = source
            .etcd
            .filter(|_| rewrite.is_none() && bounds.iter().all(span::is_unbounded));
        if batches.part_count() == 0 && !options.allow_empty {
            return Err(Error::NothingToRestore(coverage));
        }
        let mut metadata = source.metadata;
        // Rules and keyspaces describe the original place.
        if options.skip_rules || rewrite.is_some() {
            metadata.rules.clear();
        }
        // The backup's own cluster has newer settings.
        if options.skip_rules || rewrite.is_some() || source.summary.cluster_id == cluster.id() {
            metadata.placement.clear();
        }
        if options.destination.as_ref().is_some_and(|to| to.keyspace.is_some()) {
            metadata.keyspaces.clear();
        }
        metadata.narrow(api, &bounds);
        let mut work = Work {
            api,
            backup_id: source.id,
            log_place: source.replay.as_ref().map_or(0, Replay::log_place),
            summary: Summary {
                totals: batches.totals,
                coverage,
                ..source.summary
            },
            revival: None,
            policy,
            etcd,
            outdated: source.outdated,
            hold: Hold::new(
                source.prunable,
                (cluster.id(), Vec::from_iter(spans.iter().map(Span::encode_to_vec))),
            ),
            spans,
            rewrite,
            metadata,
            probes: source.probes,
            batches,
            warnings: source.warnings,
        };
        if options.revive_expired {
            work.revival = Some(work.choose_revival(cluster, options.restart).await?);
        }
        Ok(work)
    }

    pub fn coverage(&self) -> Coverage {
        Coverage::of(self.api, &self.spans)
    }

    /// Returns what the job's record has once these files are ingested. With `None`, the range has yet to be cleared.
    pub fn record(&self, files_done: Option<usize>) -> jobs::Work {
        jobs::Work::Restore {
            snapshot_ts: self.summary.snapshot_ts,
            log_place: self.log_place,
            phase: files_done.map_or(RestorePhase::Clearing, |done| {
                RestorePhase::Ingesting(self.checkpoint(done as u64))
            }),
        }
    }

    pub fn checkpoint(&self, files_done: u64) -> RestoreCheckpoint {
        RestoreCheckpoint {
            backup_id: self.backup_id.clone(),
            spans: self.spans.clone(),
            files_done,
            rewrite: self.rewrite.clone(),
            revival: self.revival,
        }
    }

    /// A resumed restore keeps the times of its first run, because its ingested files must match the final checksums.
    async fn choose_revival(&self, cluster: &Cluster, restarts: bool) -> Result<Revival> {
        // A killed restore counts as running until its lease expires.
        let mut earlier = lease::recorded(cluster).await?.unfinished;
        earlier.retain(|job| job.spans == self.spans && !restarts);
        let mut saved = earlier.iter().filter_map(checkpoint_of);
        let resumed = saved
            .find(|saved| saved.backup_id == self.backup_id)
            .and_then(|saved| saved.revival);
        let (now, map) = (cluster.timestamp().await?, cluster.clock_map().await?);
        Ok(resumed.unwrap_or(Revival {
            after_ms: self.summary.time().0,
            until_ms: ExpiryClock::new(&map).time_of(now).max(map.time_of(now)).0,
        }))
    }
}

/// Returns how far a restore has got.
pub fn checkpoint_of(job: &Job) -> Option<&RestoreCheckpoint> {
    match &job.work {
        jobs::Work::Restore {
            phase: RestorePhase::Ingesting(saved),
            ..
        } => Some(saved),
        _ => None,
    }
}

/// Names the keys that were a standby or fenced, and their time.
fn stale_keys(api: ApiVersion, summary: &Summary) -> std::collections::BTreeSet<String> {
    let describe = |old: &proto::ferrite_backup::SourceTime| {
        let keys = Coverage::of_any(api, old.span.as_ref()?);
        let time = backup::log::clock::format(base::WallTime(old.time_ms));
        Some(format!(
            "the backup has {keys} as of {time}, from a standby or a fenced cluster; their primary may have later writes"
        ))
    };
    summary.source_times.iter().filter_map(describe).collect()
}

/// Keeps the backup that an unfinished restore has chosen, although the log may have reached its snapshot since. The log can have a
/// gap there or lack a kind of data, and the checkpoint would not apply to it.
async fn resumed_target(cluster: &Cluster, from: &Location, target: Target) -> Result<Target> {
    let Target::Ts(ts) = target else { return Ok(target) };
    let is_of_backup = |job: &Job| {
        job.subject == from.to_string()
            && matches!(job.work, jobs::Work::Restore { snapshot_ts, log_place: 0, .. } if snapshot_ts == ts)
    };
    let has_begun = lease::recorded(cluster).await?.unfinished.iter().any(is_of_backup);
    Ok(if has_begun { Target::Snapshot(ts) } else { target })
}

/// Fails if `latest` would replace a cluster's data with that of its copy.
async fn check_author(cluster: &Cluster, source: &Source) -> Result<()> {
    match &source.unconfirmed {
        _ if injected_bugs::on(Bug::LatestTrustsCopy) => Ok(()),
        Some(mark) if source.summary.cluster_id == cluster.id() && marks::lineage(cluster).await?.lacks(mark) => {
            Err(Error::NotLatest {
                reason: format!("{} is a backup of another copy of this cluster", source.summary.location),
                ts: source.summary.snapshot_ts,
            })
        }
        _ => Ok(()),
    }
}

/// Removes the excepted keyspaces and their placement rules from `source`, and returns their IDs.
async fn leave_out(cluster: &Cluster, source: &mut Source, selected: &[Span], except: &[Keyspace]) -> Result<Vec<u32>> {
    if except.is_empty() {
        return Ok(Vec::new());
    }
    if cluster.api != ApiVersion::V2 || !selected.iter().all(span::is_unbounded) {
        let reason = "--except-keyspace applies only to a restore of a whole cluster with API v2";
        return Err(Error::Selection(reason.into()));
    }
    // The cluster may have created the keyspace since.
    let (saved, existing) = (&source.metadata.keyspaces, Metadata::of_cluster(cluster).await?.keyspaces);
    let mut ids = Vec::new();
    for keyspace in except {
        let [of_backup, of_cluster] = [saved, &existing].map(|known| find_keyspace(keyspace, known));
        let is_other = |id: &u32| saved.iter().any(|own| own.id == *id) && of_backup.as_ref().ok() != Some(id);
        if let Some(id) = of_cluster.as_ref().ok().filter(|id| is_other(id)) {
            return Err(Error::Incompatible(format!("keyspace {id} has another name in the backup")));
        }
        ids.extend(of_cluster.ok());
        ids.extend(
            of_backup
                .map(Some)
                .or_else(|error| find_keyspace(keyspace, &existing).map(|_| None).or(Err(error)))?,
        );
    }
    let kept = span::without_keyspaces(selected, &ids);
    source.metadata.keyspaces.retain(|keyspace| !ids.contains(&keyspace.id));
    source.incomplete.retain(|id| !ids.contains(id));
    let rules = &mut source.metadata.rules;
    rules.retain(|rule| {
        kept.iter()
            .any(|span| span::clip(span, &rule.start_key, &rule.end_key).is_some())
    });
    Ok(ids)
}

/// Checks that the backup has the selected keyspaces, and names them in its summary. Returns the IDs of those that were being
/// removed, of which it may hold a part.
fn select_keyspaces(source: &mut Source, selected: &[Span], options: &RestoreOptions) -> Result<Vec<u32>> {
    let all = &source.metadata.keyspaces;
    let own = all.iter().filter(|keyspace| policy::has_keyspace(selected, keyspace.id));
    let (mut removed, live): (Vec<_>, Vec<_>) = own.partition(|keyspace| is_removed(keyspace));
    if let Some(only) = removed.first().filter(|_| span::keyspace_of(selected).is_some()) {
        return Err(tenants::removed(only));
    }
    let incomplete = source.incomplete.iter().filter(|id| policy::has_keyspace(selected, **id));
    source.summary.incomplete_keyspaces = incomplete.map(|id| keyspace_name(all, *id)).collect();
    source.summary.keyspaces = live.iter().map(|keyspace| keyspace.name.clone()).collect();
    for name in &source.summary.incomplete_keyspaces {
        let cause = if removed.iter().any(|keyspace| keyspace.name == *name) {
            "it was removed meanwhile"
        } else {
            "a restore or a standby was writing it"
        };
        let reason = format!("keyspace `{name}` is incomplete in the backup, because {cause}");
        if !options.allow_gaps {
            return Err(Error::Unfinished(format!(
                "{reason}; select another backup, or pass --except-keyspace {name} or --allow gaps"
            )));
        }
        source.warnings.push(reason);
    }
    let taken = source.summary.snapshot_time.seconds() as i64;
    removed.retain(|keyspace| keyspace.state_changed_at > taken - DESTRUCTION_SECONDS_MAX);
    let during = removed.iter().filter(|keyspace| keyspace.state_changed_at >= taken);
    source
        .warnings
        .extend(during.map(|keyspace| tenants::removed(keyspace).to_string()));
    Ok(removed.iter().map(|keyspace| keyspace.id).collect())
}

async fn rewrite(
    cluster: &Cluster,
    destination: &Destination,
    old_keyspace: Option<u32>,
    saved: &[KeyspaceMeta],
) -> Result<Rewrite> {
    let mut is_id_reused = false;
    let new_keyspace = match (&destination.keyspace, old_keyspace) {
        (_, None) if cluster.api == ApiVersion::V2 => {
            return Err(Error::Selection(
                "pass --keyspace to choose one keyspace of the backup".into(),
            ));
        }
        (Some(_), None) => return Err(Error::Selection(format!("API {} has no keyspaces", cluster.api.name()))),
        (Some(keyspace), Some(old)) => {
            let known = Metadata::of_cluster(cluster).await?.keyspaces;
            // Every cluster assigns the same IDs, so the backup's one may belong to another keyspace here.
            is_id_reused = known.iter().any(|own| own.id == old && own.name != keyspace_name(saved, old));
            let found = find_keyspace(keyspace, &known);
            let is_target = |known: &&KeyspaceMeta| found.as_ref().is_ok_and(|id| *id == known.id);
            // The stores would destroy the restored data.
            if let Some(target) = known
                .iter()
                .find(is_target)
                .filter(|target| target.state() == KeyspaceState::Tombstone)
            {
                return Err(Error::Selection(format!(
                    "keyspace {:?} was deleted; create another one with `ferrite ctl keyspace create`",
                    target.name
                )));
            }
            Some(found.map_err(|error| match (error, keyspace) {
                (_, Keyspace::Name(name)) => Error::Selection(format!(
                    "the cluster has no keyspace {name:?}; create it with `ferrite ctl keyspace create`"
                )),
                (error, Keyspace::Id(_)) => error,
            })?)
        }
        (None, _) => old_keyspace,
    };
    let join = |keyspace: Option<u32>, prefix: &[u8]| match keyspace {
        Some(id) => [&id.to_be_bytes()[1..], prefix].concat().into(),
        None => prefix.to_vec().into(),
    };
    let rewrite = Rewrite {
        old_prefix: join(old_keyspace, &destination.old_prefix),
        new_prefix: join(new_keyspace, &destination.new_prefix),
    };
    if rewrite.old_prefix == rewrite.new_prefix && !is_id_reused {
        return Err(Error::Selection(
            "--into-keyspace and --into-prefix name the original place; omit them to restore there".into(),
        ));
    }
    Ok(rewrite)
}
