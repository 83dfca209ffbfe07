//! [`ForkGuard`]: keeps the lineage of a region's peer or a PD member, and checks the messages that it receives.
//!
//! A leader sends its branch to a follower until that has an entry of its term. So every follower has compared the two histories
//! before it accepts an entry or a snapshot, and a settled group pays nothing.

use std::cmp::Reverse;

use raft::eraftpb::MessageType::{MsgAppend, MsgHeartbeat, MsgSnapshot};
use raft::{INVALID_ID, Raft, StateRole, Storage};

use super::{Branch, Lineage, STARTS_MAX, TermStart, branch, contradict, shared};
use crate::RaftMessage;
use crate::log::LogPosition;

/// While [`ForkGuard::is_forked`] holds, the owner must pass no message to Raft, and must not campaign.
#[derive(Default)]
pub struct ForkGuard {
    lineage: Lineage,
    run: u64,
    /// The last term in which the owner has led.
    led: TermStart,
    is_unsaved: bool,
}

impl ForkGuard {
    /// `run` must differ at each start, and between the members of a group.
    pub fn new(lineage: Lineage, run: u64) -> ForkGuard {
        ForkGuard {
            lineage,
            run,
            ..ForkGuard::default()
        }
    }

    pub fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    pub fn is_forked(&self) -> bool {
        super::is_forked(&self.lineage)
    }

    /// Returns the lineage if it has changed since the last call.
    pub fn take_unsaved(&mut self) -> Option<Lineage> {
        std::mem::take(&mut self.is_unsaved).then(|| self.lineage.clone())
    }

    /// Returns the branch of the owner's log.
    pub fn branch<T: Storage>(&self, raft: &Raft<T>) -> Branch {
        let (index, term) = (raft.raft_log.last_index(), raft.raft_log.last_term());
        branch(&self.lineage, LogPosition { index, term }, raft.raft_log.committed)
    }

    /// Notes the start of a term that the owner leads. Call it after each event.
    pub fn observe<T: Storage>(&mut self, raft: &Raft<T>) {
        if raft.state != StateRole::Leader || self.led.term == raft.term {
            return;
        }
        let log = &raft.raft_log;
        if let (index, Some(previous_term)) = log.find_conflict_by_term(log.last_index(), raft.term - 1) {
            self.led = TermStart {
                term: raft.term,
                index: index + 1,
                previous_term,
                leader_run: self.run,
            };
            self.learn(&[self.led]);
        }
    }

    /// Adds the leader's branch to an outgoing message whose receiver may not have checked it yet.
    pub fn stamp<T: Storage>(&self, raft: &Raft<T>, message: &mut RaftMessage) {
        if !is_from_leader(message) || message.term != self.led.term {
            return;
        }
        let is_current = raft.term == message.term;
        let progress = message.to.and_then(|to| raft.prs().get(to.id));
        if !is_current || progress.is_none_or(|progress| progress.matched < self.led.index) {
            // The message can arrive after later entries of its term, so the branch has no end.
            let (index, term) = (u64::MAX, message.term);
            let commit = if is_current { raft.raft_log.committed } else { 0 };
            message.branch = Some(Box::new(branch(&self.lineage, LogPosition { index, term }, commit)));
        }
    }

    /// Compares the history of a message's sender with the owner's. A contradiction makes the owner forked, until a later leader
    /// has all that the owner has committed.
    pub fn check<T: Storage>(&mut self, raft: &mut Raft<T>, message: &RaftMessage) {
        let would_follow = is_from_leader(message) && message.term >= raft.term;
        let mut is_contradicted = would_follow && replaces_committed(raft, message);
        if let Some(theirs) = &message.branch {
            let own = self.branch(raft);
            let shared = shared(&own, theirs);
            is_contradicted |= contradict(&own, theirs) || (would_follow && own.commit > *shared.end());
            if would_follow && !is_contradicted {
                if (1..message.term).contains(&self.lineage.contradicted_in) && own.commit <= *shared.start() {
                    (self.lineage.contradicted_in, self.is_unsaved) = (0, true);
                }
                self.learn(&theirs.starts);
            }
        }
        if is_contradicted && !self.is_forked() {
            (self.lineage.contradicted_in, self.is_unsaved) = (message.term.max(raft.term), true);
            raft.become_follower(raft.term, INVALID_ID);
        }
    }

    /// Makes the owner forked until [`ForkGuard::release`].
    pub fn stop<T: Storage>(&mut self, raft: &mut Raft<T>) {
        (self.lineage.is_stopped, self.is_unsaved) = (true, true);
        raft.become_follower(raft.term, INVALID_ID);
    }

    /// Lets the owner continue from its own history.
    pub fn release(&mut self) {
        (self.lineage, self.is_unsaved) = (super::released(&self.lineage), true);
    }

    fn learn(&mut self, news: &[TermStart]) {
        // Further starts would displace those of a forked log.
        if self.is_forked() {
            return;
        }
        let mut starts = Vec::from_iter(news.iter().take(STARTS_MAX).chain(&self.lineage.starts).copied());
        starts.sort_by_key(|start| Reverse(start.term));
        starts.dedup_by_key(|start| start.term);
        starts.truncate(STARTS_MAX);
        starts.shrink_to_fit();
        self.is_unsaved |= starts != self.lineage.starts;
        self.lineage.starts = starts;
    }
}

fn is_from_leader(message: &RaftMessage) -> bool {
    [MsgAppend as u32, MsgHeartbeat as u32, MsgSnapshot as u32].contains(&message.kind)
}

/// Returns true if an append has another term at a committed index. This needs no branch, which most appends lack.
fn replaces_committed<T: Storage>(raft: &Raft<T>, message: &RaftMessage) -> bool {
    let log = &raft.raft_log;
    if message.kind != MsgAppend as u32 || message.index > log.committed {
        return false;
    }
    let last = message.entries.iter().take_while(|entry| entry.index <= log.committed).last();
    let (index, term) = last.map_or((message.index, message.log_term), |entry| (entry.index, entry.term));
    // The crate returns zero for a compacted entry.
    match log.term(index) {
        Ok(0) | Err(_) => log.term(log.committed).is_ok_and(|newest| term > newest),
        Ok(own) => term != 0 && term != own,
    }
}
