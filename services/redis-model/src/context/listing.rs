//! Lists the keys of a database in order, from its heads and the transaction's own writes.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Context, Failure, Outcome};
use crate::layout::{Direction, Span};
use crate::value::{Head, Kind};

/// The number of keys that a command which reads all of them takes at a time.
const PAGE_KEYS: usize = 1024;

/// A key that exists.
pub(crate) struct Listed {
    pub name: Bytes,
    pub kind: Kind,
}

impl Context<'_> {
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
