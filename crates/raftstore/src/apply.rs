//! Applies a region's committed entries to the engine, in order and exactly once.
//!
//! Every engine batch includes the apply state, so the data and the applied index agree after any crash. Applying is
//! deterministic: it depends only on the log, so an entry that one peer rejects is rejected by all.

mod feed;
mod flashback;
mod ingest;
mod merge;

use std::sync::Arc;

use base::{MonoTime, PeerId, RegionId, Ts};
use bytes::Bytes;
use engine::kv::{Error as KvError, FeedState, Modify, Reply, WriteTimes, journal, region_range};
use engine::staging::Staging;
use engine::{Batch, Cf, Engine, keys};
use prost::Message;
use proto::ferrite_raft::{ApplyState, Command, RangeEvent, RegionState, region_state};
use proto::metapb::{Peer, Region, RegionEpoch};
use raft::eraftpb::ConfChangeV2;

use self::merge::is_merge;
use crate::data::digest;
use crate::injected_bugs::{self, Bug};
use crate::log::{INITIAL, LogPosition};
use crate::region::merge::Merging;
use crate::region::split::{self, Parts};
use crate::region::{self, AdminError, AdminReply};
use crate::registry::{NewSplitPeer, Registry};
use crate::snapshot::{Generate, Key, Snapshots};
use crate::space::{Need, Space};
use crate::{Error, Result, command};

/// A committed entry and the callbacks that wait for it.
#[derive(Default)]
pub struct Committed {
    pub index: u64,
    pub term: u64,
    pub data: Bytes,
    pub context: Bytes,
    pub changes_conf: bool,
    /// The index up to which this peer's log is synced, if that is before this entry.
    pub synced: Option<u64>,
    pub replies: Vec<Reply<()>>,
    pub admin: Option<AdminReply>,
    /// The times up to the commit, if this peer proposed the entry.
    pub times: WriteTimes,
}

/// The result of the writes in one entry.
pub struct WriteResult {
    pub replies: Vec<Reply<()>>,
    pub result: std::result::Result<(), KvError>,
    pub times: WriteTimes,
}

impl WriteResult {
    /// Calls the replies. The arguments are the start and the end of the task that applied the entry.
    pub fn complete(self, apply_started: MonoTime, applied: MonoTime) {
        let times = WriteTimes {
            apply_started,
            applied,
            ..self.times
        };
        times.scope(|| self.replies.into_iter().for_each(|reply| reply(self.result.clone())));
    }
}

/// A task for a region's applier. Tasks run in order.
pub enum ApplyTask {
    Entries(Vec<Committed>),
    /// Replace the region's data with this Raft snapshot.
    Install {
        key: Key,
        region: Region,
    },
    /// Generate a Raft snapshot at the applied index.
    Generate,
    /// Initialize the applier of a peer that waited for a split. The data is already in the engine.
    Begin {
        region: Region,
    },
    /// Make this store's peer the only voter, as `region` lists it. The whole log must be applied.
    OnlyVoter {
        region: Region,
    },
    /// Try the waiting tasks again: a merge source may have caught up or be gone, or the files to ingest may be loadable.
    Resume,
}

impl ApplyTask {
    /// Returns true if the task may delete a range or ingest files, which can take seconds.
    pub fn is_bulk(&self) -> bool {
        match self {
            ApplyTask::Entries(entries) => entries.iter().any(|entry| entry.context == command::RANGE_CONTEXT),
            task => matches!(task, ApplyTask::Resume),
        }
    }
}

/// An applied membership change.
#[derive(Debug)]
pub struct ConfApplied {
    pub region: Region,
    pub raft: ConfChangeV2,
}

/// An applied change of the region.
#[derive(Debug)]
pub enum Change {
    Conf(ConfApplied),
    Split(Parts),
    Merge(MergeApplied),
    /// The region was closed for a flashback or reopened. It has a new version and the same range.
    Flashback(Region),
    /// Unsafe recovery has made this store's peer the only voter.
    OnlyVoter(Region),
}

/// An applied merge step.
#[derive(Debug)]
pub struct MergeApplied {
    pub region: Region,
    pub step: MergeStep,
}

#[derive(Clone, Debug, PartialEq)]
pub enum MergeStep {
    /// The source has prepared the merge. `left` is true if the target's epoch has already changed, so that it cannot
    /// commit.
    Prepared { merging: Merging, left: bool },
    /// The target has absorbed this source region.
    Committed(RegionId),
    /// The target has aborted the merges that were prepared under its epoch.
    Aborted,
    /// The source has rolled back and serves requests again.
    RolledBack,
}

impl Change {
    /// Returns the region after the change.
    pub fn region(&self) -> &Region {
        match self {
            Change::Conf(conf) => &conf.region,
            Change::Split(parts) => &parts.region,
            Change::Merge(merge) => &merge.region,
            Change::Flashback(region) | Change::OnlyVoter(region) => region,
        }
    }
}

/// The result of a task that is reported to the peer.
#[derive(Debug, Default)]
pub struct Applied {
    pub position: LogPosition,
    /// The region's changes, in log order.
    pub changes: Vec<Change>,
    /// The amount written, for the region's size estimate.
    pub put_bytes: u64,
    pub put_keys: u64,
    /// Without locks. After a range deletion, it is `u64::MAX`.
    pub deleted_keys: u64,
    /// The region of the Raft snapshot that was installed, if any.
    pub installed: Option<Region>,
    /// The next entry ingests files that this store could not load.
    pub is_ingest_paused: bool,
}

/// The work that the shell must do after a task.
#[must_use]
#[derive(Default)]
pub struct Outcome {
    pub applied: Option<Applied>,
    pub write_results: Vec<WriteResult>,
    pub admin_results: Vec<(AdminReply, std::result::Result<(), AdminError>)>,
    /// A Raft snapshot to generate and report to the peer.
    pub generate: Option<Generate>,
    /// Digests to compute on another thread.
    pub digests: Vec<digest::Job>,
    /// The new regions of a split. Their peers must be created before the parent's peer learns of the split.
    pub created: Vec<NewSplitPeer>,
    /// The sources of committed merges. Their peers and logs must be destroyed, but their data now belongs to the target.
    pub merged: Vec<RegionId>,
    /// A region that may be waiting for this one. Its applier must [resume](ApplyTask::Resume).
    pub wakes: Option<RegionId>,
    /// The merge source for which this applier waits. The source's peer must be notified.
    pub waits: Option<Wait>,
    /// Merge sources on this store whose merge into this region can no longer commit. Their peers must be notified.
    pub leaves: Vec<RegionId>,
    /// Tasks to run next, in this order, before any other task of the region.
    pub resumed: Vec<ApplyTask>,
}

/// A merge source that has not applied its prepare entry. If it is gone, the target needs a Raft snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wait {
    pub source: RegionId,
    pub at: LogPosition,
    pub is_gone: bool,
}

pub struct Applier {
    me: Peer,
    region: Region,
    /// The regions that the last split created. Requests with a stale epoch learn of them.
    siblings: Vec<Region>,
    applied: LogPosition,
    /// [`Committed::synced`] of the latest entry.
    synced: Option<u64>,
    apply_state_key: Bytes,
    engine: Arc<dyn Engine>,
    snapshots: Arc<dyn Snapshots>,
    staging: Arc<dyn Staging>,
    registry: Arc<Registry>,
    pub(crate) space: Space,
    batch: Batch,
    /// The epoch since which this peer has applied every change of the region from the log, without a snapshot.
    pub(crate) since: RegionEpoch,
    /// Set while the region is the source of a prepared merge.
    pub(crate) merging: Option<Merging>,
    /// Blocked tasks. The first starts with a merge whose source lags, or with an ingest entry whose files could not be loaded.
    pub(crate) waiting: Vec<ApplyTask>,
    /// The amount written since the last report to the peer.
    put_bytes: u64,
    put_keys: u64,
    deleted_keys: u64,
    feed_state: Arc<FeedState>,
    /// What the region's observer must learn with the next batch.
    range_events: Vec<RangeEvent>,
    is_feed_reset: bool,
    /// What the sweep must learn of after the next batch.
    expiring: feed::Expiring,
    /// The changes that the injected bug `ApplyTwiceAfterSnapshot` repeats.
    replay: Vec<Modify>,
}

/// Entries share an engine batch up to about this size.
const BATCH_BYTES: usize = 1 << 20;

impl Applier {
    pub fn new(
        me: Peer,
        region: Region,
        applied: LogPosition,
        engine: Arc<dyn Engine>,
        snapshots: Arc<dyn Snapshots>,
        staging: Arc<dyn Staging>,
        registry: Arc<Registry>,
    ) -> Applier {
        Applier {
            me,
            apply_state_key: keys::apply_state(RegionId(region.id)),
            region,
            siblings: Vec::new(),
            applied,
            synced: None,
            engine,
            snapshots,
            staging,
            registry,
            space: Space::default(),
            batch: Batch::new(),
            since: RegionEpoch::default(),
            merging: None,
            waiting: Vec::new(),
            put_bytes: 0,
            put_keys: 0,
            deleted_keys: 0,
            feed_state: Arc::default(),
            range_events: Vec::new(),
            is_feed_reset: false,
            expiring: feed::Expiring::default(),
            replay: Vec::new(),
        }
    }

    pub fn region_id(&self) -> RegionId {
        RegionId(self.region.id)
    }

    pub fn applied(&self) -> LogPosition {
        self.applied
    }

    /// Returns the region as of the applied index. The peer learns of changes slightly later.
    pub fn region(&self) -> &Region {
        &self.region
    }

    /// Runs a task. An error is local to this store, which must then stop applying, or the replicas would diverge.
    pub fn run(&mut self, task: ApplyTask) -> Result<Outcome> {
        let mut outcome = Outcome::default();
        if self.must_queue(&task) {
            self.waiting.push(task);
            return Ok(outcome);
        }
        match task {
            ApplyTask::Resume => outcome.resumed = std::mem::take(&mut self.waiting),
            ApplyTask::Entries(entries) => {
                let mut applied = Applied::default();
                let mut entries = entries.into_iter();
                while let Some(entry) = entries.next() {
                    outcome.waits = self.must_wait(&entry)?;
                    if outcome.waits.as_ref().is_some_and(|wait| wait.is_gone) {
                        outcome.wakes = self.registry.set_paused(self.region_id(), true).or(outcome.wakes);
                    }
                    let blocked = match outcome.waits {
                        Some(_) => Some(entry),
                        None => self.apply(entry, &mut applied, &mut outcome)?,
                    };
                    if let Some(entry) = blocked {
                        self.waiting
                            .push(ApplyTask::Entries(std::iter::once(entry).chain(entries).collect()));
                        break;
                    }
                }
                self.write_batch()?;
                applied.position = self.applied;
                (applied.put_bytes, applied.put_keys) = (std::mem::take(&mut self.put_bytes), std::mem::take(&mut self.put_keys));
                applied.deleted_keys = std::mem::take(&mut self.deleted_keys);
                outcome.applied = Some(applied);
            }
            ApplyTask::Install { key, region } => {
                self.drop_blocked_tasks(&mut outcome);
                self.install(key, &region)?;
                outcome.applied = Some(Applied {
                    position: self.applied,
                    installed: Some(region),
                    ..Applied::default()
                });
            }
            ApplyTask::Begin { region } => {
                self.since = region::epoch(&region);
                self.region = region;
                self.applied = INITIAL;
                self.load_feed_state()?;
            }
            ApplyTask::OnlyVoter { region } => {
                self.only_voter(&region)?;
                outcome.leaves.extend(self.registry.aborted_sources_of(RegionId(region.id)));
                outcome.applied = Some(Applied {
                    position: self.applied,
                    changes: vec![Change::OnlyVoter(region)],
                    ..Applied::default()
                });
            }
            ApplyTask::Generate => outcome.generate = self.snapshot_job(),
        }
        Ok(outcome)
    }

    /// Returns `None` if the target of a merge may have changed the data. This peer is then about to be destroyed.
    fn snapshot_job(&self) -> Option<Generate> {
        let (id, data) = (self.region_id(), self.engine.snapshot());
        let (position, region) = match &self.merging {
            None => (self.applied, self.region.clone()),
            Some(_) if !self.registry.is_unclaimed(id) => return None,
            Some(merging) => (merging.position_before(), region::merge::unprepared(&self.region)),
        };
        let key = Key { region: id, position };
        Some(Generate { key, region, data })
    }

    /// Returns the entry if it cannot be applied now.
    fn apply(&mut self, entry: Committed, applied: &mut Applied, outcome: &mut Outcome) -> Result<Option<Committed>> {
        assert_eq!(
            entry.index,
            self.applied.index + 1,
            "region {}: entries must be applied one after the other",
            self.region.id
        );
        let position = LogPosition {
            index: entry.index,
            term: entry.term,
        };
        self.synced = entry.synced;
        let (changes, version) = (applied.changes.len(), region::epoch(&self.region).version);
        let (mut result, mut admin_result) = (Ok(()), Ok(()));
        if entry.changes_conf {
            admin_result = self.apply_conf_change(&entry, applied)?;
        } else if !entry.data.is_empty() {
            let mut command = command::decode(&entry.data)?;
            let epoch = command.epoch.unwrap_or_default();
            if let Some(split) = command.split.take() {
                let parts = self
                    .check_not_merging()
                    .and_then(|()| split::split(&self.region, epoch, &split.regions));
                admin_result = match parts {
                    Ok(parts) => {
                        self.split(position, parts, applied, outcome)?;
                        Ok(())
                    }
                    Err(error) => Err(error),
                };
            } else if command.digest != 0 {
                let (number, safe_point) = (command.digest, Ts(command.digest_safe_point));
                outcome
                    .digests
                    .push(self.digest(position, digest::Request { number, safe_point })?);
            } else if let Some(ingest) = command.ingest {
                let Some(ingested) = self.apply_ingest(position, ingest, &command)? else {
                    applied.is_ingest_paused = true;
                    outcome.wakes = self.registry.set_paused(self.region_id(), true).or(outcome.wakes);
                    return Ok(Some(entry));
                };
                result = ingested;
            } else if let Some(flashback) = command.set_flashback {
                result = self.apply_flashback(epoch, Ts(flashback.start_ts), applied);
            } else if let Some(change) = &command.set_journal {
                result = self.apply_set_journal(epoch, change)?;
            } else if let Some(update) = &command.update_breaks {
                result = self.apply_break_update(epoch, update, command::own_stamp(&command));
            } else if is_merge(&command) {
                admin_result = self.apply_merge(position, command, applied, outcome)?;
            } else {
                result = self.apply_changes(command)?;
            }
        }
        if applied.changes.len() > changes {
            self.is_feed_reset |= region::epoch(&self.region).version != version;
            self.registry.on_region_changed(&self.region);
            outcome
                .leaves
                .extend(self.registry.aborted_sources_of(RegionId(self.region.id)));
        }
        self.applied = position;
        if !entry.replies.is_empty() {
            let (replies, times) = (entry.replies, entry.times);
            outcome.write_results.push(WriteResult { replies, result, times });
        }
        outcome.admin_results.extend(entry.admin.map(|reply| (reply, admin_result)));
        if self.batch.bytes() >= BATCH_BYTES {
            self.write_batch()?;
        }
        Ok(None)
    }

    fn digest(&mut self, position: LogPosition, wanted: digest::Request) -> Result<digest::Job> {
        self.write_batch()?;
        Ok(digest::Job {
            wanted,
            index: position.index,
            region: self.region.clone(),
            data: self.engine.snapshot(),
        })
    }

    /// Records this peer as the only voter. That must be durable before the peer learns of it and elects itself.
    fn only_voter(&mut self, region: &Region) -> Result<()> {
        self.merging = None;
        self.registry.set_merging(RegionId(region.id), None);
        self.region = region.clone();
        self.siblings.clear();
        self.put_own_state(region);
        self.write_batch()?;
        self.sync()?;
        self.registry.on_region_changed(region);
        Ok(())
    }

    fn apply_changes(&mut self, mut command: Command) -> Result<std::result::Result<(), KvError>> {
        let is_current = command.epoch.unwrap_or_default().version == region::epoch(&self.region).version;
        if self.merging.is_some() && is_current {
            let region = RegionId(self.region.id);
            return Ok(Err(KvError::Merging { region }));
        }
        if !is_current && !injected_bugs::on(Bug::WriteOverSplit) {
            return Ok(Err(self.epoch_not_match()));
        }
        if let Err(error) = self.check_fences(&command) {
            return Ok(Err(error));
        }
        let stamps = std::mem::take(&mut command.stamps);
        let changes = command::changes_of(command).ok_or_else(|| Error::Inconsistent {
            region: RegionId(self.region.id),
            what: "a raft entry contains a change that this version does not support".to_owned(),
        })?;
        let feed_records = match self.feed_records(&changes, &stamps) {
            Ok(records) => records,
            Err(error) => return Ok(Err(error)),
        };
        if injected_bugs::on(Bug::ApplyTwiceAfterSnapshot) {
            self.replay.extend(changes.iter().cloned());
            self.replay.drain(..self.replay.len().saturating_sub(8));
        }
        self.announce_breaks(&feed_records)?;
        // One more for the apply state.
        self.batch.reserve(changes.len() + 1);
        self.add_changes(changes)?;
        self.put_feed_records(feed_records);
        Ok(Ok(()))
    }

    fn epoch_not_match(&self) -> KvError {
        let current = std::iter::once(&self.region).chain(&self.siblings).cloned().collect();
        KvError::EpochNotMatch { current }
    }

    /// Adds changes to the batch. Their engine keys share one allocation.
    fn add_changes(&mut self, changes: Vec<Modify>) -> Result<()> {
        let region_keys = changes.iter().filter_map(|change| match change {
            Modify::Put { key, .. } | Modify::Delete { key, .. } => Some(key),
            Modify::DeleteRange { .. } => None,
        });
        let mut buffer = Vec::with_capacity(region_keys.clone().map(|key| key.len() + 1).sum());
        region_keys.for_each(|key| keys::data_key_to(key, &mut buffer));
        let mut data_keys = Bytes::from(buffer);
        for change in changes {
            self.add_change(change, &mut data_keys)?;
        }
        Ok(())
    }

    /// A put or a delete takes its engine key from the front of `data_keys`.
    fn add_change(&mut self, change: Modify, data_keys: &mut Bytes) -> Result<()> {
        match change {
            Modify::Put { cf, key, value } => {
                self.put_bytes += (key.len() + value.len() + 1) as u64;
                self.put_keys += u64::from(cf != Cf::Lock);
                if cf == Cf::Write {
                    self.note_record(&key, &value);
                }
                self.batch.put(cf, data_keys.split_to(key.len() + 1), value);
            }
            Modify::Delete { cf, key } => {
                self.deleted_keys = self.deleted_keys.saturating_add(u64::from(cf != Cf::Lock));
                self.batch.delete(cf, data_keys.split_to(key.len() + 1));
            }
            Modify::DeleteRange { cf, start, end } => {
                self.deleted_keys = u64::MAX;
                // A range deletion is not part of the batch, so earlier changes must be written first. A crash repeats all of it.
                if !self.batch.is_empty() {
                    self.write_batch()?;
                }
                let end = if end.is_empty() { &self.region.end_key } else { &end };
                let (start, end) = (keys::data_key(&start), keys::data_end_key(end));
                let deleted = self.space.retry(Need::Urgent, || self.engine.delete_range(cf, &start, &end));
                deleted.map_err(|source| Error::Engine {
                    act: "delete a range of",
                    source,
                })?;
            }
        }
        Ok(())
    }

    fn apply_conf_change(&mut self, entry: &Committed, applied: &mut Applied) -> Result<std::result::Result<(), AdminError>> {
        let (next, raft) = if entry.context.is_empty() {
            // The crate proposes this entry itself, to leave a joint configuration.
            (command::leave_joint(&self.region), ConfChangeV2::default())
        } else {
            let command = command::decode(&entry.context)?;
            let changes = command.conf_change.unwrap_or_default().changes;
            if let Err(error) = self.check_not_merging() {
                return Ok(Err(error));
            }
            match command::apply_conf_change(&self.region, command.epoch.unwrap_or_default(), &changes) {
                Ok(next) => (next, command::raft_conf_change(&changes)),
                Err(error) => return Ok(Err(error)),
            }
        };
        self.region = next.clone();
        self.put_own_state(&next);
        applied.changes.push(Change::Conf(ConfApplied { region: next, raft }));
        Ok(Ok(()))
    }

    /// Applies a split in one batch. The batch is synced before a new region can write to its log or vote, so that a crash never
    /// leaves a log for a region that does not exist.
    fn split(&mut self, position: LogPosition, parts: Parts, applied: &mut Applied, outcome: &mut Outcome) -> Result<()> {
        let (registry, me) = (self.registry.clone(), self.me);
        // A busy engine stalls writers. Wait for that now, not while the registry keeps peers from being created.
        self.write_batch()?;
        self.put_own_state(&parts.region);
        self.applied = position;
        let (created, written) = registry.split(&parts, &me, |created| {
            for child in created {
                self.put_region_state(RegionState {
                    state: region_state::State::Normal as i32,
                    region: Some(child.region.clone()),
                    peer_id: child.me.id,
                    since: Some(region::epoch(&child.region)),
                    ..RegionState::default()
                });
                self.put_apply_state(keys::apply_state(RegionId(child.region.id)), INITIAL, None);
            }
            self.split_feed_state(&parts.region, created.iter().map(|child| &child.region));
            self.write_batch()
        });
        written?;
        self.sync()?;
        self.region = parts.region.clone();
        self.siblings.clone_from(&parts.children);
        outcome.created.extend(created);
        applied.changes.push(Change::Split(parts));
        Ok(())
    }

    /// Adds this region's state to the batch. A removed peer stays a tombstone even if later entries are applied.
    pub(crate) fn put_own_state(&mut self, region: &Region) {
        let stays = region::peer_of(region, PeerId(self.me.id)).is_some();
        let state = if !stays {
            region_state::State::Tombstone
        } else if self.merging.is_some() {
            region_state::State::Merging
        } else {
            region_state::State::Normal
        };
        let merging = self.merging.clone().unwrap_or_default();
        self.put_region_state(RegionState {
            state: state as i32,
            region: Some(region.clone()),
            peer_id: self.me.id,
            since: Some(self.since),
            target: Some(merging.target).filter(|target| target.id != 0),
            merge_index: merging.at.index,
            merge_term: merging.at.term,
            ..RegionState::default()
        });
    }

    pub(crate) fn put_region_state(&mut self, record: RegionState) {
        let region = RegionId(record.region.as_ref().map_or(0, |region| region.id));
        self.batch.put(Cf::Local, keys::region_state(region), record.encode_to_vec());
    }

    fn put_apply_state(&mut self, key: Bytes, position: LogPosition, synced: Option<u64>) {
        let state = ApplyState {
            applied_index: position.index,
            applied_term: position.term,
            synced_index: synced.unwrap_or(0),
        };
        self.batch.put(Cf::Local, key, state.encode_to_vec());
    }

    /// Writes the batch together with the apply state of its last entry.
    fn write_batch(&mut self) -> Result<()> {
        self.put_apply_state(self.apply_state_key.clone(), self.applied, self.synced);
        let batch = std::mem::take(&mut self.batch);
        let written = self.space.retry(Need::Bulk, || self.engine.write_borrowed(&batch));
        written.map_err(|source| Error::Engine { act: "write", source })?;
        self.notify_sweep();
        self.notify_observer(batch);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let synced = self.space.retry(Need::Urgent, || self.engine.sync());
        synced.map_err(|source| Error::Engine { act: "sync", source })
    }

    /// Replaces the data in the region's range by that of a snapshot. It can be repeated after a failure.
    fn replace_data(&self, key: Key, region: &Region) -> Result<()> {
        let (start, end) = (keys::data_key(&region.start_key), keys::data_end_key(&region.end_key));
        let failed = |source| Error::Engine {
            act: "clear a range of",
            source,
        };
        for cf in Cf::DATA {
            self.engine.delete_range(cf, &start, &end).map_err(failed)?;
        }
        journal::clear(&*self.engine, &region_range(region)).map_err(failed)?;
        self.snapshots.load(key, &*self.engine)
    }

    /// Replaces the region's data with a Raft snapshot. The file stays until the data is durable, and the log already starts
    /// after the old applied index, so recovery repeats the installation after a crash.
    fn install(&mut self, key: Key, region: &Region) -> Result<()> {
        // A duplicate of the snapshot that has just rebuilt this replica shares its file, which is gone by now.
        if key.position != self.applied || self.snapshots.contains(key) {
            self.space
                .retry_if(Need::Bulk, Error::is_transient, || self.replace_data(key, region))?;
        }
        self.region = region.clone();
        (self.applied, self.synced) = (key.position, None);
        self.siblings.clear();
        (self.merging, self.since) = (None, region::epoch(region));
        self.registry.on_installed(region);
        self.load_feed_state()?;
        self.is_feed_reset = true;
        self.put_own_state(region);
        if injected_bugs::on(Bug::ApplyTwiceAfterSnapshot) {
            let replay = std::mem::take(&mut self.replay);
            self.add_changes(replay)?;
        }
        self.write_batch()?;
        if injected_bugs::on(Bug::SnapshotRemovedBeforeSync) {
            self.snapshots.remove(key);
        }
        self.sync()?;
        self.snapshots.remove(key);
        Ok(())
    }
}
