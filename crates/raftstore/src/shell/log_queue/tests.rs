//! The order, the limits and the wake-ups of the log's stages.

use super::*;
use crate::shell::poller::Events;

const NOW: MonoTime = MonoTime(1 << 30);

fn queue_with(regions: impl IntoIterator<Item = u64>) -> LogQueue {
    let queue = LogQueue::new(Poller::new().expect("descriptors"));
    regions.into_iter().for_each(|region| queue.push(io(region, 0)));
    queue
}

fn io(region: u64, entry_bytes: usize) -> Io {
    let write = RaftWrite {
        region: RegionId(region),
        ..RaftWrite::default()
    };
    Io {
        entry_bytes,
        ..Io::new(vec![write], Vec::new())
    }
}

fn regions(group: &Io) -> Vec<u64> {
    let writes = group.batches.iter().flat_map(WriteBatch::writes);
    writes.map(|write| write.region.0).collect()
}

/// Takes a turn as a Raft thread does, and returns the regions of the sync that it has begun.
fn advance(queue: &LogQueue) -> Option<Vec<u64>> {
    let group = match queue.begin(NOW).expect("there is work") {
        Turn::Append(group) => queue.end_append(group, NOW)?,
        Turn::Sync(group) => group,
    };
    Some(regions(&group))
}

fn is_waiting(queue: &LogQueue) -> bool {
    !queue.needs_thread() && queue.begin(NOW).is_none()
}

fn must_get_alarm(queue: &LogQueue) -> Vec<RegionId> {
    let mut events = Events::default();
    queue.poller.wait(&mut events, true);
    assert!(events.has_alarm());
    queue.on_alarm()
}

#[test]
fn only_large_groups_overlap_a_sync_and_all_share_the_next() {
    let queue = queue_with([1, 2]);
    assert_eq!(advance(&queue), Some(vec![1, 2]));
    for region in [3, 4] {
        queue.push(io(region, OVERLAP_BYTES_MIN));
        assert!(queue.needs_thread() && advance(&queue).is_none());
    }
    queue.push(io(5, 0));
    assert!(is_waiting(&queue));
    assert!(queue.end_sync().is_empty() && queue.needs_thread());
    assert_eq!(advance(&queue), Some(vec![3, 4, 5]));
}

#[test]
fn a_sync_does_not_cover_an_append_in_progress() {
    let queue = queue_with([1]);
    assert_eq!(advance(&queue), Some(vec![1]));
    queue.push(io(2, OVERLAP_BYTES_MIN));
    assert_eq!(advance(&queue), None);
    queue.push(io(3, OVERLAP_BYTES_MIN));
    let Some(Turn::Append(slow)) = queue.begin(NOW) else {
        panic!("the append is free")
    };
    queue.push(io(4, OVERLAP_BYTES_MIN));
    assert!(is_waiting(&queue));
    queue.end_sync();
    assert_eq!(advance(&queue), Some(vec![2]));
    queue.end_sync();
    assert!(is_waiting(&queue));
    assert_eq!(queue.end_append(slow, NOW).as_ref().map(regions), Some(vec![3]));
}

#[test]
fn a_hung_sync_limits_the_appends_the_copies_and_the_queue() {
    let (queue, large) = (queue_with([1]), io(2, PREPARED_BYTES_MAX - WRITE_BYTES));
    assert!(advance(&queue).is_some() && queue.should_prepare(&large));
    (0..OPERATIONS_MAX).for_each(|_| queue.push(io(3, 0)));
    assert_eq!(advance(&queue), None);
    assert!(is_waiting(&queue) && queue.is_full() && !queue.should_prepare(&large));
    queue.end_sync();
    assert_eq!(advance(&queue), Some(vec![3; GROUP_BYTES / WRITE_BYTES]));
    assert!(!queue.is_full());
}

#[test]
fn a_hold_ends_with_the_sync_or_with_the_alarm() {
    let (queue, region) = (queue_with([1]), RegionId(7));
    assert!(!queue.hold(region, NOW), "the log is idle");
    assert!(advance(&queue).is_some() && queue.hold(region, NOW));
    assert!(!queue.hold(region, NOW + HOLD_MAX), "the disk is slow");
    assert_eq!(queue.end_sync(), [region]);
    assert!(!queue.hold(region, NOW));
    queue.push(io(1, 0));
    assert!(advance(&queue).is_some() && queue.hold(region, NOW));
    // An append during the sync neither cancels the alarm nor starts another hold.
    let overlap = || {
        queue.push(io(2, OVERLAP_BYTES_MIN));
        assert_eq!(advance(&queue), None);
    };
    overlap();
    assert_eq!(must_get_alarm(&queue), [region]);
    overlap();
    assert!(!queue.hold(region, NOW) && queue.end_sync().is_empty());
}

#[test]
fn postponed_io_wakes_a_thread() {
    let queue = queue_with([1]);
    for _ in 0..2 {
        queue.postpone();
        assert!(must_get_alarm(&queue).is_empty() && queue.needs_thread());
    }
}
