//! Turns the changed keys of a transaction into writes: their heads, the expiry index and the list of garbage.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Abort, Context, Failure, JobState};
use crate::invariants;
use crate::layout::Stamp;
use crate::storage::RecordMap;
use crate::value::Value;

impl Context<'_> {
    /// Returns the heads that the commit checks. An attempt after a conflict locks them first.
    pub fn checked_heads(&self) -> impl Iterator<Item = &Bytes> {
        let read = self.slots.iter().filter(|slot| slot.is_checked).map(|slot| &slot.head);
        read.chain(self.validation.iter().flat_map(|validation| &validation.heads))
    }

    /// Commits, and returns the new stamp of each head that was written, or `None` if the key was deleted.
    pub fn commit(mut self) -> Result<Vec<(Bytes, Option<Stamp>)>, Abort> {
        self.finish_events()?;
        self.split_strings().map_err(Failure::into_abort)?;
        self.tidy_collections().map_err(Failure::into_abort)?;
        self.update_ranks().map_err(Failure::into_abort)?;
        let layout = self.layout();
        let (mut stamps, mut reads, mut writes) = (Vec::new(), Vec::new(), Vec::new());
        for id in self.dropped_collections() {
            self.records.discard(layout.elements(id));
            if !self.created.contains(&id) {
                writes.push((layout.garbage(self.now_ms, id), Some(Bytes::new())));
            }
        }
        if cfg!(debug_assertions) {
            let dirty = self.slots.iter().filter(|slot| slot.is_dirty);
            let owners = dirty.flat_map(|slot| [slot.stored_id, slot.value.as_ref().and_then(Value::external_id)]);
            invariants::check_written_elements(layout, self.records.written(), &owners.flatten().collect());
        }
        for slot in self.slots {
            let head = slot.head;
            if slot.is_checked {
                reads.push((head.clone(), slot.stored));
            }
            if !slot.is_dirty {
                continue;
            }
            // An entry that is too early stays, so extending an expiry costs no write. The sweeper moves it when it is due.
            let expires = slot.value.as_ref().map_or(0, |value| value.expires);
            let indexed = if slot.indexed == 0 {
                expires
            } else {
                slot.indexed.min(expires)
            };
            invariants::check_written_head(slot.is_checked, indexed, expires);
            if indexed != slot.indexed {
                writes.extend((slot.indexed != 0).then(|| (layout.expiry(slot.indexed, &head), None)));
                writes.extend((indexed != 0).then(|| (layout.expiry(indexed, &head), Some(Bytes::new()))));
            }
            stamps.push((head.clone(), slot.value.as_ref().map(|value| value.stamp)));
            writes.push((head, slot.value.as_ref().map(|value| value.encode(&slot.name, indexed))));
        }
        for db in self.guards {
            // The value differs each time, so that a pessimistic transaction also notices another writer.
            let guard = layout.listing_guard(db);
            let transaction = self.records.transaction()?;
            let stored = transaction.get(vec![guard.clone()])?.pop().map(|(_, value)| value);
            reads.push((guard.clone(), stored));
            writes.push((guard, Some(transaction.id().to_be_bytes().to_vec().into())));
        }
        if let Some(validation) = self.validation {
            self.records.transaction()?.validate(validation.into_spans())?;
        }
        if !self.adds_data {
            self.records.transaction()?.allow_almost_full();
        }
        let (reads, writes) = (RecordMap::from_iter(reads), RecordMap::from_iter(writes));
        self.records.commit(reads, writes).map(|()| stamps)
    }

    /// Moves long strings out of their heads. Until now, replacing one has left no chunks behind.
    fn split_strings(&mut self) -> Result<(), Failure> {
        for index in 0..self.slots.len() {
            let slot = &mut self.slots[index];
            if let Some(mut string) = slot.value.take_if(|value| slot.is_dirty && value.is_too_long_for_head()) {
                self.job = JobState::default();
                string.split(self)?;
                self.slots[index].value = Some(string);
            }
        }
        Ok(())
    }

    fn tidy_collections(&mut self) -> Result<(), Failure> {
        for index in 0..if self.removals.is_empty() { 0 } else { self.slots.len() } {
            if let Some(mut value) = self.slots[index].value.clone()
                && let Some(removed) = value.external_id().and_then(|id| self.removals.remove(&id))
            {
                self.job = JobState::default();
                value.avoid_tombstones(self, removed)?;
                self.slots[index].value = Some(value);
            }
        }
        Ok(())
    }

    fn update_ranks(&mut self) -> Result<(), Failure> {
        for index in 0..self.slots.len() {
            let slot = &self.slots[index];
            if let Some(mut zset) = slot
                .value
                .as_ref()
                .filter(|value| slot.is_dirty && value.needs_ranks())
                .cloned()
                && let Some(id) = zset.external_id()
            {
                self.job = JobState::default();
                let (changes, is_new) = (self.rank_changes.remove(&id).unwrap_or_default(), self.created.contains(&id));
                zset.update_pages(self, &changes)?;
                zset.update_ranks(self, changes, is_new)?;
                self.slots[index].value = Some(zset);
            }
        }
        Ok(())
    }

    /// Returns the collections that have elements, but to which no head refers any more.
    fn dropped_collections(&self) -> BTreeSet<Stamp> {
        let dirty = || self.slots.iter().filter(|slot| slot.is_dirty);
        let mut dropped: BTreeSet<Stamp> = dirty().filter_map(|slot| slot.stored_id).collect();
        dropped.extend(&self.created);
        let kept = dirty().filter_map(|slot| slot.value.as_ref().and_then(Value::external_id));
        for id in kept.chain(self.drained.iter().copied()) {
            dropped.remove(&id);
        }
        dropped
    }
}
