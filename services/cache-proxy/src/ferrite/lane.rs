//! Runs the commands of one connection in order.
//!
//! A write starts after all earlier commands have finished, and finishes before any later one starts. Writes to different keys
//! cannot share a batch, because the cluster commits each region's part of a batch independently.
//!
//! Consecutive reads do share a batch. A batch reads its regions in no particular order, so `GET ready; GET data` could see a
//! new `ready` and an old `data`. The lane therefore reads the batch twice. Equal values are taken as the state between the two
//! reads. From the first command whose values differ, commands run one at a time. This misses only a key that changes and
//! changes back between the two reads.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use base::{ByteSize, WallTime};
use bytes::Bytes;

use super::{Error, Item, Store, memcached, redis};
use crate::mailbox::Mailbox;
use crate::memcached::scan::Expected;

/// Keys in a batch of reads.
const BATCH_KEYS_MAX: usize = 256;
/// Data in a batch of reads. The commands of a larger batch run one at a time.
const BATCH_BYTES_MAX: ByteSize = ByteSize(16 << 20);

/// A parsed command.
pub(super) enum Work {
    Redis(Arc<redis::Call>),
    Memcached(Arc<memcached::Call>),
}

/// A queued command.
pub(super) struct Job {
    /// The store at the time of the request. A reload can replace it for later requests.
    pub store: Rc<Store>,
    pub work: Work,
    /// The reply's place in the mailbox.
    pub number: u64,
    pub expected: Expected,
}

/// The command queue of one connection. The pool's `pipeline-max` limits its length.
#[derive(Clone, Default)]
pub struct Lane {
    jobs: Rc<RefCell<VecDeque<Job>>>,
    is_running: Rc<Cell<bool>>,
}

impl Work {
    /// Returns the keys if the command only reads them, and `None` for writes and scans.
    fn read_keys(&self) -> Option<&[Bytes]> {
        match self {
            Work::Redis(call) => call.read_keys(),
            Work::Memcached(call) => call.read_keys(),
        }
    }

    /// Computes the reply of a read from the items of its [`Work::read_keys`].
    fn read_reply(&self, items: &[Option<Item>], now: u64) -> Result<Vec<u8>, Error> {
        match self {
            Work::Redis(call) => call.read_reply(items, now),
            Work::Memcached(call) => Ok(call.read_reply(items, now)),
        }
    }

    async fn run(&self, store: &Store) -> Result<Vec<u8>, Error> {
        match self {
            Work::Redis(call) => redis::run(store, call).await,
            Work::Memcached(call) => memcached::run(store, call).await,
        }
    }
}

impl Job {
    fn finish(self, mailbox: &Mailbox, result: Result<Vec<u8>, Error>) {
        crate::clock::refresh();
        match result {
            Ok(reply) => self.expected.deliver(mailbox, self.number, 0, &reply),
            Err(error) => mailbox.deliver(self.number, 0, &self.expected.error(&error.to_string())),
        }
    }
}

impl Lane {
    pub(super) fn push(&self, mailbox: &Rc<Mailbox>, job: Job) {
        self.jobs.borrow_mut().push_back(job);
        if !self.is_running.replace(true) {
            tokio::task::spawn_local(self.clone().run(Rc::clone(mailbox)));
        }
    }

    async fn run(self, mailbox: Rc<Mailbox>) {
        while let Some((store, mut batch)) = self.take_batch() {
            let Err(error) = run_batch(&store, &mut batch, &mailbox).await else {
                continue;
            };
            // A queued write must not take effect without the failed one before it. Each queued command would also wait for
            // its own timeout in turn.
            let mut queued = self.jobs.borrow_mut();
            let count = queued.iter().take_while(|job| Rc::ptr_eq(&job.store, &store)).count();
            let mut error = Some(error);
            for job in batch.into_iter().chain(queued.drain(..count)) {
                job.finish(&mailbox, Err(error.take().unwrap_or(Error::Skipped)));
            }
        }
        self.is_running.set(false);
    }

    /// Takes the next command and, if it is a read, the reads that follow it.
    fn take_batch(&self) -> Option<(Rc<Store>, VecDeque<Job>)> {
        let mut jobs = self.jobs.borrow_mut();
        let store = Rc::clone(&jobs.front()?.store);
        let mut keys = 0;
        let reads = jobs.iter().map_while(|job| {
            keys += job.work.read_keys()?.len();
            (keys <= BATCH_KEYS_MAX && Rc::ptr_eq(&job.store, &store)).then_some(())
        });
        let count = reads.count().max(1);
        Some((store, jobs.drain(..count).collect()))
    }
}

/// Runs the jobs of `batch` and removes them. Stops at a transient error, which belongs to the first remaining job.
async fn run_batch(store: &Store, batch: &mut VecDeque<Job>, mailbox: &Mailbox) -> Result<(), Error> {
    if batch.len() > 1
        && let Err(error) = read_together(store, batch, mailbox).await
        && error.is_transient()
    {
        return Err(error);
    }
    while let Some(job) = batch.pop_front() {
        match job.work.run(store).await {
            Err(error) if error.is_transient() => {
                batch.push_front(job);
                return Err(error);
            }
            result => job.finish(mailbox, result),
        }
    }
    Ok(())
}

/// Answers and removes the leading jobs of `reads` whose items are the same in two batch reads.
async fn read_together(store: &Store, reads: &mut VecDeque<Job>, mailbox: &Mailbox) -> Result<(), Error> {
    let keys = reads.iter().filter_map(|job| job.work.read_keys()).flatten();
    let keys: Vec<Bytes> = keys.cloned().collect();
    let bytes_max = store.reply_max.min(BATCH_BYTES_MAX);
    let items = store.read(&keys, bytes_max).await?;
    let mut stable = &items[..];
    if keys.iter().any(|key| Some(key) != keys.first()) {
        let again = store.read(&keys, bytes_max).await?;
        stable = &items[..items.iter().zip(&again).take_while(|(first, second)| first == second).count()];
    }
    let now = WallTime::now().0;
    while let Some(keys) = reads.front().and_then(|job| job.work.read_keys())
        && let Some(items) = stable.split_off(..keys.len())
        && let Some(job) = reads.pop_front()
    {
        let reply = job.work.read_reply(items, now);
        job.finish(mailbox, reply);
    }
    Ok(())
}
