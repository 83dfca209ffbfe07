//! [`Job`]: the part of a command that reads the snapshot and computes the changes. It runs outside of the scheduler.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use base::Ts;
use engine::kv::{SnapshotRef, view};

use super::TaskId;
use super::admission::Growth;
use super::stripe::Shared;
use crate::action::{self, Allowance, Input, Outcome};
use crate::command::Command;
use crate::concurrency::ConcurrencyManager;
use crate::error::{Error, Result};
use crate::key::Key;
use crate::lock::Lock;
use crate::mvcc::{ReadStats, Reader};

/// A command with all the inputs of its action.
pub struct Job {
    pub task: TaskId,
    pub(super) command: Arc<Command>,
    pub(super) snapshot: SnapshotRef,
    pub(super) concurrency: Arc<ConcurrencyManager>,
    pub(super) shared: Arc<Shared>,
    pub(super) write_bytes_max: u64,
    pub(super) memory: BTreeMap<Key, Lock>,
    pub(super) in_memory_pessimistic: bool,
    pub(super) is_known_optimistic: bool,
    pub(super) checks_breaks: bool,
    pub(super) commit_ts: Option<Ts>,
}

/// A job counts as long if it has more keys, or more bytes of keys and values, than these limits.
const KEYS_MAX: usize = 256;
const BYTES_MAX: u64 = 256 << 10;
/// An atomic batch searches the records since its start, of which a hot key has many after this time.
const BATCH_AGE_MS_MAX: u64 = 100;

impl Job {
    /// Returns true if the job may take milliseconds instead of microseconds, because it scans a range or is large.
    pub fn is_long(&self) -> bool {
        if let Command::Apply(apply) = &*self.command
            && apply.first_commit_ts.physical_ms() > apply.oldest_start_ts().physical_ms() + BATCH_AGE_MS_MAX
        {
            return true;
        }
        if self.command.reads().is_some_and(|reads| reads.items() > KEYS_MAX) {
            return true;
        }
        let mut keys = self.command.keys();
        keys.next().is_none() || keys.nth(KEYS_MAX - 1).is_some() || self.command.bytes() > BYTES_MAX
    }

    /// Saves the read of the region's breaks in history, unless one `may_prevent_read` at the command's oldest timestamp. The job
    /// has its snapshot, so the store knows every break that has changed it.
    pub fn skip_breaks_unless(&mut self, may_prevent_read: impl FnOnce(Ts) -> bool) {
        let oldest = match &*self.command {
            Command::Prewrite(prewrite) => prewrite.start_ts,
            Command::Apply(apply) => apply.oldest_start_ts(),
            _ => return,
        };
        self.checks_breaks = may_prevent_read(self.command.reads().map_or(oldest, |reads| reads.read_ts.min(oldest)));
    }

    /// Runs the action. The only side effect is that an async commit or 1PC adds in-memory locks. Dropping the result removes
    /// them, and the job can then run again.
    pub fn run(&self) -> JobResult {
        let (stats, growth) = (Cell::default(), RefCell::default());
        let result = Box::new(self.run_action(
            &stats,
            &Growing {
                job: self,
                growth: &growth,
            },
        ));
        JobResult {
            task: self.task,
            result,
            read: stats.get(),
            growth: growth.take(),
        }
    }

    /// Reads what the action is likely to read for each key after the first, and ignores the results. In an attempt that cannot
    /// wait for the disk, this names the missing blocks of all keys at once.
    pub fn read_ahead(&self) {
        let stats = Cell::default();
        let reader = Reader {
            snapshot: &*self.snapshot,
            memory: &self.memory,
            stats: &stats,
        };
        let reads_records = matches!(
            &*self.command,
            Command::Prewrite(_) | Command::PessimisticLock(_) | Command::Apply(_)
        );
        let reads_values = matches!(&*self.command, Command::PessimisticLock(lock) if lock.return_values);
        for key in self.command.keys().skip(1) {
            let _lock = reader.lock(key);
            if reads_records
                && let Ok(Some((commit_ts, write))) = reader.record(key, Ts::MAX)
                && reads_values
            {
                let _value = reader.value(key, commit_ts, write);
            }
        }
    }

    fn run_action(&self, stats: &Cell<ReadStats>, allowance: &dyn Allowance) -> Result<Outcome> {
        let region = self.snapshot.region();
        crate::flashback::check_command(region, &self.command)?;
        // A key that the snapshot does not cover would read as absent.
        for key in self.command.keys() {
            view::check_key(region, key.encoded()).map_err(|source| Error::Region { proposed: false, source })?;
        }
        let input = Input {
            snapshot: &self.snapshot,
            checks_breaks: self.checks_breaks,
            commit_ts: self.commit_ts,
            concurrency: &self.concurrency,
            memory: &self.memory,
            in_memory_pessimistic: self.in_memory_pessimistic,
            is_known_optimistic: self.is_known_optimistic,
            allowance,
            stats,
        };
        action::run(&self.command, &input)
    }
}

struct Growing<'a> {
    job: &'a Job,
    growth: &'a RefCell<Option<Box<Growth>>>,
}

impl Allowance for Growing<'_> {
    fn write_bytes_max(&self) -> u64 {
        self.job.write_bytes_max
    }

    fn response_bytes_max(&self) -> u64 {
        self.job.shared.admission.response_bytes_max
    }

    fn grow_to(&self, bytes: u64) -> bool {
        let mut growth = self.growth.borrow_mut();
        growth
            .get_or_insert_with(|| Growth::new(self.job.shared.clone()).into())
            .grow_to(bytes)
    }
}

/// The result of a job.
pub struct JobResult {
    pub task: TaskId,
    /// Boxed to keep events small, because they are moved more often than this field is read.
    pub(super) result: Box<Result<Outcome>>,
    pub(super) read: ReadStats,
    pub(super) growth: Option<Box<Growth>>,
}
