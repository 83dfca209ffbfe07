//! Write batches, and the checks of written keys that all engines share.

use bytes::Bytes;

use crate::{Cf, Error, Result};

/// The maximum key length in bytes. The empty key is invalid too, because all our keys have a prefix.
pub const KEY_BYTES_MAX: usize = 65_000;

/// One change of a [`Batch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Put { cf: Cf, key: Bytes, value: Bytes },
    Delete { cf: Cf, key: Bytes },
}

impl Op {
    pub fn cf(&self) -> Cf {
        match self {
            Op::Put { cf, .. } | Op::Delete { cf, .. } => *cf,
        }
    }

    pub fn key(&self) -> &Bytes {
        match self {
            Op::Put { key, .. } | Op::Delete { key, .. } => key,
        }
    }

    /// `None` for a delete.
    pub(crate) fn value(&self) -> Option<&Bytes> {
        match self {
            Op::Put { value, .. } => Some(value),
            Op::Delete { .. } => None,
        }
    }

    /// The size of the key and the value.
    pub(crate) fn bytes(&self) -> usize {
        self.key().len() + self.value().map_or(0, Bytes::len)
    }
}

/// Changes that become visible together. Later changes of a key win.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    ops: Vec<Op>,
    bytes: usize,
}

impl Batch {
    pub fn new() -> Batch {
        Batch::default()
    }

    /// Reserves capacity for more changes.
    pub fn reserve(&mut self, changes: usize) {
        self.ops.reserve(changes);
    }

    pub fn put(&mut self, cf: Cf, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let (key, value) = (key.into(), value.into());
        self.bytes += key.len() + value.len();
        self.ops.push(Op::Put { cf, key, value });
    }

    pub fn delete(&mut self, cf: Cf, key: impl Into<Bytes>) {
        let key = key.into();
        self.bytes += key.len();
        self.ops.push(Op::Delete { cf, key });
    }

    pub fn ops(&self) -> &[Op] {
        &self.ops
    }

    pub fn into_ops(self) -> Vec<Op> {
        self.ops
    }

    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Bytes of all keys and values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// An iterator adapter that panics unless keys ascend strictly. Unsorted input would silently lose writes.
pub(crate) struct Ascending<'a> {
    pairs: &'a mut dyn Iterator<Item = (Bytes, Bytes)>,
    last: Option<Bytes>,
}

impl<'a> Ascending<'a> {
    pub(crate) fn new(pairs: &'a mut dyn Iterator<Item = (Bytes, Bytes)>) -> Ascending<'a> {
        Ascending { pairs, last: None }
    }
}

impl Iterator for Ascending<'_> {
    type Item = (Bytes, Bytes);

    fn next(&mut self) -> Option<(Bytes, Bytes)> {
        let (key, value) = self.pairs.next()?;
        assert!(
            self.last.as_ref().is_none_or(|last| *last < key),
            "ingested keys are not in ascending order"
        );
        self.last = Some(key.clone());
        Some((key, value))
    }
}

pub(crate) fn check_key(key: &[u8]) -> Result<()> {
    if (1..=KEY_BYTES_MAX).contains(&key.len()) {
        return Ok(());
    }
    Err(Error::Backend {
        act: "write",
        message: format!("key of {} bytes, expected 1 to {KEY_BYTES_MAX}", key.len()),
    })
}

pub(crate) fn check_keys(batch: &Batch) -> Result<()> {
    batch.ops().iter().try_for_each(|op| check_key(op.key()))
}
