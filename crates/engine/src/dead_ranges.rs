//! Dead ranges: key ranges in which a scan has found nothing, and which later scans skip (RFC 26).
//!
//! **Problem.** The consumed items of a queue stay in front of its head, as tombstones or as MVCC records. Every scan for the
//! head would step over all of them.
//!
//! **Rule.** A scan counts the entries since its last result ([`DeadRun`]). At intervals it reports the [`Stretch`] that it has
//! passed, and learns whether a known range follows. A range holds for the snapshots that are at least as new as the one in which
//! it was found. A range of MVCC records also has a *floor*, the lowest timestamp at which a read finds nothing there.
//!
//! **Why it is safe.** No key of a range has changed since that snapshot in a way that could give it a result:
//!
//! - A writer inserts its batch, cuts its keys out of the ranges, and only then makes the batch visible.
//! - A scan first *claims* a stretch. It then checks, without the table's lock, that the stretch has no change that its snapshot
//!   lacks, and records it if the claim is still there. So either the scan finds a concurrent batch, or its writer finds the
//!   claim or the range.
//! - An ingestion or a range deletion cuts its range out before it becomes visible. Older snapshots cannot record afterwards.
//! - A compaction filter only removes pairs. That cannot end a run of tombstones, and GC's filter keeps each key's newest
//!   version.
//!
//! **Example.** The keys `a` to `y` were deleted at timestamps up to 40, and `z` has a value. A scan at 50 records most of `[a,
//! z)` with the floor 40. A scan at 45 seeks to its end, and a scan at 30 ignores it. A put of `m` leaves the parts before and
//! after `m`.

mod table;
#[cfg(test)]
mod tests;

use base::codec;
use bytes::Bytes;
use sync::RwLock;
use sync::atomic::Ordering::{Relaxed, SeqCst};
use sync::atomic::{AtomicBool, AtomicU32, fence};

use crate::injected_bugs::{self, Bug};
use crate::prefix;
use crate::span::Span;
use crate::{Cf, Op};
use table::Table;

/// The first byte of the records in [`Cf::Write`] that delete their key. Writing one leaves the dead ranges as they are.
pub const DELETE_TAG: u8 = b'D';

/// A scan steps over this many entries before it asks for a dead range, because a seek costs about as much.
const STEP_ENTRIES: u64 = 32;
/// Memtables below 1 MiB hold few entries, and get a step of one entry for this many of their bytes.
const MEMTABLE_BYTES_PER_STEP_ENTRY: u64 = 32 << 10;
/// The step doubles up to this many times its first size while a scan finds no known range.
const STEP_GROWTH_MAX: usize = 32;
/// Each table may take this part of the cache size, up to a limit.
const CACHE_PART: u64 = 64;
const TABLE_BYTES_MAX: u64 = 16 << 20;
/// Writers pay for each range, so those that no scan has used for this many ticks are dropped.
const UNUSED_TICKS: u32 = 1800;
/// Other writers wait for at most this many cuts.
const CUTS_PER_LOCK: usize = 32;

/// A part of a scan without a result. Its bounds lie between keys: it includes the lower one, and excludes the upper one.
#[derive(Clone, Copy, Debug)]
pub struct Stretch<'a> {
    /// Where it began, or `None` if it must not be recorded.
    pub from: Option<&'a [u8]>,
    /// How far the scan has come.
    pub to: &'a [u8],
    pub forward: bool,
    /// No read at or above this timestamp has a result in the stretch.
    pub floor: u64,
    /// The timestamp of the scan.
    pub ts: u64,
}

/// Counts the entries that a scan has passed since its last result, and divides them into stretches.
///
/// The first stretch is not recorded. Every later scan steps over it anyway, and short runs then cost no allocation.
pub struct DeadRun {
    first_step: usize,
    step: usize,
    entries: usize,
    /// Empty unless the current stretch is recorded.
    from: Vec<u8>,
    floor: u64,
}

/// What the ranges of a table contain.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Tombstones(Cf),
    /// Keys of [`Cf::Write`] without a visible version. No bound lies between the records of one key.
    Versions,
}

/// Identifies the contents of a column family in a snapshot. Neither number decreases with time.
#[derive(Clone, Copy)]
pub(crate) struct Moment {
    /// Grows with each batch.
    pub seqno: u64,
    /// Grows with each change that is not a batch.
    pub generation: u64,
}

/// The dead ranges of an engine. No other lock is taken under that of a table.
pub(crate) struct DeadRanges {
    /// The entries of a scan's first stretch.
    pub step: usize,
    table_bytes_max: usize,
    tombstones: [Guarded; Cf::ALL.len()],
    versions: Guarded,
    ticks: AtomicU32,
}

#[derive(Default)]
struct Guarded {
    /// False only while the table is empty. Writers then skip its lock.
    is_active: AtomicBool,
    table: RwLock<Table>,
}

impl Stretch<'_> {
    fn span(&self) -> Option<Span> {
        let (from, to) = (Bytes::copy_from_slice(self.from?), Bytes::copy_from_slice(self.to));
        let (start, end) = if self.forward { (from, to) } else { (to, from) };
        Some(Span { start, end }).filter(|span| !span.is_empty())
    }
}

impl DeadRun {
    /// `step` is that of the scan's [cursor](crate::Cursor::dead_range_step).
    #[inline]
    pub fn new(step: usize) -> DeadRun {
        DeadRun {
            first_step: step,
            step,
            entries: 0,
            from: Vec::new(),
            floor: 0,
        }
    }

    #[inline]
    pub fn on_entry(&mut self) {
        self.entries += 1;
    }

    /// Notes that the current key may have a result for reads below `ts`.
    #[inline]
    pub fn raise_floor(&mut self, ts: u64) {
        self.floor = self.floor.max(ts);
    }

    /// Keeps the current stretch from being recorded, because a read with a higher timestamp may have a result in it.
    #[inline]
    pub fn discard_stretch(&mut self) {
        self.from.clear();
    }

    /// Ends the run, because the current key has a result.
    #[inline]
    pub fn restart(&mut self) {
        (self.entries, self.step) = (0, self.first_step);
        self.from.clear();
    }

    /// Returns true if the scan should call [`DeadRun::end_stretch`] once it has passed the current key.
    #[inline]
    pub fn is_due(&self) -> bool {
        self.entries >= self.step
    }

    /// Ends the current stretch at `to`, and reports it to `pass`. If that returns a bound, the scan must continue there.
    pub fn end_stretch(
        &mut self,
        to: &[u8],
        forward: bool,
        ts: u64,
        pass: impl FnOnce(&Stretch<'_>) -> Option<Bytes>,
    ) -> Option<Bytes> {
        let target = pass(&Stretch {
            from: (!self.from.is_empty()).then_some(self.from.as_slice()),
            to,
            forward,
            floor: self.floor,
            ts,
        });
        self.step = match target {
            Some(_) => self.first_step,
            None => (2 * self.step).min(STEP_GROWTH_MAX * self.first_step),
        };
        (self.entries, self.floor) = (0, 0);
        self.from.clear();
        self.from.extend_from_slice(target.as_deref().unwrap_or(to));
        target
    }
}

impl Kind {
    pub fn cf(self) -> Cf {
        match self {
            Kind::Tombstones(cf) => cf,
            Kind::Versions => Cf::Write,
        }
    }

    /// Returns true if `op` can give its key a result. Deleting a record can uncover an older one.
    fn is_affected_by(self, op: &Op) -> bool {
        op.cf() == self.cf()
            && match self {
                Kind::Tombstones(_) => op.value().is_some(),
                Kind::Versions => op.value().and_then(|record| record.first()) != Some(&DELETE_TAG),
            }
    }

    /// Returns the range to cut out for a change of `span`.
    fn widen(self, span: Span) -> Span {
        if self != Kind::Versions {
            return span;
        }
        let start = prefix::of_key(&span.start).map(Bytes::copy_from_slice);
        let end = prefix::of_key(&span.end).and_then(codec::prefix_end);
        Span {
            start: start.unwrap_or(span.start),
            end: end.map_or(span.end, Bytes::from),
        }
    }
}

impl Guarded {
    /// Makes writers look for `span`. Returns `None` if the snapshot is too old to record it.
    fn claim(&self, span: &Span, moment: Moment) -> Option<u64> {
        let mut table = self.table.write();
        if moment.generation < table.generation_min {
            return None;
        }
        if table.is_empty() {
            self.is_active.store(true, Relaxed);
        }
        // With the fence in `on_write`: a writer sees the flag, or the caller sees its batch.
        fence(SeqCst);
        Some(table.claim(span.clone()))
    }
}

/// Has the smallest step, for an engine with little data.
impl Default for DeadRanges {
    fn default() -> DeadRanges {
        DeadRanges::new(0, CACHE_PART << 20)
    }
}

impl DeadRanges {
    pub fn new(memtable_bytes: u64, cache_bytes: u64) -> DeadRanges {
        DeadRanges {
            step: (memtable_bytes / MEMTABLE_BYTES_PER_STEP_ENTRY).clamp(2, STEP_ENTRIES) as usize,
            table_bytes_max: (cache_bytes / CACHE_PART).min(TABLE_BYTES_MAX) as usize,
            tombstones: Default::default(),
            versions: Guarded::default(),
            ticks: AtomicU32::new(0),
        }
    }

    /// Records a stretch of a scan at `moment`, and returns the far bound of the ranges that the scan can skip next.
    ///
    /// `is_unchanged` must return false if a batch that the snapshot lacks has changed a key of the span, even if that batch is
    /// not visible yet.
    pub fn pass(
        &self,
        kind: Kind,
        stretch: &Stretch<'_>,
        moment: Moment,
        is_unchanged: impl FnOnce(&Span) -> bool,
    ) -> Option<Bytes> {
        let guarded = self.of(kind);
        if let Some(span) = stretch.span()
            && let Some(claim) = guarded.claim(&span, moment)
        {
            // This may have to sort a memtable, for which writers must not wait.
            let is_unchanged = is_unchanged(&span);
            let mut table = guarded.table.write();
            if table.release(claim) && is_unchanged {
                table.record(span, moment, stretch.floor);
                table.shrink_to(self.table_bytes_max);
            }
        }
        if !guarded.is_active.load(Relaxed) {
            return None;
        }
        guarded.table.read().skip(stretch.to, stretch.forward, moment, stretch.ts)
    }

    /// Call this after a batch is inserted, and before it is visible.
    pub fn on_write(&self, ops: &[Op]) {
        if injected_bugs::on(Bug::DeadRangeSurvivesWrite) {
            return;
        }
        fence(SeqCst);
        for (kind, guarded) in self.tables().filter(|(_, guarded)| guarded.is_active.load(Relaxed)) {
            let mut keys = ops.iter().filter(|op| kind.is_affected_by(op)).map(Op::key).peekable();
            if keys.peek().is_none() {
                continue;
            }
            let table = guarded.table.read();
            let revived: Vec<_> = keys.filter(|key| table.contains(key)).collect();
            drop(table);
            for keys in revived.chunks(CUTS_PER_LOCK) {
                let spans: Vec<_> = keys.iter().map(|key| kind.widen(Span::inclusive(key, key))).collect();
                let mut table = guarded.table.write();
                spans.iter().for_each(|span| table.remove(span));
                table.shrink_to(self.table_bytes_max);
            }
        }
    }

    /// Call this before `generation` is visible, if it changes `span` without a batch.
    pub fn on_replaced(&self, cf: Cf, span: &Span, generation: u64) {
        for (kind, guarded) in self.tables().filter(|(kind, _)| kind.cf() == cf) {
            let mut table = guarded.table.write();
            table.generation_min = generation;
            table.remove(&kind.widen(span.clone()));
            table.shrink_to(self.table_bytes_max);
        }
    }

    /// Call this once a second.
    pub fn on_tick(&self) {
        if self.ticks.fetch_add(1, Relaxed) % UNUSED_TICKS < UNUSED_TICKS - 1 {
            return;
        }
        for (_, guarded) in self.tables() {
            let mut table = guarded.table.write();
            table.remove_unused();
            guarded.is_active.store(!table.is_empty(), Relaxed);
        }
    }

    fn of(&self, kind: Kind) -> &Guarded {
        match kind {
            Kind::Tombstones(cf) => &self.tombstones[cf as usize],
            Kind::Versions => &self.versions,
        }
    }

    fn tables(&self) -> impl Iterator<Item = (Kind, &Guarded)> {
        let kinds = Cf::ALL.into_iter().map(Kind::Tombstones).chain([Kind::Versions]);
        kinds.map(move |kind| (kind, self.of(kind)))
    }
}
