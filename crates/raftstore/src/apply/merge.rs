//! Applies the steps of a merge. The target's applier waits until the source's has applied the prepare, then takes its range.
//! [`crate::region::merge`] describes the protocol.

use base::RegionId;
use engine::{Cf, keys};
use prost::Message;
use proto::ferrite_raft::{Command, MergeSource, RegionState, region_state};
use proto::metapb::Region;

use super::{Applied, Applier, ApplyTask, Change, Committed, MergeApplied, MergeStep, Outcome, Wait};
use crate::log::LogPosition;
use crate::region::merge::{self, Merging};
use crate::region::{self, AdminError};
use crate::registry::Source;
use crate::{Error, Result};

/// Returns true if the command is a merge step.
pub(super) fn is_merge(command: &Command) -> bool {
    command.prepare_merge.is_some() || command.commit_merge.is_some() || command.give_up_merge || command.rollback_merge
}

fn position(source: &MergeSource) -> LogPosition {
    LogPosition {
        index: source.index,
        term: source.term,
    }
}

impl Applier {
    /// Returns true if the task must queue behind blocked tasks.
    pub(super) fn must_queue(&self, task: &ApplyTask) -> bool {
        !self.waiting.is_empty() && !matches!(task, ApplyTask::Resume | ApplyTask::Install { .. })
    }

    /// Drops the blocked tasks, which a Raft snapshot supersedes. The outcome of their entries is unknown.
    pub(super) fn drop_blocked_tasks(&mut self, outcome: &mut Outcome) {
        for task in std::mem::take(&mut self.waiting) {
            let ApplyTask::Entries(entries) = task else { continue };
            for entry in entries {
                let unknown = engine::kv::Error::Deadline;
                if !entry.replies.is_empty() {
                    outcome.write_results.push(super::WriteResult {
                        replies: entry.replies,
                        result: Err(unknown.clone()),
                        times: entry.times,
                    });
                }
                outcome
                    .admin_results
                    .extend(entry.admin.map(|reply| (reply, Err(unknown.clone().into()))));
            }
        }
    }

    pub(super) fn check_not_merging(&self) -> std::result::Result<(), AdminError> {
        let region = RegionId(self.region.id);
        match self.merging {
            None => Ok(()),
            Some(_) => Err(AdminError::Rejected {
                region,
                reason: "the region is merging",
            }),
        }
    }

    /// Returns the source for which the entry must wait. A merge commits only after the source has applied its prepare entry.
    pub(super) fn must_wait(&self, entry: &Committed) -> Result<Option<Wait>> {
        if entry.context != merge::COMMIT_CONTEXT {
            return Ok(None);
        }
        let command = Command::decode(&entry.data[..]).map_err(|source| Error::Decode {
            what: "raft entry",
            source,
        })?;
        let Some(source) = &command.commit_merge else {
            return Ok(None);
        };
        let (Some(region), epoch) = (&source.region, command.epoch.unwrap_or_default()) else {
            return Ok(None);
        };
        if self.merging.is_some() || merge::commit(&self.region, epoch, region).is_err() {
            return Ok(None);
        }
        let (id, at) = (RegionId(region.id), position(source));
        self.registry.await_source(id, self.region_id());
        let is_gone = match self.registry.claim(id, at) {
            Source::Ready => {
                self.registry.set_paused(self.region_id(), false);
                return Ok(None);
            }
            Source::Lags => false,
            Source::Gone => true,
        };
        Ok(Some(Wait { source: id, at, is_gone }))
    }

    pub(super) fn apply_merge(
        &mut self,
        at: LogPosition,
        command: Command,
        applied: &mut Applied,
        outcome: &mut Outcome,
    ) -> Result<std::result::Result<(), AdminError>> {
        let epoch = command.epoch.unwrap_or_default();
        let done = if let Some(target) = command.prepare_merge {
            self.check_not_merging()
                .and_then(|()| merge::prepare(&self.region, epoch, &target))
                .map(|region| (region, Step::Prepare(target)))
        } else if let Some(source) = command.commit_merge {
            let region = source.region.clone().unwrap_or_default();
            self.check_not_merging()
                .and_then(|()| merge::commit(&self.region, epoch, &region))
                .map(|merged| (merged, Step::Commit(source)))
        } else if command.rollback_merge {
            let is_prepared = self.merging.is_some();
            let error = AdminError::Rejected {
                region: RegionId(self.region.id),
                reason: "the region is not merging",
            };
            merge::abort(&self.region, epoch)
                .and_then(|region| if is_prepared { Ok(region) } else { Err(error) })
                .map(|region| (region, Step::RollBack))
        } else {
            self.check_not_merging()
                .and_then(|()| merge::abort(&self.region, epoch))
                .map(|region| (region, Step::Abort))
        };
        let (region, step) = match done {
            Ok(done) => done,
            Err(error) => return Ok(Err(error)),
        };
        let step = match step {
            Step::Prepare(target) => self.prepare_merge(at, &region, target, outcome)?,
            Step::Commit(source) => self.commit_merge(at, &region, &source, outcome)?,
            Step::Abort => {
                self.put_own_state(&region);
                MergeStep::Aborted
            }
            Step::RollBack => {
                self.merging = None;
                self.registry.set_merging(RegionId(region.id), None);
                self.put_own_state(&region);
                MergeStep::RolledBack
            }
        };
        self.region = region.clone();
        applied.changes.push(Change::Merge(MergeApplied { region, step }));
        Ok(Ok(()))
    }

    /// Applies a prepare. The batch is written first, because the target may then take the source's data from any thread.
    fn prepare_merge(&mut self, at: LogPosition, region: &Region, target: Region, outcome: &mut Outcome) -> Result<MergeStep> {
        outcome.wakes = Some(RegionId(target.id));
        let merging = Merging { target, at };
        self.merging = Some(merging.clone());
        self.applied = at;
        self.put_own_state(region);
        self.write_batch()?;
        let left = self.registry.set_merging(RegionId(region.id), Some(merging.clone()));
        Ok(MergeStep::Prepared { merging, left })
    }

    /// Applies a commit. One batch extends the target and writes the source's tombstone. It is synced before the source's log can
    /// be deleted.
    fn commit_merge(
        &mut self,
        at: LogPosition,
        merged: &Region,
        source: &MergeSource,
        outcome: &mut Outcome,
    ) -> Result<MergeStep> {
        let registry = self.registry.clone();
        let region = source.region.clone().unwrap_or_default();
        let id = RegionId(region.id);
        // As in a split, wait for a write stall before the registry keeps peers from being created.
        self.write_batch()?;
        self.put_own_state(merged);
        self.merge_feed_state(id)?;
        self.applied = at;
        let written = registry.merge(id, merged, |peer| {
            self.put_region_state(RegionState {
                state: region_state::State::Tombstone as i32,
                region: Some(region.clone()),
                peer_id: peer.0,
                merged_into: merged.id,
                merged_version: region::epoch(merged).version,
                applied_index: source.index,
                applied_term: source.term,
                ..RegionState::default()
            });
            self.batch.delete(Cf::Local, keys::apply_state(id));
            self.write_batch()
        });
        written.expect("a claimed source stays registered until the merge commits")?;
        self.sync()?;
        self.siblings.clear();
        outcome.merged.push(id);
        outcome.leaves.extend(self.registry.aborted_sources_of(id));
        Ok(MergeStep::Committed(id))
    }
}

/// The action of a merge entry that passed its checks.
enum Step {
    Prepare(Region),
    Commit(MergeSource),
    Abort,
    RollBack,
}

#[cfg(test)]
mod tests;
