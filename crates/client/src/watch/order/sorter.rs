//! Sorts the changes of one watch within a memory limit.
//!
//! Changes arrive in any order, and may repeat. The sorter holds those between two positions: everything below `floor` was
//! delivered, and everything at or above `ceiling` is discarded. Normally there is no ceiling. If the buffer overflows, the
//! newest changes are dropped and the ceiling moves below them. Once everything under the ceiling is delivered, the *pass* is
//! over, and the watch registers again from its checkpoint to fetch the rest.
//!
//! For example, with capacity for two changes and arrivals at timestamps 30, 10 and 20, the first pass delivers 10 and 20. The
//! second pass starts after 29 and delivers 30.
//!
//! Every pass makes the stores scan the rest of the backlog again. A watch with a temporary file avoids that; see `spill`.

mod spill;

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Ts;
use bytes::Bytes;

use spill::Spill;
pub(in crate::watch) use spill::{Chunk, ChunkId, SpillJob, Spilled};

use crate::watch::{BATCH_BYTES, Change, ChangeKind, WatchMemory, WatchOptions};

/// The shortest window of a pass: one millisecond.
const WINDOW_MIN: u64 = 1 << Ts::LOGICAL_BITS;
/// The buffer of a watch that has taken nothing from its budget.
const UNCOUNTED_BYTES: usize = 4 << 10;

/// The place of a change in the order of delivery.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    commit_ts: Ts,
    place: Place,
}

/// The order within one commit timestamp.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    First,
    Key { start_ts: Ts, key: Bytes },
    BeforeRanges,
    Range(ChangeKind, Bytes),
}

impl Position {
    fn of(change: &Change) -> Position {
        let (commit_ts, start_ts, key) = (change.commit_ts, change.start_ts, change.key.clone());
        let place = if change.kind.is_range() {
            Place::Range(change.kind, key)
        } else {
            Place::Key { start_ts, key }
        };
        Position { commit_ts, place }
    }

    fn before(commit_ts: Ts) -> Position {
        let place = Place::First;
        Position { commit_ts, place }
    }

    fn after(commit_ts: Ts) -> Position {
        Position::before(Ts(commit_ts.0.saturating_add(1)))
    }

    /// Returns the highest timestamp whose changes are all below this position.
    fn checkpoint(&self) -> Ts {
        Ts(self.commit_ts.0 - 1)
    }
}

/// The changes of one commit timestamp exceed the memory limit.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TooLarge(pub Ts);

pub(super) struct Sorter {
    changes: BTreeMap<Position, Change>,
    bytes: usize,
    /// With `memory`, it grows up to `bytes_limit` while there are changes.
    bytes_max: usize,
    bytes_limit: usize,
    memory: Option<Arc<dyn WatchMemory>>,
    /// True if the ceiling may divide a transaction.
    may_split: bool,
    floor: Position,
    ceiling: Option<Position>,
    /// Every change up to this timestamp has arrived in this pass.
    resolved: Ts,
    /// The checkpoint from which this pass started.
    pass_start: Ts,
    /// True from an overflow until a pass starts close enough to the present to need no ceiling.
    is_catching_up: bool,
    spill: Spill,
}

impl Sorter {
    /// Creates a sorter for the changes after `checkpoint`.
    pub fn new(checkpoint: Ts, options: &WatchOptions) -> Sorter {
        Sorter {
            changes: BTreeMap::new(),
            bytes: 0,
            bytes_max: options.memory.as_ref().map_or(options.buffer_bytes_max, |_| UNCOUNTED_BYTES),
            bytes_limit: options.buffer_bytes_max,
            memory: options.memory.clone(),
            may_split: options.split_transactions,
            floor: Position::after(checkpoint),
            ceiling: None,
            resolved: checkpoint,
            pass_start: checkpoint,
            is_catching_up: false,
            spill: Spill::new(options.spill),
        }
    }

    /// Adds a change, unless it is a duplicate or outside this pass.
    pub fn insert(&mut self, change: Change) -> Result<(), TooLarge> {
        self.add(change);
        self.shrink()
    }

    /// Records a commit whose value is unknown. The next pass fetches it.
    pub fn on_missing(&mut self, commit_ts: Ts, start_ts: Ts, key: Bytes) {
        let place = Place::Key { start_ts, key };
        let position = Position { commit_ts, place };
        if self.is_in_pass(&position) && !self.changes.contains_key(&position) {
            self.lower_ceiling(Position::before(commit_ts).max(self.floor.clone()));
        }
    }

    /// Records that every change up to `ts` has arrived.
    pub fn on_resolved(&mut self, ts: Ts) {
        self.resolved = self.resolved.max(ts);
    }

    /// Returns true if the buffered parts of a range event cover all of `part`.
    pub fn covers(&self, part: &Change) -> bool {
        let first = Position {
            commit_ts: part.commit_ts,
            place: Place::Range(part.kind, Bytes::new()),
        };
        let mut covered_to = &part.key;
        for known in self.changes.range(first..).map(|(_, known)| known) {
            if (known.kind, known.commit_ts) != (part.kind, part.commit_ts) || known.key > covered_to {
                break;
            }
            if !ends_later(&part.end_key, &known.end_key) {
                return true;
            }
            covered_to = covered_to.max(&known.end_key);
        }
        false
    }

    /// Returns true if no change is buffered or spilled.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.spill.is_empty()
    }

    /// Returns true if [`Sorter::take`] would return changes.
    pub fn has_ready(&self) -> bool {
        let first = self.changes.first_key_value();
        first.is_some_and(|(position, _)| *position < self.ready_end())
    }

    /// Returns the resolved timestamp at which all buffered changes are ready, unless it has been reached.
    pub fn awaited(&self) -> Option<Ts> {
        let (last, _) = self.changes.last_key_value()?;
        (last.commit_ts > self.resolved).then_some(last.commit_ts)
    }

    /// Returns the timestamp up to which every change has arrived.
    pub fn resolved(&self) -> Ts {
        self.resolved
    }

    /// Returns the checkpoint that follows all ready changes.
    pub fn ready_checkpoint(&self) -> Ts {
        self.ready_end().checkpoint()
    }

    /// Returns the highest commit timestamp that this pass needs, if it has a ceiling.
    pub fn pass_end(&self) -> Option<Ts> {
        self.ceiling.as_ref().map(|ceiling| ceiling.commit_ts)
    }

    /// Returns true if every change below the ceiling has arrived.
    pub fn is_pass_complete(&self) -> bool {
        self.ceiling
            .as_ref()
            .is_some_and(|ceiling| Position::after(self.resolved) >= *ceiling)
    }

    /// Removes about [`BATCH_BYTES`] of ready changes, in whole commit timestamps, and returns them with their checkpoint.
    /// None of them is above `limit`.
    pub fn take(&mut self, limit: Option<Ts>) -> (Vec<Change>, Ts) {
        let (mut taken, mut bytes) = (Vec::<Change>::new(), 0);
        let mut end = self.ready_end();
        if let Some(limit) = limit {
            end = end.min(Position::after(limit)).max(self.floor.clone());
        }
        while let Some(entry) = self.changes.first_entry().filter(|entry| *entry.key() < end) {
            let commit_ts = entry.key().commit_ts;
            if bytes >= BATCH_BYTES && taken.last().is_some_and(|last| last.commit_ts < commit_ts) {
                end = Position::before(commit_ts);
                break;
            }
            let change = entry.remove();
            bytes += change.size();
            match taken.last_mut() {
                Some(last) if continues_range(last, &change) => {
                    if ends_later(&change.end_key, &last.end_key) {
                        last.end_key = change.end_key;
                    }
                }
                _ => taken.push(change),
            }
        }
        self.bytes -= bytes;
        self.floor = end;
        if self.is_empty()
            && let Some(memory) = self.memory.as_ref().filter(|_| self.bytes_max > UNCOUNTED_BYTES)
            && memory.resize(0)
        {
            self.bytes_max = UNCOUNTED_BYTES;
        }
        (taken, self.floor.checkpoint())
    }

    /// Starts the next pass after a complete one was delivered, and returns the checkpoint to register from.
    ///
    /// During a catch-up, the pass gets a window of twice the time that the last one covered. A store can then leave out most
    /// of what would be dropped, which keeps the total transfer proportional to the backlog.
    pub fn start_next_pass(&mut self) -> Ts {
        assert!(self.is_pass_complete() && self.is_empty());
        self.floor = self.ready_end();
        let checkpoint = self.floor.checkpoint();
        let window = (checkpoint.0 - self.pass_start.0).max(WINDOW_MIN).saturating_mul(2);
        let end = Ts(checkpoint.0.saturating_add(window));
        self.is_catching_up &= end < self.resolved;
        self.ceiling = self.is_catching_up.then(|| Position::after(end));
        self.spill.start_next_pass();
        (self.resolved, self.pass_start) = (checkpoint, checkpoint);
        checkpoint
    }

    /// Adds a change without regard to the memory limit.
    fn add(&mut self, change: Change) {
        let position = Position::of(&change);
        if !self.is_in_pass(&position) {
            return;
        }
        if let Some(known) = self.changes.get(&position) {
            // Each region reports its own part of a range, so a repetition after a merge can reach further.
            if !change.kind.is_range() || !ends_later(&change.end_key, &known.end_key) {
                return;
            }
            self.bytes -= known.size();
        }
        self.bytes += change.size();
        self.changes.insert(position, change);
    }

    fn is_in_pass(&self, position: &Position) -> bool {
        *position >= self.floor && self.ceiling.as_ref().is_none_or(|ceiling| position < ceiling)
    }

    /// Returns the position below which all changes have arrived and are in the buffer.
    fn ready_end(&self) -> Position {
        let limits = self.ceiling.clone().into_iter().chain(self.spill.barrier());
        limits
            .fold(Position::after(self.resolved), Position::min)
            .max(self.floor.clone())
    }

    /// Spills or drops the newest changes until the rest fits.
    fn shrink(&mut self) -> Result<(), TooLarge> {
        while self.bytes > self.bytes_max
            && let Some(memory) = self.memory.as_ref().filter(|_| self.bytes_max < self.bytes_limit)
            && let larger = self.bytes_limit.min(4 * self.bytes_max)
            && memory.resize(larger)
        {
            self.bytes_max = larger;
        }
        self.maybe_spill();
        while self.bytes > self.bytes_max {
            let (last, _) = self.changes.last_key_value().expect("the buffer is over its limit");
            let (first, _) = self.changes.first_key_value().expect("the buffer is over its limit");
            let commit_ts = last.commit_ts;
            let ceiling = match (&first.place, &last.place) {
                _ if commit_ts > self.floor.commit_ts => Position::before(commit_ts),
                // The parts of a range stay together, because their boundaries may differ in the next pass.
                (Place::Range(..), _) => break,
                _ if !self.may_split => {
                    self.lower_ceiling(self.floor.clone());
                    return Err(TooLarge(commit_ts));
                }
                _ if first == last => break,
                (_, Place::Range(..)) => Position {
                    commit_ts,
                    place: Place::BeforeRanges,
                },
                _ => last.clone(),
            };
            self.is_catching_up = true;
            self.lower_ceiling(ceiling);
        }
        Ok(())
    }

    fn lower_ceiling(&mut self, ceiling: Position) {
        self.bytes -= self.changes.split_off(&ceiling).values().map(Change::size).sum::<usize>();
        self.spill.drop_from(&ceiling);
        self.ceiling = Some(ceiling);
    }
}

/// Returns true if `next` is a part of the same range event as `last`, and touches or overlaps it.
fn continues_range(last: &Change, next: &Change) -> bool {
    let is_same_event = last.kind.is_range() && (last.kind, last.commit_ts) == (next.kind, next.commit_ts);
    is_same_event && (last.end_key.is_empty() || next.key <= last.end_key)
}

/// Compares two end keys, where empty means unbounded.
fn ends_later(end: &Bytes, other: &Bytes) -> bool {
    !other.is_empty() && (end.is_empty() || end > other)
}
