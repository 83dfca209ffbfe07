//! Lists the keys of a database in order, from its heads, its raw records and the transaction's own writes.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Context, Failure, Outcome};
use crate::Item;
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
    /// examined range from `span`, which must lie within [`Layout::heads`](crate::layout::Layout::heads) of `prefix`.
    pub fn list(&mut self, prefix: &[u8], span: &mut Span, limit: usize) -> Outcome<Vec<Listed>> {
        let (layout, now_ms) = (self.layout(), self.now_ms);
        if !self.job.listed.contains(&self.db) {
            self.job.listed.push(self.db);
        }
        let mut examined = span.clone();
        let mut keys: BTreeMap<Bytes, Option<Listed>> = BTreeMap::new();
        let has_raw = self.db == 0 && self.shared.has_raw()?;
        let (records, is_complete) = if has_raw {
            self.list_raw(prefix, &mut examined, limit, &mut keys)?;
            // A key that is adopted after this transaction's snapshot would be in neither scan.
            let mut later = self.shared.storage.begin(&Default::default())?;
            later.scan(&examined, Direction::Forward, limit)?
        } else {
            self.records.transaction()?.scan(&examined, Direction::Forward, limit)?
        };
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
            keys.entry(key).or_insert(listed);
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
        Ok(keys
            .into_iter()
            .filter(|(head, _)| examined.contains(head))
            .filter_map(|(_, listed)| listed)
            .collect())
    }

    /// Calls `visit` with each page of the keys that start with `prefix`.
    pub fn list_all(&mut self, prefix: &[u8], mut visit: impl FnMut(&mut Self, Vec<Listed>) -> Outcome<()>) -> Outcome<()> {
        let mut span = self.layout().heads(self.db, prefix);
        while !span.is_empty() {
            let page = self.list(prefix, &mut span, PAGE_KEYS)?;
            visit(self, page)?;
        }
        Ok(())
    }

    /// Deletes every key of the selected database.
    pub fn flush(&mut self) -> Outcome<()> {
        self.check_flush()?;
        self.list_all(&[], Context::delete_listed)
    }

    /// Deletes the first keys of `span`, and removes their range from it.
    pub fn flush_page(&mut self, span: &mut Span) -> Outcome<()> {
        let page = self.list(&[], span, PAGE_KEYS)?;
        self.delete_listed(page)
    }

    /// Fails if the raw records that a flush would delete can belong to other applications.
    pub fn check_flush(&self) -> Outcome<()> {
        if self.db == 0 && self.layout().prefix().is_empty() && self.shared.has_raw()? {
            return Err(
                "ERR flushing would delete every key in the cluster: set ferrite-prefix in the pool's configuration".into(),
            );
        }
        if self.db == 0 {
            self.shared.check_raw_is_unshared()?;
        }
        Ok(())
    }

    /// Deletes the raw records of the selected database at once, outside the transaction.
    pub fn flush_raw(&self) -> Outcome<()> {
        self.check_flush()?;
        if self.db == 0 && !self.layout().prefix().is_empty() && self.shared.probe_raw()? {
            self.shared.clear_raw()?;
        }
        Ok(())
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

    /// Adds up to `limit` raw records to `keys`, and ends `examined` after the last one if more can follow.
    fn list_raw(
        &self,
        prefix: &[u8],
        examined: &mut Span,
        limit: usize,
        keys: &mut BTreeMap<Bytes, Option<Listed>>,
    ) -> Outcome<()> {
        let layout = self.layout();
        let prefix = layout.raw(&prefix[..prefix.len().min(crate::layout::FOLD_BYTES)]);
        let start = layout.raw(&layout.parse_head(&examined.start).1);
        let (records, is_complete) = self.shared.storage.raw_scan(&prefix, start, limit)?;
        for (key, record) in records {
            let name = Bytes::copy_from_slice(&key[layout.prefix().len()..]);
            let head = layout.head(0, &name);
            if !is_complete && head >= examined.start {
                examined.end = crate::layout::successor(&head);
            }
            if let Some(item) = Item::decode(&record) {
                let kind = Kind::String;
                keys.insert(head, item.is_live(self.now_ms).then_some(Listed { name, kind }));
            }
        }
        Ok(())
    }
}
