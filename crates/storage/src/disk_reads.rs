//! Fetches the blocks that reads have missed in memory, and repeats those reads (RFC 25).
//!
//! ```text
//! attempt on a network thread ─ misses ─> batch ─> io_uring, or a hand-off to a thread ─ bytes ─> attempt again
//! ```
//!
//! Nothing here reports an error. If a fetch fails or exceeds a limit, the caller repeats its read on a thread that may block.

mod hand_off;
#[cfg(any(not(target_os = "linux"), feature = "posix"))]
mod no_ring;
#[cfg(all(target_os = "linux", not(feature = "posix")))]
mod ring;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Weak};

use base::{MonoTime, runtime};
use bytes::Bytes;
use engine::nowait::{self, Fetched, Miss};
use futures::channel::oneshot;
use prometheus::IntCounter;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

#[cfg(any(not(target_os = "linux"), feature = "posix"))]
use self::no_ring::Ring;
#[cfg(all(target_os = "linux", not(feature = "posix")))]
use self::ring::Ring;
use crate::trace::{self, PoolTimes, Stage};

/// How often one read fetches blocks. Each round repeats the work of the earlier ones.
const ROUNDS_MAX: usize = 16;
/// The fetched bytes that one read may hold, and that all reads may.
const READ_BYTES_MAX: usize = 2 << 20;
const TOTAL_BYTES_MAX: usize = 16 << 20;
/// A buffer counts as at least this much, which limits their number too.
const BUFFER_BYTES_MIN: usize = 4 << 10;
/// Each ring takes a file descriptor and about 100 KiB of locked memory. Further threads use whichever ring is free.
const RINGS_MAX: usize = 64;

static BATCHES: LazyLock<IntCounter> = LazyLock::new(|| {
    base::metrics::counter(
        "ferrite_disk_read_batches_total",
        "Batches of disk reads that network threads have submitted.",
    )
});
static READS: LazyLock<IntCounter> =
    LazyLock::new(|| base::metrics::counter("ferrite_disk_reads_total", "Disk reads that were submitted in batches."));

static NEXT_THREAD_NUMBER: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static THREAD_NUMBER: usize = NEXT_THREAD_NUMBER.fetch_add(1, Ordering::Relaxed);
    static IS_BATCHING: Cell<bool> = const { Cell::new(false) };
    static BATCH: RefCell<Option<(DiskReader, Vec<Request>)>> = const { RefCell::new(None) };
}

/// Reads batches of blocks. The default hands them to threads.
#[derive(Clone)]
pub struct DiskReader(Arc<Shared>);

struct Shared {
    /// A ring ends with its runtime.
    rings: Vec<Weak<Ring>>,
    /// One permit for each byte of the buffers.
    memory: Arc<Semaphore>,
}

/// The blocks of one read: those that it holds, and those that it waits for.
pub(crate) struct Fetch {
    reader: DiskReader,
    deadline: MonoTime,
    fetched: Vec<Fetched>,
    pending: Vec<oneshot::Receiver<Fetched>>,
    /// The size of both.
    bytes: usize,
    rounds: usize,
}

/// A disk read. It outlives a cancelled [`Fetch`], and dropping it fails one that still waits.
struct Request {
    miss: Miss,
    buffer: Buffer,
    done: oneshot::Sender<Fetched>,
}

struct Buffer {
    bytes: Vec<u8>,
    _memory: OwnedSemaphorePermit,
}

/// Submits the thread's batch when dropped, unless it is nested.
struct Batching {
    is_nested: bool,
}

/// Runs `work`, and then submits the disk reads that it has started as one batch. `work` must not wait for them.
#[inline]
pub fn in_batch<T>(work: impl FnOnce() -> T) -> T {
    let _batching = Batching {
        is_nested: IS_BATCHING.replace(true),
    };
    work()
}

/// The number of disk reads that the current [`in_batch`] will submit.
#[inline]
pub fn batch_len() -> usize {
    BATCH.with_borrow(|batch| batch.as_ref().map_or(0, |(_, requests)| requests.len()))
}

impl Drop for Batching {
    #[inline]
    fn drop(&mut self) {
        IS_BATCHING.set(self.is_nested);
        if !self.is_nested
            && let Some((reader, requests)) = BATCH.take()
        {
            reader.submit(requests);
        }
    }
}

impl Default for DiskReader {
    fn default() -> DiskReader {
        DiskReader::of(Vec::new())
    }
}

impl DiskReader {
    /// Starts rings for `threads` network threads on the current runtime. Fails if the system lacks or forbids io_uring.
    pub fn with_io_uring(threads: usize) -> io::Result<DiskReader> {
        Ring::check_allowed()?;
        let mut rings = vec![Ring::start()?];
        // The limit on locked memory may allow fewer rings.
        rings.extend((1..threads.min(RINGS_MAX)).map_while(|_| Ring::start().ok()));
        Ok(DiskReader::of(rings))
    }

    /// Starts to fetch the `misses` of a read's first attempt. No round starts after `deadline`.
    pub(crate) fn fetch(&self, misses: Vec<Miss>, deadline: MonoTime) -> Fetch {
        let mut fetch = Fetch {
            reader: self.clone(),
            deadline,
            fetched: Vec::new(),
            pending: Vec::new(),
            bytes: 0,
            rounds: 0,
        };
        fetch.start_round(misses);
        fetch
    }

    fn of(rings: Vec<Weak<Ring>>) -> DiskReader {
        let memory = Arc::new(Semaphore::new(TOTAL_BYTES_MAX));
        DiskReader(Arc::new(Shared { rings, memory }))
    }

    /// `bytes` must not exceed [`READ_BYTES_MAX`].
    fn buffer(&self, bytes: usize) -> Option<Buffer> {
        let permits = bytes.max(BUFFER_BYTES_MIN) as u32;
        Some(Buffer {
            _memory: self.0.memory.clone().try_acquire_many_owned(permits).ok()?,
            bytes: vec![0; bytes],
        })
    }

    fn submit(&self, mut requests: Vec<Request>) {
        BATCHES.inc();
        READS.inc_by(requests.len() as u64);
        // A thread starts at its own ring, and tries the others if that is busy, full or broken.
        let (rings, own) = (&self.0.rings, THREAD_NUMBER.with(|number| *number));
        for ring in (own..own + rings.len()).filter_map(|number| rings[number % rings.len()].upgrade()) {
            ring.submit(&mut requests);
            if requests.is_empty() {
                return;
            }
        }
        hand_off::start(requests);
    }
}

impl Fetch {
    /// Repeats `read` after each round until it completes. Returns `None` if it must run on a thread that may block instead.
    pub async fn repeat<T>(mut self, mut read: impl FnMut() -> T) -> Option<T> {
        while !self.pending.is_empty() {
            let started = runtime::now();
            for block in std::mem::take(&mut self.pending) {
                self.fetched.push(trace::wait(Stage::ReadPool, block).await.ok()?);
            }
            // The disk's time counts as processing, as it does on a thread that blocks.
            trace::record_pool(PoolTimes {
                running: runtime::now().since(started),
                ..PoolTimes::default()
            });
            match nowait::lend(&mut self.fetched, || nowait::try_read(&mut read)) {
                Ok(output) => return Some(output),
                Err(misses) => self.start_round(misses),
            }
        }
        None
    }

    /// Requests all of `misses`, or none if that would exceed a limit.
    fn start_round(&mut self, misses: Vec<Miss>) {
        self.rounds += 1;
        self.bytes += misses.iter().map(Miss::bytes).sum::<usize>();
        if misses.is_empty() || self.rounds > ROUNDS_MAX || self.bytes > READ_BYTES_MAX || runtime::now() >= self.deadline {
            return;
        }
        let buffers: Option<Vec<Buffer>> = misses.iter().map(|miss| self.reader.buffer(miss.bytes())).collect();
        let Some(buffers) = buffers else { return };
        let add_requests = |batch: &mut Option<(DiskReader, Vec<Request>)>| {
            let (_, requests) = batch.get_or_insert_with(|| (self.reader.clone(), Vec::new()));
            for (miss, buffer) in misses.into_iter().zip(buffers) {
                let (done, block) = oneshot::channel();
                requests.push(Request { miss, buffer, done });
                self.pending.push(block);
            }
        };
        in_batch(|| BATCH.with_borrow_mut(add_requests));
    }
}

impl Request {
    /// Delivers the buffer, which must be full.
    fn complete(self) {
        // This fails if the read was cancelled.
        let _sent = self.done.send(self.miss.into_fetched(Bytes::from_owner(self.buffer)));
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
