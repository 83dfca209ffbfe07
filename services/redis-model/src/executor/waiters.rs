//! The blocking commands that wait for a key to change.
//!
//! Each remembers the stamps that its keys had when it found nothing. Comparing those with the current ones cannot miss a write,
//! whenever and wherever it happened.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::Job;
use crate::layout::Stamp;

/// The stamp of each key of a job, or `None` for a missing key. A key without an entry counts as changed.
pub(super) type Stamps = BTreeMap<Bytes, Option<Stamp>>;

#[derive(Default)]
pub(super) struct Waiters {
    /// The jobs by ticket.
    jobs: BTreeMap<u64, (Job, Stamps)>,
    /// The tickets that wait for each head.
    tickets: BTreeMap<Bytes, BTreeSet<u64>>,
}

impl Waiters {
    pub fn len(&self) -> usize {
        self.jobs.len()
    }

    pub fn heads(&self) -> Vec<Bytes> {
        self.tickets.keys().cloned().collect()
    }

    pub fn insert(&mut self, job: Job, stamps: Stamps) {
        for key in &job.keys {
            self.tickets.entry(key.head.clone()).or_default().insert(job.ticket);
        }
        self.jobs.insert(job.ticket, (job, stamps));
    }

    pub fn remove(&mut self, ticket: u64) -> Option<Job> {
        let (job, _) = self.jobs.remove(&ticket)?;
        for key in &job.keys {
            if let Some(tickets) = self.tickets.get_mut(&key.head)
                && tickets.remove(&ticket)
                && tickets.is_empty()
            {
                self.tickets.remove(&key.head);
            }
        }
        Some(job)
    }

    /// Removes the jobs that saw other stamps than `current`, and returns them in their order of arrival.
    pub fn take_changed(&mut self, current: &Stamps) -> Vec<Job> {
        let mut changed = BTreeSet::new();
        for (head, stamp) in current {
            let tickets = self.tickets.get(head).into_iter().flatten();
            changed.extend(tickets.filter(|ticket| self.jobs[*ticket].1.get(head) != Some(stamp)));
        }
        changed.into_iter().filter_map(|ticket| self.remove(ticket)).collect()
    }
}
