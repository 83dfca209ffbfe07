//! Decides which blob files are rewritten (RFC 24).
//!
//! **Problem.** Compactions drop references and leave the values in their files. A range deletion drops them without even reading
//! them. A blob file is freed only when no SST lists it.
//!
//! **Rule.** The garbage of a file is its size, less what the SSTs of the current version list. Nothing is counted as references
//! come and go, so a crash or a range deletion cannot make the figure wrong. When a column family has too much garbage, the files
//! with the highest share are marked. The picker compacts each SST that lists a marked file, and no compaction [carries](Carry) a
//! reference to one: it copies the value.
//!
//! Those compactions normally wait until no level needs one. If writes never leave that time, the garbage becomes *overdue*. They
//! then go first, and the backlog of the levels slows the writes down.
//!
//! **Example.** File 7 has 100 values. SST 8 lists 60 of them and SST 9 lists 40. A range deletion removes SST 8, so 60 are
//! garbage. File 7 is marked, and SST 9 is rewritten with its 40 values in a new blob file. File 7 is deleted with SST 9.

mod manual;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use crypto::KeyId;

use super::Core;
use super::merge::Merge;
use super::sst::{Blob, Codec, Output, Reference};
use super::version::{Family, Version};
use crate::{Cf, Result, metrics};

/// A column family may have one byte of garbage in this many: normally, during a write burst, on a disk with little free
/// space, and while the store rejects writes for lack of space.
const GARBAGE_PART: u64 = 6;
const BURST_GARBAGE_PART: u64 = 2;
const FULL_DISK_GARBAGE_PART: u64 = 32;
const SHORTAGE_GARBAGE_PART: u64 = 1024;
/// Garbage is overdue once it exceeds the free space, but within these bounds: a multiple of its column family, and a part of it.
const OVERDUE_MULTIPLE: u64 = 2;
const FULL_DISK_OVERDUE_PART: u64 = 4;
/// The values of an SST are gathered once scans have wasted this many times its size. A rewrite reads and writes them.
const WASTE_PER_GATHERING: u64 = 2;
/// A compaction that rewrites the SST anyway gathers them from this part of an SST's target size on. Its output starts without
/// waste, so under steady writes no SST might reach the other limit.
const WASTE_PART_IN_PASSING: u64 = 2;
/// Values are copied for other reasons than garbage only while the free space is at least this part of their column family.
const SPARE_PART: u64 = 4;
/// A blob file is small if it has less than this part of an SST's target size.
const SMALL_PART: u64 = 16;

/// A blob file, with the uncompressed size of its pairs that are in use.
pub struct InUse<'a> {
    pub blob: &'a Arc<Blob>,
    pair_bytes: u64,
}

/// Limits the live bytes of the files that are rewritten together. None of them may be freed until all their values are copied.
struct Budget {
    left_bytes: u64,
    is_unused: bool,
}

/// Decides how much garbage a column family may have.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Urgency {
    Burst,
    #[default]
    Normal,
    Shortage,
}

/// Looks for garbage and for scattered values from tick to tick.
#[derive(Default)]
pub struct Survey {
    /// What the last search for garbage depended on: the version, the urgencies, and the magnitude of the free space.
    version: Weak<Version>,
    conditions: ([Urgency; Cf::ALL.len()], u32),
    has_marks: bool,
}

/// Decides for a compaction which values stay in their blob files.
pub struct Carry {
    small_bytes: u64,
    wasted_bytes_max: u64,
    /// The files under other keys are rewritten, so that those keys retire.
    required_key: Option<KeyId>,
    requires_zstd: bool,
    /// Values below the threshold return to the SSTs. They were written while it was lower.
    applies_threshold: bool,
}

/// Returns the blob files of `family`, sorted by ID. A narrowed extent counts as its whole SST until it is rewritten.
pub fn in_use(family: &Family) -> Vec<InUse<'_>> {
    let mut by_id = HashMap::<u64, InUse<'_>, foldhash::fast::RandomState>::default();
    for (blob, pair_bytes) in family.extents().flat_map(|extent| extent.sst.blobs.iter()) {
        by_id.entry(blob.file.id).or_insert(InUse { blob, pair_bytes: 0 }).pair_bytes += pair_bytes;
    }
    let mut blobs: Vec<_> = by_id.into_values().collect();
    blobs.sort_by_key(|used| used.blob.file.id);
    blobs
}

/// The injected bug that frees blob files without regard to snapshots.
pub fn delete_dropped_early(previous: &Version, next: &Version) {
    for cf in Cf::ALL {
        let kept = in_use(&next[cf]);
        for used in in_use(&previous[cf]) {
            if !kept.iter().any(|other| Arc::ptr_eq(other.blob, used.blob)) {
                used.blob.delete_early();
            }
        }
    }
}

impl InUse<'_> {
    fn live_bytes(&self) -> u64 {
        self.blob.share_bytes(self.pair_bytes)
    }

    fn garbage_bytes(&self) -> u64 {
        self.blob.file.bytes - self.live_bytes()
    }

    fn is_marked(&self) -> bool {
        self.blob.is_reclaimed.load(Relaxed)
    }
}

impl Budget {
    fn new(free_bytes: u64) -> Budget {
        Budget {
            left_bytes: free_bytes / 2,
            is_unused: true,
        }
    }

    /// Returns true if the file fits. The first one always does, and none after one that does not.
    fn take(&mut self, used: &InUse<'_>) -> bool {
        let bytes = used.live_bytes().max(1);
        let fits = std::mem::take(&mut self.is_unused) || bytes <= self.left_bytes;
        self.left_bytes = self.left_bytes.saturating_sub(bytes);
        fits
    }
}

impl Survey {
    /// Returns true if there is new work for compactions.
    pub(super) fn tick(&mut self, core: &Core) -> bool {
        let (version, bursts) = (core.readers.version(), core.reads.bursts.active());
        // A compaction reports the error.
        let free_bytes = core.unreserved_bytes().unwrap_or(0);
        let families = || Cf::ALL.into_iter().filter(|cf| cf.has_blobs());
        let mut has_work = false;
        for cf in families() {
            has_work |= mark_scattered(&version[cf], free_bytes);
        }
        let urgencies = bursts.map(|is_burst| match (core.files.disk.is_short_of_space(), is_burst) {
            (true, _) => Urgency::Shortage,
            (false, true) => Urgency::Burst,
            (false, false) => Urgency::Normal,
        });
        let conditions = (urgencies, free_bytes.leading_zeros());
        if !self.has_marks && self.conditions == conditions && self.version.ptr_eq(&Arc::downgrade(&version)) {
            return has_work;
        }
        let temporary_bytes = core.temporary_bytes().unwrap_or(0);
        let (mut all, mut overdue) = (Vec::new(), [false; Cf::ALL.len()]);
        for cf in families() {
            let mut blobs = in_use(&version[cf]);
            has_work |= mark_garbage(&mut blobs, version[cf].bytes(), temporary_bytes, urgencies[cf as usize]);
            overdue[cf as usize] = is_overdue(&blobs, version[cf].bytes(), free_bytes);
            all.append(&mut blobs);
        }
        core.levels.lock().schedule.has_overdue_garbage = overdue;
        metrics::BLOB_FILES.set(all.len() as i64);
        metrics::BLOB_BYTES.set(all.iter().map(|used| used.blob.file.bytes).sum::<u64>() as i64);
        metrics::BLOB_GARBAGE_BYTES.set(all.iter().map(InUse::garbage_bytes).sum::<u64>() as i64);
        *self = Survey {
            version: Arc::downgrade(&version),
            conditions,
            has_marks: all.iter().any(InUse::is_marked),
        };
        has_work
    }
}

/// Once the garbage in unmarked files exceeds its limit, marks files until half of the limit is left. Each file needs a pass over
/// the SSTs in its key range, so they are reclaimed in batches. Withdraws the marks that no longer fit on the disk. Returns true
/// if it has added one.
fn mark_garbage(blobs: &mut [InUse<'_>], family_bytes: u64, free_bytes: u64, urgency: Urgency) -> bool {
    let total = family_bytes + blobs.iter().map(InUse::garbage_bytes).sum::<u64>();
    let at_most = |part: u64| (free_bytes / 2).clamp(total / FULL_DISK_GARBAGE_PART, total / part);
    let limit = match urgency {
        Urgency::Burst => at_most(BURST_GARBAGE_PART),
        Urgency::Normal => at_most(GARBAGE_PART),
        Urgency::Shortage => total / SHORTAGE_GARBAGE_PART,
    };
    let mut left: u64 = blobs.iter().filter(|used| !used.is_marked()).map(InUse::garbage_bytes).sum();
    let target = if left > limit { limit / 2 } else { left };
    blobs.sort_by_cached_key(|used| (!used.is_marked(), used.live_bytes() * 1024 / used.blob.file.bytes));
    let (mut budget, mut has_added) = (Budget::new(free_bytes), false);
    for used in blobs.iter() {
        let was_marked = used.is_marked();
        let is_marked = (was_marked || left > target) && budget.take(used);
        if is_marked && !was_marked {
            left -= used.garbage_bytes();
            has_added = true;
        }
        used.blob.is_reclaimed.store(is_marked, Relaxed);
    }
    has_added
}

fn is_overdue(blobs: &[InUse<'_>], family_bytes: u64, free_bytes: u64) -> bool {
    let limit = free_bytes.clamp(family_bytes / FULL_DISK_OVERDUE_PART, OVERDUE_MULTIPLE * family_bytes);
    blobs.iter().map(InUse::garbage_bytes).sum::<u64>() > limit
}

/// Marks the SSTs whose values are worth gathering for scans. Returns true if it has added a mark.
fn mark_scattered(family: &Family, free_bytes: u64) -> bool {
    let (may_copy, mut has_added) = (has_spare_space(family, free_bytes), false);
    for sst in family.extents().map(|extent| &extent.sst) {
        let is_scattered = may_copy && sst.blobs.wasted_bytes.load(Relaxed) > WASTE_PER_GATHERING * sst.bytes;
        if sst.blobs.is_scattered.load(Relaxed) != is_scattered {
            sst.blobs.is_scattered.store(is_scattered, Relaxed);
            has_added |= is_scattered;
        }
    }
    has_added
}

/// A copy takes space at once, and frees its original only later.
fn has_spare_space(family: &Family, free_bytes: u64) -> bool {
    free_bytes >= family.bytes() / SPARE_PART
}

impl Carry {
    pub(super) fn new(core: &Core, family: &Family, output: &Output<'_>) -> Result<Carry> {
        let may_copy = has_spare_space(family, core.unreserved_bytes()?);
        let table_bytes = output.layout.table_bytes;
        Ok(Carry {
            small_bytes: table_bytes / SMALL_PART,
            wasted_bytes_max: if may_copy {
                table_bytes / WASTE_PART_IN_PASSING
            } else {
                u64::MAX
            },
            required_key: may_copy.then(|| core.files.disk.keyring().current().id()),
            requires_zstd: may_copy && output.layout.codec == Codec::Zstd,
            applies_threshold: may_copy,
        })
    }

    /// Adds the value at which `entries` is to `output`: as a reference if it may stay in its blob file, and otherwise as a copy.
    #[inline]
    pub fn add_value(&self, entries: &mut Merge, output: &mut Output<'_>) -> Result<()> {
        if let Some((reference, key)) = entries.reference().and_then(|reference| Some((reference, entries.key()?)))
            && self.keeps(&reference)
            && (output.layout.separates(reference.value_bytes) || !self.applies_threshold)
            && output.can_carry(&reference)
        {
            return output.carry(key, &reference);
        }
        let separated = entries.fetch_separated()?;
        let (key, (value, _)) = entries.key().zip(entries.value()).expect("the merge is at a value");
        output.add(key, Some(separated.as_deref().unwrap_or(value)))
    }

    /// Small files are merged, so that rare large values do not leave a file for each flush.
    fn keeps(&self, reference: &Reference<'_>) -> bool {
        let file = &reference.blob.file;
        !reference.blob.is_due()
            && !reference.siblings.is_scattered.load(Relaxed)
            && reference.siblings.wasted_bytes.load(Relaxed) <= self.wasted_bytes_max
            && file.blob_pair_bytes >= self.small_bytes
            && self.required_key.is_none_or(|key| key == file.key_id())
            && (file.is_zstd() || !self.requires_zstd)
    }
}
