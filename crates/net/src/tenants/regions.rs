//! Hides other tenants' regions and region boundaries, which are made of their keys.
//!
//! A tenant sees only the regions that hold granted keys, stretched so that they still cover all keys:
//!
//! ```text
//! granted          [c ......... h)       [p ... t)
//! real     [ 1 .. b)[ 2 .. e)[ 3 .. k)[ 4 .. n)[ 5 .. v)[ 6 ..)
//! masked   [ 2 ........... e)[ 3 h)[ 5 .......................)
//! ```
//!
//! A granted key is in the same region in both. A request for any other key reaches a store, which denies it. That is better than
//! an error from PD, which clients would retry.

use base::KeyRange;
use bytes::Bytes;
use proto::errorpb;
use proto::metapb::Region;

use super::KeySet;
use super::key_set::is_before;

/// Maps the real regions to those that one tenant sees. All keys are in the form of region boundaries.
#[derive(Debug)]
pub struct RegionMask {
    granted: KeySet,
}

/// The real region that stands for a key.
#[derive(Debug, PartialEq, Eq)]
pub enum Owner {
    Containing(Bytes),
    /// The region that contains the keys just below this one.
    Below(Bytes),
}

impl RegionMask {
    /// A tenant without grants sees the first region in place of all.
    pub(super) fn new(granted: KeySet) -> RegionMask {
        if granted.ranges().is_empty() {
            return RegionMask::new([KeyRange::key("")].into_iter().collect());
        }
        RegionMask { granted }
    }

    /// Moves the boundaries of `region` to the masked ones. Returns false if the tenant must not see the region.
    #[must_use]
    pub fn apply(&self, region: &mut Region) -> bool {
        if !self.granted.overlaps(&region.start_key, &region.end_key) {
            return false;
        }
        (region.start_key, region.end_key) = (self.boundary(&region.start_key), self.boundary(&region.end_key));
        true
    }

    /// Masks the regions and boundaries in a region error.
    pub fn apply_to_error(&self, error: &mut errorpb::Error) {
        if let Some(mismatch) = &mut error.epoch_not_match {
            mismatch.current_regions.retain_mut(|region| self.apply(region));
            "the region epoch has changed".clone_into(&mut error.message);
        }
        if let Some(outside) = &mut error.key_not_in_region {
            // Clients reload the region from PD.
            (outside.key, outside.start_key, outside.end_key) = Default::default();
            "the key is not in the region".clone_into(&mut error.message);
        }
    }

    /// Returns the real region whose masked range contains `key`.
    pub fn owner(&self, key: &Bytes) -> Owner {
        let ranges = self.granted.ranges();
        match ranges.get(self.granted.position(key)) {
            Some(next) => Owner::Containing(key.max(&next.start).clone()),
            None => Owner::Below(ranges[ranges.len() - 1].end.clone()),
        }
    }

    /// Returns granted ranges whose real regions are those that overlap `[start, end)` when masked. Keys after the last granted
    /// one also need the region of [`RegionMask::last_owner`].
    pub fn real_ranges<'a>(&'a self, start: &'a Bytes, end: &'a Bytes) -> impl Iterator<Item = KeyRange> + 'a {
        let (ranges, first) = (self.granted.ranges(), self.granted.position(start));
        // The gap before a granted range belongs to the region in which that range starts.
        let is_reached = move |at: &usize| *at == first || is_before(&ranges[at - 1].end, end);
        (first..ranges.len()).take_while(is_reached).map(move |at| {
            let granted = &ranges[at];
            if !is_before(&granted.start, end) {
                return KeyRange::key(granted.start.clone());
            }
            let ends_earlier = !end.is_empty() && is_before(end, &granted.end);
            KeyRange {
                start: start.max(&granted.start).clone(),
                end: if ends_earlier { end } else { &granted.end }.clone(),
            }
        })
    }

    /// Returns the owner of the keys after the last granted one, if a range that ends at `end` has any of them.
    pub fn last_owner(&self, end: &[u8]) -> Option<Owner> {
        let last = &self.granted.ranges().last()?.end;
        (!last.is_empty() && is_before(last, end)).then(|| Owner::Below(last.clone()))
    }

    fn boundary(&self, key: &Bytes) -> Bytes {
        let (ranges, at) = (self.granted.ranges(), self.granted.position(key));
        match ranges.get(at) {
            Some(range) if range.start < *key => key.clone(),
            Some(_) if at > 0 => ranges[at - 1].end.clone(),
            // The start or the end of all keys.
            Some(_) | None => Bytes::new(),
        }
    }
}
