//! What a driver executes. The drivers of other languages are the programs `interfaces` among their client's tests.
//!
//! A driver is started as `DRIVER ADDRESS POOL`, where POOL is a file of text. It reads one job per line from its standard input:
//!
//! ```text
//! CALL CALLERS COUNT ITEMS BYTES PREFIX KEYS START AFTER
//! ```
//!
//! CALLERS loops run concurrently, and each makes COUNT calls. Call `i` of loop `c` uses ITEMS numbers: the `j`th is
//! `(START + (c * COUNT + i) * ITEMS + j) * 7919 % KEYS`. The key of a number is PREFIX and its six digits, and its value is BYTES
//! bytes of the pool from position `101 * number`. AFTER is a checkpoint from before the first write.
//!
//! The driver then prints the total size of the values that it has read, or `-` if it lacks the call. It exits after an error.

use std::str::FromStr;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use clap::ValueEnum;

/// It has room for 100,000 numbers, and for values of 1 MiB.
pub const POOL_BYTES: usize = 12 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Call {
    Get,
    /// Gets a value with its commit timestamp.
    Entry,
    /// Gets all keys in one call.
    Many,
    /// Gets the keys one by one from a snapshot.
    Snapshot,
    /// Gets the key from a stale snapshot of the prefix.
    Stale,
    /// Reads ITEMS rows, from the first number modulo `KEYS - ITEMS + 1`.
    Scan,
    Timestamp,
    /// Asks who holds the lock of the key, which is free.
    Holder,
    Put,
    /// Puts with a TTL of an hour.
    Expire,
    /// Puts, and then deletes.
    Delete,
    /// Puts all keys in a batch, which checks that PREFIX is no key.
    Apply,
    /// Adds 1 to a counter.
    Add,
    /// Gets and puts the key in a run.
    Run,
    /// Puts all keys one by one in a run.
    Fill,
    /// Like `Fill`, and then deletes the prefix in another run.
    Clear,
    /// Inserts the key in a run, and then deletes it.
    Insert,
    /// Locks PREFIX as a key and puts the key in a run.
    Protect,
    /// Acquires and releases the lock of the key.
    Lock,
    /// Like `Lock`, with a guarded run in between that puts PREFIX as a key.
    Guard,
    /// Puts, and reads a watch of the prefix until that has the change. Each loop opens one watch.
    Watch,
    /// Watches the prefix from AFTER until it has ITEMS changes.
    Backlog,
    /// Loads a CSV file with all keys.
    Import,
    /// Writes the prefix, which has ITEMS keys, as CSV.
    Export,
}

#[derive(Clone, Debug)]
pub struct Job {
    pub call: Call,
    pub callers: u64,
    pub count: u64,
    pub items: u64,
    pub bytes: u64,
    pub prefix: String,
    pub keys: u64,
    pub start: u64,
}

/// A job as a driver has it.
pub struct Work {
    pub job: Job,
    pub after: String,
    pub pool: Bytes,
}

/// The keys and values of one call.
pub struct Input<'a> {
    pub work: &'a Work,
    first: u64,
}

impl Call {
    /// Returns true if its keys must have been loaded.
    pub fn reads_data(self) -> bool {
        use Call::{Backlog, Entry, Export, Get, Many, Run, Scan, Snapshot, Stale};
        matches!(self, Get | Entry | Many | Snapshot | Stale | Scan | Run | Backlog | Export)
    }
}

impl Job {
    pub fn line(&self, after: &str) -> String {
        let Job {
            callers,
            count,
            items,
            bytes,
            prefix,
            keys,
            start,
            ..
        } = self;
        let call = self.call.to_possible_value().expect("no call is skipped");
        format!(
            "{} {callers} {count} {items} {bytes} {prefix} {keys} {start} {after}",
            call.get_name()
        )
    }

    /// Returns what a driver must print.
    pub fn bytes_read(&self) -> u64 {
        let reads = self.call.reads_data() || self.call == Call::Watch;
        u64::from(reads) * self.callers * self.count * self.items * self.bytes
    }
}

impl Work {
    pub fn parse(line: &str, pool: Bytes) -> Result<Work> {
        let words: [&str; 9] = Vec::from_iter(line.split(' '))
            .try_into()
            .ok()
            .context("a job has nine words")?;
        let number = |index: usize| u64::from_str(words[index]);
        let job = Job {
            call: Call::from_str(words[0], false).map_err(anyhow::Error::msg)?,
            callers: number(1)?,
            count: number(2)?,
            items: number(3)?,
            bytes: number(4)?,
            prefix: words[5].to_owned(),
            keys: number(6)?,
            start: number(7)?,
        };
        let after = words[8].to_owned();
        Ok(Work { job, after, pool })
    }

    pub fn inputs(&self, caller: u64) -> impl Iterator<Item = Input<'_>> {
        let Job { count, items, start, .. } = self.job;
        (caller * count..(caller + 1) * count).map(move |call| Input {
            work: self,
            first: start + call * items,
        })
    }

    /// Returns the end of the prefix's range.
    pub fn end(&self) -> String {
        format!("{}:", self.job.prefix)
    }

    fn key(&self, number: u64) -> String {
        format!("{}{number:06}", self.job.prefix)
    }
}

impl Input<'_> {
    pub fn key(&self) -> String {
        self.work.key(self.number(0))
    }

    pub fn value(&self) -> Bytes {
        self.value_of(self.number(0))
    }

    pub fn keys(&self) -> Vec<String> {
        Vec::from_iter((0..self.work.job.items).map(|item| self.work.key(self.number(item))))
    }

    pub fn pairs(&self) -> Vec<(String, Bytes)> {
        let numbers = (0..self.work.job.items).map(|item| self.number(item));
        Vec::from_iter(numbers.map(|number| (self.work.key(number), self.value_of(number))))
    }

    pub fn scan_start(&self) -> String {
        self.work.key(self.number(0) % (self.work.job.keys - self.work.job.items + 1))
    }

    fn number(&self, item: u64) -> u64 {
        (self.first + item) * 7919 % self.work.job.keys
    }

    fn value_of(&self, number: u64) -> Bytes {
        let start = 101 * number as usize;
        self.work.pool.slice(start..start + self.work.job.bytes as usize)
    }
}
