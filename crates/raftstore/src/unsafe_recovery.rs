//! Unsafe recovery: restores a region that has permanently lost a majority of its voters, from one surviving replica.
//!
//! [`plan`] chooses the replica from the state of all surviving stores. [`UnsafeRecovery`] executes one store's part while it is
//! stopped.
//!
//! 1. The replica applies its whole log as if it were committed. No quorum remains to decide otherwise, and an acknowledged write
//!    is in the log of every voter that acknowledged it.
//! 2. It becomes the only voter, with an epoch and a term above any that the lost peers can have reached.
//! 3. It elects itself at its next start. The other surviving peers learn that they were removed, and PD adds new ones.
//!
//! Writes that only the lost peers had are lost. Writes that were never acknowledged may appear. The store therefore notes a
//! break in the range's history, which gets its timestamp when the store next starts.

mod plan;

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{MonoTime, PeerId, RegionId, StoreId, Ts};
use engine::kv::{FeedState, Range, breaks, feed_state, region_range};
use engine::staging::Staging;
use engine::{Batch, Cf, Engine, keys};
use prost::Message;
use proto::ferrite_raft::{Cause, RaftState, RegionState, region_state};
use proto::metapb::{Region, RegionEpoch};
use raft::eraftpb::Entry;

pub use self::plan::{Choice, Fork, Plan, PlanError, Quarantines, Side, Step, lost_voters, plan};
use crate::apply::{Applier, ApplyTask, Committed, Outcome, Wait};
use crate::command::membership::{changes_conf, removes};
use crate::config::Config;
use crate::log::lineage::{self, Lineage};
use crate::log::{INITIAL, LogPosition, RaftLog, RaftWrite};
use crate::offline::{Facts, find, last_position};
pub use crate::region::recovery::{OFFLINE_IDS, RecoveryStep};
use crate::region::recovery::{RAISE, only_voter};
use crate::snapshot::Snapshots;
use crate::store::{self, Store};
use crate::{Error, region};

/// The steps in one request to a running store.
pub const STEPS_MAX: usize = 1024;
/// The size of the entries that are applied at once.
const APPLY_BYTES: u64 = 8 << 20;

/// An error of unsafe recovery.
#[derive(Debug, thiserror::Error)]
pub enum UnsafeRecoveryError {
    #[error("region {region}: {reason}")]
    Rejected { region: RegionId, reason: String },
    #[error(transparent)]
    Store(#[from] Error),
}

type Result<T> = std::result::Result<T, UnsafeRecoveryError>;

fn reject<T>(region: RegionId, reason: impl Into<String>) -> Result<T> {
    let reason = reason.into();
    Err(UnsafeRecoveryError::Rejected { region, reason })
}

/// A stopped store, opened for unsafe recovery. Opening it finishes any work that a crash interrupted, as a normal start does.
pub struct UnsafeRecovery {
    store: Store,
    engine: Arc<dyn Engine>,
    log: Arc<dyn RaftLog>,
    appliers: BTreeMap<RegionId, Applier>,
    peers: BTreeMap<RegionId, PeerId>,
    /// The ranges whose breaks are durable.
    noted: BTreeMap<RegionId, Range>,
}

impl UnsafeRecovery {
    /// Opens the store `id` on its data.
    pub fn open(
        id: StoreId,
        engine: Arc<dyn Engine>,
        log: Arc<dyn RaftLog>,
        snapshots: Arc<dyn Snapshots>,
        staging: Arc<dyn Staging>,
    ) -> Result<UnsafeRecovery> {
        let mut store = Store::new(
            id,
            Arc::new(Config::default()),
            engine.clone(),
            log.clone(),
            snapshots,
            staging,
            0,
        );
        let found = store.recover(MonoTime::default())?;
        let mut unsafe_recovery = UnsafeRecovery {
            store,
            engine,
            log,
            appliers: BTreeMap::new(),
            peers: BTreeMap::new(),
            noted: BTreeMap::new(),
        };
        for (peer, applier) in found {
            unsafe_recovery.register(peer.peer_id(), applier);
        }
        Ok(unsafe_recovery)
    }

    fn register(&mut self, peer: PeerId, applier: Applier) {
        self.peers.insert(applier.region_id(), peer);
        self.appliers.insert(applier.region_id(), applier);
    }

    /// Commits and applies a region's whole log, and returns its last index. This can split the region, or merge a prepared
    /// neighbour into it. The call is idempotent.
    pub fn apply_log(&mut self, id: RegionId) -> Result<u64> {
        let Some(applier) = self.appliers.get(&id) else {
            return reject(id, "this store has no data for the region");
        };
        let found = find(&*self.log, id, applier.applied())?;
        self.check_not_removed(id, applier.applied().index, found.last_index)?;
        let state = RaftState {
            commit: found.last_index,
            ..found.state
        };
        self.write_state(id, state)?;
        self.apply_to(id, found.last_index)?;
        self.sync()?;
        Ok(found.last_index)
    }

    /// Applies the whole log, makes this store's replica the only voter, and returns the resulting region. Its epoch exceeds both
    /// the current one and `above`. If `rolls_back` is set, a prepared merge is rolled back.
    pub fn make_only_voter(&mut self, id: RegionId, above: RegionEpoch, rolls_back: bool) -> Result<Region> {
        self.apply_log(id)?;
        // Applying the log may have merged the region into a neighbour.
        let (Some(applier), Some(&peer)) = (self.appliers.get(&id), self.peers.get(&id)) else {
            return reject(id, "another region now owns its range");
        };
        if let Some(merging) = applier.merging.as_ref().filter(|_| !rolls_back) {
            let target = merging.target.id;
            return reject(id, format!("it is merging into region {target}: recover that region first"));
        }
        let Some(me) = region::peer_of(applier.region(), peer) else {
            return reject(id, format!("it does not list this store's peer {peer}"));
        };
        let region = only_voter(applier.region(), me, self.store.registry().quarantine().release(above));
        let found = find(&*self.log, id, applier.applied())?;
        let last = last_position(&found);
        if applier.applied() != last {
            let applied = applier.applied();
            return reject(id, format!("{applied:?} is applied, but its log ends at {last:?}"));
        }
        let record = RegionState {
            state: region_state::State::Normal as i32,
            region: Some(region.clone()),
            peer_id: peer.0,
            since: Some(applier.since),
            ..RegionState::default()
        };
        // Write the log first. A higher term alone is harmless, but a recovered region without its log state is not.
        let state = RaftState {
            term: found.state.term.max(last.term) + RAISE,
            vote: 0,
            commit: last.index,
            ..found.state
        };
        self.write_state(id, state)?;
        self.note_breaks(&[&region])?;
        let mut batch = Batch::new();
        batch.put(Cf::Local, keys::region_state(id), record.encode_to_vec());
        self.engine
            .write(batch)
            .map_err(|source| Error::Engine { act: "write", source })?;
        self.sync()?;
        self.write_log(id, state, Some(lineage::released(&self.log.lineage(id))))?;
        self.store.on_region_changed(&region);
        self.store.registry().set_merging(id, None);
        // The applier's state is stale. The next start loads the region again.
        self.appliers.remove(&id);
        Ok(region)
    }

    /// Keeps a replica of a forked region out of Raft until it is recovered.
    pub fn stop(&mut self, facts: &Facts) -> Result<()> {
        let lineage = Lineage {
            is_stopped: true,
            ..self.log.lineage(facts.id())
        };
        self.write_log(facts.id(), find(&*self.log, facts.id(), facts.applied)?.state, Some(lineage))
    }

    /// Destroys a replica: its data, then its log.
    pub fn destroy(&mut self, facts: &Facts) -> Result<()> {
        self.appliers.remove(&facts.id());
        Ok(self.store.destroy(&facts.region, facts.peer)?)
    }

    /// Creates an empty region with one peer on this store, for a range whose data is lost. Its epoch and term exceed those in
    /// `all`, which lists the store's regions. Removed replicas that overlap it are destroyed first.
    pub fn create(&mut self, region: Region, all: &[Facts]) -> Result<Region> {
        let id = RegionId(region.id);
        if !region.end_key.is_empty() && region.start_key >= region.end_key {
            return reject(id, "its end key precedes its start key");
        }
        let Some(me) = region::peer_on(&region, self.store.id()).filter(|me| me.id != 0 && region.peers.len() == 1) else {
            return reject(id, "its only peer must be on this store");
        };
        let overlaps = |facts: &&Facts| facts.id() == id || region::overlap(&facts.region, &region);
        let (id_taken, range_taken) = (
            "it must have an id that does not exist on this store",
            "another region on this store overlaps its range",
        );
        // Check before destroying anything, because a removed replica may be the last one with the data.
        let mut live = all.iter().filter(|facts| facts.state.holds_range() && !facts.is_removed());
        if !id.is_some() || live.clone().any(|facts| facts.id() == id) {
            return reject(id, id_taken);
        }
        if live.any(|facts| region::overlap(&facts.region, &region)) {
            return reject(id, range_taken);
        }
        let removed = Vec::from_iter(all.iter().filter(|facts| facts.is_removed()).filter(overlaps));
        if removed.iter().any(|facts| !region::overlap(&facts.region, &region)) {
            return reject(id, id_taken);
        }
        removed.into_iter().try_for_each(|facts| self.destroy(facts))?;
        if self.appliers.contains_key(&id) {
            return reject(id, id_taken);
        }
        if self.store.registry().is_taken(&region) {
            return reject(id, range_taken);
        }
        let highest = |of: fn(&Facts) -> u64| all.iter().map(of).max().unwrap_or_default();
        let above = RegionEpoch {
            conf_ver: highest(|facts| region::epoch(&facts.region).conf_ver),
            version: highest(|facts| region::epoch(&facts.region).version),
        };
        let made = only_voter(&region, me, self.store.registry().quarantine().release(above));
        let state = RaftState {
            term: highest(|facts| facts.log.term).max(INITIAL.term) + RAISE,
            vote: 0,
            commit: INITIAL.index,
            truncated_index: INITIAL.index,
            truncated_term: INITIAL.term,
        };
        self.note_breaks(&[&made])?;
        self.clear(&made)?;
        store::write_regions(&*self.engine, &*self.log, self.store.id(), std::slice::from_ref(&made))?;
        self.write_state(id, state)?;
        Ok(made)
    }

    /// Notes an undated break for all data of these regions. Each step does that itself, but rewrites the store's whole list of
    /// breaks, so call this before many steps.
    pub fn note_breaks(&mut self, regions: &[&Region]) -> Result<()> {
        let ranges = regions.iter().map(|region| (RegionId(region.id), region_range(region)));
        let new = Vec::from_iter(ranges.filter(|(id, range)| self.noted.get(id) != Some(range)));
        if new.is_empty() {
            return Ok(());
        }
        let state = FeedState::read(&*self.engine.snapshot(), feed_state::UNDATED);
        let (mut state, mut batch) = (state.map_err(|source| Error::Engine { act: "read", source })?, Batch::new());
        let events = new
            .iter()
            .flat_map(|(_, range)| breaks::of_all_data(Cause::UnsafeRecovery, range, Ts(0)..Ts(0)));
        state.record_all(&Vec::from_iter(events));
        state.write(feed_state::UNDATED, &mut batch);
        self.engine
            .write(batch)
            .map_err(|source| Error::Engine { act: "write", source })?;
        self.sync()?;
        self.noted.extend(new);
        Ok(())
    }

    /// Deletes any log and data that an earlier region left in this unowned range.
    fn clear(&self, region: &Region) -> Result<()> {
        let log = self.log.remove(RegionId(region.id));
        log.map_err(|source| Error::Log { act: "write", source })?;
        let (start, end) = (keys::data_key(&region.start_key), keys::data_end_key(&region.end_key));
        for cf in Cf::DATA {
            let cleared = self.engine.delete_range(cf, &start, &end);
            cleared.map_err(|source| Error::Engine {
                act: "clear a range of",
                source,
            })?;
        }
        Ok(())
    }

    /// Fails if the log removes this store's peer, because applying it would destroy the replica.
    fn check_not_removed(&self, id: RegionId, applied: u64, last: u64) -> Result<()> {
        let peer = self.peers.get(&id).map_or(0, |peer| peer.0);
        self.each_chunk(id, applied, last, |entries| {
            for entry in entries {
                if removes(entry, peer) {
                    let index = entry.index;
                    return reject(
                        id,
                        format!("entry {index} of its log removes this store's peer {peer}: use another replica"),
                    );
                }
            }
            Ok(())
        })
    }

    /// Calls `f` with the entries `(applied, last]`, in chunks.
    fn each_chunk(&self, id: RegionId, applied: u64, last: u64, mut f: impl FnMut(&[Entry]) -> Result<()>) -> Result<()> {
        let mut done = applied;
        while done < last {
            let entries = self.entries(id, done + 1, last)?;
            f(&entries)?;
            done += entries.len() as u64;
        }
        Ok(())
    }

    fn entries(&self, id: RegionId, low: u64, last: u64) -> Result<Vec<Entry>> {
        let entries = self.log.entries(id, low, last + 1, APPLY_BYTES);
        let entries = entries.map_err(|source| Error::Log { act: "read", source })?;
        if entries.first().is_some_and(|first| first.index == low) {
            Ok(entries)
        } else {
            reject(id, format!("its log is missing entry {low}"))
        }
    }

    /// Applies a region's entries up to and including `last`.
    fn apply_to(&mut self, id: RegionId, last: u64) -> Result<()> {
        while let Some(applied) = self
            .appliers
            .get(&id)
            .map(|applier| applier.applied().index)
            .filter(|&applied| applied < last)
        {
            let entries = self.entries(id, applied + 1, last)?;
            let committed = entries.into_iter().map(committed).collect();
            self.run(id, ApplyTask::Entries(committed))?;
        }
        Ok(())
    }

    /// Runs an apply task to completion, including any work that it needs from other regions.
    fn run(&mut self, id: RegionId, task: ApplyTask) -> Result<()> {
        let mut tasks = std::collections::VecDeque::from([task]);
        while let Some(task) = tasks.pop_front() {
            let applier = self.appliers.get_mut(&id).expect("asked for by the caller");
            let outcome = applier.run(task)?;
            let waits = self.handle_outcome(&outcome)?;
            if let Some(wait) = waits {
                self.catch_up(id, wait)?;
                tasks.push_front(ApplyTask::Resume);
            }
            for task in outcome.resumed.into_iter().rev() {
                tasks.push_front(task);
            }
        }
        Ok(())
    }

    /// Loads the regions that a split created and destroys a merged source. Returns the merge source to wait for, if any.
    fn handle_outcome(&mut self, outcome: &Outcome) -> Result<Option<Wait>> {
        for created in &outcome.created {
            if let Some((peer, applier)) = self.store.create_split_peer(created, MonoTime::default())? {
                self.register(peer.peer_id(), applier);
            }
        }
        for &merged in &outcome.merged {
            self.appliers.remove(&merged);
            self.store.end_merged(merged)?;
        }
        Ok(outcome.waits)
    }

    /// Applies the log of a source that merges into `id`. The target's commit entry proves that those entries are committed.
    fn catch_up(&mut self, id: RegionId, wait: Wait) -> Result<()> {
        let source = wait.source;
        let Some(applier) = self.appliers.get(&source).filter(|_| !wait.is_gone) else {
            return reject(
                id,
                format!("its log commits a merge of region {source}, which no longer exists on this store: use another replica"),
            );
        };
        let found = find(&*self.log, source, applier.applied())?;
        let applied = applier.applied();
        let holds = found.last_index >= wait.at.index && self.term_at(source, wait.at.index)? == wait.at.term;
        if !holds {
            return reject(
                id,
                format!("its log commits a merge of region {source}, whose log on this store is too short"),
            );
        }
        self.check_not_removed(source, applied.index, wait.at.index)?;
        self.apply_to(source, wait.at.index)
    }

    fn term_at(&self, id: RegionId, index: u64) -> Result<u64> {
        Ok(self.entries(id, index, index)?.first().map_or(0, |entry| entry.term))
    }

    fn write_state(&self, id: RegionId, state: RaftState) -> Result<()> {
        self.write_log(id, state, None)
    }

    fn write_log(&self, id: RegionId, state: RaftState, lineage: Option<Lineage>) -> Result<()> {
        let write = RaftWrite {
            region: id,
            state: Some(state),
            lineage,
            ..RaftWrite::default()
        };
        let written = self.log.write(&[write], true);
        Ok(written.map_err(|source| Error::Log { act: "write", source })?)
    }

    fn sync(&self) -> Result<()> {
        Ok(self.engine.sync().map_err(|source| Error::Engine { act: "sync", source })?)
    }
}

fn committed(entry: Entry) -> Committed {
    Committed {
        index: entry.index,
        term: entry.term,
        changes_conf: changes_conf(&entry),
        data: entry.data,
        context: entry.context,
        ..Committed::default()
    }
}

/// Returns a key that orders logs by Raft's up-to-date rule.
pub(crate) fn log_order(last: LogPosition) -> (u64, u64) {
    (last.term, last.index)
}

#[cfg(test)]
mod tests;
