//! Counts what an action holds, because that can be far more than its command.
//!
//! Every lock repeats the primary key, and a request of a few bytes can return a long value or a lock with thousands of
//! secondaries. A command is admitted with [`Command::memory_bytes`], which covers what it is known to write. The action asks for
//! more as it goes, and stops as soon as its changes cannot fit one write.

use bytes::Bytes;
use engine::kv::{self, Modify};

use super::Action;
use crate::SHORT_VALUE_MAX;
use crate::command::{Command, Op};
use crate::error::{Error, Result};
use crate::lock::Lock;

/// The memory for each key of a command, apart from its bytes. It covers the latch, the changes and the in-memory lock.
const KEY_BYTES: u64 = 1024;
/// A prewrite also plans a lock for each key.
const PREWRITE_KEY_BYTES: u64 = 2048;
/// What a change takes in a write at least, apart from its key and value.
const CHANGE_BYTES: u64 = 24;
/// A lock or a record takes about this much, apart from its primary key and its value.
const RECORD_BYTES: u64 = 64;
/// An action may hold this much more than it was admitted with.
const SLACK_BYTES: u64 = 4 << 10;

/// The source of further memory for an action.
pub trait Allowance {
    /// The size limit of one write.
    fn write_bytes_max(&self) -> u64;
    /// The size limit of one response.
    fn response_bytes_max(&self) -> u64;
    /// Raises the action's memory to `bytes` beyond [`Command::memory_bytes`]. Returns false if the store has none.
    fn grow_to(&self, bytes: u64) -> bool;
}

#[derive(Default)]
pub(super) struct Size {
    /// For the changes and what the action keeps of its reads.
    admitted: u64,
    written: u64,
    kept: u64,
    /// The changes and the in-memory locks that `written` includes.
    counted: (usize, usize),
}

impl Size {
    pub fn of(command: &Command, write_bytes_max: u64) -> Size {
        Size {
            admitted: command.expected_write_bytes().min(write_bytes_max) + SLACK_BYTES,
            ..Size::default()
        }
    }
}

impl Command {
    /// Returns the memory that the command needs while it runs, apart from stored locks and values that it returns.
    pub fn memory_bytes(&self, write_bytes_max: u64) -> u64 {
        let per_key = match self {
            Command::Prewrite(_) | Command::Apply(_) => PREWRITE_KEY_BYTES,
            _ => KEY_BYTES,
        };
        self.bytes() + self.keys().count() as u64 * per_key + self.expected_write_bytes().min(write_bytes_max)
    }

    /// Returns a lower bound for the size of its write, if it succeeds at its first attempt.
    pub(crate) fn least_write_bytes(&self) -> u64 {
        let Command::Prewrite(prewrite) = self else { return 0 };
        let primary = if prewrite.one_phase { 0 } else { prewrite.primary.len() };
        let written = prewrite.mutations.iter();
        let written = written.filter(|mutation| !matches!(mutation.op, Op::CheckNotExists | Op::Expire { .. }));
        let bytes = written.map(|mutation| mutation.key.encoded().len() + primary + mutation.op.value().map_or(0, Bytes::len));
        bytes.map(|bytes| bytes as u64 + CHANGE_BYTES).sum()
    }

    fn expected_write_bytes(&self) -> u64 {
        let repeated = match self {
            Command::Prewrite(prewrite) => prewrite.primary.len(),
            Command::PessimisticLock(lock) => lock.primary.len(),
            Command::Commit(_) | Command::ResolveLock(_) => SHORT_VALUE_MAX,
            _ => 0,
        };
        // Most keys are in two changes.
        let per_key = |key: &crate::Key| (key.encoded().len() + repeated) as u64 + RECORD_BYTES;
        self.bytes() + self.keys().map(per_key).sum::<u64>()
    }
}

impl Lock {
    /// Returns the memory that it takes, apart from its own fields.
    pub fn bytes(&self) -> usize {
        let secondaries = self.secondaries.iter().map(|key| size_of::<Bytes>() + key.len());
        let co_holders = self.co_holders.iter().map(|holder| size_of::<Lock>() + holder.bytes());
        self.primary.len() + self.short_value.as_ref().map_or(0, Bytes::len) + secondaries.chain(co_holders).sum::<usize>()
    }
}

pub(crate) fn too_large(region: base::RegionId, size: u64, limit: u64) -> Error {
    let source = kv::Error::EntryTooLarge { region, size, limit };
    Error::Region { proposed: false, source }
}

impl Action<'_> {
    /// Counts stored data that the action keeps until it ends.
    pub(super) fn keep(&mut self, bytes: usize) -> Result<()> {
        self.size.kept += bytes as u64;
        self.check_size()
    }

    /// Counts the changes so far. Call it for each key.
    pub(super) fn check_size(&mut self) -> Result<()> {
        let (size, allowance) = (&mut self.size, self.input.allowance);
        let changes = self.changes[size.counted.0..].iter().map(|change| match change {
            Modify::Put { key, value, .. } => key.len() + value.len(),
            Modify::Delete { key, .. } => key.len(),
            Modify::DeleteRange { .. } => 0,
        });
        // The leader may have to write them at any time.
        let locks = self.memory[size.counted.1..].iter().filter_map(|(_, lock)| lock.as_ref());
        size.written += changes.chain(locks.map(Lock::bytes)).sum::<usize>() as u64;
        size.counted = (self.changes.len(), self.memory.len());
        if size.written > allowance.write_bytes_max() {
            let region = base::RegionId(self.input.snapshot.region().id);
            return Err(too_large(region, size.written, allowance.write_bytes_max()));
        }
        if size.kept > allowance.response_bytes_max() {
            let reason = "the locks and values of its keys exceed the limit of a response: send fewer keys at once";
            return Err(Error::Invalid { reason });
        }
        let excess = (size.written + size.kept).saturating_sub(size.admitted);
        if excess > 0 && !allowance.grow_to(excess) {
            let reason = "too many commands hold large locks or values";
            let source = kv::Error::Busy { reason };
            return Err(Error::Region { proposed: false, source });
        }
        Ok(())
    }
}
