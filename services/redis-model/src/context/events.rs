//! The keyspace events of a transaction. They are collected while it runs, and published as part of it.

use bytes::Bytes;

use super::{Abort, Context, Failure, JobState, Outcome};
use crate::DATABASES;
use crate::pubsub::keyspace::{self, Event, Notice};
use crate::value::Kind;

impl Context<'_> {
    /// Records an event of a key in the selected database, if `notify-keyspace-events` selects it.
    pub fn notify(&mut self, event: Event, name: &Bytes) -> Outcome<()> {
        self.notify_in(self.db, event, name)
    }

    /// Publishes the events that were recorded so far.
    pub fn publish_events(&mut self) -> Outcome<()> {
        let Some(classes) = self.event_classes.filter(|_| !self.notices.is_empty()) else {
            return Ok(());
        };
        // An inbox is soon trimmed, and must not keep a deletion from committing on an almost full disk.
        let (notices, adds_data) = (std::mem::take(&mut self.notices), self.adds_data);
        keyspace::publish(self, classes, &notices)?;
        self.adds_data = adds_data;
        Ok(())
    }

    /// Publishes the remaining events after the last job, with limits of their own.
    pub fn finish_events(&mut self) -> Result<(), Abort> {
        (self.job, self.reply_bytes) = (JobState::default(), 0);
        self.publish_events().map_err(Failure::into_abort)
    }

    /// Records the expiry of a key whose value is about to be replaced or deleted, if it has expired.
    pub(super) fn notify_if_expired(&mut self, index: usize) -> Outcome<()> {
        let slot = &self.slots[index];
        let value = slot.value.as_ref();
        if !value.is_some_and(|value| value.kind != Kind::Placeholder && value.is_expired(self.now_ms)) {
            return Ok(());
        }
        let (db, name) = (self.layout().database(&slot.head), slot.name.clone());
        self.notify_in(db, Event::EXPIRED, &name)
    }

    fn notify_in(&mut self, db: u8, event: Event, name: &Bytes) -> Outcome<()> {
        if db >= DATABASES {
            return Ok(());
        }
        let classes = match self.event_classes {
            Some(classes) => classes,
            None => *self.event_classes.insert(self.shared.event_classes()?),
        };
        if classes.selects(event) {
            let name = name.clone();
            self.notices.push(Notice { db, event, name });
        }
        Ok(())
    }
}
