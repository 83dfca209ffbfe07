//! Turns the `raft` crate's `Ready` into effects, and handles their results.

use std::sync::Arc;

use base::MonoTime;
use engine::kv::{Error, WriteTimes};
use raft::eraftpb::{self, Entry, MessageType};
use raft::{Ready, StateRole};

use super::propose::Proposal;
use super::read::Reads;
use super::{Effects, Lifecycle, Peer, Transition};
use crate::apply::{Applied, ApplyTask, Change, Committed};
use crate::injected_bugs::{self, Bug};
use crate::log::{LogPosition, RaftWrite};
use crate::peer::log_cache::{Fetch, entry_bytes};
use crate::sync_times::{self, SILENT_ELECTIONS};
use crate::{RaftMessage, region};

impl Peer {
    pub(super) fn collect_ready(&mut self, now: MonoTime, fx: &mut Effects) {
        while !self.is_destroyed() && self.node.has_ready() {
            let ready = self.node.ready();
            self.on_ready(now, ready, fx);
        }
        self.serve_ready_reads(fx);
        self.collect_wanted(fx);
        self.maybe_report_caught_up(now, fx);
    }

    fn on_ready(&mut self, now: MonoTime, mut ready: Ready, fx: &mut Effects) {
        let number = self.writes.base + ready.number();
        self.writes.last = number;
        self.observe_role(now, fx);
        let mut write = RaftWrite {
            region: self.region_id(),
            ready: number,
            ..RaftWrite::default()
        };
        let before = self.node.store().hard_state();
        if ready
            .hs()
            .is_some_and(|state| (before.term, before.vote) != (state.term, state.vote))
        {
            self.writes.last_with_term = number;
        }
        let has_term = self.writes.has_synced_term(number);
        for message in ready.take_messages() {
            // A sole voter becomes the leader immediately. Its messages must wait until the term is durable, or after a crash it
            // could lead the same term again with different entries.
            let to = if has_term { &mut fx.send } else { &mut write.send_after };
            self.send(message, to, &mut fx.send_snapshot);
        }
        self.send_persisted_messages(&mut ready, &mut write, fx);
        for state in ready.take_read_states() {
            self.on_read_index(&state.request_ctx, state.index);
        }
        let committed = ready.take_committed_entries();
        if committed
            .iter()
            .any(|entry| entry.entry_type != eraftpb::EntryType::EntryNormal)
        {
            // Once a removal is applied and reported, the removed peer's store may be destroyed. A peer that forgot the commit
            // in a crash could then wait for that vote forever. So the commit index is synced first (see `pace_applier`).
            (write.sync, self.writes.last_with_membership) = (true, number);
        }
        self.store_ready(&mut ready, &mut write, fx);
        self.node.advance_append_async(ready);
        self.submit_write(write, fx);
        self.apply_committed(now, committed, fx);
    }

    /// Sends the messages of a peer that is not the leader. Most must follow `write`, and with it all earlier writes.
    fn send_persisted_messages(&mut self, ready: &mut Ready, write: &mut RaftWrite, fx: &mut Effects) {
        let silent_ticks = u64::from(SILENT_ELECTIONS * self.config.election_ticks);
        let responds = self.writes.has_synced_term(write.ready) && self.writes.unsynced_ticks(self.ticks) < Some(silent_ticks);
        // The leader asks for this acknowledgement after each heartbeat. The repeats of many regions would fill the log's queue.
        let has_pending_ack = responds && !ready.must_sync() && self.synced_index() < self.last_index();
        for message in ready.take_persisted_messages() {
            let is_ack = message.msg_type == MessageType::MsgAppendResponse && !message.reject;
            if has_pending_ack && is_ack && message.index == self.last_index() {
                continue;
            }
            let early = (responds && sync_times::needs_only_term(message.msg_type)) || early_by_injected_bug(&message);
            let to = if early { &mut fx.send } else { &mut write.send_after };
            self.send(message, to, &mut fx.send_snapshot);
        }
    }

    /// Copies the `Ready`'s snapshot position, entries and hard state to the log cache and to `write`.
    fn store_ready(&mut self, ready: &mut Ready, write: &mut RaftWrite, fx: &mut Effects) {
        if !ready.snapshot().is_empty() {
            let meta = ready.snapshot().get_metadata();
            let position = LogPosition {
                index: meta.index,
                term: meta.term,
            };
            let conf_state = meta.get_conf_state().clone();
            self.node.mut_store().reset(position, conf_state);
            let incoming = self
                .snapshots
                .incoming
                .as_mut()
                .filter(|incoming| incoming.position == position);
            incoming.expect("raft restores only a snapshot that was admitted").ready = Some(write.ready);
            self.snapshots.is_replacing = true;
            self.compaction.log_bytes = 0;
            (write.reset, write.sync) = (true, true);
            // The snapshot may or may not include these proposals, so their outcome is unknown.
            for proposal in std::mem::take(&mut self.proposals.pending) {
                self.fail_proposal(proposal, Error::Deadline, fx);
            }
        }
        let entries = ready.take_entries();
        if !entries.is_empty() {
            let bytes: u64 = entries.iter().map(entry_bytes).sum();
            self.compaction.log_bytes += bytes;
            fx.appended_bytes += if self.is_leader() { bytes } else { 0 };
            self.node.mut_store().append(&entries);
            write.entries = entries;
            write.sync = true;
        }
        if let Some(state) = ready.hs() {
            let before = self.node.store().hard_state();
            write.sync |= before.term != state.term || before.vote != state.vote;
            self.node.mut_store().set_hard_state(state.clone());
        }
        // Most new commit indexes need no write. A restart begins at the applied index, and Raft recovers the rest.
        if write.sync {
            write.state = Some(self.node.store().raft_state());
        }
    }

    /// Passes committed entries to the applier, with the callbacks of their proposals.
    fn apply_committed(&mut self, now: MonoTime, entries: Vec<Entry>, fx: &mut Effects) {
        if entries.is_empty() {
            return;
        }
        let (term, leads, synced) = (self.term(), self.is_leader(), self.synced_index());
        let mut committed = Vec::with_capacity(entries.len());
        for entry in entries {
            let mut applied = Committed {
                index: entry.index,
                term: entry.term,
                synced: (entry.index > synced).then_some(synced),
                ..Committed::default()
            };
            // Terms never decrease along a log, so a proposal of an earlier term that has not appeared by now never will.
            let is_due = |proposal: &mut Proposal| proposal.index <= entry.index || proposal.term < entry.term;
            while let Some(proposal) = self.proposals.pending.pop_front_if(is_due) {
                if (proposal.index, proposal.term) == (entry.index, entry.term) {
                    applied.replies = proposal.replies;
                    applied.admin = proposal.admin;
                    applied.times = WriteTimes {
                        proposed: proposal.asked,
                        synced: proposal.synced.unwrap_or(now),
                        committed: now,
                        ..WriteTimes::default()
                    };
                    if leads && proposal.term == term {
                        self.lease.renew(proposal.asked);
                        self.proposals.commit_time = now.since(proposal.asked);
                    }
                    break;
                }
                // Another leader's entry has replaced the proposal, so it will never be applied.
                self.fail_proposal(proposal, Error::StaleCommand, fx);
            }
            (applied.data, applied.context) = (entry.data, entry.context);
            applied.changes_conf = entry.entry_type != eraftpb::EntryType::EntryNormal;
            committed.push(applied);
        }
        fx.apply.push(ApplyTask::Entries(committed));
    }

    pub(super) fn fail_proposal(&mut self, proposal: Proposal, error: Error, fx: &mut Effects) {
        fx.write_results
            .extend(proposal.replies.into_iter().map(|reply| (reply, Err(error.clone()))));
        fx.admin_results
            .extend(proposal.admin.map(|reply| (reply, Err(error.into()))));
    }

    pub(super) fn observe_role(&mut self, now: MonoTime, fx: &mut Effects) {
        let (role, term) = (self.node.raft.state, self.node.raft.term);
        self.record_role(fx);
        if (role, term) == self.observed {
            return;
        }
        self.wake(now, fx);
        self.fail_reads(fx);
        if role == StateRole::Leader {
            self.lease.begin();
            self.update_lease_quorum();
            // Track the empty entry that starts the term. When it commits, the lease counts from now.
            self.track_proposal(now, Vec::new(), None);
            self.remotes.assume_contact(now, &self.region);
            self.reset_lag_marks();
            self.reporting.reset_backoff();
            self.report(now, fx);
        } else {
            self.lease.revoke();
            self.unpublish(fx);
            if self.observed.0 == StateRole::Leader {
                self.drop_generated();
            }
        }
        self.observed = (role, term);
    }

    /// Reports a new role or a new leader to the shell.
    fn record_role(&mut self, fx: &mut Effects) {
        let (role, term, leader) = (self.node.raft.state, self.node.raft.term, self.node.raft.leader_id);
        if (role, term) != self.observed {
            fx.transitions.extend(match (self.observed, role) {
                ((StateRole::Leader, old_term), _) => Some(Transition::SteppedDown {
                    term: old_term,
                    new_term: term,
                }),
                (_, StateRole::Follower) => None,
                (_, StateRole::PreCandidate) => Some(Transition::PreVote {
                    term,
                    last_leader_store: self.store_of(self.remotes.leader.0),
                }),
                (_, StateRole::Candidate) => Some(Transition::Election { term }),
                (_, StateRole::Leader) => Some(Transition::Elected { term }),
            });
        }
        if leader != raft::INVALID_ID && (leader, term) != self.remotes.leader {
            self.remotes.leader = (leader, term);
            let store = self.store_of(leader);
            fx.transitions
                .extend((leader != self.me.id).then_some(Transition::NewLeader { term, store }));
        }
    }

    pub(super) fn unpublish(&mut self, fx: &mut Effects) {
        if std::mem::take(&mut self.is_published) {
            fx.publish = Some(None);
        }
    }

    /// Publishes a read delegate to other threads, once this leader has applied an entry of its term and whenever the region
    /// changes.
    pub(super) fn publish(&mut self, fx: &mut Effects) {
        if self.is_leader() && self.applied_in_term() && self.merge.prepared.is_none() {
            self.is_published = true;
            self.end_campaign(fx);
            fx.publish = Some(Some(crate::peer::delegate::Delegate {
                region: self.region.clone(),
                siblings: self.siblings.clone(),
                peer: self.peer_id(),
                term: self.term(),
                lease: self.lease.end().clone(),
            }));
        }
    }

    pub(super) fn on_applied(&mut self, now: MonoTime, applied: Applied, fx: &mut Effects) {
        if let [Change::OnlyVoter(region)] = &applied.changes[..] {
            return self.restart_as_only_voter(now, region.clone(), fx);
        }
        let before = self.region.clone();
        if let Some(region) = applied.installed {
            let index = applied.position.index;
            fx.transitions.push(Transition::SnapshotInstalled { index });
            let conf_state = region::conf_state(&region);
            self.region = Arc::new(region);
            self.siblings = Arc::default();
            (self.merge.prepared, self.snapshots.is_replacing) = (None, false);
            self.rebuild.on_installed();
            self.size.forget();
            // The snapshot has replaced all waiting apply tasks, which may have included generating a snapshot.
            self.snapshots.is_generating = false;
            self.node.mut_store().set_conf_state(conf_state);
        }
        self.set_ingest_paused(applied.is_ingest_paused);
        self.size.on_put(applied.put_bytes, applied.put_keys);
        self.size.on_deleted(applied.deleted_keys);
        for change in applied.changes {
            let conf = match change {
                Change::Conf(conf) => conf,
                Change::Split(parts) => {
                    self.on_split_applied(now, parts, fx);
                    continue;
                }
                Change::Merge(merge) => {
                    self.on_merge_step(now, merge, fx);
                    continue;
                }
                Change::Flashback(region) => {
                    self.on_flashback_applied(now, region, fx);
                    continue;
                }
                Change::OnlyVoter(_) => unreachable!("unsafe recovery is never batched with other changes"),
            };
            self.region = Arc::new(conf.region);
            // A snapshot that arrived in the meantime has given the crate a later membership.
            let is_superseded = self.snapshots.is_replacing || self.node.raft.raft_log.unstable.snapshot.is_some();
            if !is_superseded && applied.position.index >= self.restored_index() {
                let state = self
                    .node
                    .apply_conf_change(&conf.raft)
                    .expect("the same change was checked when it was applied");
                let expected = region::conf_state(&self.region);
                assert!(
                    region::same_members(&state, &expected),
                    "raft's membership {state:?} is not the region's {expected:?}"
                );
                self.node.mut_store().set_conf_state(state);
            }
            self.on_membership_changed(now, fx);
        }
        if !Arc::ptr_eq(&before, &self.region) {
            fx.region_changed = Some(self.region.clone());
        }
        assert!(
            applied.position.index >= self.applied.index,
            "the applied index decreased from {:?} to {:?}",
            self.applied,
            applied.position
        );
        let first_of_term = applied.position.term == self.term() && self.applied.term != self.term();
        self.applied = applied.position;
        if self.is_destroyed() {
            return;
        }
        self.node.advance_apply_to(self.applied.index);
        if first_of_term && self.is_leader() {
            self.publish(fx);
            // The leader can now execute the operators in PD's response.
            self.report(now, fx);
        }
        self.evict(now);
        self.maybe_repeat_handover(now, fx);
    }

    /// Returns the index of the snapshot that the crate is restoring, or else the truncated index.
    fn restored_index(&self) -> u64 {
        let coming = self.node.raft.raft_log.unstable.snapshot.as_ref();
        let coming = coming.map_or(0, |snapshot| snapshot.get_metadata().index);
        coming.max(self.node.store().truncated().index)
    }

    fn on_membership_changed(&mut self, now: MonoTime, fx: &mut Effects) {
        self.drop_generated();
        fx.transitions.push(Transition::Membership(self.region.clone()));
        self.remotes.on_membership_changed(now, &self.region);
        self.dismiss_removed_supporters();
        self.update_lease_quorum();
        self.reporting.reset_backoff();
        match region::peer_of(&self.region, self.peer_id()) {
            None => self.destroy(fx),
            Some(me) => {
                self.me = *me;
                if self.is_leader() {
                    self.publish(fx);
                    self.report(now, fx);
                    self.maybe_contact_new_learners();
                }
            }
        }
    }

    /// Destroys the peer and fails all pending requests. The outcome of proposed entries is unknown.
    pub fn destroy(&mut self, fx: &mut Effects) {
        if let Lifecycle::Recovering(reply) = std::mem::replace(&mut self.lifecycle, Lifecycle::Destroyed) {
            let region = self.region_id();
            fx.admin_results.push((reply, Err(Error::RegionNotFound { region }.into())));
        }
        self.lease.revoke();
        self.support.end_sessions();
        self.unpublish(fx);
        self.fail_all_requests(Error::Deadline, fx);
        fx.destroy = true;
    }

    /// Fails all pending requests: proposals with `error`, and all others with `RegionNotFound`.
    pub(super) fn fail_all_requests(&mut self, error: Error, fx: &mut Effects) {
        for proposal in std::mem::take(&mut self.proposals.pending) {
            self.fail_proposal(proposal, error.clone(), fx);
        }
        let gone = Error::RegionNotFound {
            region: self.region_id(),
        };
        let batched = std::mem::take(&mut self.proposals.batch).into_replies();
        fx.write_results
            .extend(batched.into_iter().map(|reply| (reply, Err(gone.clone()))));
        fx.admin_results
            .extend(self.transfer.cancel_probe().map(|reply| (reply, Err(gone.clone().into()))));
        self.fail_all_reads(&gone, fx);
    }

    pub(super) fn on_fetched(&mut self, fetch: Fetch, entries: Vec<Entry>) {
        self.node.mut_store().put_fetched(fetch.low, entries);
        self.node.on_entries_fetched(fetch.context);
    }

    fn collect_wanted(&mut self, fx: &mut Effects) {
        let requests = self.node.mut_store().take_wanted();
        // After an acknowledgement the crate asks twice, and only the context of its last request fills the follower's window.
        for fetch in requests.fetches.into_iter().rev() {
            if self.is_fetch_due(&fetch) && self.node.mut_store().begin_fetch(fetch.low) {
                fx.fetch.push(fetch);
            }
        }
        let is_possible = |index: u64| index.max(self.node.store().truncated().index) <= self.snapshot_index_max();
        let is_wanted = requests.snapshot.is_some_and(is_possible);
        if is_wanted && !self.snapshots.is_generating && self.is_leader() && self.is_initialized() {
            self.snapshots.is_generating = true;
            fx.apply.push(ApplyTask::Generate);
        }
    }

    /// Adds the region's metadata to a Raft message and queues it for sending.
    fn send(&mut self, mut message: eraftpb::Message, to: &mut Vec<RaftMessage>, snapshots: &mut Vec<RaftMessage>) {
        let Some(peer) = self.remotes.find(&self.region, message.to) else {
            return;
        };
        if self.is_repeated_probe(&message) {
            return;
        }
        if message.msg_type == MessageType::MsgReadIndexResp {
            Reads::unnumber(&mut message.entries[0].data);
        }
        let creates = message.msg_type == MessageType::MsgHeartbeat && message.commit == 0;
        let sync_ticks = self.election.sync_times.report(message.msg_type);
        let session_id = self.session_id_for(message.msg_type, message.term, peer);
        let mut wire = crate::message::to_wire(message);
        wire.session_id = session_id.unwrap_or(0);
        wire.sync_ticks = sync_ticks;
        wire.is_backlogged = crate::message::is_follower_response(&wire) && self.is_backlogged();
        wire.region_id = self.region.id;
        wire.from = Some(self.me);
        wire.to = Some(peer);
        wire.epoch = Some(region::epoch(&self.region));
        if creates || crate::message::is_vote_request(wire.kind) {
            wire.start_key = self.region.start_key.clone();
            wire.end_key = self.region.end_key.clone();
        }
        let Some(meta) = wire.snapshot.as_mut() else {
            return to.push(wire);
        };
        let position = LogPosition {
            index: meta.index,
            term: meta.term,
        };
        let generated = self.snapshots.generated.as_ref();
        meta.region = generated.filter(|it| it.key.position == position).map(|it| it.region.clone());
        if meta.region.is_some() && self.begin_sending(peer.id, position.index) {
            self.on_rebuild_started(peer.id);
            return snapshots.push(wire);
        }
        // The snapshot's data is gone. Report a failure, because the crate sends the follower nothing until it gets a status.
        let to = wire.to.as_ref().map_or(0, |peer| peer.id);
        self.node.report_snapshot(to, raft::SnapshotStatus::Failure);
    }
}

fn early_by_injected_bug(message: &eraftpb::Message) -> bool {
    match message.msg_type {
        MessageType::MsgAppendResponse => injected_bugs::on(Bug::AckBeforeFsync),
        MessageType::MsgRequestVoteResponse => injected_bugs::on(Bug::VoteBeforePersist),
        _ => false,
    }
}
