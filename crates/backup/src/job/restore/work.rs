//! [`Work`]: the selected part of a backup, translated to the keys of the target.

use client::Keyspace;
use proto::ferrite_backup::{DataFile, RestoreCheckpoint, Rewrite, Span};
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use storage::ApiVersion;

use super::source::{Part, Source};
use super::{Destination, RestoreOptions, replay};
use crate::job::Cluster;
use crate::job::metadata::Metadata;
use crate::job::selection::find_keyspace;
use crate::rewrite::Prefixes;
use crate::summary::{Summary, Totals};
use crate::{Coverage, Error, Location, Report, Result, invariants, span};

pub struct Work {
    api: ApiVersion,
    backup_id: String,
    /// With the totals of `parts`.
    pub summary: Summary,
    /// The selected keys of the backup.
    pub selected: Coverage,
    /// The target range.
    pub spans: Vec<Span>,
    pub rewrite: Option<Rewrite>,
    /// The keyspaces and rules that belong to the target range.
    pub metadata: Metadata,
    pub probes: Vec<(Location, DataFile)>,
    /// In the order of ingestion. Their spans are within the target range.
    pub parts: Vec<Part>,
    pub warnings: Vec<String>,
}

impl Work {
    pub async fn select(cluster: &Cluster, options: &RestoreOptions, report: Report<'_>) -> Result<Work> {
        let mut source = match options.to_time {
            Some(target) => replay::open(&options.from, target).await?,
            None => Source::open(&options.from, &options.read).await?,
        };
        let api = cluster.api;
        if source.summary.api_version != api.name() {
            let (required, actual) = (&source.summary.api_version, api.name());
            return Err(Error::Incompatible(format!(
                "it requires --api-version {required}, but the cluster uses {actual}"
            )));
        }
        let mut selection = options.selection.clone();
        if selection.keyspace.is_none() {
            selection.keyspace = Coverage::of(api, &source.spans).keyspace_id.map(Keyspace::Id);
        }
        let selected = selection.spans(api, &source.metadata.keyspaces)?;
        let selected = Vec::from_iter(source.spans.iter().filter_map(|span| span::select(span, &selected)));
        if selected.is_empty() {
            return Err(Error::Selection("the backup covers none of these keys".into()));
        }
        let coverage = Coverage::of(api, &selected);
        let rewrite = match &options.destination {
            Some(destination) => Some(rewrite(cluster, destination, coverage.keyspace_id).await?),
            None => None,
        };
        if let Some(replay) = &source.replay {
            match replay.find_gap(&selected).await? {
                Some(Error::Gap { keys, .. }) if options.allow_gaps => source.warnings.push(format!(
                    "the log has a gap at this time, so the restored {keys} may be incomplete, and so may other deleted or \
                     ingested ranges; see `ferrite ctl backup list`"
                )),
                Some(gap) => return Err(gap),
                None => {}
            }
            source.parts = replay.apply(source.parts, &selected, report).await?;
        }
        let translate = |span: &Span| {
            let span = span::select(span, &selected)?;
            match &rewrite {
                Some(rewrite) => Prefixes::new(rewrite, api, span.family()).rewrite_span(&span),
                None => Some(span),
            }
        };
        let spans = Vec::from_iter(selected.iter().filter_map(translate));
        let parts = source.parts.into_iter().filter_map(|part| {
            let span = translate(&part.span)?;
            Some(Part { span, ..part })
        });
        let parts: Vec<Part> = parts.collect();
        invariants::check_layers(parts.iter().map(|part| part.layer));
        if parts.is_empty() && !options.allow_empty {
            return Err(Error::NoData(coverage));
        }
        let mut metadata = source.metadata;
        // Rules and keyspaces describe the original place.
        if options.skip_rules || rewrite.is_some() {
            metadata.rules.clear();
        }
        if options.destination.as_ref().is_some_and(|to| to.keyspace.is_some()) {
            metadata.keyspaces.clear();
        }
        metadata.narrow(api, &spans);
        Ok(Work {
            api,
            backup_id: source.id,
            summary: Summary {
                totals: Totals::of(parts.iter().map(|part| &part.file)),
                ..source.summary
            },
            selected: coverage,
            spans,
            rewrite,
            metadata,
            probes: source.probes,
            parts,
            warnings: source.warnings,
        })
    }

    pub fn coverage(&self) -> Coverage {
        Coverage::of(self.api, &self.spans)
    }

    pub fn checkpoint(&self, files_done: u64) -> RestoreCheckpoint {
        RestoreCheckpoint {
            backup_id: self.backup_id.clone(),
            spans: self.spans.clone(),
            files_done,
            rewrite: self.rewrite.clone(),
        }
    }
}

async fn rewrite(cluster: &Cluster, destination: &Destination, old_keyspace: Option<u32>) -> Result<Rewrite> {
    let new_keyspace = match (&destination.keyspace, old_keyspace) {
        (_, None) if cluster.api == ApiVersion::V2 => {
            return Err(Error::Selection(
                "pass --keyspace to choose one keyspace of the backup".into(),
            ));
        }
        (Some(_), None) => return Err(Error::Selection(format!("API {} has no keyspaces", cluster.api.name()))),
        (Some(keyspace), Some(_)) => {
            let known = Metadata::of_cluster(cluster).await?.keyspaces;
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
    if rewrite.old_prefix == rewrite.new_prefix {
        return Err(Error::Selection(
            "--into-keyspace and --into-prefix name the original place; omit them to restore there".into(),
        ));
    }
    Ok(rewrite)
}
