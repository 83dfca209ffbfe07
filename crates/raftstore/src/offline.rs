//! Reads the state of a store's regions from its disk, and checks that the records are consistent. It changes no data. A running
//! store uses it only for unsafe recovery.

pub mod wire;

use std::collections::BTreeSet;

use base::{PeerId, RegionId, StoreId};
use engine::{Engine, keys};
use prost::Message;
use proto::ferrite_raft::{ApplyState, Command, RegionState, region_state};
use proto::metapb::{Peer, Region, RegionEpoch};

use crate::command::membership;
use crate::data::records;
use crate::log::lineage::{self, Branch, Lineage};
use crate::log::{Entry, Found, INITIAL, LogPosition, RaftLog, continued_log, initial_log};
use crate::region::merge::{Merging, merging_of};
use crate::snapshot::{Key, Snapshots};
use crate::{Error, Result, region};

/// The state of this store's peer of a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Normal,
    /// The region is the source of a prepared merge.
    Merging,
    /// A Raft snapshot has replaced the log but not the data. The next start finishes the installation.
    Applying,
    /// The peer is uninitialized: it may have voted, but has no data.
    Empty,
    /// The peer was destroyed.
    Tombstone,
}

impl State {
    pub fn name(self) -> &'static str {
        match self {
            State::Normal => "normal",
            State::Merging => "merging",
            State::Applying => "applying",
            State::Empty => "empty",
            State::Tombstone => "tombstone",
        }
    }

    /// Returns true if the peer owns its range, or will after installing its snapshot.
    pub fn holds_range(self) -> bool {
        matches!(self, State::Normal | State::Merging | State::Applying)
    }
}

/// The state of a region's Raft log, as the next start would see it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogFacts {
    /// The peer's current term. `vote` is its vote in that term.
    pub term: u64,
    pub vote: u64,
    /// The stored commit index. It can be below the applied index, because it is written only together with other changes.
    pub commit: u64,
    /// The position just before the first entry.
    pub truncated: LogPosition,
    pub last: LogPosition,
}

/// The state of one region on a store's disk.
#[derive(Clone, Debug, PartialEq)]
pub struct Facts {
    pub store: StoreId,
    /// The region as of the applied index. It has no peers for [`State::Empty`], or for a tombstone whose data is deleted.
    pub region: Region,
    /// The region with all committed membership changes in the log. After a crash, the engine can be far behind the log.
    pub known: Region,
    /// The ID of this store's peer.
    pub peer: PeerId,
    pub state: State,
    pub merging: Option<Merging>,
    /// For the tombstone of a merge source, the target region.
    pub merged_into: RegionId,
    /// The epoch since which the peer has applied every change from the log.
    pub since: RegionEpoch,
    pub applied: LogPosition,
    pub log: LogFacts,
    /// The first entry of each term that starts after the applied entry, in ascending order.
    pub later_terms: Vec<LogPosition>,
    pub lineage: Lineage,
    /// At least this many entries at the end of the log change neither data nor the range.
    pub idle_entries: u64,
}

impl Facts {
    pub fn id(&self) -> RegionId {
        RegionId(self.region.id)
    }

    /// Returns this store's peer as the region lists it.
    pub fn me(&self) -> Option<&Peer> {
        region::peer_of(&self.region, self.peer)
    }

    /// Returns true if a committed membership change has removed this store's peer. The next start destroys it.
    pub fn is_removed(&self) -> bool {
        self.state.holds_range() && self.me().is_some() && region::peer_of(&self.known, self.peer).is_none()
    }

    /// Returns the commit index with which the peer would start.
    pub fn commit(&self) -> u64 {
        self.log.commit.max(self.applied.index).min(self.log.last.index)
    }

    /// Returns true if a fork keeps the replica out of Raft.
    pub fn is_forked(&self) -> bool {
        lineage::is_forked(&self.lineage)
    }

    pub(crate) fn branch(&self) -> Branch {
        lineage::branch(&self.lineage, self.log.last, self.commit())
    }

    /// Returns the term of the entry at `index`, if the log has it after its data and the term is known.
    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        let (truncated, last) = (self.log.truncated, self.log.last);
        let base = std::cmp::max_by_key(truncated, self.applied, |position| position.index);
        let is_complete = self.later_terms.last().unwrap_or(&base).term == last.term;
        let is_known = index == base.index || (is_complete && (base.index..=last.index).contains(&index));
        let run = self.later_terms.iter().rfind(|run| run.index <= index);
        is_known.then_some(run.unwrap_or(&base).term)
    }
}

/// Reads the state of all regions on a store, ordered by region ID.
pub fn read(store: StoreId, engine: &dyn Engine, log: &dyn RaftLog) -> Result<Vec<Facts>> {
    let mut all = read_from(store, engine, log, RegionId(0))?.collect::<Result<Vec<_>>>()?;
    let seen = BTreeSet::from_iter(all.iter().map(Facts::id));
    for id in log.regions().into_iter().filter(|id| !seen.contains(id)) {
        let region = Region {
            id: id.0,
            ..Region::default()
        };
        all.push(Facts {
            store,
            known: region.clone(),
            region,
            peer: PeerId(0),
            state: State::Empty,
            merging: None,
            merged_into: RegionId(0),
            since: RegionEpoch::default(),
            applied: LogPosition::default(),
            log: log_facts(&find(log, id, LogPosition::default())?),
            later_terms: Vec::new(),
            lineage: Lineage::default(),
            idle_entries: 0,
        });
    }
    all.sort_by_key(Facts::id);
    Ok(all)
}

/// Reads the regions one by one, in the order of their IDs from `first` on. It leaves out those in [`State::Empty`].
pub fn read_from<'a>(
    store: StoreId,
    engine: &'a dyn Engine,
    log: &'a dyn RaftLog,
    first: RegionId,
) -> Result<impl Iterator<Item = Result<Facts>> + 'a> {
    Ok(records::region_states_from(engine, first)?.map(move |record| facts_of(store, engine, log, &record?)))
}

/// Returns `None` if the store has never had data of the region.
pub fn read_one(store: StoreId, engine: &dyn Engine, log: &dyn RaftLog, id: RegionId) -> Result<Option<Facts>> {
    let record: Option<RegionState> = records::read(engine, &keys::region_state(id), "region state")?;
    record.map(|record| facts_of(store, engine, log, &record)).transpose()
}

fn facts_of(store: StoreId, engine: &dyn Engine, entries: &dyn RaftLog, record: &RegionState) -> Result<Facts> {
    let region = record.region.clone().unwrap_or_default();
    let id = RegionId(region.id);
    let apply: ApplyState = records::read(engine, &keys::apply_state(id), "apply state")?.unwrap_or_default();
    let applied = LogPosition {
        index: apply.applied_index,
        term: apply.applied_term,
    };
    let found = find(entries, id, applied)?;
    let found = continued_log(&found, &apply).unwrap_or(found);
    let log = log_facts(&found);
    let is_later = |run: &LogPosition| run.index > applied.index && run.term > applied.term;
    let commit = log.commit.max(applied.index).min(log.last.index);
    let known = match record.state() {
        region_state::State::Tombstone => region.clone(),
        _ => with_members(region.clone(), applied.index, commit, entries)?,
    };
    let state = match record.state() {
        region_state::State::Tombstone => State::Tombstone,
        _ if applied.index < log.truncated.index => State::Applying,
        region_state::State::Merging => State::Merging,
        region_state::State::Normal => State::Normal,
    };
    let lineage = entries.lineage(id);
    Ok(Facts {
        store,
        region,
        known,
        peer: PeerId(record.peer_id),
        state,
        merging: merging_of(record),
        merged_into: RegionId(record.merged_into),
        since: record.since.unwrap_or_default(),
        applied,
        log,
        later_terms: found.term_runs.into_iter().filter(is_later).collect(),
        idle_entries: count_idle_entries(entries, id, &lineage::branch(&lineage, log.last, commit)),
        lineage,
    })
}

/// The search for a log's last write ends after this many entries.
const IDLE_ENTRIES_MAX: usize = 256;

/// Counts the elections, membership changes and digests at the end of a log. An entry that cannot be read counts as a write.
fn count_idle_entries(log: &dyn RaftLog, id: RegionId, branch: &Branch) -> u64 {
    let is_digest = |entry: &Entry| Command::decode(entry.data.clone()).is_ok_and(|command| command.digest != 0);
    let is_idle = |entry: &Entry| entry.data.is_empty() || membership::changes_conf(entry) || is_digest(entry);
    let indexes = (1..=branch.last_index).rev().take(IDLE_ENTRIES_MAX);
    let idle = indexes.take_while(|&index| {
        let starts_term = branch.starts.iter().any(|start| start.index == index);
        starts_term
            || log
                .entries(id, index, index + 1, READ_BYTES)
                .is_ok_and(|read| read.first().is_some_and(is_idle))
    });
    idle.count() as u64
}

/// Applies the membership changes in the entries `(applied, commit]` to `region`. It stops at a gap in the log.
fn with_members(mut region: Region, applied: u64, commit: u64, log: &dyn RaftLog) -> Result<Region> {
    let mut done = applied;
    while done < commit {
        let entries = log.entries(RegionId(region.id), done + 1, commit + 1, READ_BYTES);
        let entries = entries.map_err(|source| Error::Log { act: "read", source })?;
        if entries.first().is_none_or(|first| first.index != done + 1) {
            break;
        }
        done += entries.len() as u64;
        for entry in entries {
            if let Some(next) = membership::members_after(&region, &entry)? {
                region = next;
            }
        }
    }
    Ok(region)
}

/// The number of retries for a log that appears corrupt.
const FIND_RETRIES: u32 = 3;

/// Returns a region's log as recovery would see it. `applied` identifies a region that a split has just created.
pub(crate) fn find(log: &dyn RaftLog, id: RegionId, applied: LogPosition) -> Result<Found> {
    let mut found = log.find(id);
    // A running store may compact the log concurrently.
    for _ in 0..FIND_RETRIES {
        if found.is_err() {
            found = log.find(id);
        }
    }
    let found = found
        .map_err(|source| Error::Log { act: "read", source })?
        .unwrap_or_default();
    if applied == INITIAL && found.last_index < INITIAL.index {
        Ok(initial_log(&found.state))
    } else {
        Ok(found)
    }
}

fn log_facts(found: &Found) -> LogFacts {
    let truncated = LogPosition {
        index: found.state.truncated_index,
        term: found.state.truncated_term,
    };
    LogFacts {
        term: found.state.term,
        vote: found.state.vote,
        commit: found.state.commit,
        truncated,
        last: last_position(found),
    }
}

pub(crate) fn last_position(found: &Found) -> LogPosition {
    let runs_end = found.term_runs.last().map_or(found.state.truncated_term, |run| run.term);
    LogPosition {
        index: found.last_index,
        term: runs_end,
    }
}

/// The size of the entries that are read at once.
const READ_BYTES: u64 = 8 << 20;

/// Returns a store's inconsistencies, each with its region.
pub fn check(all: &[Facts], log: &dyn RaftLog, snapshots: &dyn Snapshots) -> Result<Vec<(RegionId, String)>> {
    let mut faults = Vec::new();
    for facts in all {
        let mut found = check_one(facts);
        if matches!(facts.state, State::Normal | State::Merging) {
            found.extend(check_entries(facts, log)?);
        }
        let key = Key {
            region: facts.id(),
            position: facts.log.truncated,
        };
        if facts.state == State::Applying && !snapshots.contains(key) {
            found.push(format!(
                "its log begins after {}, but neither its data ({}) nor a raft snapshot reaches that index",
                facts.log.truncated.index, facts.applied.index
            ));
        }
        faults.extend(found.into_iter().map(|fault| (facts.id(), fault)));
    }
    faults.extend(overlaps(all));
    Ok(faults)
}

/// Checks a region's records against each other.
fn check_one(facts: &Facts) -> Vec<String> {
    let (log, region, mut faults) = (&facts.log, &facts.region, Vec::new());
    if log.commit > log.last.index {
        faults.push(format!("{} is committed, but its log ends at {}", log.commit, log.last.index));
    }
    if log.term < log.last.term {
        faults.push(format!(
            "its last entry has term {}, but its current term is {}",
            log.last.term, log.term
        ));
    }
    if !facts.state.holds_range() {
        return faults;
    }
    if facts.applied.index > log.last.index {
        faults.push(format!(
            "{} is applied, but its log ends at {}: the raft log is corrupt",
            facts.applied.index, log.last.index
        ));
    }
    if facts.me().is_none() {
        faults.push(format!("it does not list this store's peer {}", facts.peer));
    } else if facts.me().is_some_and(|me| me.store_id != facts.store.0) {
        faults.push(format!("it lists this store's peer {} on another store", facts.peer));
    }
    let stores: BTreeSet<u64> = region.peers.iter().map(|peer| peer.store_id).collect();
    let peers: BTreeSet<u64> = region.peers.iter().map(|peer| peer.id).collect();
    if stores.len() != region.peers.len() || peers.len() != region.peers.len() || stores.contains(&0) || peers.contains(&0) {
        faults.push("it lists a peer or a store twice, or without an id".to_owned());
    }
    let epoch = region::epoch(region);
    if epoch.conf_ver == 0 || epoch.version == 0 {
        faults.push("it has no epoch".to_owned());
    }
    if !region.end_key.is_empty() && region.start_key >= region.end_key {
        faults.push("its end key precedes its start key".to_owned());
    }
    faults
}

/// Checks that the log is contiguous and matches the last applied entry.
fn check_entries(facts: &Facts, log: &dyn RaftLog) -> Result<Vec<String>> {
    let (truncated, last) = (facts.log.truncated, facts.log.last);
    let mut faults = Vec::new();
    let (mut before, mut of_applied) = (truncated, (facts.applied.index == truncated.index).then_some(truncated.term));
    while before.index < last.index {
        let entries = log
            .entries(facts.id(), before.index + 1, last.index + 1, READ_BYTES)
            .map_err(|source| Error::Log { act: "read", source })?;
        if entries.is_empty() {
            faults.push(format!("its log is missing entry {}", before.index + 1));
            return Ok(faults);
        }
        for entry in entries {
            if entry.index != before.index + 1 || entry.term < before.term {
                faults.push(format!(
                    "its log has entry {} of term {} after entry {} of term {}",
                    entry.index, entry.term, before.index, before.term
                ));
                return Ok(faults);
            }
            before = LogPosition {
                index: entry.index,
                term: entry.term,
            };
            if entry.index == facts.applied.index {
                of_applied = Some(entry.term);
            }
        }
    }
    if of_applied.is_some_and(|term| term != facts.applied.term) {
        faults.push(format!(
            "entry {} was applied with term {}, but its log has a different term at that index",
            facts.applied.index, facts.applied.term
        ));
    }
    Ok(faults)
}

fn overlaps(all: &[Facts]) -> Vec<(RegionId, String)> {
    let mut held: Vec<&Facts> = all.iter().filter(|facts| facts.state.holds_range()).collect();
    held.sort_by(|a, b| a.region.start_key.cmp(&b.region.start_key));
    let mut faults = Vec::new();
    // The region with the highest end key so far.
    let mut furthest: Option<&Facts> = None;
    for facts in held {
        if let Some(before) = furthest.filter(|before| region::overlap(&before.region, &facts.region)) {
            faults.push((facts.id(), format!("region {} overlaps its range", before.id())));
        }
        let ends_later = |before: &Facts| {
            let (a, b) = (&facts.region.end_key, &before.region.end_key);
            !b.is_empty() && (a.is_empty() || a > b)
        };
        if furthest.is_none_or(ends_later) {
            furthest = Some(facts);
        }
    }
    faults
}
