//! [`Latches`]: mutual exclusion between the commands that use the same keys.
//!
//! # Problem
//!
//! A command reads its keys from a snapshot and then writes changes that depend on what it read. Without exclusion, two prewrites
//! could both find a key unlocked and both lock it.
//!
//! # Rule
//!
//! A command latches its region and then its keys in ascending order, and waits at the first latch that is taken. It holds its
//! latches from before its snapshot until its write has finished.
//!
//! Key latches are exclusive. The region latch is shared, except that a range delete or an import holds it exclusively. Otherwise a commit
//! could read its lock before the range delete and write after it, leaving a record without its value. A command that scans a
//! region for locks takes no latches, because the result may change immediately anyway. It then latches the keys that it found
//! and reads them again.
//!
//! Each latch has a FIFO queue, but a command that was woken from a lock wait goes to the front. Otherwise new commands could
//! take the lock first every time. A holder can also [absorb](Latches::absorb) waiting commands, and then runs them with its own.
//!
//! # Why it is safe
//!
//! A command takes its snapshot after the previous holder's write has finished, and no other command can write its keys until its
//! own write has. So the commands on a key behave as if they ran one at a time.
//!
//! Latches cannot deadlock. All commands acquire them in the same order, and a command waits only for a latch that comes after
//! all those it holds. So no cycle can form, whatever the order within a queue.
//!
//! # Example
//!
//! ```text
//! 1 requests b      holds b and runs
//! 2 requests a, b   holds a, waits for b
//! 3 requests a      waits for a
//! 1 releases        2 runs
//! 2 releases        3 runs
//! ```

use std::collections::VecDeque;

use base::RegionId;

use super::{FastMap, TaskId};
use crate::key::Key;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum LatchId {
    Region(RegionId),
    Key(Key),
}

/// The latches that a command needs.
#[derive(Debug)]
pub struct LatchRequest {
    /// In the order of acquisition.
    latch_ids: Vec<LatchId>,
    /// Whether the region latch is exclusive.
    exclusive: bool,
    /// Whether the request goes to the front of each queue.
    urgent: bool,
    /// The number of `latch_ids` that are held. The request waits for the next one.
    held: usize,
}

impl LatchRequest {
    /// Creates the request of a command that reads and writes `keys`, which may be unsorted and contain duplicates.
    pub fn keys(region: RegionId, mut keys: Vec<Key>, urgent: bool) -> LatchRequest {
        keys.sort_unstable();
        keys.dedup();
        let keys = keys.into_iter().map(LatchId::Key);
        LatchRequest {
            latch_ids: std::iter::once(LatchId::Region(region)).chain(keys).collect(),
            exclusive: false,
            urgent,
            held: 0,
        }
    }

    /// Creates the request of a command that needs all of `region`.
    pub fn range(region: RegionId) -> LatchRequest {
        LatchRequest {
            latch_ids: vec![LatchId::Region(region)],
            exclusive: true,
            urgent: false,
            held: 0,
        }
    }

    fn next(&self) -> Option<&LatchId> {
        self.latch_ids.get(self.held)
    }

    fn is_exclusive(&self, latch_id: &LatchId) -> bool {
        self.exclusive || matches!(latch_id, LatchId::Key(_))
    }
}

/// The latch of one region or key. The requests of its holders record what they hold.
#[derive(Debug, Default)]
struct Latch {
    holders: usize,
    exclusive: bool,
    /// The task that took it last.
    holder: Option<TaskId>,
    /// The waiting tasks, each with whether it needs exclusive access.
    waiting: VecDeque<(TaskId, bool)>,
}

impl Latch {
    fn fits(&self, exclusive: bool) -> bool {
        self.holders == 0 || !(self.exclusive || exclusive)
    }

    fn take(&mut self, task: TaskId, exclusive: bool) {
        assert!(self.fits(exclusive), "an exclusive latch would have two holders");
        self.holders += 1;
        (self.exclusive, self.holder) = (exclusive, Some(task));
    }

    /// Grants the latch to the compatible tasks at the front of the queue, and adds them to `granted`.
    fn admit(&mut self, granted: &mut Vec<TaskId>) {
        while let Some(&(task, exclusive)) = self.waiting.front()
            && self.fits(exclusive)
        {
            self.waiting.pop_front();
            self.take(task, exclusive);
            granted.push(task);
        }
    }
}

/// The latches of one store. Their number is bounded by the commands in flight.
#[derive(Debug, Default)]
pub struct Latches {
    latches: FastMap<LatchId, Latch>,
    requests: FastMap<TaskId, LatchRequest>,
}

impl Latches {
    /// Returns true if all latches were acquired immediately. Otherwise a later [`release`](Latches::release) returns `task`.
    pub fn acquire(&mut self, task: TaskId, request: LatchRequest) -> bool {
        let before = self.requests.insert(task, request);
        assert!(before.is_none(), "{task:?} requests latches while it holds {before:?}");
        self.advance(task)
    }

    /// Releases the latches of `task` and removes it from the queue that it waits in. Returns the tasks that now hold all their
    /// latches.
    pub fn release(&mut self, task: TaskId) -> Vec<TaskId> {
        let Some(request) = self.requests.remove(&task) else {
            return Vec::new();
        };
        let mut granted = Vec::new();
        for (at, latch_id) in request
            .latch_ids
            .into_iter()
            .enumerate()
            .take_while(|(at, _)| *at <= request.held)
        {
            let latch = self.latches.get_mut(&latch_id).expect("a held or awaited latch exists");
            if at < request.held {
                latch.holders -= 1;
            } else {
                latch.waiting.retain(|(waiting, _)| *waiting != task);
            }
            latch.admit(&mut granted);
            if latch.holders == 0 {
                self.latches.remove(&latch_id);
            }
        }
        granted.retain(|task| {
            let request = self.requests.get_mut(task).expect("a waiting task has a latch request");
            request.held += 1;
            self.advance(*task)
        });
        granted
    }

    /// Gives `leader`, which holds all its latches, those of the tasks that wait for them, and returns these tasks. It takes
    /// a task only if its remaining latches are free or the leader's, and then only if `accept` does. `accept` must require the
    /// leader's region.
    pub fn absorb(&mut self, leader: TaskId, mut accept: impl FnMut(TaskId) -> bool) -> Vec<TaskId> {
        let mut absorbed = Vec::new();
        // The first latch is the region's. The list grows while it is read.
        let mut at = 1;
        while let Some(latch_id) = self.requests[&leader].latch_ids.get(at).cloned() {
            at += 1;
            let mut waiting = std::mem::take(&mut self.latch(&latch_id).waiting);
            waiting.retain(|&(task, _)| {
                let is_absorbed = self.waits_only_for(task, leader) && accept(task);
                if is_absorbed {
                    self.transfer(task, leader);
                    absorbed.push(task);
                }
                !is_absorbed
            });
            self.latch(&latch_id).waiting = waiting;
        }
        absorbed
    }

    /// Returns the tasks that wait for the latch of `key`, in queue order.
    pub fn waiting(&self, key: &Key) -> impl Iterator<Item = TaskId> {
        let latch = self.latches.get(&LatchId::Key(key.clone()));
        latch.into_iter().flat_map(|latch| &latch.waiting).map(|(task, _)| *task)
    }

    /// Returns the number of tasks that hold or wait for latches.
    pub fn tasks(&self) -> usize {
        self.requests.len()
    }

    /// Returns true if `task` has requested latches and holds all of them.
    pub fn holds_all(&self, task: TaskId) -> bool {
        self.requests.get(&task).is_some_and(|request| request.next().is_none())
    }

    /// Returns true if `task` waits for a latch.
    pub fn is_blocked(&self, task: TaskId) -> bool {
        self.requests.get(&task).is_some_and(|request| request.next().is_some())
    }

    fn latch(&mut self, latch_id: &LatchId) -> &mut Latch {
        self.latches.get_mut(latch_id).expect("a held latch exists")
    }

    fn waits_only_for(&self, task: TaskId, leader: TaskId) -> bool {
        let request = &self.requests[&task];
        let mut taken = request.latch_ids[request.held..].iter().filter_map(|id| self.latches.get(id));
        taken.all(|latch| latch.holder == Some(leader))
    }

    /// Makes `leader` the holder of all key latches of `task`, which has left its queue.
    fn transfer(&mut self, task: TaskId, leader: TaskId) {
        let request = self.requests.remove(&task).expect("a waiting task has a latch request");
        for latch_id in request.latch_ids {
            let latch = self.latches.get_or_default(latch_id.clone());
            if matches!(latch_id, LatchId::Region(_)) {
                // The leader shares it.
                latch.holders -= 1;
            } else if latch.holder != Some(leader) {
                (latch.holders, latch.exclusive, latch.holder) = (1, true, Some(leader));
                let own = self.requests.get_mut(&leader).expect("the leader has a latch request");
                own.latch_ids.push(latch_id);
                own.held += 1;
            }
        }
    }

    /// Acquires the task's remaining latches until one is taken. Returns true if it holds all of them.
    fn advance(&mut self, task: TaskId) -> bool {
        let request = self.requests.get_mut(&task).expect("the task has a latch request");
        while let Some(latch_id) = request.next() {
            let exclusive = request.is_exclusive(latch_id);
            let latch = self.latches.get_or_default(latch_id.clone());
            if !(latch.fits(exclusive) && (request.urgent || latch.waiting.is_empty())) {
                if request.urgent {
                    latch.waiting.push_front((task, exclusive))
                } else {
                    latch.waiting.push_back((task, exclusive))
                }
                return false;
            }
            latch.take(task, exclusive);
            request.held += 1;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REGION: RegionId = RegionId(7);

    fn keys(names: &[&str]) -> LatchRequest {
        LatchRequest::keys(
            REGION,
            names.iter().map(|name| Key::from_user(name.as_bytes())).collect(),
            false,
        )
    }

    fn urgent(names: &[&str]) -> LatchRequest {
        LatchRequest {
            urgent: true,
            ..keys(names)
        }
    }

    fn tasks(ids: &[u64]) -> Vec<TaskId> {
        ids.iter().copied().map(TaskId).collect()
    }

    #[test]
    fn commands_on_one_key_are_serialized() {
        let mut latches = Latches::default();
        assert!(latches.acquire(TaskId(1), keys(&["a", "b", "a"])));
        assert!(latches.acquire(TaskId(2), keys(&["c"])), "other keys are free");
        assert!(!latches.acquire(TaskId(3), keys(&["c", "b"])));
        assert!(!latches.acquire(TaskId(4), keys(&["b"])), "behind 3");
        assert!(!latches.acquire(TaskId(5), keys(&["a"])));
        assert_eq!(latches.release(TaskId(2)), tasks(&[]), "3 still waits for b");
        assert_eq!(latches.release(TaskId(1)), tasks(&[5, 3]));
    }

    #[test]
    fn claims_are_completed_in_order_of_keys() {
        let mut latches = Latches::default();
        assert!(latches.acquire(TaskId(1), keys(&["a"])));
        assert!(latches.acquire(TaskId(2), keys(&["b"])));
        assert!(!latches.acquire(TaskId(3), keys(&["b", "a"])));
        assert_eq!(latches.release(TaskId(1)), tasks(&[]));
        assert!(!latches.acquire(TaskId(4), keys(&["a"])), "3 holds a while it waits for b");
        assert_eq!(latches.release(TaskId(2)), tasks(&[3]));
        assert_eq!(latches.release(TaskId(3)), tasks(&[4]));
        assert_eq!(latches.release(TaskId(4)), tasks(&[]));
        assert!(latches.latches.is_empty() && latches.requests.is_empty());
    }

    #[test]
    fn a_cancelled_claim_releases_its_latches() {
        let mut latches = Latches::default();
        assert!(latches.acquire(TaskId(1), keys(&["b"])));
        assert!(!latches.acquire(TaskId(2), keys(&["a", "b", "c"])));
        assert!(!latches.acquire(TaskId(3), keys(&["a"])));
        assert!(latches.acquire(TaskId(4), keys(&["c"])), "2 has not come to c");
        assert_eq!(latches.release(TaskId(2)), tasks(&[3]));
        assert_eq!(latches.release(TaskId(1)), tasks(&[]));
        assert_eq!(latches.release(TaskId(9)), tasks(&[]), "the task never requested latches");
    }

    #[test]
    fn a_holder_absorbs_the_waiters_that_need_no_other_holder() {
        let mut latches = Latches::default();
        assert!(latches.acquire(TaskId(1), keys(&["b"])));
        assert!(latches.acquire(TaskId(2), keys(&["z"])));
        let waiters: [&[&str]; 5] = [&["a", "b", "c"], &["a"], &["b", "z"], &["b"], &["b"]];
        for (id, names) in (3..).zip(waiters) {
            assert!(!latches.acquire(TaskId(id), keys(names)));
        }
        assert_eq!(latches.absorb(TaskId(1), |task| task != TaskId(6)), tasks(&[3, 7, 4]));
        assert!(latches.holds_all(TaskId(1)));
        assert!(!latches.acquire(TaskId(8), keys(&["c"])), "1 took it for 3");
        assert_eq!(latches.release(TaskId(1)), tasks(&[8]), "5 has b, and waits for z");
        assert_eq!(latches.release(TaskId(2)), tasks(&[5]));
        assert_eq!(latches.release(TaskId(5)), tasks(&[6]));
        assert!(latches.release(TaskId(6)).is_empty() && latches.release(TaskId(8)).is_empty());
        assert!(latches.latches.is_empty() && latches.requests.is_empty());
    }

    #[test]
    fn urgent_claims_go_first() {
        let mut latches = Latches::default();
        assert!(latches.acquire(TaskId(1), keys(&["a"])));
        assert!(!latches.acquire(TaskId(2), keys(&["a"])));
        assert!(!latches.acquire(TaskId(3), urgent(&["a"])));
        assert_eq!(latches.release(TaskId(1)), tasks(&[3]));
        assert_eq!(latches.release(TaskId(3)), tasks(&[2]));
    }

    #[test]
    fn a_range_delete_latches_its_region_exclusively() {
        let mut latches = Latches::default();
        assert!(latches.acquire(TaskId(1), keys(&["a"])));
        assert!(latches.acquire(TaskId(2), keys(&["b"])));
        assert!(!latches.acquire(TaskId(3), LatchRequest::range(REGION)));
        assert!(latches.acquire(TaskId(4), LatchRequest::range(RegionId(8))));
        assert!(!latches.acquire(TaskId(5), keys(&["c"])), "behind 3");
        assert!(!latches.acquire(TaskId(6), keys(&["d"])), "behind 3");
        assert_eq!(latches.release(TaskId(1)), tasks(&[]));
        assert_eq!(latches.release(TaskId(2)), tasks(&[3]));
        assert_eq!(latches.release(TaskId(3)), tasks(&[5, 6]));
        assert!(!latches.acquire(TaskId(7), LatchRequest::range(REGION)));
        assert!(!latches.acquire(TaskId(8), keys(&["e"])));
        assert_eq!(
            latches.release(TaskId(7)),
            tasks(&[8]),
            "the task behind a cancelled one is granted the latch"
        );
    }

    #[test]
    fn random_claims_exclude_each_other_and_all_end() {
        use std::collections::BTreeMap;
        let mut draw = 12345u64;
        let mut random = move |below: u64| {
            draw = draw.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            (draw >> 33) % below
        };
        let (mut latches, mut running, mut waiting) = (Latches::default(), BTreeMap::new(), BTreeMap::new());
        let mut done = 0;
        for id in 0..20_000 {
            let task = TaskId(id);
            let names: Vec<_> = (0..1 + random(3))
                .map(|_| ["a", "b", "c", "d", "e", "f"][random(6) as usize])
                .collect();
            let request = match random(10) {
                0 => urgent(&names),
                _ => keys(&names),
            };
            if latches.acquire(task, request) {
                drop(running.insert(task, names))
            } else {
                drop(waiting.insert(task, names))
            }
            while running.len() + waiting.len() > 8 {
                let at = random(running.len() as u64) as usize;
                let first = *running.keys().nth(at).expect("at least one task holds its latches");
                running.remove(&first);
                done += 1;
                for task in latches.release(first) {
                    let names = waiting.remove(&task).expect("the task has a lock wait");
                    running.insert(task, names);
                }
                let mut all: Vec<_> = running.values().flat_map(std::collections::BTreeSet::from_iter).collect();
                let count = all.len();
                all.sort();
                all.dedup();
                assert_eq!(all.len(), count, "two run on one key: {running:?}");
            }
        }
        assert!(done > 19_000);
    }
}
