//! The write buffer of a transaction. Keys are in wire form.

use std::collections::{BTreeMap, BTreeSet};

use base::expiry::Ttl;
use bytes::Bytes;
use proto::kvrpcpb;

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

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Buffer {
    ops: BTreeMap<Bytes, Op>,
    /// Keys that stay locked regardless of later operations on them.
    locked: BTreeSet<Bytes>,
    /// The puts that expire.
    ttls: BTreeMap<Bytes, Ttl>,
}

impl Buffer {
    pub fn put(&mut self, key: Bytes, value: Bytes) {
        let op = match self.ops.get(&key) {
            Some(Op::Insert(_) | Op::CheckNotExists) => Op::Insert(value),
            _ => Op::Put(value),
        };
        self.ttls.remove(&key);
        self.ops.insert(key, op);
    }

    /// Sets the TTL of the key's buffered put, until its next put or delete.
    pub fn set_ttl(&mut self, key: Bytes, ttl: Ttl) {
        self.ttls.insert(key, ttl);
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
        self.ops.insert(key, op);
        Ok(())
    }

    pub fn delete(&mut self, key: Bytes) {
        let op = match self.ops.get(&key) {
            Some(Op::Insert(_) | Op::CheckNotExists) => Op::CheckNotExists,
            _ => Op::Delete,
        };
        self.ttls.remove(&key);
        self.ops.insert(key, op);
    }

    pub fn lock(&mut self, key: Bytes) {
        self.locked.insert(key.clone());
        self.ops.entry(key).or_insert(Op::Lock);
    }

    /// Converts existence checks on locked keys into locks, because a key has only one mutation and a check leaves no lock.
    /// Returns those keys, which the caller must check separately.
    pub fn prefer_locks_to_checks(&mut self) -> BTreeSet<Bytes> {
        let is_checked = |key: &&Bytes| self.ops.get(*key) == Some(&Op::CheckNotExists);
        let both: BTreeSet<Bytes> = self.locked.iter().filter(is_checked).cloned().collect();
        self.ops.extend(both.iter().map(|key| (key.clone(), Op::Lock)));
        both
    }

    /// Restores the state `earlier`, but keeps all locks.
    pub fn return_to(&mut self, earlier: &Buffer) {
        let locked = std::mem::replace(self, earlier.clone()).locked;
        locked.into_iter().for_each(|key| self.lock(key));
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

    pub fn has_key_in(&self, range: &KeyRange) -> bool {
        let first = self.ops.range::<Bytes, _>(&range.start..).next();
        first.is_some_and(|(key, _)| range.contains(key))
    }

    pub fn len(&self) -> usize {
        self.ops.len()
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
        let before = buffer.clone();
        buffer.lock("b".into());
        buffer.lock("c".into());
        buffer.put("c".into(), "3".into());
        buffer.put("d".into(), "4".into());
        buffer.return_to(&before);
        let ops = [("a", Op::Put("1".into())), ("b", Op::Lock), ("c", Op::Lock)];
        assert!(buffer.ops.into_iter().eq(ops.map(|(key, op)| (Bytes::from(key), op))));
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
