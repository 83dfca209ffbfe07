//! Decides which region heartbeats a store sends to PD, and in which order.
//!
//! # Problem
//!
//! A new PD leader needs seconds for the heartbeats of a million regions, and clients cannot wait that long for a route.
//! Afterwards, nearly all heartbeats repeat what PD knows.
//!
//! # Rule
//!
//! A store sends one batch, and waits for PD's [`Receipt`] before the next. The backlog therefore stays in the store's
//! [`Outbox`], where it can be reordered. The receipt names the regions that lookups wait for, and those go first.
//!
//! A heartbeat is *routine* if its region is healthy, idle and unchanged, and PD has said nothing about it since the previous
//! one. It waits up to [`LINGER`] to share a batch. While PD has nothing to schedule, receipts let the store drop most of them.
//!
//! # Example
//!
//! 1. Each of 100 stores has 10,000 heartbeats for a new leader, which makes 79 batches.
//! 2. A client looks up a key whose region is in store 7's last batch. PD holds the lookup, and names the key in all receipts.
//! 3. Store 7 puts that region into its next batch, and PD answers the client.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, RegionId};
use bytes::Bytes;

use super::regions::{Flow, KeyRange, RegionInfo, ends_after};

/// The heartbeats in a batch. A request to PD waits behind at most one batch of each store.
pub const BATCH_MAX: usize = 128;
/// The longest delay of a routine heartbeat.
pub const LINGER: Duration = Duration::from_millis(250);
/// How long a receipt allows dropping heartbeats. A store with few regions would otherwise learn late that PD needs them again.
const SKIPS_VALID: Duration = Duration::from_secs(5);
/// A region without a heartbeat for this long has another leader.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// Regions that a lookup waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wanted {
    Id(RegionId),
    /// The regions that overlap the range, starting with the lowest.
    Range(KeyRange),
    EndingAt(Bytes),
}

/// PD's response to a batch of heartbeats.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Receipt {
    pub wanted: Arc<[Wanted]>,
    /// How many consecutive routine heartbeats of a region the store may drop.
    pub idle_skips: u32,
}

/// The latest unsent heartbeat of each region that a store leads.
#[derive(Default)]
pub struct Outbox {
    waiting: BTreeMap<RegionId, RegionInfo>,
    by_start: BTreeSet<(Bytes, RegionId)>,
    /// Where the rotation through `by_start` continues. Regions that report often thus starve no others.
    cursor: (Bytes, RegionId),
    due: Option<MonoTime>,
    /// The latest receipt on the current stream, and its time.
    receipt: Option<(Receipt, MonoTime)>,
    idle: BTreeMap<RegionId, Idle>,
    pruned: MonoTime,
}

/// The last heartbeat of a healthy region without reads and writes.
struct Idle {
    info: RegionInfo,
    at: MonoTime,
    /// Counts its repeats. Regions start at different numbers, so that their turns to be sent are spread evenly.
    turn: u64,
}

impl Outbox {
    /// Queues a heartbeat in place of the region's previous one, or drops a routine one.
    pub fn push(&mut self, now: MonoTime, info: RegionInfo) {
        let due = match self.note_routine(now, &info) {
            Some(turn) if !turn.is_multiple_of(u64::from(self.idle_skips(now)) + 1) => return,
            Some(_) => now + LINGER,
            None => now,
        };
        self.due = Some(self.due.map_or(due, |earlier| earlier.min(due)));
        self.remove(info.id());
        self.by_start.insert((info.region.start_key.clone(), info.id()));
        self.waiting.insert(info.id(), info);
    }

    /// Returns when to send the next batch, or `None` if no heartbeat waits.
    pub fn due(&self) -> Option<MonoTime> {
        self.due
    }

    /// Removes the next batch: first the wanted regions, and then others in key order.
    pub fn take_batch(&mut self) -> Vec<RegionInfo> {
        let mut batch = Vec::new();
        let wanted = self.receipt.as_ref().map(|(receipt, _)| receipt.wanted.clone());
        let mut open: Vec<&Wanted> = wanted.as_deref().unwrap_or_default().iter().collect();
        // Each pass takes one region per lookup, so that a long scan delays no other lookup.
        while !open.is_empty() {
            open.retain(|wanted| {
                let found = (batch.len() < BATCH_MAX).then(|| self.find(wanted)).flatten();
                batch.extend(found.and_then(|id| self.remove(id)));
                found.is_some()
            });
        }
        while batch.len() < BATCH_MAX {
            let next = self.by_start.range((Bound::Excluded(&self.cursor), Bound::Unbounded)).next();
            let Some(next) = next.or(self.by_start.first()) else { break };
            self.cursor = next.clone();
            batch.extend(self.remove(self.cursor.1));
        }
        self.due = self.due.filter(|_| !self.waiting.is_empty());
        batch
    }

    pub fn on_receipt(&mut self, now: MonoTime, receipt: Receipt) {
        self.receipt = Some((receipt, now));
        if now.since(self.pruned) >= FORGET_AFTER {
            self.pruned = now;
            self.idle.retain(|_, idle| now.since(idle.at) < FORGET_AFTER);
        }
    }

    /// PD has requested or rejected the region's heartbeat, or sent an operator. The next heartbeat is then not routine.
    pub fn on_response(&mut self, region: RegionId) {
        self.idle.remove(&region);
    }

    /// PD needs a heartbeat of every region, because it has asked for them or the stream is new.
    pub fn reset(&mut self) {
        self.idle.clear();
        self.receipt = None;
    }

    fn idle_skips(&self, now: MonoTime) -> u32 {
        let valid = self.receipt.as_ref().filter(|(_, at)| now.since(*at) < SKIPS_VALID);
        valid.map_or(0, |(receipt, _)| receipt.idle_skips)
    }

    /// Remembers the heartbeat of an idle region, and returns its turn if it is routine. None is routine for a PD without receipts.
    fn note_routine(&mut self, now: MonoTime, info: &RegionInfo) -> Option<u64> {
        let previous = self.idle.remove(&info.id());
        let flow = Flow { millis: 0, ..info.flow };
        if self.receipt.is_none() || flow != Flow::default() || !info.down_peers.is_empty() || !info.pending_peers.is_empty() {
            return None;
        }
        let info = RegionInfo { flow, ..info.clone() };
        let repeat = previous.filter(|idle| idle.info == info).map(|idle| idle.turn + 1);
        let turn = repeat.unwrap_or(self.idle.len() as u64);
        self.idle.insert(info.id(), Idle { info, at: now, turn });
        repeat
    }

    fn find(&self, wanted: &Wanted) -> Option<RegionId> {
        let at = |key: &Bytes| (key.clone(), RegionId(0));
        let last_before = |key| self.by_start.range(..at(key)).next_back().map(|(_, id)| &self.waiting[id]);
        let found = match wanted {
            Wanted::Id(id) => self.waiting.get(id),
            Wanted::EndingAt(key) => last_before(key).filter(|info| info.region.end_key == key),
            Wanted::Range(range) => {
                let across = last_before(&range.start).filter(|info| ends_after(&info.region.end_key, &range.start));
                across.or_else(|| {
                    let (start, id) = self.by_start.range(at(&range.start)..).next()?;
                    range.ends_after(start).then(|| &self.waiting[id])
                })
            }
        };
        found.map(RegionInfo::id)
    }

    fn remove(&mut self, id: RegionId) -> Option<RegionInfo> {
        let info = self.waiting.remove(&id)?;
        self.by_start.remove(&(info.region.start_key.clone(), id));
        Some(info)
    }
}

#[cfg(test)]
mod tests;
