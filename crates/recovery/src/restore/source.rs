//! [`Source`]: what a restore needs to know about a backup, in terms that do not depend on its format.

use backup::catalog::Query;
use backup::directory::Directory;
use backup::log::Target;
use backup::ownership::mark_of;
use backup::stored::Backup;
use backup::summary::Summary;
use backup::tikv::TikvBackup;
use backup::{Error, Location, ReadOptions, Result, catalog, span};
use base::Ts;
use proto::ferrite_backup::{DataFile, EtcdKeys, Family, Manifest, Mark, Rewrite, Span, StoredFile};
use proto::ferrite_tenant::Policy;

use super::batches::Files;
use super::replay::{self, Replay};
use super::sort::Chunk;
use crate::Cluster;
use crate::metadata::Metadata;

pub struct Source {
    /// Identifies the backup in a checkpoint.
    pub id: String,
    pub summary: Summary,
    /// What was backed up, at most one span per family.
    pub spans: Vec<Span>,
    pub metadata: Metadata,
    /// `None` if the backup does not record grants.
    pub policy: Option<Policy>,
    /// `None` if the backup does not record them.
    pub etcd: Option<EtcdKeys>,
    /// The directories whose backups and logs may have newer grants, and the cluster whose records count in each.
    pub neighbors: Vec<(Location, u64)>,
    /// The keyspaces that another job had written only in part.
    pub incomplete: Vec<u32>,
    /// Why `latest` leaves out later changes of some selected keys.
    pub outdated: Option<String>,
    /// As in [`catalog::Point`].
    pub dispute: Option<String>,
    pub omission: Option<String>,
    /// The mark of the backup, if `latest` has chosen it in a directory to which copies of its cluster can write.
    pub unconfirmed: Option<Mark>,
    /// A small file of each location, with which the stores prove that they can read it.
    pub probes: Vec<(Location, DataFile)>,
    /// The directory and the ID of each backup that a prune could delete, increments first.
    pub prunable: Vec<(Directory, String)>,
    pub files: Files,
    /// The log that is yet to be added to `files`, for a restore to a time.
    pub replay: Option<Replay>,
    pub warnings: Vec<String>,
}

/// A data file. Only the stores look into it.
#[derive(Clone)]
pub struct Part {
    /// The position of its backup in the chain. A higher layer overrides a lower one. The parts of one layer must not overlap.
    pub layer: usize,
    pub location: Location,
    pub file: DataFile,
    pub span: Span,
    /// A region of the source cluster started here.
    pub starts_region: bool,
    /// Set if the part has sorted changes of a log. `file` then only states their totals.
    pub chunk: Option<Chunk>,
}

impl Source {
    /// Opens the backup at `location`.
    pub async fn open(location: &Location, options: &ReadOptions) -> Result<Source> {
        // Restoring one backup needs no permission to list.
        let is_directory = catalog::has_backups_below(location).await.unwrap_or(false);
        let mut source = match Backup::open_chain(location).await {
            Err(Error::WrittenByBr { .. }) => {
                Source::of_tikv(&TikvBackup::read(Directory::open(location.clone())?, options).await?)?
            }
            Err(Error::Missing { .. } | Error::Incomplete { .. }) if is_directory => {
                return Err(Error::NoTime {
                    location: location.to_string(),
                });
            }
            chain => Source::of_chain(chain?),
        };
        if is_directory {
            source.neighbors.push((location.clone(), source.summary.cluster_id));
            source.warnings.push(format!(
                "this restores only the backup in {location} itself; pass --to-time to consider the backups and the log below it"
            ));
        }
        Ok(source)
    }

    /// Opens the point that the catalog of `location` has for `query`.
    pub async fn at(location: &Location, query: &Query<'_>) -> Result<Source> {
        let (point, Query { target, selection, .. }) = (catalog::find(location, query).await?, *query);
        let chain = Backup::open_chain(&point.backup).await?;
        let header = Manifest {
            pieces: Vec::new(),
            ..chain[0].manifest.clone()
        };
        // Only the transactional data of a base is part of its increment.
        let mut families = chain[0].families();
        families.extend(
            chain
                .iter()
                .flat_map(Backup::families)
                .find(|family| *family == i32::from(Family::Txn)),
        );
        let is_unconfirmed = target == Target::Latest && !point.is_owned && point.replay.is_none();
        let mut source = Source {
            unconfirmed: mark_of(&header).copied().filter(|_| is_unconfirmed),
            spans: with_raw_families(&point.keys, &header.spans),
            outdated: point.outdated,
            dispute: point.dispute,
            omission: point.omission,
            warnings: point.warnings,
            ..Source::of_chain(chain)
        };
        if let Some(continuation) = point.replay {
            if selection.is_everything() {
                let logged = continuation.log.etcd_keys(Ts(header.snapshot_ts), point.ts).await?;
                source.etcd = logged.or(source.etcd);
            }
            replay::extend(&mut source, &header, continuation, &point.directory, point.ts).await?;
        }
        if !families
            .iter()
            .all(|family| source.spans.iter().any(|span| span.family == *family))
        {
            let base = &point.backup;
            source.omission = Some(format!("{base} also has a kind of data that the log does not follow"));
        }
        source.neighbors = point.neighbors;
        Ok(source)
    }

    fn of_tikv(backup: &TikvBackup) -> Result<Source> {
        backup.check_self_contained()?;
        let location = &backup.directory.location;
        let parts = backup.files().map(|(span, file)| Part {
            layer: 0,
            location: location.clone(),
            file: file.clone(),
            span,
            starts_region: false,
            chunk: None,
        });
        Ok(Source {
            id: backup.id.clone(),
            summary: backup.summary(),
            spans: backup.spans.clone(),
            metadata: Metadata::default(),
            policy: None,
            etcd: None,
            neighbors: Vec::new(),
            incomplete: Vec::new(),
            outdated: None,
            dispute: None,
            omission: None,
            unconfirmed: None,
            probes: vec![(location.clone(), backup.index_file.clone())],
            prunable: Vec::new(),
            files: Files {
                of_tikv: parts.collect(),
                ..Files::default()
            },
            replay: None,
            warnings: Vec::new(),
        })
    }

    /// `chain` starts with the newest backup.
    fn of_chain(chain: Vec<Backup>) -> Source {
        let probe = |backup: &Backup| (backup.directory.location.clone(), backup.manifest_file.clone());
        let manifest = &chain[0].manifest;
        Source {
            id: manifest.id.clone(),
            summary: chain[0].summary(),
            spans: manifest.spans.clone(),
            metadata: Metadata::of_backup(manifest),
            policy: manifest.policy.clone(),
            etcd: manifest.etcd.clone(),
            neighbors: vec![(chain[0].directory.location.join(".."), manifest.cluster_id)],
            incomplete: manifest.incomplete_keyspaces.clone(),
            outdated: None,
            dispute: None,
            omission: None,
            unconfirmed: None,
            probes: chain.iter().map(probe).collect(),
            prunable: chain
                .iter()
                .map(|backup| (backup.directory.clone(), backup.manifest.id.clone()))
                .collect(),
            files: Files {
                chain: chain.into_iter().rev().collect(),
                ..Files::default()
            },
            replay: None,
            warnings: Vec::new(),
        }
    }
}

/// Returns the part of the `saved` spans that has the `keys`. A log follows only one of the raw column families of API V1, which
/// must not limit the restore of a backup that needs no log.
fn with_raw_families(keys: &[Span], saved: &[Span]) -> Vec<Span> {
    let select = |saved: &Span| {
        let mut followed = saved.clone();
        if saved.family() != Family::Txn {
            followed.set_family(Family::RawDefault);
        }
        let family = saved.family;
        Some(Span {
            family,
            ..span::select(&followed, keys)?
        })
    };
    saved.iter().filter_map(select).collect()
}

impl Part {
    /// Describes the file for one attempt of a request. See [`Chunk::load`].
    pub async fn load(&self, cluster: &Cluster, within: &Span, rewrite: Option<&Rewrite>, relays: bool) -> Result<DataFile> {
        match &self.chunk {
            Some(chunk) => Box::pin(chunk.load(cluster, within, rewrite, relays)).await,
            None => Ok(self.file.clone()),
        }
    }

    pub async fn stored_file(&self, cluster: &Cluster, within: &Span, rewrite: Option<&Rewrite>) -> Result<StoredFile> {
        Ok(StoredFile {
            storage: self.location.to_wire(),
            file: Some(self.load(cluster, within, rewrite, false).await?),
            span: Some(self.span.clone()),
        })
    }
}
