//! The lifecycle of a store's peers: recovery at startup, creation by bootstrap, split or message, and destruction.
//!
//! [`Store`] makes the decisions and a shell executes them. It owns no peers, so a shell can distribute them over threads.
//! [`liveness`], [`pacer`], [`repair`] and [`sweep`] make the other decisions that concern many peers at once.

pub mod catch_up;
mod fork;
pub mod liveness;
pub mod log_budget;
pub mod pacer;
pub mod repair;
mod short_log;
pub mod shrinkage;
pub mod sweep;

use std::sync::Arc;

use base::{MonoTime, PeerId, RegionId, StoreId};
use engine::kv::{FeedState, feed_state, journal, region_range};
use engine::staging::Staging;
use engine::{Batch, Cf, Engine, keys};
use prost::Message;
use proto::ferrite_raft::{ApplyState, RegionState, region_state};
use proto::metapb::{Peer as PeerMeta, Region, RegionEpoch};

use crate::apply::Applier;
use crate::config::Config;
pub use crate::data::records::{
    raise_level, read_ident, read_level, read_quarantine, write_ident, write_quarantine, write_regions,
};
use crate::data::records::{read, read_region_states};
use crate::log::{INITIAL, LogPosition, RaftLog, initial_log};
use crate::peer::log_cache::LogCache;
use crate::peer::quarantine::removal_request;
use crate::peer::{Peer, Start};
use crate::region::merge::{Merging, merging_of};
use crate::registry::{NewSplitPeer, Registry, Tombstone};
use crate::session::Sessions;
use crate::snapshot::{Key, Snapshots};
use crate::space::{Need, Space};
use crate::{Error, RaftMessage, Result, message, region};

/// What to do with a message from another store.
pub enum Decision {
    /// Deliver it to the region's peer.
    Deliver,
    /// Start this new peer and deliver the message to it.
    Create(Box<(Peer, Applier)>),
    /// Destroy this peer, which was removed from the region.
    Destroy(PeerId),
    /// Destroy the peers of these merged regions. They block a Raft snapshot, which the leader will resend.
    Clear(Vec<RegionId>),
    /// Send this response, which reports that a peer was removed.
    Respond(RaftMessage),
    Drop,
}

/// A region's stored state, apart from its range and its log.
#[derive(Default)]
struct StoredState {
    /// The epoch since which the peer has applied every change from the log.
    since: RegionEpoch,
    merging: Option<Merging>,
}

impl StoredState {
    fn begins_with(region: &Region) -> StoredState {
        StoredState {
            since: region::epoch(region),
            merging: None,
        }
    }
}

/// Clones share the store, so one can destroy a peer while another handles messages.
#[derive(Clone)]
pub struct Store {
    id: StoreId,
    config: Arc<Config>,
    engine: Arc<dyn Engine>,
    log: Arc<dyn RaftLog>,
    snapshots: Arc<dyn Snapshots>,
    staging: Arc<dyn Staging>,
    space: Space,
    seed: u64,
    registry: Arc<Registry>,
    sessions: Arc<Sessions>,
}

impl Store {
    /// Opens the store `id` on data that [`write_ident`] prepared. `seed` must differ at each start.
    pub fn new(
        id: StoreId,
        config: Arc<Config>,
        engine: Arc<dyn Engine>,
        log: Arc<dyn RaftLog>,
        snapshots: Arc<dyn Snapshots>,
        staging: Arc<dyn Staging>,
        seed: u64,
    ) -> Store {
        Store {
            id,
            sessions: Arc::new(Sessions::new(id, &config, seed)),
            config,
            engine,
            log,
            snapshots,
            staging,
            space: Space::default(),
            seed,
            registry: Arc::default(),
        }
    }

    /// Makes the store and its appliers wait for disk space instead of failing.
    pub fn with_space(self, space: Space) -> Store {
        Store { space, ..self }
    }

    pub(crate) fn engine(&self) -> &dyn Engine {
        &*self.engine
    }

    pub fn id(&self) -> StoreId {
        self.id
    }

    /// Returns the regions that have a peer on this store.
    pub fn regions(&self) -> Vec<RegionId> {
        self.registry.ids()
    }

    /// Loads all peers at startup, and finishes any work that a crash interrupted.
    pub fn recover(&mut self, now: MonoTime) -> Result<Vec<(Peer, Applier)>> {
        self.snapshots.attach(&self.engine);
        self.registry.set_quarantine(read_quarantine(&*self.engine)?);
        let own = FeedState::read(&*self.engine.snapshot(), feed_state::STORE);
        let own = own.map_err(|source| Error::Engine { act: "read", source })?;
        self.registry.tap().publish(feed_state::STORE, &Arc::new(own));
        let mut peers = Vec::new();
        let states = read_region_states(&*self.engine)?;
        self.continue_short_logs(&states)?;
        for state in states {
            let gone = state.state() == region_state::State::Tombstone;
            let region = state.region.clone().unwrap_or_default();
            if gone {
                let id = RegionId(region.id);
                let noted = LogPosition {
                    index: state.applied_index,
                    term: state.applied_term,
                };
                let tombstone = Tombstone {
                    peer: PeerId(state.peer_id),
                    epoch: region::epoch(&region),
                    since: state.since.unwrap_or_default(),
                    merged_into: RegionId(state.merged_into),
                    merged_version: state.merged_version,
                    // If only the applier recorded the removal, the position is still in the apply state.
                    applied: if noted.index > 0 { noted } else { self.applied(id)? },
                };
                self.registry.restore_tombstone(id, tombstone.clone());
                if !region.peers.is_empty() {
                    self.delete_remains(&region, &tombstone)?;
                }
                continue;
            }
            let me = region::peer_of(&region, PeerId(state.peer_id))
                .cloned()
                .ok_or_else(|| Error::Inconsistent {
                    region: RegionId(region.id),
                    what: format!("it does not list this store's peer {}", state.peer_id),
                })?;
            self.finish_rebuild(RegionId(region.id), me)?;
            let past = StoredState {
                since: state.since.unwrap_or_default(),
                merging: merging_of(&state),
            };
            peers.push(self.load(me, region, past, now)?);
        }
        for id in self.log.regions() {
            if self.registry.held(id).is_none()
                && let Some((key, region)) = self.interrupted(id)?
                && let Some(me) = region::peer_on(&region, self.id).copied()
            {
                // The peer was removed before its snapshot was installed.
                if self.registry.tombstone(id).is_some_and(|tombstone| tombstone.peer.0 >= me.id) {
                    self.forget_interrupted(key)?;
                // If the range is taken, another region must first apply a split. A later message then restores the peer.
                } else if !self.registry.is_taken(&region) {
                    peers.push(self.load(me, region, StoredState::default(), now)?);
                }
            }
        }
        // A file that cannot be listed now only wastes space until the next start.
        let received = self.snapshots.received().unwrap_or_default();
        received.into_iter().try_for_each(|key| self.forget_snapshot(key))?;
        // Aborted merges can be detected only now that all targets are loaded.
        for (peer, _) in &mut peers {
            if self.registry.is_merge_aborted(peer.region_id()) {
                peer.on_merge_aborted();
            }
        }
        Ok(peers)
    }

    /// Repeats an interrupted installation of a snapshot at the applied index, which may have deleted a part of the data. Only
    /// the file shows that one was in progress. If none was, the snapshot equals the data, so installing it is harmless.
    fn finish_rebuild(&self, id: RegionId, me: PeerMeta) -> Result<()> {
        let key = Key {
            region: id,
            position: self.applied(id)?,
        };
        if self.snapshots.contains(key) && self.interrupted(id)?.is_some_and(|(logged, _)| logged == key) {
            self.reinstall(key, me)?;
        }
        Ok(())
    }

    /// Creates a region's peer and applier from its records on disk, if there are any.
    fn load(&mut self, me: PeerMeta, region: Region, past: StoredState, now: MonoTime) -> Result<(Peer, Applier)> {
        let id = RegionId(region.id);
        let log = |source| Error::Log { act: "read", source };
        let found = self.log.find(id).map_err(log)?;
        let is_new = found.is_none();
        let mut found = found.unwrap_or_default();
        let applied = self.applied(id)?;
        let (mut region, mut applied, mut past) = (region, applied, past);
        if applied == INITIAL && found.last_index < INITIAL.index {
            // A split created the region, and its log holds at most the vote of an uninitialized peer.
            found = initial_log(&found.state);
        }
        let truncated = LogPosition {
            index: found.state.truncated_index,
            term: found.state.truncated_term,
        };
        if applied.index < truncated.index {
            // The store stopped after a snapshot had reset the log, but before its data was installed.
            (region, applied) = self.reinstall(
                Key {
                    region: id,
                    position: truncated,
                },
                me,
            )?;
            past = StoredState::begins_with(&region);
        }
        if found.last_index < applied.index {
            // A log that lost only unsynced entries was continued. This one has lost synced data, possibly including votes.
            let what = format!(
                "its log ends at {}, but {} is applied: the raft log is corrupt",
                found.last_index, applied.index
            );
            return Err(Error::Inconsistent { region: id, what });
        }
        found.state.commit = found.state.commit.max(applied.index).min(found.last_index);
        let tail = if applied.index < found.last_index {
            self.log
                .entries(id, applied.index + 1, found.last_index + 1, u64::MAX)
                .map_err(log)?
        } else {
            Vec::new()
        };
        if tail.len() as u64 != found.last_index - applied.index {
            let what = format!(
                "its log is missing entries between {} and {}",
                applied.index, found.last_index
            );
            return Err(Error::Inconsistent { region: id, what });
        }
        let cache = LogCache::new(&found, &region, tail);
        if !region.peers.is_empty() {
            self.registry.hold(id, PeerId(me.id), Some(region.clone()));
            self.registry.restore(id, past.since, past.merging.clone());
        }
        let mut applier = self.applier(me, region.clone(), applied);
        applier.load_feed_state()?;
        (applier.since, applier.merging) = (past.since, past.merging.clone());
        let start = Start {
            peer: me,
            region,
            log: cache,
            applied,
            seed: self.seed,
            now,
            is_new,
        };
        let mut peer = Peer::new(self.config.clone(), start);
        peer.set_sessions(self.sessions.clone());
        peer.restore_merging(past.merging);
        peer.set_quarantine(self.registry.quarantine());
        peer.set_lineage(self.log.lineage(id), self.seed);
        self.registry.set_forked(id, peer.is_forked());
        Ok((peer, applier))
    }

    fn apply_state(&self, id: RegionId) -> Result<ApplyState> {
        Ok(read(&*self.engine, &keys::apply_state(id), "apply state")?.unwrap_or_default())
    }

    /// Reads a region's applied position from the engine.
    fn applied(&self, id: RegionId) -> Result<LogPosition> {
        let apply = self.apply_state(id)?;
        Ok(LogPosition {
            index: apply.applied_index,
            term: apply.applied_term,
        })
    }

    fn applier(&self, me: PeerMeta, region: Region, applied: LogPosition) -> Applier {
        let mut applier = Applier::new(
            me,
            region,
            applied,
            self.engine.clone(),
            self.snapshots.clone(),
            self.staging.clone(),
            self.registry.clone(),
        );
        applier.space = self.space.clone();
        applier
    }

    /// Creates the peer of a region that a split created. Returns `None` if an uninitialized peer exists and only needs
    /// notifying.
    pub fn create_split_peer(&mut self, created: &NewSplitPeer, now: MonoTime) -> Result<Option<(Peer, Applier)>> {
        if created.was_waiting {
            Ok(None)
        } else {
            self.load(
                created.me,
                created.region.clone(),
                StoredState::begins_with(&created.region),
                now,
            )
            .map(Some)
        }
    }

    /// Returns the sessions with other stores, which the peers share.
    pub fn sessions(&self) -> Arc<Sessions> {
        self.sessions.clone()
    }

    /// Returns the registry of regions and ranges, which the appliers share.
    pub fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    /// Repeats a snapshot installation that a crash interrupted.
    fn reinstall(&self, key: Key, me: PeerMeta) -> Result<(Region, LogPosition)> {
        if !self.snapshots.contains(key) {
            let what = format!(
                "its log begins after {:?}, but neither its data nor a raft snapshot reaches that index",
                key.position
            );
            return Err(Error::Inconsistent {
                region: key.region,
                what,
            });
        }
        let region = self.snapshots.region(key)?;
        let mut applier = self.applier(me, region.clone(), LogPosition::default());
        let outcome = applier.run(crate::apply::ApplyTask::Install {
            key,
            region: region.clone(),
        })?;
        assert!(outcome.write_results.is_empty(), "no request is pending during recovery");
        Ok((region, key.position))
    }

    /// Decides what to do with a message from another store. A snapshot's file must already be on this store, and is deleted if
    /// no peer gets the message.
    pub fn on_message(&mut self, message: &RaftMessage, now: MonoTime) -> Result<Decision> {
        let meta = message.snapshot.as_ref().filter(|_| message::is_snapshot(message));
        let key = meta.map(|meta| message::snapshot_key(RegionId(message.region_id), meta));
        if key.is_some_and(|key| !self.snapshots.contains(key)) {
            // A concurrent duplicate was rejected, which deleted the file.
            return Ok(Decision::Drop);
        }
        let decision = self.decide(message, now)?;
        if let Some(key) = key.filter(|_| !matches!(decision, Decision::Deliver | Decision::Create(_))) {
            self.forget_snapshot(key)?;
        }
        Ok(decision)
    }

    fn decide(&mut self, message: &RaftMessage, now: MonoTime) -> Result<Decision> {
        let id = RegionId(message.region_id);
        let (Some(to), Some(from)) = (&message.to, &message.from) else {
            return Ok(Decision::Drop);
        };
        if to.store_id != self.id.0 || !id.is_some() || to.id == 0 || from.id == 0 {
            return Ok(Decision::Drop);
        }
        self.maybe_forget_merge(message);
        if message.asks_membership {
            return Ok(self.on_membership_query(message));
        }
        let Some((peer, range)) = self.registry.held(id) else {
            return self.on_message_for_unknown_peer(message, now);
        };
        if self.registry.is_destroying(id) {
            return Ok(Decision::Drop);
        }
        if let Some(decision) = range.as_ref().and_then(|region| self.guard_replica(peer, region, message)) {
            return Ok(decision);
        }
        if message.is_tombstone {
            let is_over = match message.merged_into {
                0 => peer.0 == to.id,
                target => self.registry.on_merged_away(id, RegionId(target), message.merged_version),
            };
            return Ok(if is_over { Decision::Destroy(peer) } else { Decision::Drop });
        }
        match to.id.cmp(&peer.0) {
            std::cmp::Ordering::Less => Ok(Decision::Drop),
            std::cmp::Ordering::Greater => Ok(Decision::Destroy(peer)), // The sender's retry creates the new peer.
            std::cmp::Ordering::Equal => match &range {
                Some(region) if is_removed(region, message) => {
                    Ok(self.removal_notice(message, region).map_or(Decision::Drop, Decision::Respond))
                }
                // The snapshot would overwrite another region's data.
                _ if !self.reserve_snapshot_range(message) => {
                    let dead = snapshot_range(message).map_or_else(Vec::new, |range| self.registry.merged_away_in(&range));
                    Ok(if dead.is_empty() {
                        Decision::Drop
                    } else {
                        Decision::Clear(dead)
                    })
                }
                _ => Ok(Decision::Deliver),
            },
        }
    }

    /// Answers a query whether the sender is still a member. A query can be sent to any store, so its `to` peer need not belong
    /// to the region.
    fn on_membership_query(&self, question: &RaftMessage) -> Decision {
        let id = RegionId(question.region_id);
        let answer = match self.registry.held(id) {
            Some((_, Some(region))) if is_removed(&region, question) => self.removal_notice(question, &region),
            // The sender is awake and has no leader. This peer may be the leader, and hibernated.
            Some(_) if question.hibernate.is_none() => return Decision::Deliver,
            Some(_) => None,
            None => match self
                .registry
                .tombstone(id)
                .filter(|tombstone| tombstone.merged_into.is_some() && !self.registry.is_forked(tombstone.merged_into))
            {
                Some(tombstone) => self.merge_notice(question, &tombstone),
                // A hibernated sender takes a peer that has left this store for its leader.
                None => question.hibernate.map(|_| message::wake_up_response(question)),
            },
        };
        answer.map_or(Decision::Drop, Decision::Respond)
    }

    fn on_message_for_unknown_peer(&mut self, message: &RaftMessage, now: MonoTime) -> Result<Decision> {
        let id = RegionId(message.region_id);
        let Some(to) = message.to else {
            return Ok(Decision::Drop);
        };
        let tombstone = self.registry.tombstone(id);
        if let Some(tombstone) = tombstone.as_ref().filter(|tombstone| tombstone.merged_into.is_some()) {
            return Ok(self
                .merge_notice(message, tombstone)
                .map_or(Decision::Drop, Decision::Respond));
        }
        let was_here = tombstone.filter(|tombstone| to.id <= tombstone.peer.0);
        if let Some(tombstone) = was_here.as_ref().filter(|tombstone| tombstone.applied.index > 0)
            && message::asks_for_pre_vote(message.kind)
        {
            return Ok(Decision::Respond(message::removed_peer_vote_response(
                message,
                tombstone.applied,
            )));
        }
        if self
            .registry
            .quarantine()
            .covers(PeerId(to.id), message.epoch.unwrap_or_default())
        {
            // The peer may have existed, and voted, before the disk was rolled back.
            return Ok(removal_request(message).map_or(Decision::Drop, Decision::Respond));
        }
        let interrupted = match self.interrupted(id)? {
            Some((_, region)) if region::peer_on(&region, self.id).is_some_and(|peer| peer.id > to.id) => {
                return Ok(Decision::Drop);
            }
            Some((key, region)) if region::peer_of(&region, PeerId(to.id)).is_none() => {
                self.forget_interrupted(key)?;
                None
            }
            interrupted => interrupted.map(|(_, region)| region),
        };
        let is_promised = interrupted.is_some();
        let brings_peer = if is_promised {
            // A new snapshot may have a different range, or share the file of the interrupted one.
            !message::is_snapshot(message)
        } else {
            message::may_create_peer(message)
        };
        if message.is_tombstone || was_here.is_some() || !brings_peer {
            return Ok(Decision::Drop);
        }
        let asked = interrupted.or_else(|| snapshot_range(message)).unwrap_or_else(|| Region {
            id: id.0,
            start_key: message.start_key.clone(),
            end_key: message.end_key.clone(),
            ..Region::default()
        });
        let empty = Region {
            id: id.0,
            ..Region::default()
        };
        let made = if self.registry.is_taken(&asked) {
            None
        } else if is_promised {
            if self.registry.try_register(PeerId(to.id), &asked) {
                Some(self.load(to, asked, StoredState::default(), now)?)
            } else {
                None
            }
        } else {
            // A concurrent split may create the same peer.
            let made = self.load(to, empty, StoredState::default(), now)?;
            self.registry.try_register(PeerId(to.id), &asked).then_some(made)
        };
        let Some(made) = made else {
            if !message::is_snapshot(message) {
                // Most likely, a split that this store has not finished applying will create the peer.
                self.registry.buffer_early_message(message.clone());
            }
            return Ok(Decision::Drop);
        };
        // The range is still free, because only this thread registers regions other than by a split.
        let _reserved = self.reserve_snapshot_range(message);
        Ok(Decision::Create(Box::new(made)))
    }

    /// Deletes the file of a rejected snapshot, unless an interrupted installation needs it.
    fn forget_snapshot(&self, key: Key) -> Result<()> {
        let waits = self.registry.held(key.region).is_none()
            && self.interrupted(key.region)?.is_some_and(|(promised, _)| promised == key);
        if !waits {
            self.snapshots.remove(key);
        }
        Ok(())
    }

    /// Reserves the range of the message's snapshot, if it has one. Returns false if the range is taken.
    fn reserve_snapshot_range(&self, message: &RaftMessage) -> bool {
        let at = crate::message::snapshot_position(message);
        snapshot_range(message).is_none_or(|range| self.registry.reserve(&range, at))
    }

    /// Returns an uninitialized peer's snapshot if the store stopped after the log was reset but before the data was installed.
    /// The peer has acknowledged the snapshot, so the leader sends no other one, and any message must restore the peer.
    fn interrupted(&self, id: RegionId) -> Result<Option<(Key, Region)>> {
        let found = self.log.find(id).map_err(|source| Error::Log { act: "read", source })?;
        let Some(state) = found.map(|found| found.state) else {
            return Ok(None);
        };
        let position = LogPosition {
            index: state.truncated_index,
            term: state.truncated_term,
        };
        let key = Key { region: id, position };
        if self.snapshots.contains(key) {
            Ok(Some((key, self.snapshots.region(key)?)))
        } else {
            Ok(None)
        }
    }

    /// Deletes the log and snapshot of a peer that has since been replaced. The new peer would otherwise start in a region that
    /// does not list it, and apply its own removal.
    fn forget_interrupted(&self, key: Key) -> Result<()> {
        self.log
            .remove(key.region)
            .and_then(|()| self.log.sync())
            .map_err(|source| Error::Log {
                act: "remove a region from",
                source,
            })?;
        self.snapshots.remove(key);
        Ok(())
    }

    /// Records a region's new range and membership, once its peer has learned of them.
    pub fn on_region_changed(&mut self, region: &Region) {
        self.registry.on_peer_updated(region);
    }

    /// Destroys a removed peer: first its data, then its log. Recovery finishes the work after a crash.
    ///
    /// Completion is recorded, because the region's log may afterwards hold the vote of a newer, uninitialized peer. This is
    /// slow, and messages for the region are dropped until it returns.
    pub fn destroy(&self, region: &Region, peer: PeerId) -> Result<()> {
        let id = RegionId(region.id);
        let Some((tombstone, known)) = self.registry.mark_destroyed(id, peer, self.applied(id)?) else {
            // A merge target on this store takes the data.
            return Ok(());
        };
        // The range may have shrunk in a split that was not yet reported to the peer.
        let newer = known.filter(|known| region::epoch(known).version > region::epoch(region).version);
        let region = newer.as_ref().unwrap_or(region);
        self.write_tombstone(region, &tombstone)?;
        self.delete_remains(region, &tombstone)?;
        self.registry.free(id);
        Ok(())
    }

    /// Deletes the log of a merge source whose peer is gone. The target's applier has already written the tombstone.
    pub fn end_merged(&self, id: RegionId) -> Result<()> {
        self.registry.on_source_removed(id);
        match self.registry.tombstone(id) {
            Some(tombstone) => self.delete_remains(&cleared_region(id, &tombstone), &tombstone),
            None => Ok(()),
        }
    }

    /// Deletes a destroyed peer's data, log and snapshots. Once that is durable, it records the completion in the tombstone.
    fn delete_remains(&self, region: &Region, tombstone: &Tombstone) -> Result<()> {
        let id = RegionId(region.id);
        if tombstone.merged_into.is_some() {
            self.save_merged_branch(id, tombstone.applied)?;
        } else {
            self.erase(region)?;
        }
        self.log.remove(id).map_err(|source| Error::Log {
            act: "remove a region from",
            source,
        })?;
        self.log.sync().map_err(|source| Error::Log { act: "sync", source })?;
        let was_for_it = |region: Region| region::peer_on(&region, self.id).is_none_or(|peer| peer.id <= tombstone.peer.0);
        let received = self.snapshots.received().unwrap_or_default();
        for key in received.into_iter().filter(|key| key.region == id) {
            if self.snapshots.region(key).is_ok_and(was_for_it) {
                self.snapshots.remove(key);
            }
        }
        self.write_tombstone(&cleared_region(id, tombstone), tombstone)
    }

    fn write_tombstone(&self, region: &Region, tombstone: &Tombstone) -> Result<()> {
        let id = RegionId(region.id);
        let state = RegionState {
            state: region_state::State::Tombstone as i32,
            region: Some(region.clone()),
            peer_id: tombstone.peer.0,
            since: Some(tombstone.since),
            merged_into: tombstone.merged_into.0,
            merged_version: tombstone.merged_version,
            applied_index: tombstone.applied.index,
            applied_term: tombstone.applied.term,
            ..RegionState::default()
        };
        let mut batch = Batch::new();
        batch.put(Cf::Local, keys::region_state(id), state.encode_to_vec());
        batch.delete(Cf::Local, keys::apply_state(id));
        if read::<proto::ferrite_raft::FeedState>(&*self.engine, &keys::feed_state(id), "feed state")?.is_some() {
            batch.delete(Cf::Local, keys::feed_state(id));
            self.registry.tap().publish(id, &Arc::default());
        }
        self.write_synced(&batch)
    }

    fn write_synced(&self, batch: &Batch) -> Result<()> {
        self.space
            .retry(Need::Bulk, || self.engine.write(batch.clone()))
            .and_then(|()| self.space.retry(Need::Urgent, || self.engine.sync()))
            .map_err(|source| Error::Engine { act: "write", source })
    }

    /// Deletes a region's data, unless another region needs part of the range. The [`sweep`] then deletes what has no owner.
    fn erase(&self, region: &Region) -> Result<()> {
        if !region.peers.is_empty() && !self.registry.is_taken(region) {
            let (start, end) = (keys::data_key(&region.start_key), keys::data_end_key(&region.end_key));
            let failed = |source| Error::Engine {
                act: "delete a range of",
                source,
            };
            for cf in Cf::DATA {
                let deleted = self.space.retry(Need::Urgent, || self.engine.delete_range(cf, &start, &end));
                deleted.map_err(failed)?;
            }
            let clear_journal = || journal::clear(&*self.engine, &region_range(region));
            self.space.retry(Need::Urgent, clear_journal).map_err(failed)?;
        }
        Ok(())
    }
}

/// Addresses a membership query ([`crate::peer::Effects::membership_query`]) to every other store that now holds the region.
pub fn membership_queries(question: &RaftMessage, region: Option<&Region>) -> Vec<RaftMessage> {
    let asker = question.from.map_or(0, |peer| peer.store_id);
    let peers = region.into_iter().flat_map(|region| &region.peers);
    let ask = |peer: &PeerMeta| RaftMessage {
        to: Some(*peer),
        ..question.clone()
    };
    peers.filter(|peer| peer.store_id != asker).map(ask).collect()
}

/// Addresses a membership query to all of `stores`, for a region that no longer exists. Only a store that applied its merge has
/// the tombstone, and the current owners of its keys may not.
pub fn membership_queries_to(question: &RaftMessage, stores: impl IntoIterator<Item = StoreId>) -> Vec<RaftMessage> {
    let asker = question.from.unwrap_or_default();
    let ask = |store: StoreId| RaftMessage {
        to: Some(PeerMeta {
            store_id: store.0,
            ..asker
        }),
        ..question.clone()
    };
    stores
        .into_iter()
        .filter(|store| store.0 != asker.store_id)
        .map(ask)
        .collect()
}

/// Returns true if the sender was removed from the region and does not know it.
pub(crate) fn is_removed(region: &Region, message: &RaftMessage) -> bool {
    let from = message.from.as_ref().map_or(0, |peer| peer.id);
    // Version zero means an uninitialized peer that knows no epoch. It may be newer than this store's membership.
    let stale = (1..region::epoch(region).conf_ver).contains(&message.epoch.unwrap_or_default().conf_ver);
    stale && lacks_leader(message) && region::peer_of(region, PeerId(from)).is_none()
}

/// Returns true if the message shows that its sender has no leader, possibly because it was removed.
fn lacks_leader(message: &RaftMessage) -> bool {
    message.asks_membership || message::is_vote_request(message.kind)
}

/// Returns the region of the message's snapshot.
fn snapshot_range(message: &RaftMessage) -> Option<Region> {
    let meta = message.snapshot.as_ref().filter(|_| message::is_snapshot(message))?;
    meta.region.clone().filter(|region| region.id == message.region_id)
}

/// Returns the region that a tombstone records once the peer's data is deleted.
fn cleared_region(id: RegionId, tombstone: &Tombstone) -> Region {
    Region {
        id: id.0,
        region_epoch: Some(tombstone.epoch),
        ..Region::default()
    }
}

/// Returns the response that notifies a peer that it was removed.
fn removed_response(message: &RaftMessage, epoch: Option<RegionEpoch>) -> RaftMessage {
    RaftMessage {
        region_id: message.region_id,
        from: message.to,
        to: message.from,
        epoch,
        is_tombstone: true,
        ..RaftMessage::default()
    }
}

#[cfg(test)]
mod tests;
