//! The write buffer of a transaction. Keys are in wire form.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use base::expiry::Ttl;
use bytes::Bytes;
use parking_lot::Mutex;
use proto::kvrpcpb;

use super::gaps::Gaps;
use crate::Error;
use crate::keys::KeyRange;

/// The buffered operation on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    Put(Bytes),
    /// A put of a key that must not exist.
    Insert(Bytes),
    Delete,
    /// Writes nothing, but conflicts with other transactions' writes.
    Lock,
    /// Writes nothing, but the key must not exist. Results from an insert followed by a delete.
    CheckNotExists,
}

#[derive(Default)]
pub(crate) struct Buffer {
    ops: BTreeMap<Bytes, Op>,
    /// Keys that stay locked regardless of later operations on them.
    locked: BTreeSet<Bytes>,
    /// The puts that expire.
    ttls: BTreeMap<Bytes, Ttl>,
    /// For each savepoint, the earlier state of the keys that have changed between it and the next one.
    undo: Mutex<Vec<BTreeMap<Bytes, State>>>,
    /// Created by the first scan of a range with deletes.
    gaps: OnceLock<Gaps>,
}

/// What the buffer has for one key.
type State = (Option<Op>, Option<Ttl>);

impl Buffer {
    pub fn put(&mut self, key: Bytes, value: Bytes) {
        let op = match self.ops.get(&key) {
            Some(Op::Insert(_) | Op::CheckNotExists) => Op::Insert(value),
            _ => Op::Put(value),
        };
        self.set(key, (Some(op), None));
    }

    /// Sets the TTL of the key's buffered put, until its next put or delete.
    pub fn set_ttl(&mut self, key: Bytes, ttl: Ttl) {
        let op = self.ops.get(&key).cloned();
        self.set(key, (op, Some(ttl)));
    }

    fn set(&mut self, key: Bytes, (op, ttl): State) {
        if let Some(gaps) = self.gaps.get().filter(|_| op.as_ref().and_then(seen) != Some(None)) {
            gaps.on_visible(&key);
        }
        let earlier = (replace(&mut self.ops, &key, op), replace(&mut self.ttls, &key, ttl));
        if let Some(latest) = self.undo.get_mut().last_mut() {
            latest.entry(key).or_insert(earlier);
        }
    }

    /// Returns the TTL of a buffered put.
    pub fn ttl(&self, key: &Bytes) -> Ttl {
        self.ttls.get(key).copied().unwrap_or_default()
    }

    /// Fails if this transaction has already written the key. The commit detects other transactions' writes.
    pub fn insert(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
        let op = match self.ops.get(&key) {
            Some(Op::Put(_) | Op::Insert(_)) => return Err(Error::AlreadyExists { key }),
            Some(Op::Delete) => Op::Put(value),
            Some(Op::Lock | Op::CheckNotExists) | None => Op::Insert(value),
        };
        self.set(key, (Some(op), None));
        Ok(())
    }

    pub fn delete(&mut self, key: Bytes) {
        let op = match self.ops.get(&key) {
            Some(Op::Insert(_) | Op::CheckNotExists) => Op::CheckNotExists,
            _ => Op::Delete,
        };
        self.set(key, (Some(op), None));
    }

    pub fn lock(&mut self, key: Bytes) {
        self.locked.insert(key.clone());
        if !self.ops.contains_key(&key) {
            self.set(key, (Some(Op::Lock), None));
        }
    }

    /// Converts existence checks on locked keys into locks, because a key has only one mutation and a check leaves no lock.
    /// Returns those keys, which the caller must check separately.
    pub fn prefer_locks_to_checks(&mut self) -> BTreeSet<Bytes> {
        let is_checked = |key: &&Bytes| self.ops.get(*key) == Some(&Op::CheckNotExists);
        let both: BTreeSet<Bytes> = self.locked.iter().filter(is_checked).cloned().collect();
        self.ops.extend(both.iter().map(|key| (key.clone(), Op::Lock)));
        both
    }

    /// Returns a number for [`Buffer::return_to`].
    pub fn savepoint(&self) -> usize {
        let mut undo = self.undo.lock();
        if undo.last().is_none_or(|latest| !latest.is_empty()) {
            undo.push(BTreeMap::new());
        }
        undo.len() - 1
    }

    /// Restores the state at `savepoint`, but keeps all locks. This is recorded like any change, so later savepoints stay valid.
    pub fn return_to(&mut self, savepoint: usize) {
        let (undo, mut earlier) = (self.undo.get_mut(), BTreeMap::new());
        for (key, state) in undo[savepoint..].iter().flatten() {
            earlier.entry(key.clone()).or_insert_with(|| state.clone());
        }
        for (key, (op, ttl)) in earlier {
            let op = op.or_else(|| self.locked.contains(&key).then_some(Op::Lock));
            self.set(key, (op, ttl));
        }
        if let Some(latest) = self.undo.get_mut().last_mut() {
            latest.retain(|key, (op, ttl)| (op.as_ref(), ttl.as_ref()) != (self.ops.get(key), self.ttls.get(key)));
        }
    }

    /// Returns the part of `range` that a scan must read.
    pub fn skip_gaps(&self, range: KeyRange, is_reverse: bool) -> KeyRange {
        match self.gaps.get() {
            Some(gaps) => gaps.skip(range, is_reverse),
            None => range,
        }
    }

    pub fn gaps(&self) -> &Gaps {
        self.gaps.get_or_init(Gaps::default)
    }

    /// Returns the buffered value of a key, or `None` if the caller must read the snapshot.
    pub fn get(&self, key: &Bytes) -> Option<Option<Bytes>> {
        self.ops.get(key).and_then(seen)
    }

    /// Returns the buffered values in a range, in key order.
    pub fn range(&self, range: &KeyRange) -> Vec<(Bytes, Option<Bytes>)> {
        let from = self.ops.range::<Bytes, _>(&range.start..);
        let within = from.take_while(|(key, _)| range.end.is_empty() || **key < range.end);
        within.filter_map(|(key, op)| Some((key.clone(), seen(op)?))).collect()
    }

    pub fn mutations(self) -> impl Iterator<Item = kvrpcpb::Mutation> {
        let Buffer { ops, ttls, .. } = self;
        ops.into_iter().map(move |(key, op)| {
            let (ferrite_ttl_ms, ferrite_expires_at, ferrite_exact_ttl) = ttls.get(&key).copied().unwrap_or_default().to_wire();
            let (op, value) = match op {
                Op::Put(value) => (kvrpcpb::Op::Put, value),
                Op::Insert(value) => (kvrpcpb::Op::Insert, value),
                Op::Delete => (kvrpcpb::Op::Del, Bytes::new()),
                Op::Lock => (kvrpcpb::Op::Lock, Bytes::new()),
                Op::CheckNotExists => (kvrpcpb::Op::CheckNotExists, Bytes::new()),
            };
            kvrpcpb::Mutation {
                op: op.into(),
                key,
                value,
                ferrite_ttl_ms,
                ferrite_expires_at,
                ferrite_exact_ttl,
                ..Default::default()
            }
        })
    }

    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.ops.keys()
    }

    pub fn has_key(&self, key: &Bytes) -> bool {
        self.ops.contains_key(key)
    }

    pub fn has_key_in(&self, range: &KeyRange) -> bool {
        let first = self.ops.range::<Bytes, _>(&range.start..).next();
        first.is_some_and(|(key, _)| range.contains(key))
    }

    pub fn len(&self) -> usize {
        self.ops.len()
    }
}

fn replace<T>(map: &mut BTreeMap<Bytes, T>, key: &Bytes, value: Option<T>) -> Option<T> {
    match value {
        Some(value) => map.insert(key.clone(), value),
        None => map.remove(key),
    }
}

fn seen(op: &Op) -> Option<Option<Bytes>> {
    match op {
        Op::Put(value) | Op::Insert(value) => Some(Some(value.clone())),
        Op::Delete | Op::CheckNotExists => Some(None),
        Op::Lock => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(steps: &[&str]) -> Option<Op> {
        let mut buffer = Buffer::default();
        for step in steps {
            match *step {
                "put" => buffer.put("k".into(), "p".into()),
                "insert" => buffer.insert("k".into(), "i".into()).ok()?,
                "delete" => buffer.delete("k".into()),
                "lock" => buffer.lock("k".into()),
                other => panic!("{other}"),
            }
        }
        buffer.ops.remove(&Bytes::from("k"))
    }

    #[test]
    fn later_operations_keep_earlier_constraints() {
        let put = || Some(Op::Put("p".into()));
        let cases = [
            (&["lock", "put"][..], put()),
            (&["put", "lock"], put()),
            (&["put", "delete"], Some(Op::Delete)),
            (&["insert"], Some(Op::Insert("i".into()))),
            (&["insert", "put"], Some(Op::Insert("p".into()))),
            (&["insert", "delete"], Some(Op::CheckNotExists)),
            (&["insert", "delete", "put"], Some(Op::Insert("p".into()))),
            (&["insert", "delete", "delete"], Some(Op::CheckNotExists)),
            (&["insert", "delete", "insert"], Some(Op::Insert("i".into()))),
            (&["delete", "insert"], Some(Op::Put("i".into()))),
            (&["put", "insert"], None),
            (&["insert", "insert"], None),
        ];
        for (steps, expected) in cases {
            assert_eq!(after(steps), expected, "{steps:?}");
        }
    }

    #[test]
    fn a_later_write_replaces_the_ttl() {
        let mut buffer = Buffer::default();
        for key in ["a", "b", "c"] {
            buffer.put(key.into(), "1".into());
            buffer.set_ttl(key.into(), Ttl::For(5));
        }
        buffer.lock("a".into());
        buffer.put("b".into(), "2".into());
        buffer.delete("c".into());
        assert!(buffer.mutations().map(|mutation| mutation.ferrite_ttl_ms).eq([5, 0, 0]));
    }

    #[test]
    fn savepoint_rollback_keeps_locks() {
        let mut buffer = Buffer::default();
        buffer.put("a".into(), "1".into());
        let before = buffer.savepoint();
        buffer.lock("b".into());
        buffer.lock("c".into());
        buffer.put("c".into(), "3".into());
        buffer.put("d".into(), "4".into());
        buffer.return_to(before);
        let ops = [("a", Op::Put("1".into())), ("b", Op::Lock), ("c", Op::Lock)];
        assert!(buffer.ops.into_iter().eq(ops.map(|(key, op)| (Bytes::from(key), op))));
    }

    #[test]
    fn savepoints_work_in_any_order_and_keep_only_changes() {
        let (mut buffer, mut saved) = (Buffer::default(), Vec::new());
        let state = |buffer: &Buffer| (buffer.ops.clone(), buffer.ttls.clone());
        for step in 0..300_usize {
            saved.push((buffer.savepoint(), state(&buffer)));
            let key = Bytes::from((step * 7 % 40).to_string());
            match step % 5 {
                0 => buffer.delete(key),
                1 => drop(buffer.insert(key, "new".into())),
                2 => {
                    let (savepoint, expected) = &saved[step * step * 31 % 97 % saved.len()];
                    buffer.return_to(*savepoint);
                    assert_eq!(state(&buffer), *expected, "step {step}");
                }
                _ => {
                    buffer.put(key.clone(), step.to_string().into());
                    buffer.set_ttl(key, Ttl::For(step as u64));
                }
            }
        }

        let mut rows = Buffer::default();
        for row in 0..1000 {
            rows.savepoint();
            rows.put(row.to_string().into(), Bytes::new());
        }
        assert_eq!(rows.undo.lock().iter().flatten().count(), 1000);
    }

    #[test]
    fn a_transaction_sees_its_own_writes_and_not_its_locks() {
        let mut buffer = Buffer::default();
        buffer.put("a".into(), "1".into());
        buffer.delete("b".into());
        buffer.lock("c".into());
        buffer.put("d".into(), "4".into());
        assert_eq!(buffer.get(&"a".into()), Some(Some("1".into())));
        assert_eq!(buffer.get(&"b".into()), Some(None));
        assert_eq!(buffer.get(&"c".into()), None);
        let seen = buffer.range(&("a".."d").into());
        assert_eq!(seen, [("a".into(), Some("1".into())), ("b".into(), None)]);
        assert_eq!(buffer.range(&("b"..).into()).len(), 2);
    }
}
