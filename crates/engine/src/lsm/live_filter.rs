//! Applies a compaction filter only to pairs that are still live.
//!
//! A filter may drop one pair because of another: GC drops a version because it has seen a newer one. The inputs of a
//! compaction are not a snapshot, though. They can contain the newer version while its tombstone is in a memtable, in a newer
//! run, or just outside the part of a run that the picker chose. If the older version was ingested after that tombstone, it
//! is the current one, and dropping it loses data.
//!
//! The filter is therefore not shown any key that has a newer entry outside the inputs. What it sees is a subset of the
//! snapshot at the start of the job, whatever the picker chose.

use std::sync::Arc;

use super::job::Job;
use super::memtable::{Memory, Memtable};
use super::merge::Merge;
use super::sst::Access;
use super::version::Family;
use crate::injected_bugs::{self, Bug};
use crate::{Pass, Result};

pub struct LiveFilter {
    pass: Pass,
    memtables: Vec<Arc<Memtable>>,
    /// The entries above the job's target that are not among its inputs.
    newer: Merge,
}

impl LiveFilter {
    /// `memory` and `family` must be from the same moment.
    pub fn new(pass: Pass, job: &Job, memory: &Memory, family: &Family) -> Result<LiveFilter> {
        let span = job.span();
        let mut newer = Merge::new(span.clone(), Access::Uncached);
        for (position, run) in family.runs().take_while(|(position, _)| *position < job.target) {
            match job.inputs.iter().find(|(input, _)| *input == position) {
                Some((_, input)) => span.without(input).try_for_each(|part| newer.add_input(run, &part))?,
                None => newer.add_input(run, &span)?,
            }
        }
        let memtables = memory.of(job.cf).cloned().collect();
        Ok(LiveFilter { pass, memtables, newer })
    }

    /// Returns true if the pair is dropped. Keys must ascend strictly.
    pub fn drops(&mut self, key: &[u8], value: &[u8]) -> Result<bool> {
        let is_shown = injected_bugs::on(Bug::FilterSeesDeletedPairs) || self.is_live(key)?;
        Ok(is_shown && (self.pass)(key, value))
    }

    fn is_live(&mut self, key: &[u8]) -> Result<bool> {
        while self.newer.key().is_some_and(|newer| newer < key) {
            self.newer.advance()?;
        }
        Ok(self.newer.key() != Some(key) && self.memtables.iter().all(|memtable| memtable.get(key, u64::MAX).is_none()))
    }
}
