//! Finds the replicas that corruption in the engine affects.
//!
//! The engine reports the key ranges that it cannot read, until they are deleted. Each replica that overlaps one is notified and
//! has itself rebuilt (`peer::rebuild`), which deletes its part of the range. A part that belongs to no replica is deleted here.
//! The engine drops a file once no corrupt range of it is in use.
//!
//! Nothing is stored. After a split, a merge or a restart, the next check derives the affected replicas again.

use std::collections::BTreeSet;

use base::RegionId;
use engine::{Cf, Corruption};

use crate::peer::Event;
use crate::store::Store;
use crate::{Error, Result};

/// While the engine's report is unchanged, only one of this many checks visits the store's regions.
const CHECKS_PER_SCAN: u32 = 10;

/// The corruption that a store has not repaired yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The replicas that wait for a rebuild.
    pub replicas: usize,
    /// The files with corrupt ranges.
    pub files: usize,
    /// The store's own records are corrupt. No other store has a copy, so the store must be replaced.
    pub has_corrupt_metadata: bool,
}

#[derive(Default)]
pub struct Repair {
    reported: Vec<Corruption>,
    affected: BTreeSet<RegionId>,
    checks_since_scan: u32,
}

impl Repair {
    /// Returns the events to deliver to the store's peers. Call it about once per tick. It may block on the disk.
    pub fn check(&mut self, store: &Store) -> Result<Vec<(RegionId, Event)>> {
        let reported = store.engine().corruptions();
        self.checks_since_scan += 1;
        if reported == self.reported && self.checks_since_scan < CHECKS_PER_SCAN {
            return Ok(Vec::new());
        }
        let mut affected = BTreeSet::new();
        for corruption in reported.iter().filter(|corruption| corruption.cf != Cf::Local) {
            affected.extend(store.registry().overlapping(&corruption.start, &corruption.end));
            delete_unowned(store, corruption)?;
        }
        let repaired = self
            .affected
            .difference(&affected)
            .map(|region| (*region, Event::Corrupt(false)));
        let events = repaired.chain(affected.iter().map(|region| (*region, Event::Corrupt(true))));
        let events = events.collect();
        (self.reported, self.affected, self.checks_since_scan) = (reported, affected, 0);
        Ok(events)
    }

    /// The regions whose replicas were corrupt at the last check.
    pub fn affected(&self) -> &BTreeSet<RegionId> {
        &self.affected
    }

    pub fn status(&self) -> Status {
        let files: BTreeSet<_> = self.reported.iter().map(|corruption| &corruption.file).collect();
        Status {
            replicas: self.affected.len(),
            files: files.len(),
            has_corrupt_metadata: self.reported.iter().any(|corruption| corruption.cf == Cf::Local),
        }
    }
}

/// Deletes the parts of a corrupt range that belong to no replica.
fn delete_unowned(store: &Store, corruption: &Corruption) -> Result<()> {
    let delete = |start: &[u8], end: &[u8]| store.engine().delete_range(corruption.cf, start, end);
    match store.registry().with_unowned(&corruption.start, &corruption.end, delete) {
        Err(source) if !source.is_transient() => Err(Error::Engine {
            act: "delete a corrupt range of",
            source,
        }),
        // A later check repeats what a full disk has prevented.
        Ok(()) | Err(_) => Ok(()),
    }
}
