//! [`Detector`]: the wait-for graph of the cluster, which rejects a wait that would close a cycle.
//!
//! The detector runs on the store that leads the region with the first key, and the other stores send it their waits. The graph
//! may be lost, for example when that leader changes. So stores resend each wait for as long as it lasts, and an edge expires if
//! it is not resent. Every real cycle is therefore found eventually, and old edges cause no false deadlocks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{MonoTime, Ts};
use bytes::Bytes;

use crate::error::WaitFor;
use crate::scheduler::{Deadlock, WAIT_RECHECK_INTERVAL};

/// An edge expires if it is not resent within this time.
const EDGE_TTL: Duration = Duration::from_secs(10);
/// The interval at which expired edges are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of edges. Further waits are checked but not stored, so their cycles may be found only after a resend.
const EDGES_MAX: usize = 100_000;

const _: () = assert!(EDGE_TTL.as_millis() >= 5 * WAIT_RECHECK_INTERVAL.as_millis());

/// The holder of a lock and the hash of its key.
type EdgeTarget = (Ts, u64);

#[derive(Debug)]
struct Edge {
    key: Bytes,
    resource_group_tag: Bytes,
    reported_at: MonoTime,
}

/// A wait-for graph whose edges expire.
#[derive(Debug, Default)]
pub struct Detector {
    waits: BTreeMap<Ts, BTreeMap<EdgeTarget, Edge>>,
    len: usize,
    last_sweep: MonoTime,
}

impl Detector {
    /// Adds a wait to the graph. If the wait would close a cycle, returns the deadlock and adds nothing.
    pub fn detect(&mut self, now: MonoTime, wait: &WaitFor) -> Option<Deadlock> {
        self.maybe_sweep(now);
        if let Some(chain) = self.chain(now, wait) {
            let closing = chain.last().expect("a wait chain is not empty");
            return Some(Deadlock {
                wait: wait.clone(),
                deadlock_key_hash: closing.key_hash,
                deadlock_key: closing.key.clone(),
                chain: chain.into_iter().chain([wait.clone()]).collect(),
            });
        }
        self.add_edge(now, wait);
        None
    }

    /// Removes a wait that has ended.
    pub fn clean_up_wait(&mut self, wait: &WaitFor) {
        if let Some(edges) = self.waits.get_mut(&wait.waiter) {
            self.len -= usize::from(edges.remove(&(wait.holder, wait.key_hash)).is_some());
            if edges.is_empty() {
                self.waits.remove(&wait.waiter);
            }
        }
    }

    /// Removes all waits. Called when this store becomes the detector or stops being it.
    pub fn clear(&mut self) {
        *self = Detector::default();
    }

    /// Returns all stored waits, ordered by waiter and holder.
    pub fn waits(&self) -> impl Iterator<Item = WaitFor> {
        let of = |(&waiter, edges)| edges_of(waiter, edges);
        self.waits.iter().flat_map(of)
    }

    /// Returns the shortest chain of waits from the holder to the waiter, if there is one.
    fn chain(&self, now: MonoTime, wait: &WaitFor) -> Option<Vec<WaitFor>> {
        // Breadth-first search. `from` maps each visited transaction to the edge that reached it.
        let mut from: BTreeMap<Ts, WaitFor> = BTreeMap::new();
        let mut level = BTreeSet::from([wait.holder]);
        while !level.is_empty() && wait.holder != wait.waiter {
            let mut next = BTreeSet::new();
            for waiter in level {
                for edge in self.live_edges(now, waiter) {
                    let holder = edge.holder;
                    if holder == wait.holder || from.contains_key(&holder) {
                        continue;
                    }
                    from.insert(holder, edge);
                    next.insert(holder);
                    if holder == wait.waiter {
                        return Some(wait_chain(from, wait));
                    }
                }
            }
            level = next;
        }
        None
    }

    fn live_edges(&self, now: MonoTime, waiter: Ts) -> impl Iterator<Item = WaitFor> {
        let edges = self.waits.get(&waiter).into_iter().flatten();
        edges
            .filter(move |(_, edge)| now.since(edge.reported_at) < EDGE_TTL)
            .map(move |(to, edge)| wait_for(waiter, to, edge))
    }

    /// Adds a wait without looking for a cycle.
    pub fn add_edge(&mut self, now: MonoTime, wait: &WaitFor) {
        let to = (wait.holder, wait.key_hash);
        let known = self.waits.get(&wait.waiter).is_some_and(|edges| edges.contains_key(&to));
        if !known && self.len >= EDGES_MAX {
            return;
        }
        let edge = Edge {
            key: wait.key.clone(),
            resource_group_tag: wait.resource_group_tag.clone(),
            reported_at: now,
        };
        self.waits.entry(wait.waiter).or_default().insert(to, edge);
        self.len += usize::from(!known);
    }

    fn maybe_sweep(&mut self, now: MonoTime) {
        if now.since(self.last_sweep) < SWEEP_INTERVAL {
            return;
        }
        self.last_sweep = now;
        self.waits.retain(|_, edges| {
            edges.retain(|_, edge| now.since(edge.reported_at) < EDGE_TTL);
            !edges.is_empty()
        });
        self.len = self.waits.values().map(BTreeMap::len).sum();
    }
}

fn edges_of(waiter: Ts, edges: &BTreeMap<EdgeTarget, Edge>) -> impl Iterator<Item = WaitFor> {
    edges.iter().map(move |(to, edge)| wait_for(waiter, to, edge))
}

fn wait_for(waiter: Ts, to: &EdgeTarget, edge: &Edge) -> WaitFor {
    WaitFor {
        waiter,
        holder: to.0,
        key: edge.key.clone(),
        key_hash: to.1,
        resource_group_tag: edge.resource_group_tag.clone(),
    }
}

/// Returns the edges from `wait.holder` to `wait.waiter`, in order.
fn wait_chain(mut from: BTreeMap<Ts, WaitFor>, wait: &WaitFor) -> Vec<WaitFor> {
    let mut chain = Vec::new();
    let mut at = wait.waiter;
    while at != wait.holder {
        let edge = from.remove(&at).expect("each visited transaction has a predecessor");
        at = edge.waiter;
        chain.push(edge);
    }
    chain.reverse();
    chain
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(waiter: u64, holder: u64, key: &'static str) -> WaitFor {
        WaitFor {
            waiter: Ts(waiter),
            holder: Ts(holder),
            key: key.into(),
            key_hash: key.bytes().map(u64::from).sum(),
            resource_group_tag: "tag".into(),
        }
    }

    fn at(seconds: u64) -> MonoTime {
        MonoTime(seconds * 1_000_000_000)
    }

    #[test]
    fn a_cycle_is_reported_with_all_its_edges() {
        let mut detector = Detector::default();
        assert_eq!(detector.detect(at(1), &wait(1, 2, "a")), None);
        assert_eq!(detector.detect(at(1), &wait(1, 9, "z")), None);
        assert_eq!(detector.detect(at(1), &wait(2, 3, "b")), None);
        assert_eq!(detector.detect(at(1), &wait(2, 3, "b")), None, "the edge was refreshed");
        let closing = wait(3, 1, "c");
        let expected = Deadlock {
            wait: closing.clone(),
            deadlock_key_hash: u64::from(b'b'),
            deadlock_key: "b".into(),
            chain: vec![wait(1, 2, "a"), wait(2, 3, "b"), closing.clone()],
        };
        assert_eq!(detector.detect(at(1), &closing), Some(expected));
        assert_eq!(detector.waits().count(), 3, "a deadlocking wait is not recorded");
    }

    #[test]
    fn the_shortest_cycle_is_reported() {
        let mut detector = Detector::default();
        for edge in [wait(1, 2, "a"), wait(2, 3, "b"), wait(3, 4, "c"), wait(1, 4, "d")] {
            assert_eq!(detector.detect(at(1), &edge), None);
        }
        let found = detector.detect(at(1), &wait(4, 1, "e")).expect("a cycle");
        assert_eq!(found.chain, [wait(1, 4, "d"), wait(4, 1, "e")]);
    }

    #[test]
    fn ended_waits_close_no_cycle() {
        let mut detector = Detector::default();
        assert_eq!(detector.detect(at(1), &wait(1, 2, "a")), None);
        assert_eq!(detector.detect(at(1), &wait(1, 2, "b")), None);
        detector.clean_up_wait(&wait(1, 2, "a"));
        assert!(detector.detect(at(1), &wait(2, 1, "c")).is_some(), "it still waits for b");
        detector.clean_up_wait(&wait(1, 2, "b"));
        assert_eq!(detector.detect(at(1), &wait(2, 1, "c")), None);
        detector.clean_up_wait(&wait(2, 1, "c"));
        assert_eq!(detector.detect(at(1), &wait(1, 2, "a")), None);
        assert_eq!((detector.len, detector.waits().count()), (1, 1));
        detector.clear();
        assert_eq!(detector.detect(at(1), &wait(2, 1, "c")), None);
    }

    #[test]
    fn waits_expire_unless_resent() {
        let mut detector = Detector::default();
        assert_eq!(detector.detect(at(1), &wait(1, 2, "a")), None);
        assert_eq!(detector.detect(at(1), &wait(5, 6, "b")), None);
        assert_eq!(detector.detect(at(9), &wait(5, 6, "b")), None);
        assert_eq!(detector.detect(at(11), &wait(2, 1, "c")), None);
        assert!(detector.detect(at(15), &wait(6, 5, "c")).is_some());
        assert_eq!((detector.len, detector.waits().count()), (2, 2), "swept");
    }

    #[test]
    fn the_search_terminates_on_an_unrelated_cycle() {
        let mut detector = Detector::default();
        for edge in [wait(2, 3, "a"), wait(3, 4, "b")] {
            assert_eq!(detector.detect(at(1), &edge), None);
        }
        // Insert a cycle directly, as if each edge had arrived before the detector knew the others.
        detector.add_edge(at(1), &wait(4, 2, "c"));
        assert_eq!(detector.detect(at(1), &wait(1, 2, "d")), None);
        assert_eq!(
            detector.detect(at(1), &wait(9, 9, "d")),
            None,
            "a transaction does not wait for itself"
        );
    }

    #[test]
    fn the_number_of_edges_is_bounded() {
        let mut detector = Detector::default();
        for waiter in 0..EDGES_MAX as u64 {
            assert_eq!(detector.detect(at(1), &wait(10 + waiter, 1, "a")), None);
        }
        assert_eq!(detector.detect(at(1), &wait(5, 6, "b")), None);
        assert_eq!(detector.detect(at(1), &wait(6, 5, "b")), None, "not remembered");
        assert!(detector.detect(at(1), &wait(1, 10, "c")).is_some(), "remembered before");
        assert_eq!(detector.detect(at(20), &wait(5, 6, "b")), None);
        assert!(detector.detect(at(20), &wait(6, 5, "b")).is_some());
    }
}
