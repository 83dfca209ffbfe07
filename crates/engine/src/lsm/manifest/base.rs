//! The base of a large manifest.
//!
//! A change replaces a few of thousands of extents. A large manifest is therefore written once as a *base*, and the following
//! manifests refer to the stretches of its extents that are still in use. When they have grown too large in turn, a new base is
//! written. The current manifest is still replaced by one rename, so there is no log whose torn end could pass for corruption.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::{ExtentRecord, Manifest};
use crate::lsm::run::{Extent, Run};

const FILE_PREFIX: &str = "MANIFEST.base-";

pub struct Base {
    pub number: u64,
    /// Of all families and runs, in the order of the file.
    extents: Vec<ExtentRecord>,
    /// The first extent of each SST ID.
    by_sst: HashMap<u64, usize>,
}

impl Base {
    pub fn new(number: u64, manifest: Manifest) -> Base {
        let runs = manifest.families.into_iter().flat_map(|family| family.runs);
        let extents: Vec<_> = runs.flat_map(|run| run.extents).collect();
        let by_sst = extents
            .iter()
            .enumerate()
            .rev()
            .map(|(index, extent)| (extent.sst, index))
            .collect();
        Base { number, extents, by_sst }
    }

    pub fn forget_unique_ids(&mut self) {
        self.extents.iter_mut().for_each(|extent| extent.unique_id = 0);
    }

    pub fn path(dir: &Path, number: u64) -> PathBuf {
        dir.join(format!("{FILE_PREFIX}{number}"))
    }

    /// Deletes all bases but `kept`. The manifest that refers to it must be durable.
    pub fn remove_others(dir: &Path, kept: Option<&Base>) {
        let kept = kept.map(|base| Base::path(dir, base.number));
        for file in fs::read_dir(dir).into_iter().flatten().flatten() {
            if file.file_name().as_encoded_bytes().starts_with(FILE_PREFIX.as_bytes()) && Some(file.path()) != kept {
                // If this fails, the next call deletes the file.
                drop(fs::remove_file(file.path()));
            }
        }
    }

    /// Lists the extents of `run`, with references in place of those that the base has.
    pub fn abbreviate(&self, run: &Run) -> Vec<ExtentRecord> {
        let mut records: Vec<ExtentRecord> = Vec::new();
        for extent in run.extents() {
            if let Some(last) = records.last_mut()
                && last.base_count > 0
                && self.has((last.base_first + last.base_count) as usize, extent)
            {
                last.base_count += 1;
                continue;
            }
            records.push(match self.by_sst.get(&extent.sst.id) {
                Some(index) if self.has(*index, extent) => ExtentRecord {
                    base_first: *index as u64,
                    base_count: 1,
                    ..ExtentRecord::default()
                },
                _ => ExtentRecord::of(extent),
            });
        }
        records
    }

    /// The reverse of [`Base::abbreviate`]. Returns `None` for a reference beyond the base.
    pub fn expand(&self, records: &[ExtentRecord]) -> Option<Vec<ExtentRecord>> {
        let mut extents = Vec::new();
        for record in records {
            match record.base_count as usize {
                0 => extents.push(record.clone()),
                count => extents.extend_from_slice(self.extents.get(record.base_first as usize..)?.get(..count)?),
            }
        }
        Some(extents)
    }

    fn has(&self, index: usize, extent: &Extent) -> bool {
        // A restart can reuse the number of a deleted SST.
        let ids = (extent.sst.id, extent.sst.identity().unique_id);
        let record = self.extents.get(index).filter(|record| (record.sst, record.unique_id) == ids);
        record.is_some_and(|record| {
            if record.end.is_empty() {
                extent.is_whole()
            } else {
                record.start == extent.span.start && record.end == extent.span.end
            }
        })
    }
}
