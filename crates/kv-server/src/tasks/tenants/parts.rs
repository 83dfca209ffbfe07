//! [`Parts`]: decides what a store measures and reports. It performs no I/O.
//!
//! A *part* is the raw or the transactional range of a keyspace within a region that the store leads. It is measured when it is
//! new or may have changed, and reported when its size differs or PD has lost it. For example, one region holds 10,000 keyspaces,
//! and a client writes to one of them. The next round measures that part alone.
//!
//! Each reason to measure has its own queue and its own limit per round, so none can starve another.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use base::KeyRange;
use base::codec::encode_bytes;
use bytes::Bytes;
use net::tenants::keyspace_ranges;
use proto::ferrite_tenant::RegionSpace;

/// Limits a report. Further parts wait for the next one.
const REPORT_BYTES_MAX: usize = 256 << 10;
/// After starting over, the limit is halved this many times, and doubles with each report. All stores start over at a new PD
/// leader, which must first learn the routes.
const SLOW_START: u32 = 4;
/// What a part counts besides its keys.
const PART_BYTES: usize = 32;
/// The parts that a round measures from each queue.
const NEW_MAX: usize = 2048;
const WRITTEN_MAX: usize = 1024;
const SUSPECTED_MAX: usize = 32;
/// The space of a keyspace without a quota is only displayed, so it is measured once in this many rounds.
const UNLIMITED_EVERY: u64 = 5;
/// A change of more parts at once, such as a compaction, has probably left most of them as they were.
const NARROW_MAX: usize = 16;

/// How much depends on the space of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    Unlimited,
    Limited,
    Full,
}

/// All keys are in the form of region boundaries.
#[derive(Default)]
pub struct Parts {
    /// The end and the keyspace of each keyspace's two ranges, by their start.
    keyspaces: BTreeMap<Bytes, (Bytes, u32)>,
    /// The regions that the store leads, in order.
    led: Vec<KeyRange>,
    is_outdated: bool,
    by_start: BTreeMap<Bytes, Part>,
    /// The number of parts without a size.
    unmeasured: usize,
    rounds: u64,
    /// What remains of [`SLOW_START`].
    halvings: u32,
    new: Queue,
    written: Queue,
    unlimited: Queue,
    suspected: Queue,
    unsent: Queue,
}

struct Part {
    keyspace: u32,
    end: Bytes,
    bytes: Option<u64>,
}

/// The start keys of parts, which are taken in turn.
#[derive(Default)]
struct Queue {
    starts: BTreeSet<Bytes>,
    last: Bytes,
}

impl Parts {
    pub fn add_keyspace(&mut self, keyspace: u32) {
        for KeyRange { start, end } in ranges_of(keyspace) {
            self.is_outdated |= self.keyspaces.insert(start, (end, keyspace)).is_none();
        }
    }

    pub fn set_led(&mut self, mut led: Vec<KeyRange>) {
        led.sort_by(|a, b| a.start.cmp(&b.start));
        // The list may have been made during a split or a merge.
        led.dedup_by(|next, before| before.ends_after(&next.start));
        self.is_outdated |= led != self.led;
        self.led = led;
    }

    /// Divides the keyspaces again if they or the regions have changed, and returns true if so.
    pub fn maybe_divide(&mut self) -> bool {
        if !std::mem::take(&mut self.is_outdated) {
            return false;
        }
        let mut old = std::mem::take(&mut self.by_start);
        for region in &self.led {
            for (start, (end, keyspace)) in near(&self.keyspaces, region) {
                let Some(KeyRange { start, end }) = region.intersection(&KeyRange::new(start, end)) else {
                    continue;
                };
                let part = old.remove(&start).filter(|part| part.end == end).unwrap_or_else(|| {
                    self.new.push(&start);
                    Part {
                        keyspace: *keyspace,
                        end,
                        bytes: None,
                    }
                });
                self.by_start.insert(start, part);
            }
        }
        self.unmeasured = self.by_start.values().filter(|part| part.bytes.is_none()).count();
        for queue in [
            &mut self.new,
            &mut self.written,
            &mut self.unlimited,
            &mut self.suspected,
            &mut self.unsent,
        ] {
            queue.starts.retain(|start| self.by_start.contains_key(start));
        }
        true
    }

    pub fn ranges(&self) -> impl Iterator<Item = KeyRange> {
        self.by_start.iter().map(|(start, part)| KeyRange::new(start, &part.end))
    }

    /// Notes that the size of some keys in `range` may have changed.
    pub fn on_changed(&mut self, range: &KeyRange, standing: impl Fn(u32) -> Standing) {
        let changed = || near(&self.by_start, range).filter(|(_, part)| part.end > range.start);
        let is_narrow = changed().nth(NARROW_MAX).is_none();
        for (start, part) in changed() {
            match (standing(part.keyspace), is_narrow) {
                (Standing::Full, _) | (Standing::Limited, true) => self.written.push(start),
                (Standing::Unlimited, true) => self.unlimited.push(start),
                (Standing::Limited | Standing::Unlimited, false) => self.suspected.push(start),
            }
        }
    }

    /// Measures and reports a keyspace, whether or not it has changed.
    pub fn refresh(&mut self, keyspace: u32) {
        for range in ranges_of(keyspace) {
            self.on_changed(&range, |_| Standing::Full);
            self.resend(&range);
        }
    }

    /// Reports all parts again.
    pub fn start_over(&mut self) {
        self.halvings = SLOW_START;
        self.resend(&KeyRange::default());
    }

    /// Reports the parts that start in `range` again.
    pub fn resend(&mut self, range: &KeyRange) {
        let starts = near(&self.by_start, range).map(|(start, _)| start);
        starts
            .filter(|start| range.contains(start))
            .for_each(|start| self.unsent.push(start));
    }

    /// Starts a round, and returns the parts to measure. Pass each to [`Parts::on_measured`] before the next round.
    pub fn take_due(&mut self) -> Vec<RegionSpace> {
        self.rounds += 1;
        let unlimited_max = if self.rounds.is_multiple_of(UNLIMITED_EVERY) {
            WRITTEN_MAX
        } else {
            0
        };
        let mut due = BTreeSet::new();
        for (queue, limit) in [
            (&mut self.new, NEW_MAX),
            (&mut self.written, WRITTEN_MAX),
            (&mut self.unlimited, unlimited_max),
            (&mut self.suspected, SUSPECTED_MAX),
        ] {
            due.extend(std::iter::from_fn(|| queue.pop()).take(limit));
        }
        due.into_iter().map(|start| self.describe(start)).collect()
    }

    /// `bytes` is absent after a failure. The part then keeps its size, and is measured again later.
    pub fn on_measured(&mut self, measured: &RegionSpace, bytes: Option<u64>) {
        let Some(part) = self.by_start.get_mut(&measured.start).filter(|part| part.end == measured.end) else {
            return;
        };
        if bytes.is_none() {
            self.suspected.push(&measured.start);
        } else if bytes != part.bytes {
            self.unmeasured -= usize::from(part.bytes.is_none());
            part.bytes = bytes;
            self.unsent.push(&measured.start);
        }
    }

    pub fn take_report(&mut self) -> Vec<RegionSpace> {
        let (mut report, mut bytes) = (Vec::new(), 0);
        let bytes_max = REPORT_BYTES_MAX >> self.halvings;
        self.halvings = self.halvings.saturating_sub(1);
        while bytes < bytes_max
            && let Some(start) = self.unsent.pop()
        {
            let part = &self.by_start[&start];
            if part.bytes.is_some() {
                bytes += PART_BYTES + start.len() + part.end.len();
                report.push(self.describe(start));
            }
        }
        report
    }

    /// Returns true if the reports so far have a size for every part.
    pub fn is_reported(&self) -> bool {
        !self.is_outdated && self.unmeasured == 0 && self.unsent.starts.is_empty()
    }

    fn describe(&self, start: Bytes) -> RegionSpace {
        let part = &self.by_start[&start];
        RegionSpace {
            keyspace: part.keyspace,
            start,
            end: part.end.clone(),
            space_bytes: part.bytes.unwrap_or_default(),
        }
    }
}

impl Queue {
    fn push(&mut self, start: &Bytes) {
        self.starts.insert(start.clone());
    }

    fn pop(&mut self) -> Option<Bytes> {
        let mut later = self.starts.range::<Bytes, _>((Bound::Excluded(&self.last), Bound::Unbounded));
        self.last = later.next().or(self.starts.first())?.clone();
        self.starts.take(&self.last)
    }
}

fn ranges_of(keyspace: u32) -> [KeyRange; 2] {
    keyspace_ranges(keyspace).map(|range| KeyRange::from(encode_bytes(&range.start)..encode_bytes(&range.end)))
}

/// Returns the entries that start in `range`, after the one that may reach into it.
fn near<'a, T>(by_start: &'a BTreeMap<Bytes, T>, range: &'a KeyRange) -> impl Iterator<Item = (&'a Bytes, &'a T)> {
    let before = by_start.range::<Bytes, _>(..=&range.start).next_back();
    let rest = by_start.range::<Bytes, _>(before.map_or(&range.start, |(start, _)| start)..);
    rest.take_while(|(start, _)| range.ends_after(start))
}
