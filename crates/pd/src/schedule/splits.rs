//! Requested split keys. Each is sent to the leader of its region until a region starts at it.
//!
//! The keys are not replicated. The caller polls the directory and repeats its request.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;
use proto::metapb::Region;

/// The limit on pending keys. Further ones are rejected.
const PENDING_MAX: usize = 10_000;
/// The most keys in one operator.
pub const AT_ONCE: usize = 64;
/// A key is dropped if its split has not happened by then.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The pending split keys and their deadlines.
#[derive(Debug, Default)]
pub struct Splits {
    pending: BTreeMap<Bytes, MonoTime>,
}

impl Splits {
    /// Requests a split at each of the region keys. Returns false if some exceed the limit. Earlier keys are kept.
    pub fn request(&mut self, now: MonoTime, keys: impl IntoIterator<Item = Bytes>) -> bool {
        self.pending.retain(|_, until| *until > now);
        let until = now + SPLIT_TIMEOUT;
        let mut fits = true;
        for key in keys.into_iter().filter(|key| !key.is_empty()) {
            if self.pending.len() < PENDING_MAX || self.pending.contains_key(&key) {
                self.pending.insert(key, until);
            } else {
                fits = false;
            }
        }
        fits
    }

    /// Returns the pending keys inside `region`, and drops its start key, whose split is done.
    pub fn within(&mut self, now: MonoTime, region: &Region) -> Vec<Bytes> {
        self.pending.remove(&region.start_key);
        let behind = (Bound::Excluded(region.start_key.clone()), Bound::Unbounded);
        let inside = self.pending.range(behind);
        inside
            .take_while(|(key, _)| region.end_key.is_empty() || **key < region.end_key)
            .filter(|(_, until)| **until > now)
            .map(|(key, _)| key.clone())
            .take(AT_ONCE)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(start: &str, end: &str) -> Region {
        Region {
            id: 1,
            start_key: start.to_owned().into(),
            end_key: end.to_owned().into(),
            ..Region::default()
        }
    }

    #[test]
    fn split_keys_are_repeated_until_done_or_timed_out() {
        let (now, mut splits) = (MonoTime(0), Splits::default());
        assert!(splits.request(now, ["", "c", "f", "m"].map(Bytes::from)));
        assert_eq!(splits.within(now, &region("a", "g")), ["c", "f"]);
        assert_eq!(splits.within(now, &region("a", "c")), [] as [Bytes; 0]);
        assert_eq!(splits.within(now, &region("c", "g")), ["f"]);
        assert_eq!(
            splits.within(now, &region("", "")),
            ["f", "m"],
            "the one that was made is forgotten"
        );
        assert_eq!(splits.within(now + SPLIT_TIMEOUT, &region("", "")), [] as [Bytes; 0]);
    }

    #[test]
    fn pending_keys_are_bounded() {
        let mut splits = Splits::default();
        let keys = (0..PENDING_MAX as u32 + 1).map(|n| Bytes::copy_from_slice(&n.to_be_bytes()));
        assert!(!splits.request(MonoTime(0), keys));
        assert_eq!(splits.pending.len(), PENDING_MAX);
        let last = splits.pending.keys().next_back().cloned().expect("it is full");
        assert!(!splits.request(MonoTime(0), [Bytes::from_static(&[0])]));
        assert!(splits.request(MonoTime(0), [last]), "a repeat needs no space");
    }
}
