//! Lists the keys of a database in order, from its heads and the transaction's own writes.
//!
//! **Problem.** A script finds no key with `KEYS lock:*`, and writes `lock:a`. Meanwhile a plain `SET` creates `lock:b`. The two
//! have no head in common, so both commit, and the script has acted on a listing that no longer holds.
//!
//! **Rule.** If one step lists keys and writes, the cluster validates the listed ranges at the commit timestamp. That takes a
//! serializable transaction, so the first such step aborts an ordinary one, and its job runs again alone. Writers of the
//! listed keys do nothing for this, and other transactions validate nothing.
//!
//! **Progress.** The validation fails after any write in a range, even one that only changes a value. The next attempt therefore
//! locks the listed heads, which leaves only new keys to conflict with. Every job that lists keys and depends on its commit also
//! writes the database's *guard*, so that such jobs take turns.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Abort, Context, Failure, Outcome};
use crate::DATABASES;
use crate::layout::{Direction, Span};
use crate::storage::Pair;
use crate::value::{Head, Kind};

/// The number of keys that a command which reads all of them takes at a time.
const PAGE_KEYS: usize = 1024;
/// Locking a head reads it. This limits the listed heads that an attempt locks, where each counts at least [`HEAD_BYTES_MIN`].
const LOCKED_BYTES_MAX: usize = 4 << 20;
const HEAD_BYTES_MIN: usize = 1 << 10;

/// What a serializable transaction has listed.
#[derive(Default)]
pub(super) struct Validation {
    /// The ranges that must not change before the commit. They can overlap.
    spans: Vec<Span>,
    /// The first listed heads, for the next attempt to lock.
    pub heads: BTreeSet<Bytes>,
    head_bytes: usize,
}

/// A key that exists.
pub(crate) struct Listed {
    pub name: Bytes,
    pub kind: Kind,
}

impl Validation {
    /// Returns the ranges in order, and joins those that touch.
    pub fn into_spans(mut self) -> Vec<Span> {
        self.spans.sort_by(|a, b| a.start.cmp(&b.start));
        self.spans.dedup_by(|next, last| {
            let touches = next.start <= last.end;
            if touches && next.end > last.end {
                last.end = next.end.clone();
            }
            touches
        });
        self.spans
    }

    fn on_heads(&mut self, records: &[Pair]) {
        for (head, record) in records {
            // A slice would keep the whole response in memory.
            if self.head_bytes < LOCKED_BYTES_MAX && self.heads.insert(Bytes::copy_from_slice(head)) {
                self.head_bytes += HEAD_BYTES_MIN.max(head.len() + record.len());
            }
        }
    }
}

impl Context<'_> {
    /// Ends a client's command, script or `EXEC`. If it has listed keys and written, the commit will validate the listing.
    pub fn end_step(&mut self) -> Result<(), Abort> {
        if self.has_written && !self.job.step_listed.is_empty() {
            let validation = self.validation.as_mut().ok_or(Abort::NeedsValidation)?;
            validation.spans.append(&mut self.job.step_listed);
        }
        Ok(())
    }

    /// Examines up to `limit` keys of the selected database from the start of `span`, and returns those that exist. Removes the
    /// examined range from `span`, which must lie within [`Layout::heads`](crate::layout::Layout::heads).
    pub fn list(&mut self, span: &mut Span, limit: usize) -> Outcome<Vec<Listed>> {
        let (layout, now_ms) = (self.layout(), self.now_ms);
        if !self.job.listed.contains(&self.db) {
            self.job.listed.push(self.db);
        }
        let mut examined = span.clone();
        let mut keys: BTreeMap<Bytes, Option<Listed>> = BTreeMap::new();
        let (records, is_complete) = self.records.transaction()?.scan(&examined, Direction::Forward, limit)?;
        if let Some((last, _)) = records.last().filter(|_| !is_complete) {
            examined.end = crate::layout::successor(last);
        }
        if self.db < DATABASES {
            self.job.step_listed.push(examined.clone());
            if let Some(validation) = &mut self.validation {
                validation.on_heads(&records);
            }
        }
        for (key, record) in records {
            let head = Head::decode(record).ok_or_else(|| Failure::corrupt("key"))?;
            let name = if head.long_name.is_empty() {
                layout.parse_head(&key).1
            } else {
                head.long_name
            };
            // A slice would keep the values of the whole response in memory.
            let listed = head.value.is_visible(now_ms).then(|| Listed {
                name: Bytes::copy_from_slice(&name),
                kind: head.value.kind,
            });
            keys.insert(key, listed);
        }
        let unsorted = self.slots.iter().zip(0..).skip(self.sorted_heads.len());
        self.sorted_heads
            .extend(unsorted.map(|(slot, index)| (slot.head.clone(), index)));
        for (head, index) in self.sorted_heads.range(examined.start.clone()..examined.end.clone()) {
            let slot = &self.slots[*index];
            if slot.is_dirty {
                self.job.depends_on_commit = true;
                let visible = slot.value.as_ref().filter(|value| value.is_visible(now_ms));
                let listed = visible.map(|value| Listed {
                    name: slot.name.clone(),
                    kind: value.kind,
                });
                keys.insert(head.clone(), listed);
            }
        }
        span.start = examined.end.clone();
        Ok(keys.into_values().flatten().collect())
    }

    /// Calls `visit` with each page of the keys that start with `prefix`.
    pub fn list_all(&mut self, prefix: &[u8], mut visit: impl FnMut(&mut Self, Vec<Listed>) -> Outcome<()>) -> Outcome<()> {
        let mut span = self.layout().heads(self.db, prefix);
        while !span.is_empty() {
            let page = self.list(&mut span, PAGE_KEYS)?;
            visit(self, page)?;
        }
        Ok(())
    }

    /// Deletes every key of the selected database.
    pub fn flush(&mut self) -> Outcome<()> {
        self.list_all(&[], Context::delete_listed)
    }

    /// Deletes the first keys of `span`, and removes their range from it.
    pub fn flush_page(&mut self, span: &mut Span) -> Outcome<()> {
        let page = self.list(span, PAGE_KEYS)?;
        self.delete_listed(page)
    }

    /// Keeps a write for bookkeeping, such as a cursor, from making the job depend on what it has read.
    pub fn write_aside<T>(&mut self, db: u8, work: impl FnOnce(&mut Self) -> T) -> T {
        let before = (self.job.depends_on_commit, self.has_written);
        let result = self.unchecked(db, work);
        (self.job.depends_on_commit, self.has_written) = before;
        self.job.wrote_aside = true;
        result
    }

    fn delete_listed(&mut self, page: Vec<Listed>) -> Outcome<()> {
        let names: Vec<Bytes> = page.into_iter().map(|listed| listed.name).collect();
        self.prefetch(&names)?;
        names.iter().try_for_each(|name| self.remove(name).map(drop))
    }
}
