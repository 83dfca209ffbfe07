//! [`Source`]: what a restore needs to know about a backup, in terms that do not depend on its format.

use proto::ferrite_backup::{DataFile, Family, Span, StoredFile};

use crate::catalog::{Backup, Summary};
use crate::directory::Directory;
use crate::job::metadata::Metadata;
use crate::tikv::TikvBackup;
use crate::{Error, Location, ReadOptions, Result};

pub struct Source {
    /// Identifies the backup in a checkpoint.
    pub id: String,
    pub summary: Summary,
    /// What was backed up, at most one span per family.
    pub spans: Vec<Span>,
    pub metadata: Metadata,
    /// A small file of each location, with which the stores prove that they can read it.
    pub probes: Vec<(Location, DataFile)>,
    /// In ascending order of layer.
    pub parts: Vec<Part>,
}

/// A data file. Only the stores look into it.
pub struct Part {
    /// The position of its backup in the chain. A higher layer overrides a lower one. The parts of one layer must not overlap.
    pub layer: usize,
    pub location: Location,
    pub file: DataFile,
    pub span: Span,
    /// A region of the source cluster started here.
    pub starts_region: bool,
}

impl Source {
    pub async fn open(location: &Location, options: &ReadOptions) -> Result<Source> {
        match Backup::open_chain(location).await {
            Err(Error::WrittenByBr { .. }) => {
                Source::of_tikv(&TikvBackup::read(Directory::open(location.clone())?, options).await?)
            }
            chain => Ok(Source::of_chain(&chain?)),
        }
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
        });
        Ok(Source {
            id: backup.id.clone(),
            summary: backup.summary(),
            spans: backup.spans.clone(),
            metadata: Metadata::default(),
            probes: vec![(location.clone(), backup.index_file.clone())],
            parts: parts.collect(),
        })
    }

    /// `chain` starts with the newest backup. Every backup has all raw data, so only that one's is used.
    fn of_chain(chain: &[Backup]) -> Source {
        let mut parts = Vec::new();
        for (layer, backup) in chain.iter().rev().enumerate() {
            let is_newest = layer + 1 == chain.len();
            parts.extend(backup.manifest.pieces.iter().filter_map(|piece| {
                Some(Part {
                    layer,
                    file: piece.file.clone()?,
                    span: piece.span.clone().filter(|span| is_newest || span.family() == Family::Txn)?,
                    location: backup.directory.location.clone(),
                    starts_region: piece.starts_region,
                })
            }));
        }
        let probe = |backup: &Backup| (backup.directory.location.clone(), backup.manifest_file.clone());
        let manifest = &chain[0].manifest;
        Source {
            id: manifest.id.clone(),
            summary: chain[0].summary(),
            spans: manifest.spans.clone(),
            metadata: Metadata::of_backup(manifest),
            probes: chain.iter().map(probe).collect(),
            parts,
        }
    }
}

impl Part {
    pub fn stored_file(&self) -> StoredFile {
        StoredFile {
            storage: self.location.to_wire(),
            file: Some(self.file.clone()),
            span: Some(self.span.clone()),
        }
    }
}
