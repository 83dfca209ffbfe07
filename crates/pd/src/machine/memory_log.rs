//! An in-memory log of one member, for testing the machine without Raft.
//!
//! In a simulated crash, each unsynced command is either lost or becomes durable without being acknowledged.

use proto::ferrite_pd as record;
use proto::ferrite_pd::command::Kind as Command;

use base::MonoTime;

use super::{LogEvent, Proposal};

/// The last snapshot, from which a machine starts. The first poll returns the later commands.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Recovered {
    /// Index of the last command in `state`; zero without a snapshot.
    pub index: u64,
    /// None without a snapshot.
    pub state: Option<record::State>,
}

/// A log that syncs at each poll.
#[derive(Debug, Default)]
pub struct MemoryLog {
    snapshot: Recovered,
    /// Durable commands after the snapshot.
    durable: Vec<Command>,
    unsynced: Vec<Proposal>,
    /// The commands that were durable at the start of this run have been delivered.
    replayed: bool,
}

impl MemoryLog {
    pub fn new() -> MemoryLog {
        MemoryLog::default()
    }

    /// Simulates a crash and a restart. Of the commands that were proposed but not polled, the first `kept` survive.
    pub fn crash(&mut self, kept: usize) -> Recovered {
        let unsynced = std::mem::take(&mut self.unsynced);
        self.durable
            .extend(unsynced.into_iter().take(kept).map(|proposal| proposal.command));
        self.replayed = false;
        self.snapshot.clone()
    }

    /// Returns the number of commands that a crash could lose.
    pub fn unsynced(&self) -> usize {
        self.unsynced.len()
    }

    /// Appends proposals, in order.
    pub fn propose(&mut self, proposals: Vec<Proposal>) {
        self.unsynced.extend(proposals);
    }

    /// Syncs the proposals, and returns the events since the last call.
    pub fn poll(&mut self) -> Vec<LogEvent> {
        let mut events = Vec::new();
        if !self.replayed {
            self.replayed = true;
            let indexed = self.durable.iter().zip(self.snapshot.index + 1..);
            events.extend(indexed.map(|(command, index)| LogEvent::Committed {
                index,
                proposal: None,
                command: Some(command.clone()),
            }));
            events.push(LogEvent::Leads);
            events.push(LogEvent::Lease {
                until: MonoTime(u64::MAX),
            });
        }
        for Proposal { id, command } in self.unsynced.drain(..) {
            self.durable.push(command.clone());
            let index = self.snapshot.index + self.durable.len() as u64;
            events.push(LogEvent::Committed {
                index,
                proposal: Some(id),
                command: Some(command),
            });
        }
        events
    }

    /// Replaces the commands up to `index` with `state`.
    pub fn snapshot(&mut self, index: u64, state: &record::State) {
        let held = index
            .checked_sub(self.snapshot.index)
            .expect("a snapshot is newer than the last");
        self.durable.drain(..held as usize);
        self.snapshot = Recovered {
            index,
            state: Some(state.clone()),
        };
    }
}
