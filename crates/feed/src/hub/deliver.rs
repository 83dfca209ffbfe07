//! Sends the changes of applied batches to the subscriptions that cover them, and tracks the locks.

use std::collections::BTreeMap;

use base::{RegionId, Ts};
use bytes::Bytes;
use engine::kv::{self, AppliedBatch, RegionView, journal};
use engine::{Cf, Op, keys};
use proto::cdcpb::event::Row;
use proto::ferrite_raft::RangeEvent;
use txn::{Key, Write};

use super::{Hub, Observed, Parts, QUICK_ITEMS_MAX, Stream, StreamId, Subscription, SubscriptionId};
use crate::index::RangeIndex;
use crate::{Error, breaks, rows};

/// Delivers one batch of one region.
struct Delivery<'a> {
    parts: &'a Parts,
    streams: &'a BTreeMap<StreamId, Stream>,
    subscriptions: &'a BTreeMap<SubscriptionId, Subscription>,
    observed: &'a mut Observed,
    /// The batch's log index.
    index: u64,
    /// The subscriptions that have missed a change, and must end before anything else is sent.
    failed: BTreeMap<SubscriptionId, Error>,
    /// The highest timestamp of the rows of each eager stream.
    sent: BTreeMap<StreamId, Ts>,
}

impl Hub {
    pub(super) fn on_applied(&mut self, applied: &AppliedBatch) {
        // An older batch is in the snapshots of the locks and of all scans.
        if self
            .regions
            .get(&applied.region)
            .is_none_or(|observed| applied.index <= observed.applied)
        {
            return;
        }
        self.make_active(applied.region);
        self.deliver(applied.region, applied.index, |delivery| {
            delivery.observed.applied = applied.index;
            let view = RegionView::new(
                applied.snapshot.clone(),
                delivery.observed.target.leadership.region.clone(),
                0,
            );
            // The applier writes its batch before it changes a range, so this one holds only later entries.
            applied.events.iter().for_each(|event| delivery.on_range_event(event));
            applied.batch.ops().iter().try_for_each(|op| delivery.on_op(&view, op))
        });
    }

    pub(super) fn is_quick_to_deliver(&self, applied: &AppliedBatch) -> bool {
        let Some(observed) = self.regions.get(&applied.region) else {
            return true;
        };
        let ops = applied.batch.ops();
        if ops.len() > QUICK_ITEMS_MAX || observed.subscriptions.len() > QUICK_ITEMS_MAX {
            return false;
        }
        // A commit that removes a lock may have written its value long ago.
        let is_inline = |op: &Op| match op {
            Op::Put {
                cf: Cf::Write, value, ..
            } => Write::decode(value).is_ok_and(|write| write.short_value.is_some()),
            Op::Put { .. } | Op::Delete { .. } => true,
        };
        let has_values = !ops.iter().any(|op| matches!(op, Op::Delete { cf: Cf::Lock, .. })) || ops.iter().all(is_inline);
        has_values && !(observed.subscriptions.iter()).any(|id| self.subscriptions[id].subscribed.needs_old_values)
    }

    pub(super) fn on_store_break(&mut self, event: &RangeEvent) {
        for region in self.regions.keys().copied().collect::<Vec<_>>() {
            self.deliver(region, u64::MAX, |delivery| {
                delivery.on_range_event(event);
                Ok(())
            });
        }
    }

    /// Runs `work` on an observed region. If it fails, all subscriptions of the region end.
    fn deliver(&mut self, region: RegionId, index: u64, work: impl FnOnce(&mut Delivery) -> Result<(), Error>) {
        let mut delivery = Delivery {
            parts: &self.parts,
            streams: &self.streams,
            subscriptions: &self.subscriptions,
            observed: self.regions.get_mut(&region).expect("the caller found the region"),
            index,
            failed: BTreeMap::new(),
            sent: BTreeMap::new(),
        };
        self.idle.refresh(delivery.observed);
        let result = work(&mut delivery);
        let Delivery { failed, sent, .. } = delivery;
        self.on_changed(region, sent);
        for (id, error) in failed {
            self.fail(id, &error);
        }
        if let Err(error) = result {
            self.fail_region(region, &error);
        }
    }
}

impl Delivery<'_> {
    fn on_op(&mut self, view: &RegionView, op: &Op) -> Result<(), Error> {
        match op {
            Op::Put {
                cf: Cf::Lock,
                key,
                value,
            } => self.observed.locks.put(&keys::region_key(key), value, &self.parts.quota),
            Op::Delete { cf: Cf::Lock, key } => {
                self.observed.locks.remove(&keys::region_key(key));
                Ok(())
            }
            Op::Put {
                cf: journal::CF,
                key,
                value,
            } if journal::is_entry(key) => self.on_raw_write(key, value),
            Op::Put {
                cf: Cf::Write,
                key,
                value,
            } => self.on_record(view, &keys::region_key(key), value),
            Op::Put { .. } | Op::Delete { .. } => Ok(()),
        }
    }

    fn on_record(&mut self, view: &RegionView, versioned: &Bytes, record: &Bytes) -> Result<(), Error> {
        let ((key, commit_ts), write) = (Key::split(versioned)?, Write::decode(record)?);
        if !write.is_version() {
            return Ok(());
        }
        let (mut receivers, resolved) = (self.receivers(key.encoded(), commit_ts, false), self.observed.resolved_txn);
        receivers.retain(|id| self.subscriptions[id].subscribed.accepts_source(write.txn_source));
        if commit_ts <= resolved {
            // A rollback at the timestamp of an old commit rewrites that record.
            if !write.overlapped_rollback {
                let late = |id| (id, Error::LateCommit { commit_ts, resolved });
                self.failed.extend(receivers.into_iter().map(late));
            }
            return Ok(());
        }
        if receivers.is_empty() {
            return Ok(());
        }
        let row = rows::of_commit(view, &key, commit_ts, &write)?;
        let needs_old_value = |id: &SubscriptionId| self.subscriptions[id].subscribed.needs_old_values;
        let (with_old_value, without): (Vec<_>, Vec<_>) = receivers.into_iter().partition(needs_old_value);
        self.send(&without, &row);
        if !with_old_value.is_empty() {
            self.send(&with_old_value, &rows::with_old_value(view, &key, row)?);
        }
        Ok(())
    }

    fn on_raw_write(&mut self, key: &Bytes, value: &Bytes) -> Result<(), Error> {
        let entry = journal::Entry::decode(key, value)?;
        let receivers = self.receivers(&entry.key, entry.ts, true);
        if !receivers.is_empty() {
            self.send(&receivers, &rows::of_journal(&self.parts.raw_format, entry)?);
        }
        Ok(())
    }

    fn on_range_event(&mut self, event: &RangeEvent) {
        let range = kv::breaks::range_of(event);
        let resolved = if event.raw {
            self.observed.resolved_raw
        } else {
            self.observed.resolved_txn
        };
        for id in self.observed.subscriptions.clone() {
            let subscription = &self.subscriptions[&id];
            if self.index <= subscription.scanned_index || self.failed.contains_key(&id) {
                continue;
            }
            let dialect = self.streams[&subscription.stream].dialect;
            if let Some(error) = breaks::ending(event, &subscription.subscribed, dialect, Ts(event.ts) > resolved) {
                self.failed.insert(id, error);
                continue;
            }
            if !dialect.has_extensions {
                continue;
            }
            for row in breaks::rows_of(&self.parts.raw_format, event, &subscription.subscribed, true) {
                self.send(&[id], &row);
            }
            // A lock is a change that was not sent yet, if its transaction has committed at the primary key.
            let is_locked = |part| self.observed.locks.has_any_in(&part);
            let is_caught_up =
                subscription.scanning.is_none() && !range.intersection(&subscription.subscribed.range).is_some_and(is_locked);
            if let Some(row) = rows::of_range_event(&self.parts.raw_format, event, &subscription.subscribed, is_caught_up) {
                self.send(&[id], &row);
            }
        }
        if rows::erases_history(event) {
            self.observed.locks.remove_range(&range);
        }
    }

    /// Returns the subscriptions that need a change of a region key from this batch.
    fn receivers(&mut self, key: &[u8], ts: Ts, is_raw: bool) -> Vec<SubscriptionId> {
        let Observed {
            index, subscriptions, ..
        } = &mut *self.observed;
        let ranges = subscriptions
            .iter()
            .map(|id| (self.subscriptions[id].subscribed.range.clone(), *id));
        let needs = |id: &SubscriptionId| {
            let Subscription {
                subscribed,
                scanned_index,
                ..
            } = &self.subscriptions[id];
            subscribed.is_raw == is_raw && subscribed.covers(ts) && self.index > *scanned_index && !self.failed.contains_key(id)
        };
        let found = index.get_or_insert_with(|| RangeIndex::new(ranges)).find(key);
        found.into_iter().copied().filter(needs).collect()
    }

    fn send(&mut self, receivers: &[SubscriptionId], row: &Row) {
        for id in receivers {
            let Subscription { stream, subscribed, .. } = &self.subscriptions[id];
            let outbox = &self.streams[stream].outbox;
            if outbox.is_congested() {
                self.failed.insert(*id, Error::Congested);
            } else {
                outbox.push_row(subscribed.region, subscribed.request_id, row.clone());
                if self.streams[stream].is_eager {
                    let highest = self.sent.entry(*stream).or_default();
                    *highest = Ts(row.commit_ts).max(*highest);
                }
            }
        }
    }
}
