//! Converts the `raft` crate's `Ready` into effects, and handles completed writes.

use super::*;

use raft::Ready;
use raft::eraftpb::Entry;
use raftstore::sync_times::needs_only_term;

use crate::raft::log::command_of;

impl Group {
    pub(super) fn collect_ready(&mut self, now: MonoTime, fx: &mut Effects) {
        while fx.failed.is_none() && self.node.has_ready() {
            let ready = self.node.ready();
            self.on_ready(now, ready, fx);
        }
        if self.node.store().take_snapshot_request() && self.is_leader() {
            fx.events.push(LogEvent::SnapshotRequested);
        }
    }

    fn on_ready(&mut self, now: MonoTime, mut ready: Ready, fx: &mut Effects) {
        let mut write = NumberedWrite {
            number: ready.number(),
            ..NumberedWrite::default()
        };
        self.observe_role(now, fx);
        let before = self.node.store().hard_state();
        let is_new_term = ready
            .hs()
            .is_some_and(|state| (before.term, before.vote) != (state.term, state.vote));
        if is_new_term {
            self.last_with_term = write.number;
        }
        let has_term = self.last_with_term < self.unpersisted.front().map_or(write.number, |(first, _)| *first);
        for message in ready.take_messages() {
            // A sole voter leads immediately. If it sent messages before its term is durable, it could lead the same term again
            // after a crash, with other entries.
            let to = if has_term { &mut fx.send } else { &mut write.send_after };
            self.send(message, to);
        }
        for message in ready.take_persisted_messages() {
            let is_early = has_term && needs_only_term(message.msg_type);
            self.send(message, if is_early { &mut fx.send } else { &mut write.send_after });
        }
        for state in ready.take_read_states() {
            self.on_read_index(&state.request_ctx, fx);
        }
        let committed = ready.take_committed_entries();
        let must_write = self.store(&mut ready, &mut write);
        self.node.advance_append_async(ready);
        self.emit_write(write, must_write, fx);
        for entry in committed {
            self.deliver_committed(entry, fx);
        }
        self.node.advance_apply_to(self.applied.index);
    }

    /// Applies `ready` to the in-memory log and fills in the write. Returns true if anything must be made durable.
    fn store(&mut self, ready: &mut Ready, numbered: &mut NumberedWrite) -> bool {
        let write = &mut numbered.write;
        let mut must_write = false;
        if !ready.snapshot().is_empty() {
            let (snapshot, number) = self
                .incoming
                .as_mut()
                .expect("raft restores only a snapshot that was admitted");
            let meta = ready.snapshot().get_metadata();
            assert_eq!(
                (meta.index, meta.term),
                (snapshot.position.index, snapshot.position.term),
                "raft restores another snapshot than the one admitted"
            );
            *number = Some(numbered.number);
            self.node.mut_store().put_snapshot(snapshot.clone(), true);
            self.memberships = BTreeMap::from([(snapshot.position.index, snapshot.conf_state.clone())]);
            (write.snapshot, write.reset, must_write) = (Some(snapshot.clone()), true, true);
        }
        let entries = ready.take_entries();
        if !entries.is_empty() {
            self.node.mut_store().append(&entries);
            write.entries = entries.into_iter().map(entry_to_wire).collect();
            must_write = true;
        }
        if let Some(state) = ready.hs() {
            let before = self.node.store().hard_state();
            must_write |= before.term != state.term || before.vote != state.vote;
            self.node.mut_store().set_hard_state(state.clone());
        }
        // A new commit index alone needs no write, because Raft recovers it.
        if must_write {
            let eraftpb::HardState { term, vote, commit, .. } = *self.node.store().hard_state();
            write.hard_state = Some(HardState { term, vote, commit });
        }
        must_write
    }

    /// Emits the write. An empty write with no earlier write pending completes immediately.
    fn emit_write(&mut self, write: NumberedWrite, must_write: bool, fx: &mut Effects) {
        if must_write {
            self.unpersisted.push_back((write.number, self.ticks));
            fx.writes.push(write);
        } else if self.unpersisted.is_empty() {
            fx.send.extend(write.send_after);
            self.node.on_persist_ready(write.number);
        } else if !write.send_after.is_empty() {
            // It only orders messages. For the `raft` crate, the completion of any later write covers it.
            fx.writes.push(NumberedWrite { number: 0, ..write });
        }
    }

    pub(super) fn on_persisted(&mut self, number: u64, fx: &mut Effects) {
        while let Some((_, started)) = self.unpersisted.pop_front_if(|(first, _)| *first <= number) {
            self.sync_times.on_synced(self.ticks - started);
        }
        self.node.on_persist_ready(number);
        let restored = self
            .incoming
            .take_if(|(_, of)| of.is_some_and(|of| of <= number))
            .map(|(snapshot, _)| snapshot);
        if let Some(snapshot) = restored {
            self.applied = snapshot.position;
            self.level = snapshot.state.feature_level.into();
            self.node.advance_apply_to(self.applied.index);
            fx.events.push(LogEvent::Restored {
                index: snapshot.position.index,
                state: Box::new(snapshot.state),
            });
        }
    }

    /// Passes a committed entry to the machine.
    fn deliver_committed(&mut self, entry: Entry, fx: &mut Effects) {
        assert_eq!(entry.index, self.applied.index + 1, "raft skips or repeats an entry");
        let entry = entry_to_wire(entry);
        let command = match command_of(&entry) {
            Ok(command) => command,
            Err(unknown) => {
                fx.failed = Some(unknown);
                return;
            }
        };
        if let Some(Command::RaiseClusterLevel(level)) = command {
            self.level = self.level.max(level.into());
        }
        if entry.kind != 0 {
            self.change_membership(entry.index, command.as_ref());
        }
        let proposal = number_of(self.origin, &entry.context).filter(|&id| id != 0).map(ProposalId);
        self.applied = LogPosition {
            index: entry.index,
            term: entry.term,
        };
        let removed = match &command {
            Some(Command::ChangeMember(change)) => removed_by(change),
            _ => None,
        };
        fx.events.push(LogEvent::Committed {
            index: entry.index,
            // A removal is acknowledged only when it is confirmed.
            proposal: proposal.filter(|_| removed.is_none() || injected_bugs::on(Bug::RemovalNotConfirmed)),
            command,
        });
        match removed {
            Some(gone) if gone == self.me => self.on_removed(fx),
            Some(_) if self.is_leader() => {
                // This fails only during a leadership transfer, which fails the waiting caller too.
                let _outcome = self.confirm(proposal.map_or(0, |id| id.0));
            }
            _ => self.maybe_announce(fx),
        }
    }

    fn change_membership(&mut self, index: u64, command: Option<&Command>) {
        let change = match command {
            Some(Command::ChangeMember(change)) => conf_change(change),
            _ => ConfChangeV2::default(),
        };
        // This fails only if the leader proposed an invalid change, and then it fails on all members.
        if let Ok(state) = self.node.apply_conf_change(&change) {
            self.memberships.insert(index, conf_state_to_wire(&state));
        }
    }

    /// Notifies the machine that this member leads, once it has applied all entries of earlier terms.
    fn maybe_announce(&mut self, fx: &mut Effects) {
        if self.is_leader() && !self.role.announced && self.applied.term == self.node.raft.term {
            self.role.announced = true;
            // In a later term, another leader may have issued timestamps meanwhile.
            let handover = self.handover.take().filter(|(term, _)| *term == self.term());
            fx.events
                .extend(handover.map(|(_, next_ms)| LogEvent::HandedOver { next_ms }));
            fx.events.push(LogEvent::Leads);
            // A majority has accepted the first entry of the term, so it has received a message from this leader.
            self.renew_lease(self.led_from, fx);
        }
    }

    fn observe_role(&mut self, now: MonoTime, fx: &mut Effects) {
        let raft = &self.node.raft;
        let (term, leader, leads) = (raft.term, raft.leader_id, self.is_leader());
        let before = self.role;
        if (before.term, before.leader, before.leads) == (term, leader, leads) {
            return;
        }
        self.role = Role {
            term,
            leader,
            leads,
            announced: false,
        };
        self.asked.clear();
        self.lease_allowed = leads;
        if leads {
            (self.led_from, self.led_from_tick) = (now, self.ticks);
        }
        if before.announced || !leads {
            let known = Some(MemberId(leader)).filter(|leader| leader.0 != INVALID_ID && *leader != self.me);
            fx.events.push(LogEvent::Follows { leader: known });
        }
    }

    /// Converts a Raft message and appends it to `to`.
    fn send(&mut self, message: eraftpb::Message, to: &mut Vec<GroupMessage>) {
        if self.is_below_vote_floor(&message) {
            return;
        }
        let (from, receiver) = (message.from, message.to);
        let is_snapshot = message.msg_type == MessageType::MsgSnapshot;
        let state = if is_snapshot {
            message.get_snapshot().data.clone()
        } else {
            Default::default()
        };
        let sync_ticks = self.sync_times.report(message.msg_type);
        let mut wire = message::to_wire(message);
        wire.sync_ticks = sync_ticks;
        (wire.from, wire.to) = (address(from), address(receiver));
        to.push(GroupMessage {
            raft: Some(wire),
            state,
            feature_level: ClusterLevel::NEWEST.into(),
            ..GroupMessage::default()
        });
        if is_snapshot {
            // The `raft` crate waits for the result of every snapshot. This one is small, and a heartbeat response reveals its
            // loss.
            self.node.report_snapshot(receiver, raft::SnapshotStatus::Finish);
        }
    }
}

/// Returns the member that `change` removes, if any.
fn removed_by(change: &record::ChangeMember) -> Option<MemberId> {
    let is_removal = matches!(change.kind(), Kind::Remove | Kind::RemoveLost);
    let gone = change.member.as_ref().filter(|_| is_removal)?;
    Some(MemberId(gone.id))
}
