//! The history of the keyspaces, grants and quotas (RFC 48). PD records it, and `recovery::tenants::Timeline` follows it.
//!
//! An *event* is one change, with a timestamp from the TSO. It holds the [`Edit`] that undoes the change. The state at a timestamp
//! is therefore the present one with all later events undone, and the oldest events can be dropped without rewriting anything.
//!
//! ```text
//! event                    its edit                 the state at 25
//! 10  create `shop`        remove `shop`
//! 20  grant `app`          remove the grant         `shop` is enabled, and `app` has its grant
//! 30  disable `shop`       `shop` is enabled
//! ```

use std::collections::{BTreeMap, VecDeque};

use base::Ts;
use bytes::Bytes;
use prost::Message;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{self as record, Access, Edit, Event, Grant, KeyspacePolicy, Policy};
use proto::keyspacepb::KeyspaceMeta;

/// About 40,000 changes of one keyspace or grant each.
const HISTORY_BYTES_MAX: usize = 8 << 20;
/// What an event takes in memory beyond its encoding.
const EVENT_BYTES: usize = 160;

/// The latest events. Their timestamps ascend strictly.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    events: VecDeque<Event>,
    floor: Ts,
    bytes: usize,
}

/// An item of a list that an [`Edit`] changes.
trait Entry: Clone + PartialEq {
    type Key: Ord;

    fn key(&self) -> Self::Key;
    /// Returns the item that stands for the removal of this one.
    fn removal(&self) -> Self;
    fn is_removal(&self) -> bool;
}

impl History {
    /// Returns the timestamp of the newest event, or zero.
    pub fn head(&self) -> Ts {
        Ts(self.events.back().map_or(0, |event| event.ts))
    }

    /// The state before this timestamp is unknown.
    pub fn floor(&self) -> Ts {
        self.floor
    }

    pub fn raise_floor(&mut self, floor: Ts) {
        self.floor = self.floor.max(floor);
    }

    pub fn push(&mut self, ts: Ts, undo: Edit) {
        self.push_event(Event {
            ts: ts.0,
            undo: Some(undo),
            after_ts: 0,
        });
    }

    /// Concurrent changes can commit in another order than they got their timestamps. The later one then moves behind the other.
    pub fn push_event(&mut self, mut event: Event) {
        event.ts = event.ts.max(self.head().0 + 1);
        self.bytes += size(&event);
        self.events.push_back(event);
        while self.bytes > HISTORY_BYTES_MAX && self.events.len() > 1 {
            let oldest = self.events.pop_front().expect("there are several");
            self.bytes -= size(&oldest);
            self.raise_floor(Ts(oldest.ts));
        }
    }

    /// Returns the events up to `ts` and those after it, both in ascending order.
    pub fn split(&self, ts: Ts) -> [impl DoubleEndedIterator<Item = &Event>; 2] {
        let at = self.events.partition_point(|event| event.ts <= ts.0);
        [self.events.range(..at), self.events.range(at..)]
    }

    /// Returns the stored form of the events after `ts`.
    pub fn after(&self, ts: Ts) -> record::History {
        let [_, later] = self.split(ts);
        record::History {
            events: later.cloned().collect(),
            floor_ts: self.floor.0,
        }
    }
}

impl From<record::History> for History {
    fn from(stored: record::History) -> History {
        History {
            bytes: stored.events.iter().map(size).sum(),
            events: stored.events.into(),
            floor: Ts(stored.floor_ts),
        }
    }
}

/// Returns the edit that turns the keyspaces, grants, quotas and enforcement of `from` into those of `to`.
pub fn difference(from: (&[KeyspaceMeta], &Policy), to: (&[KeyspaceMeta], &Policy)) -> Edit {
    let (old, new) = differing(&from.1.keyspaces, &to.1.keyspaces);
    Edit {
        keyspaces: replacements(from.0, to.0),
        grants: replacements(&from.1.grants, &to.1.grants),
        quotas: replacements(&quotas(old), &quotas(new)),
        enforcement: (from.1.enforcement != to.1.enforcement).then_some(to.1.enforcement),
    }
}

/// Applies the edits in order. Afterwards the lists ascend, and `policy.keyspaces` has only the quotas.
pub fn apply<'e>(keyspaces: &mut Vec<KeyspaceMeta>, policy: &mut Policy, edits: impl IntoIterator<Item = &'e Edit>) {
    let edits = Vec::from_iter(edits);
    policy.keyspaces = quotas(&policy.keyspaces);
    replace(keyspaces, edits.iter().flat_map(|edit| &edit.keyspaces));
    replace(&mut policy.grants, edits.iter().flat_map(|edit| &edit.grants));
    replace(&mut policy.keyspaces, edits.iter().flat_map(|edit| &edit.quotas));
    policy.enforcement = edits
        .iter()
        .rev()
        .find_map(|edit| edit.enforcement)
        .unwrap_or(policy.enforcement);
}

/// The key by which a policy's grants ascend.
pub(crate) fn order(grant: &Grant) -> (&str, u8, u32, &[u8]) {
    match &grant.scope {
        None => (&grant.name, 0, 0, &[]),
        Some(Scope::Keyspace(id)) => (&grant.name, 1, *id, &[]),
        Some(Scope::Prefix(prefix)) => (&grant.name, 2, 0, prefix),
        Some(Scope::EtcdPrefix(prefix)) => (&grant.name, 3, 0, prefix),
    }
}

fn size(event: &Event) -> usize {
    EVENT_BYTES + event.encoded_len()
}

/// A policy also repeats the names and states of keyspaces, for the stores.
fn quotas(keyspaces: &[KeyspacePolicy]) -> Vec<KeyspacePolicy> {
    let limited = keyspaces.iter().filter(|keyspace| keyspace.quota.is_some());
    Vec::from_iter(limited.map(|keyspace| KeyspacePolicy {
        quota: keyspace.quota,
        ..keyspace.removal()
    }))
}

/// Cuts off the items with which both lists start and end. Most changes leave one.
fn differing<'l, T: PartialEq>(old: &'l [T], new: &'l [T]) -> (&'l [T], &'l [T]) {
    let head = old.iter().zip(new).take_while(|(a, b)| a == b).count();
    let (old, new) = (&old[head..], &new[head..]);
    let tail = old.iter().rev().zip(new.iter().rev()).take_while(|(a, b)| a == b).count();
    (&old[..old.len() - tail], &new[..new.len() - tail])
}

fn replacements<T: Entry>(old: &[T], new: &[T]) -> Vec<T> {
    let (old, new) = differing(old, new);
    let mut old = BTreeMap::from_iter(old.iter().map(|item| (item.key(), item)));
    let mut changed = Vec::from_iter(new.iter().filter(|item| old.remove(&item.key()) != Some(*item)).cloned());
    changed.extend(old.into_values().map(T::removal));
    changed
}

fn replace<'e, T: Entry + 'e>(list: &mut Vec<T>, replacements: impl Iterator<Item = &'e T>) {
    let mut all = BTreeMap::from_iter(list.drain(..).map(|item| (item.key(), item)));
    all.extend(replacements.map(|item| (item.key(), item.clone())));
    list.extend(all.into_values().filter(|item| !item.is_removal()));
}

impl Entry for KeyspaceMeta {
    type Key = u32;

    fn key(&self) -> u32 {
        self.id
    }

    fn removal(&self) -> KeyspaceMeta {
        KeyspaceMeta {
            id: self.id,
            ..KeyspaceMeta::default()
        }
    }

    fn is_removal(&self) -> bool {
        self.name.is_empty()
    }
}

impl Entry for Grant {
    type Key = (String, u8, u32, Bytes);

    fn key(&self) -> Self::Key {
        let (name, kind, id, prefix) = order(self);
        (name.to_owned(), kind, id, Bytes::copy_from_slice(prefix))
    }

    fn removal(&self) -> Grant {
        Grant {
            access: Access::None.into(),
            ..self.clone()
        }
    }

    fn is_removal(&self) -> bool {
        self.access() == Access::None
    }
}

impl Entry for KeyspacePolicy {
    type Key = u32;

    fn key(&self) -> u32 {
        self.id
    }

    fn removal(&self) -> KeyspacePolicy {
        KeyspacePolicy {
            id: self.id,
            ..KeyspacePolicy::default()
        }
    }

    fn is_removal(&self) -> bool {
        self.quota.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_history_drops_its_oldest_events_and_says_so() {
        let (mut history, count) = (History::default(), (HISTORY_BYTES_MAX / EVENT_BYTES) as u64);
        (1..=count).for_each(|ts| history.push(Ts(ts), Edit::default()));
        let stored = history.after(Ts(0));
        assert!(history.floor() > Ts(0) && history.bytes <= HISTORY_BYTES_MAX);
        assert_eq!((stored.events[0].ts, history.head()), (history.floor().0 + 1, Ts(count)));
        assert_eq!(History::from(stored), history);
    }

    #[test]
    fn an_event_that_commits_late_follows_the_others() {
        let mut history = History::default();
        [10, 20, 15].into_iter().for_each(|ts| history.push(Ts(ts), Edit::default()));
        let parts = history.split(Ts(20)).map(|part| Vec::from_iter(part.map(|event| event.ts)));
        assert_eq!(parts, [vec![10, 20], vec![21]]);
    }
}
