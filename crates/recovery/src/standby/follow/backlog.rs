//! [`Backlog`]: the changes and breaks that the feed has delivered, and that are not applied yet.

use std::collections::VecDeque;

use base::Ts;
use client::{Break, Change, ChangeBatch};

#[derive(Debug)]
pub(super) enum Event {
    Change(Change),
    Break(Break),
}

/// It is refilled only when it is empty, so the rest waits in the watch, which applies backpressure.
pub(super) struct Backlog {
    events: VecDeque<Event>,
    checkpoint: Ts,
}

impl Event {
    pub fn ts(&self) -> Ts {
        match self {
            Event::Change(change) => change.commit_ts,
            Event::Break(found) => found.ts,
        }
    }

    /// A restore includes the changes at the timestamps of its beginning and of its end.
    fn rank(&self) -> u8 {
        match self {
            Event::Break(Break { has_ended: false, .. }) => 0,
            Event::Change(_) => 1,
            Event::Break(_) => 2,
        }
    }
}

impl Backlog {
    pub fn new(checkpoint: Ts) -> Backlog {
        Backlog {
            events: VecDeque::new(),
            checkpoint,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    pub fn push(&mut self, batch: ChangeBatch, breaks: &[Break]) {
        let changes = batch.changes.into_iter().map(Event::Change);
        let mut events = Vec::from_iter(changes.chain(breaks.iter().cloned().map(Event::Break)));
        events.sort_by_key(|event| (event.ts(), event.rank()));
        self.events.extend(events);
        self.checkpoint = batch.checkpoint.ts;
    }

    /// Returns the next event, unless it is after `limit`.
    pub fn pop(&mut self, limit: Ts) -> Option<Event> {
        self.events.front().filter(|event| event.ts() <= limit)?;
        self.events.pop_front()
    }

    /// Returns the timestamp up to which every event was popped.
    pub fn position(&self) -> Ts {
        let before_next = self.events.front().map(|event| Ts(event.ts().0.saturating_sub(1)));
        self.checkpoint.min(before_next.unwrap_or(Ts::MAX))
    }
}

#[cfg(test)]
mod tests {
    use crate::breaks::Cause;
    use bytes::Bytes;
    use client::ChangeKind;

    use super::*;

    #[test]
    fn events_wait_behind_the_limit_and_a_restore_encloses_its_changes() {
        let change = |ts| Change::new(ChangeKind::Delete, Bytes::new(), Ts(ts));
        let restore = |has_ended| Break {
            ts: Ts(20),
            has_ended,
            key: Bytes::new(),
            end_key: Bytes::new(),
            cause: Cause::Restore,
            from_ts: Ts(0),
        };
        let batch = ChangeBatch {
            changes: vec![change(10), change(20)],
            checkpoint: Ts(20).into(),
            snapshot: false,
        };
        let mut backlog = Backlog::new(Ts(5));
        backlog.push(batch, &[restore(false), restore(true)]);
        let mut drain = |limit| {
            let events = std::iter::from_fn(|| backlog.pop(Ts(limit)));
            let ranks = Vec::from_iter(events.map(|event| event.rank()));
            (ranks, backlog.position().0)
        };
        assert_eq!(drain(9), (vec![], 9));
        assert_eq!(drain(15), (vec![1], 19));
        assert_eq!(drain(20), (vec![0, 1, 2], 20));
    }
}
