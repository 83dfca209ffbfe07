//! Brings a copy of raw keys to the snapshot of its backup.
//!
//! Raw keys have no versions. A backup therefore journals them, copies them, and only then takes its snapshot. The copy of a key
//! is right unless the journal has a write between the start of the copy and the snapshot. For example:
//!
//! ```text
//! copy after 10     a=1  b=1  c=1
//! journal           a=2 at 12, b deleted at 15, d=1 at 18, a=3 at 25
//! snapshot at 20    a=2  c=1  d=1
//! ```
//!
//! A file without such a write stays as it is. Any other is read back and written again, so a finished backup has no trace of the
//! journal, in either format.
//!
//! API V1 has two more raw families, which no journal covers. Their copy is compared with the keys after the snapshot instead.

use base::Ts;
use base::expiry::Expiry;
use bytes::Bytes;
use engine::kv::{Range, RegionSnapshot, breaks, journal};
use engine::{Cf, Cursor};
use proto::error_code::ErrorCode;
use proto::ferrite_backup::{Checksum, ExportRequest, Family, Piece, Span, StoredFile};
use proto::ferrite_raft::{Cause, RangeEvent};
use storage::call::Call;
use storage::error::WireError;
use txn::mvcc::Version;

use super::source::Source;
use super::{BackupService, Served, Slot, check_within, raw_cf, raw_error, read_error, region_error};
use crate::{checksum, span};

/// What happened to some raw keys between the start of their copy and the snapshot.
#[derive(Default)]
pub(super) struct Changes {
    writes: Option<Writes>,
    /// The next of `writes`.
    next: Option<journal::Entry>,
    /// The range deletions that the keys have not reached, the last range first.
    later_deletions: Vec<(Range, Ts)>,
    /// Those that have the current key.
    deletions: Vec<(Range, Ts)>,
}

/// The last write of each key within some timestamps, in key order.
struct Writes {
    journal: Box<dyn Cursor>,
    after: Ts,
    until: Ts,
}

/// The pairs of a span at the snapshot.
pub(super) enum Replayed {
    /// The copy has exactly those.
    Unchanged(Piece),
    Changed(Option<Source>, Changes),
}

impl BackupService {
    /// Returns the pairs of `span` at the request's snapshot, given its `copy`.
    pub(super) async fn replay(&self, slot: &Slot, call: &Call, span: &Span, request: &ExportRequest) -> Served<Replayed> {
        let copy = request.copy.clone().unwrap_or_default();
        let (copied, after, ts) = (span::of(&copy), Ts(copy.copied_after_ts), Ts(request.snapshot_ts));
        let Some(cf) = raw_cf(span.family()).filter(|_| span::is_within(span, std::slice::from_ref(&copied))) else {
            return Err(WireError::Text("the copy lacks some of the raw keys to export".into()));
        };
        let load = async || {
            let Some(mut file) = copy.file.clone() else { return Ok(None) };
            if let Some(described) = &mut file.tikv {
                described.span = Some(copied.clone());
            }
            let (storage, file, span) = (request.storage.clone(), Some(file), None);
            self.load(slot, StoredFile { storage, file, span }, false).await.map(Some)
        };
        let (changes, source) = if cf == journal::SOURCE_CF {
            let changes = self.changes(slot, call, span, (after, ts)).await?;
            let is_unchanged = changes.is_empty() && *span == copied;
            (changes, if is_unchanged { None } else { load().await? })
        } else {
            let (source, snapshot, span) = (load().await?, self.raw_view(call, span).await?, span.clone());
            let compare = move || check_unchanged(source.as_ref(), &*snapshot, cf, &span).map(|()| source);
            (Changes::default(), slot.run(compare).await?)
        };
        Ok(if changes.is_empty() && *span == copied {
            Replayed::Unchanged(Piece {
                copied_after_ts: 0,
                ..copy
            })
        } else {
            Replayed::Changed(source, changes)
        })
    }

    async fn changes(&self, slot: &Slot, call: &Call, span: &Span, (after, until): (Ts, Ts)) -> Served<Changes> {
        let (feeds, range) = (self.parts.feeds.clone(), Range::new(&span.start, &span.end));
        feeds.wait_for_stamped_writes(call, until).await.map_err(region_error)?;
        let term = self.raw_view(call, span).await?.term();
        let (opener, opened) = (feeds.clone(), range.clone());
        let open = move || {
            let journal = opener.journal_cursor(&opened, after)?;
            let mut writes = Writes { journal, after, until };
            writes.next(None).map(|first| (writes, first))
        };
        let (writes, next) = slot.run(open).await.map_err(read_error)?;
        // The cursor is on the engine, so it has this replica's journal only if the store has led the region throughout.
        let snapshot = self.raw_view(call, span).await?;
        if snapshot.term() != term {
            return Err(region_error(engine::kv::Error::StaleCommand));
        }
        let state = slot.run(move || snapshot.feed_state()).await.map_err(read_error)?;
        if !feeds.is_journal_complete(&state, &range, after) {
            return Err(lost("the journal of some raw keys was dropped while they were copied"));
        }
        let events = state.breaks().filter_map(|event| breaks::clip(&event, &range));
        let deletions = deletions_of(events, after, until);
        Ok(Changes {
            writes: Some(writes),
            next,
            later_deletions: deletions.map_err(|cause| lost(&format!("{cause} has changed raw keys while they were copied")))?,
            deletions: Vec::new(),
        })
    }

    pub(super) async fn raw_view(&self, call: &Call, span: &Span) -> Served<engine::kv::SnapshotRef> {
        let (raw, ranges) = (self.parts.importer.raw(), || [Range::new(&span.start, &span.end)]);
        let snapshot = raw.view(call, base::runtime::now(), ranges).await.map_err(raw_error)?;
        check_within(&*snapshot, span).map(|()| snapshot)
    }
}

impl Changes {
    fn is_empty(&self) -> bool {
        self.next.is_none() && self.later_deletions.is_empty()
    }

    /// Passes the pairs of `span` at the snapshot to `visit`, in key order, until that returns false. Blocks.
    pub(super) fn apply(mut self, copy: Option<&Source>, span: &Span, mut visit: impl FnMut(&[u8], &[u8]) -> bool) -> Served<()> {
        let mut proceeds = true;
        if let Some(copy) = copy {
            copy.for_each(span.family(), |Version { key, value, .. }| {
                if let Some(value) = value.filter(|_| proceeds && span::contains(span, key)) {
                    proceeds = self.advance(Some((key, value)), &mut visit).map_err(read_error)?;
                }
                Ok(())
            })?;
        }
        if proceeds {
            self.advance(None, &mut visit).map_err(read_error)?;
        }
        Ok(())
    }

    /// Visits the written keys before a pair of the copy, and then its key. `None` stands for the end of the copy.
    fn advance(&mut self, copied: Option<(&[u8], &[u8])>, visit: &mut impl FnMut(&[u8], &[u8]) -> bool) -> engine::Result<bool> {
        while let Some(write) = self.next.take_if(|write| copied.is_none_or(|(key, _)| *write.key <= *key)) {
            if let Some(writes) = &mut self.writes {
                self.next = writes.next(Some(&write.key))?;
            }
            let is_deleted = self.deleted_at(&write.key) > Some(write.ts);
            let proceeds = write
                .value
                .filter(|_| !is_deleted)
                .is_none_or(|value| visit(&write.key, &value));
            if !proceeds || copied.is_some_and(|(key, _)| *write.key == *key) {
                return Ok(proceeds);
            }
        }
        Ok(copied.is_none_or(|(key, value)| self.deleted_at(key).is_some() || visit(key, value)))
    }

    /// Returns the time of the last range deletion of a key. The keys must ascend.
    fn deleted_at(&mut self, key: &[u8]) -> Option<Ts> {
        while let Some(reached) = self.later_deletions.pop_if(|(range, _)| *range.start <= *key) {
            self.deletions.push(reached);
        }
        self.deletions.retain(|(range, _)| span::is_before(key, &range.end));
        self.deletions.iter().map(|(_, ts)| *ts).max()
    }
}

impl Writes {
    /// The journal has the writes of a key from new to old, so this skips the rest of the `previous` key.
    fn next(&mut self, previous: Option<&Bytes>) -> engine::Result<Option<journal::Entry>> {
        while let Some((key, value)) = self.journal.next()? {
            let entry = journal::Entry::decode(&key, &value)?;
            if self.after < entry.ts && entry.ts <= self.until && previous != Some(&entry.key) {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }
}

/// Returns the range deletions in `(after, until]`, the last range first. Fails if another break has changed the keys then.
fn deletions_of(events: impl Iterator<Item = RangeEvent>, after: Ts, until: Ts) -> Result<Vec<(Range, Ts)>, Cause> {
    let mut deletions = Vec::new();
    for event in events.filter(|event| event.raw && (event.is_open || event.ts > after.0)) {
        let begins = match event.cause() {
            Cause::RangeDeletion | Cause::Destruction => {
                deletions.extend((event.ts <= until.0).then(|| (breaks::range_of(&event), Ts(event.ts))));
                continue;
            }
            // These leave the journal alone.
            Cause::Ingestion => event.ts,
            Cause::Restore => event.opened_ts,
            _ => event.from_ts,
        };
        if begins <= until.0 {
            return Err(event.cause());
        }
    }
    deletions.sort_by(|(a, _), (b, _)| b.start.cmp(&a.start));
    Ok(deletions)
}

fn check_unchanged(copy: Option<&Source>, snapshot: &dyn RegionSnapshot, cf: Cf, span: &Span) -> Served<()> {
    let [mut copied, mut current] = [Checksum::default(); 2];
    let add = |sum: &mut Checksum, key: &[u8], value: &[u8]| {
        checksum::add_pair(sum, key, value, Expiry::NEVER);
        true
    };
    Changes::default().apply(copy, span, |key, value| add(&mut copied, key, value))?;
    let mut cursor = snapshot.cursor(cf, &span.start, &span.end).map_err(read_error)?;
    cursor.bypass_cache();
    let walked = cursor.walk(true, &mut |key, value| add(&mut current, key, value));
    walked.map_err(read_error)?;
    if checksum::is_equal(&copied, &current) {
        return Ok(());
    }
    let name = if span.family() == Family::RawLock { "lock" } else { "write" };
    Err(lost(&format!(
        "raw keys in the column family `{name}`, which has no journal, have changed while they were copied"
    )))
}

/// Makes the backup copy the keys again.
fn lost(reason: &str) -> WireError {
    WireError::Text(ErrorCode::BrokenHistory.attach(reason))
}

#[cfg(test)]
mod tests {
    use engine::{Batch, Engine, MemEngine};

    use super::*;

    fn event(cause: Cause, keys: &'static str, ts: u64) -> RangeEvent {
        let (start, end) = keys.split_once('-').unwrap();
        breaks::new(cause, true, &Range::new(&start.into(), &end.into()), Ts(ts))
    }

    /// Brings a copy from after 10 to the snapshot at 20. An empty value is a delete.
    fn replayed(copy: &[&str], writes: &[(&'static str, u64, &'static str)], events: &[RangeEvent]) -> Vec<String> {
        let (engine, mut batch) = (MemEngine::new(), Batch::new());
        for &(key, ts, value) in writes {
            let (key, ts, value) = (key.into(), Ts(ts), (!value.is_empty()).then(|| value.into()));
            let (key, value) = journal::Entry { key, ts, value }.encode();
            batch.put(journal::CF, key, value);
        }
        engine.write(batch).unwrap();
        let (journal, after, until) = (engine.snapshot().cursor(journal::CF, b"", b"").unwrap(), Ts(10), Ts(20));
        let mut writes = Writes { journal, after, until };
        let mut changes = Changes {
            next: writes.next(None).unwrap(),
            writes: Some(writes),
            later_deletions: deletions_of(events.iter().cloned(), after, until).unwrap(),
            deletions: Vec::new(),
        };
        let mut pairs = Vec::new();
        let mut visit = |key: &[u8], value: &[u8]| {
            pairs.push(format!("{}={}", key.escape_ascii(), value.escape_ascii()));
            true
        };
        let copied = copy.iter().map(|key| Some((key.as_bytes(), &b"copy"[..])));
        for pair in copied.chain([None]) {
            assert!(changes.advance(pair, &mut visit).unwrap());
        }
        pairs
    }

    #[test]
    fn each_key_gets_its_last_write_up_to_the_snapshot() {
        let writes = [
            ("a", 12, "new"),
            ("b", 11, "early"),
            ("b", 20, "last"),
            ("b", 21, "late"),
            ("c", 15, ""),
            ("d", 10, "old"),
            ("d", 25, ""),
            ("e", 30, "late"),
            ("z", 13, "new"),
        ];
        let expected = ["a=new", "b=last", "d=copy", "f=copy", "z=new"];
        assert_eq!(replayed(&["b", "c", "d", "f"], &writes, &[]), expected);
    }

    #[test]
    fn a_range_deletion_hides_the_copy_and_earlier_writes() {
        let writes = [("b", 12, "before"), ("c", 16, "between"), ("d", 19, "after")];
        let deletions =
            [("a-e", 15), ("d-f", 18), ("f-g", 10), ("g-", 21)].map(|(keys, ts)| event(Cause::RangeDeletion, keys, ts));
        let expected = ["c=between", "d=after", "f=copy", "g=copy"];
        assert_eq!(replayed(&["a", "d", "e", "f", "g"], &writes, &deletions), expected);
    }

    #[test]
    fn a_copy_is_lost_if_another_break_begins_by_the_snapshot() {
        let restore = |opened_ts, ts, is_open| RangeEvent {
            opened_ts,
            is_open,
            ..event(Cause::Restore, "-", ts)
        };
        for (event, is_lost) in [
            (event(Cause::Ingestion, "-", 10), false),
            (event(Cause::Ingestion, "-", 20), true),
            (event(Cause::Ingestion, "-", 21), false),
            (event(Cause::UnsafeRecovery, "-", 30), true),
            (restore(5, 5, true), true),
            (restore(5, 9, false), false),
            (restore(15, 30, false), true),
            (restore(25, 25, true), false),
        ] {
            let outcome = deletions_of([event.clone()].into_iter(), Ts(10), Ts(20));
            assert_eq!(outcome.is_err(), is_lost, "{event:?}");
        }
    }
}
