//! What offline recovery must know about a store whose disk was rolled back.
//!
//! The replicas of such a store list the members that their regions had when the disk was copied. A region may have moved since,
//! so any other store can have a newer replica. The online command asks all of PD's stores. This one has no PD, and takes the
//! list from the store's ledger.

use std::collections::BTreeSet;

use base::StoreId;
use raftstore::offline::Facts;
use raftstore::region::quarantine::Quarantine;
use raftstore::{region, store};
use serde::{Deserialize, Serialize};

use super::Disk;

/// The state of a store that has noticed a rollback of its disk. It is part of the store's report.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Rollback {
    quarantine: u64,
    /// The stores that this one has reached, before the copy was taken or since it started from the copy.
    other_stores: BTreeSet<u64>,
}

impl Rollback {
    /// Returns `None` if the store has never noticed a rollback.
    pub fn read(disk: &Disk) -> anyhow::Result<Option<Rollback>> {
        let quarantine = store::read_quarantine(&*disk.engine)?;
        if quarantine == Quarantine::default() {
            return Ok(None);
        }
        Ok(Some(Rollback {
            quarantine: quarantine.0,
            other_stores: disk.log.read_ledger()?.0.records.into_keys().collect(),
        }))
    }

    pub fn quarantine(&self) -> Quarantine {
        Quarantine(self.quarantine)
    }

    /// Returns the reason why a region must not continue from this store's replica `best`, if there is one. `listed` holds the
    /// stores that were examined or are lost.
    pub fn rejection(&self, best: &Facts, listed: &BTreeSet<StoreId>) -> Option<String> {
        let unseen = self.other_stores.iter().filter(|store| !listed.contains(&StoreId(**store)));
        let unseen: Vec<String> = unseen.map(ToString::to_string).collect();
        let is_quarantined = self.quarantine().covers(best.peer, region::epoch(&best.region));
        (is_quarantined && !unseen.is_empty()).then(|| {
            format!(
                "store {} was rolled back, so store {} may have a newer replica: give its data or report, or list it as lost",
                best.store,
                unseen.join(", ")
            )
        })
    }
}
