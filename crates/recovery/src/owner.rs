//! `Owner`: lets only one cluster write to a directory of backups, even among exact copies of its disks.
//!
//! A copy has all that its original had, so no stored secret distinguishes them. What each does *afterwards* can. Before a writer
//! publishes anything, it stores a new random mark in PD, adds a [`Record`] of that mark to the directory, and lists the
//! directory again. It continues only if its PD knows every record there.
//!
//! ```text
//! original's PD   directory   copy's PD
//! a               a           a           The disks are copied.
//! a b             b           a           The original stores b, records it, and publishes a log segment.
//! a b             b           a           The copy does not know b, and stops.
//! ```
//!
//! - The mark is made after the data was read. A cluster that knows the newest record thus has all published data in its past,
//!   whenever it was copied, and the directory holds one history.
//! - PD is written first, so a crash leaves only an unused mark. The writers of one cluster share PD, and need no lock.
//! - Of two copies that write and then list, at least one sees the other. The storage needs no conditional writes.
//!
//! The copy may be the faster one. The cluster that stops therefore disputes the directory, which ends all pruning until the
//! operator runs [`claim`] in the original. RFC 35 has the other cases.

mod authors;
mod claim;
pub(crate) mod marks;
pub(crate) mod mounts;
#[cfg(test)]
mod tests;

use std::cell::RefCell;

use backup::directory::Directory;
use backup::error::Rival;
use backup::ownership::{self, Branch, Ownership, Record, Term};
use backup::{Error, Location, Result};
use base::{Ts, runtime};
use proto::ferrite_backup::{Mark, Marks};
use xxhash_rust::xxh3::xxh3_64;

pub use self::authors::Authors;
pub use self::claim::{Takeover, claim, plan_claim};
use crate::Connections;
use crate::follower::PD_TIMEOUT;
use crate::injected_bugs::{self, Bug};

/// Each new record deletes this many old ones at most. They accumulate while the storage forbids deletes.
const DISCARDS_MAX: usize = 4;
/// A recovered PD member that is further behind the directory counts as an old copy.
const RECOVERY_LAG_MS_MAX: u64 = 3600 * 1000;

/// One writer's access to a directory, for one term.
pub(crate) struct Owner<'a> {
    connections: &'a Connections,
    location: Location,
    records: Directory,
    term: Term,
    /// What PD last had for the term's claim.
    marks: RefCell<Marks>,
}

/// A mark that PD has stored. It entitles a writer to publish what it had read before, even if PD is lost meanwhile.
pub(crate) struct Ticket(Mark);

/// Identifies a location. Two services can have buckets of the same name.
pub(crate) fn place_of(location: &Location) -> u64 {
    xxh3_64(format!("{}{location}", location.service()).as_bytes())
}

impl<'a> Owner<'a> {
    /// Fails if another cluster owns `directory`, or if it is not mounted. Otherwise the first record makes this one its owner.
    pub async fn open(connections: &'a Connections, directory: &Directory) -> Result<Owner<'a>> {
        let found = Ownership::read(directory).await?;
        if found.term().is_none() {
            mounts::check_unowned(connections, directory).await?;
        }
        Owner::checked(connections, directory, &found).await
    }

    /// Like [`Owner::open`], for the directory that contains `backup`. Returns `None` if that has no owner.
    pub async fn of_parent(connections: &'a Connections, backup: &Directory) -> Result<Option<Owner<'a>>> {
        let parent = backup.join("..")?;
        match Ownership::read(&parent).await {
            Ok(found) if found.term().is_some() => Owner::checked(connections, &parent, &found).await.map(Some),
            Ok(_) => Ok(None),
            // The credentials may be limited to the backup's own prefix.
            Err(error) if error.is_denied() => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub fn term(&self) -> Term {
        self.term
    }

    pub fn branch(&self) -> Branch {
        self.term.branch()
    }

    /// Call this after reading from the cluster, and before publishing what was read.
    pub async fn confirm(&self) -> Result<()> {
        self.redeem(self.ticket(&[]).await?).await
    }

    /// The half of [`Owner::confirm`] that needs only PD. It forgets the `unused` tickets.
    pub async fn ticket(&self, unused: &[Ticket]) -> Result<Ticket> {
        let mark = marks::new(self.connections).await?;
        self.update(|known| {
            known.marks.retain(|old| unused.iter().all(|unused| unused.0 != *old));
            marks::push(known, mark);
        })
        .await?;
        Ok(Ticket(mark))
    }

    /// The half of [`Owner::confirm`] that needs only the directory.
    pub async fn redeem(&self, Ticket(mark): Ticket) -> Result<()> {
        // A later record, of another writer of this cluster, proves the same.
        if self.check().await?.records.last().is_some_and(|last| last.mark.ts > mark.ts) {
            return Ok(());
        }
        self.record(mark).await
    }

    fn new(connections: &'a Connections, directory: &Directory, term: Term) -> Result<Owner<'a>> {
        Ok(Owner {
            connections,
            location: directory.location.clone(),
            records: directory.join(ownership::DIRECTORY)?,
            term,
            marks: RefCell::default(),
        })
    }

    async fn checked(connections: &'a Connections, directory: &Directory, found: &Ownership) -> Result<Owner<'a>> {
        let first = Term {
            cluster_id: connections.pd().cluster_id(),
            // Not random, so that failed attempts share one key in PD.
            claim: place_of(&directory.location),
            ..Term::default()
        };
        let term = found.term().unwrap_or(first);
        let owner = Owner::new(connections, directory, term)?;
        let is_inherited = found.term().is_some() && term.cluster_id == first.cluster_id;
        if is_inherited && marks::is_suspended(connections, term.claim).await? && !injected_bugs::on(Bug::OwnerIsNotChecked) {
            return Err(owner.not_owner(Rival::Original));
        }
        owner.check_records(found).await?;
        Ok(owner)
    }

    /// Adds a record, looks for those of a rival, and deletes the older ones.
    async fn record(&self, mark: Mark) -> Result<()> {
        let record = Record { term: self.term, mark };
        self.records.create_message(&record.to_string(), &()).await?;
        let found = self.check().await?;
        for old in found.current().iter().rev().skip(1).take(DISCARDS_MAX) {
            self.records.discard(&old.to_string()).await;
        }
        Ok(())
    }

    /// Returns the latest records, unless one is of another cluster or of another term.
    async fn check(&self) -> Result<Ownership> {
        let floor_ts = self.marks.borrow().floor_ts;
        let mut found = Ownership::parse(&self.records.names_after(&self.term.position(floor_ts)).await?);
        if found.records.is_empty() {
            // The directory may have been replaced.
            found = Ownership::parse(&self.records.names_after("").await?);
        }
        self.check_records(&found).await?;
        if found.branch() != self.branch() {
            let location = self.location.to_string();
            return Err(Error::Reclaimed { location });
        }
        if let Some(last) = found.records.last().filter(|last| last.mark.ts > floor_ts) {
            // The floor is where a claim continues the history. One that lags only makes that claim inherit less.
            let raise = self.update(|known| known.raise_floor(last.mark.ts));
            let _repeated_later = runtime::timeout(PD_TIMEOUT, raise).await;
        }
        Ok(found)
    }

    async fn check_records(&self, found: &Ownership) -> Result<()> {
        let Some(Record { term, .. }) = self.first_unknown(found).await? else {
            return Ok(());
        };
        if term.cluster_id != self.connections.pd().cluster_id() {
            return Err(self.not_owner(Rival::Cluster(term.cluster_id)));
        }
        // A claim that this cluster has never had was the operator's decision for the other copy.
        let is_undecided = term.number == 0 || marks::of_claim(self.connections, term.claim).await? != Marks::default();
        if is_undecided && !found.is_disputed() {
            let _repeated_later = self.records.create_message(&term.dispute_marker(), &()).await;
        }
        Err(self.not_owner(Rival::Copy))
    }

    /// Returns a current record that is not from this cluster's past. It asks PD only about those that are new to this writer.
    async fn first_unknown(&self, found: &Ownership) -> Result<Option<Record>> {
        if injected_bugs::on(Bug::OwnerIsNotChecked) {
            return Ok(None);
        }
        for records in found.current().chunk_by(|a, b| a.term == b.term) {
            let term = records[0].term;
            let unknown = |known: &Marks| records.iter().rfind(|record| known.lacks(&record.mark)).copied();
            if term.cluster_id != self.connections.pd().cluster_id() {
                return Ok(Some(records[0]));
            }
            if term == self.term && unknown(&self.marks.borrow()).is_none() {
                continue;
            }
            let known = marks::of_claim(self.connections, term.claim).await?;
            if let Some(record) = unknown(&known)
                && (found.is_disputed() || !may_be_lost(&record.mark, &known, marks::lost_until(self.connections).await?))
            {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    async fn update(&self, change: impl Fn(&mut Marks)) -> Result<()> {
        let stored = marks::update_claim(self.connections, self.term.claim, change).await?;
        self.marks.replace(stored);
        Ok(())
    }

    fn not_owner(&self, rival: Rival) -> Error {
        let location = self.location.to_string();
        Error::NotOwner { location, rival }
    }
}

/// Returns true if the recovery of PD at `recovery_ts` explains why `known` lacks `mark`. Such a recovery is a break in history,
/// after which a log copies its keys again. A PD that was rebuilt from the stores has no marks, but no schedules either.
fn may_be_lost(mark: &Mark, known: &Marks, recovery_ts: u64) -> bool {
    let lag_ms = Ts(mark.ts.saturating_sub(known.floor_ts)).physical_ms();
    mark.ts <= recovery_ts && (known.floor_ts == 0 || lag_ms <= RECOVERY_LAG_MS_MAX)
}
