//! [`WakeLog`] lists the peers that have woken, so that an observer need not poll the hibernated ones.

use std::collections::VecDeque;

use base::RegionId;
use proto::ferrite_read::WakeCursor;

use super::RaftStore;

/// An observer that is further behind than this must check all regions again.
const WAKES_MAX: usize = 1 << 16;

/// The most recent regions whose peers have woken, changed their range or members, or were created or removed.
pub(super) struct WakeLog {
    end: WakeCursor,
    regions: VecDeque<RegionId>,
}

impl WakeLog {
    /// `incarnation` must differ at each start of the store.
    pub fn new(incarnation: u64) -> WakeLog {
        WakeLog {
            end: WakeCursor {
                incarnation,
                sequence: 0,
            },
            regions: VecDeque::new(),
        }
    }

    /// Call this after [`RaftStore::is_hibernating`] has become false, and before the peer's messages and log writes leave.
    pub fn push(&mut self, region: RegionId) {
        if self.regions.len() == WAKES_MAX {
            self.regions.pop_front();
        }
        self.regions.push_back(region);
        self.end.sequence += 1;
    }

    fn since(&self, cursor: WakeCursor) -> Option<Vec<u64>> {
        let count = self.end.sequence.checked_sub(cursor.sequence)?;
        let first = self.regions.len().checked_sub(usize::try_from(count).ok()?)?;
        (cursor.incarnation == self.end.incarnation).then(|| self.regions.range(first..).map(|region| region.0).collect())
    }
}

impl RaftStore {
    /// Returns the end of the wake log, and the IDs of the regions after `cursor`, or `None` if they are unknown.
    ///
    /// A peer that [hibernates](RaftStore::is_hibernating) after this call keeps its entries, its role and its region until a later
    /// call with the returned cursor lists it.
    pub fn woken_since(&self, cursor: Option<WakeCursor>) -> (WakeCursor, Option<Vec<u64>>) {
        let wakes = self.shared.wakes.lock();
        (wakes.end, cursor.and_then(|cursor| wakes.since(cursor)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_is_valid_until_it_is_overtaken_or_the_store_restarts() {
        let mut log = WakeLog::new(7);
        log.push(RegionId(1));
        let cursor = log.end;
        assert_eq!(log.since(cursor), Some(Vec::new()));
        log.push(RegionId(2));
        assert_eq!(log.since(cursor), Some(vec![2]));
        assert_eq!(
            log.since(WakeCursor {
                incarnation: 8,
                ..cursor
            }),
            None
        );
        assert_eq!(log.since(WakeCursor { sequence: 3, ..cursor }), None);
        (1..WAKES_MAX).for_each(|_| log.push(RegionId(3)));
        assert_eq!(log.since(cursor).map(|woken| woken.len()), Some(WAKES_MAX));
        log.push(RegionId(3));
        assert_eq!(log.since(cursor), None);
    }
}
