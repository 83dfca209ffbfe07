//! Chooses the thread for a read.
//!
//! A read starts on the network thread that received it, and usually ends there. If it needs the disk, the [`DiskReader`] fetches
//! its blocks, and it runs again. Where that does not help, it starts again on a thread that may block. If it needs more than one
//! time slice, it continues in the [`ReadPool`], which limits the CPU that long reads take.
//!
//! A panic in a read fails only its request (`contained`).

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use base::priority::Priority;
use base::{MonoTime, runtime};
use engine::disk::page_cache;
use engine::kv;
use engine::nowait::{self, Miss};
use futures::FutureExt;
use limits::ResponseQuota;

use crate::budget::{self, BudgetError};
use crate::call::Call;
use crate::disk_reads::DiskReader;
use crate::panic::{self, Panicked};
use crate::read_pool::{ReadPool, Step, Times};
use crate::trace::{self, Stage};

/// How long a read may keep a network thread.
const SLICE: Duration = Duration::from_micros(500);
/// Rows between two readings of the clock.
const ROWS: u32 = 64;
/// The same in bytes of keys and values, for a read that handles its rows in batches.
pub(crate) const BATCH_BYTES: usize = 64 << 10;

/// Runs `read` here, unless it needs the disk. The simulator always waits, because the page cache is not deterministic.
#[inline]
pub(crate) fn attempt<T>(read: impl FnOnce() -> T) -> Result<T, Vec<Miss>> {
    if runtime::is_simulated() {
        Ok(read())
    } else {
        nowait::try_read(read)
    }
}

/// The attempts of gets that share a snapshot. A get without a result runs again alone, through [`point`].
#[derive(Default)]
pub(crate) struct Attempts {
    has_missed: bool,
}

impl Attempts {
    /// Like [`attempt`], until one read needs the disk. The others probably do too, and would be attempted twice.
    #[inline]
    pub fn run<T>(&mut self, read: impl FnOnce() -> T) -> Option<T> {
        let output = if self.has_missed { None } else { attempt(read).ok() };
        self.has_missed = output.is_none();
        output
    }
}

/// Lets the disk reads for the keys of one request overlap.
#[derive(Default)]
pub(crate) struct KeysAhead {
    /// On a thread that may block, the blocks of the keys before this one have been prefetched.
    end: usize,
}

impl KeysAhead {
    /// Returns the result of `read` for the first of `keys`. If that needs the disk, also requests the blocks of the next ones.
    #[inline]
    pub fn read<T>(&mut self, keys: Range<usize>, read: impl Fn(usize) -> T) -> T {
        let (first, end) = (keys.start, keys.end.min(keys.start + nowait::MISSES_MAX));
        let read_ahead = || {
            let output = read(first);
            if nowait::has_given_up() {
                (first + 1..end).map(&read).for_each(drop);
            }
            output
        };
        if !nowait::may_block() || first < self.end {
            return read_ahead();
        }
        attempt(read_ahead).unwrap_or_else(|misses| {
            misses.iter().for_each(|miss| page_cache::prefetch(&miss.file, &miss.range));
            self.end = end;
            read(first)
        })
    }
}

/// Runs `read`, and turns a panic in it into an error. `read` must only read a snapshot.
#[inline]
pub(crate) fn contained<T, E: From<Panicked>>(read: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
    panic::contain(read)?
}

/// Runs a read on a thread that may block.
pub(crate) async fn blocking<T: Send + 'static>(
    deadline: MonoTime,
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, kv::Error> {
    let read = move || {
        let started = runtime::now();
        let output = (started < deadline).then(read).ok_or(kv::Error::Deadline);
        (output, runtime::now().since(started))
    };
    let done = trace::wait(Stage::ReadPool, pin!(runtime::unblock(read))).await;
    let (output, running) = done.ok_or(kv::Error::Shutdown)?;
    trace::record_pool(Times {
        running,
        ..Times::default()
    });
    output
}

/// Runs a read of a few keys.
pub(crate) async fn point<T: Send + 'static>(
    disk: &DiskReader,
    deadline: MonoTime,
    read: impl Fn() -> T + Send + 'static,
) -> Result<T, kv::Error> {
    match attempt(&read) {
        Ok(output) => Ok(output),
        // Boxed, so that this path does not enlarge every request.
        Err(misses) => Box::pin(point_from_disk(disk, deadline, misses, read)).await,
    }
}

async fn point_from_disk<T: Send + 'static>(
    disk: &DiskReader,
    deadline: MonoTime,
    misses: Vec<Miss>,
    mut read: impl Fn() -> T + Send + 'static,
) -> Result<T, kv::Error> {
    if let Some(output) = disk.fetch(misses, deadline).repeat(&mut read).await {
        return Ok(output);
    }
    blocking(deadline, read).await
}

/// Runs a read of a region's own state, which is nearly always cached.
pub(crate) async fn state<T: Send + 'static>(deadline: MonoTime, read: impl Fn() -> T + Send + 'static) -> Result<T, kv::Error> {
    match attempt(&read) {
        Ok(output) => Ok(output),
        Err(_) => Box::pin(blocking(deadline, read)).await,
    }
}

/// Runs reads of many keys. The default has a pool and a disk reader of its own, with default settings.
#[derive(Clone)]
pub struct Scans {
    pool: Arc<ReadPool>,
    pub(crate) disk: DiskReader,
}

impl Default for Scans {
    fn default() -> Scans {
        Scans::new(Arc::new(ReadPool::new(Default::default())), DiskReader::default())
    }
}

impl Scans {
    pub fn new(pool: Arc<ReadPool>, disk: DiskReader) -> Scans {
        Scans { pool, disk }
    }

    /// Runs the future of `read`, which may await only a [`SliceTimer`], under the memory [`budget`] of responses.
    pub(crate) async fn run<T, E, F>(
        &self,
        call: &Call,
        read: impl FnOnce(ResponseQuota) -> F + Clone,
        unavailable: fn(kv::Error) -> E,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: BudgetError + From<Panicked> + Send + 'static,
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        let (read, deadline, priority) = (&read, call.deadline, call.ctx.priority);
        budget::run(deadline, |quota| async move {
            let outcome = self.run_in_slices(deadline, priority, || read.clone()(quota())).await;
            outcome.map_err(unavailable)?
        })
        .await
    }

    async fn run_in_slices<T, E, F>(
        &self,
        deadline: MonoTime,
        priority: Priority,
        read: impl Fn() -> F,
    ) -> Result<F::Output, kv::Error>
    where
        T: Send + 'static,
        E: From<Panicked> + Send + 'static,
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        let mut scan = Box::pin(read());
        let attempted = match attempt(|| run_slice(&mut scan)) {
            Ok(progress) => Some(progress),
            Err(misses) => {
                let start_again = || {
                    scan.set(read());
                    run_slice(&mut scan)
                };
                Box::pin(self.disk.fetch(misses, deadline).repeat(start_again)).await
            }
        };
        let first_slice;
        (first_slice, scan) = match attempted {
            Some(progress) => (progress, scan),
            None => {
                scan.set(read());
                blocking(deadline, move || (run_slice(&mut scan), scan)).await?
            }
        };
        if let Step::Done(output) = first_slice {
            return Ok(output);
        }
        let (output, times) = self.pool.run(deadline, priority, move |_| run_slice(&mut scan)).await?;
        trace::record_pool(times);
        Ok(output)
    }
}

fn run_slice<T, E: From<Panicked>>(scan: &mut (impl Future<Output = Result<T, E>> + Unpin)) -> Step<Result<T, E>> {
    match panic::contain(|| scan.poll_unpin(&mut Context::from_waker(Waker::noop()))) {
        Ok(Poll::Ready(output)) => Step::Done(output),
        // `limits::ResponseQuota` accounts for the response.
        Ok(Poll::Pending) => Step::Pending { memory_bytes: 0 },
        Err(panicked) => Step::Done(Err(panicked.into())),
    }
}

/// Divides a read into time slices.
#[derive(Default)]
pub(crate) struct SliceTimer {
    rows: u32,
    slice_start: Option<MonoTime>,
}

impl SliceTimer {
    /// Call this once per row. It suspends the read at the end of a slice.
    #[inline]
    pub fn row(&mut self) -> impl Future<Output = ()> + use<> {
        let mut suspends = self.rows.is_multiple_of(ROWS) && self.has_slice_ended();
        self.rows = if suspends { 0 } else { self.rows + 1 };
        std::future::poll_fn(move |_| {
            if std::mem::take(&mut suspends) {
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        })
    }

    /// Like [`SliceTimer::row`], once per batch of [`BATCH_BYTES`].
    pub fn batch(&mut self) -> impl Future<Output = ()> + use<> {
        self.rows = 0;
        self.row()
    }

    fn has_slice_ended(&mut self) -> bool {
        let now = runtime::now();
        self.slice_start.get_or_insert(now);
        self.slice_start.take_if(|start| now.since(*start) > SLICE).is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::thread;

    use super::*;

    fn deadline() -> MonoTime {
        MonoTime::now() + Duration::from_secs(60)
    }

    /// The runtime has one thread, and the "disk" responds only after the cached read has completed on it.
    #[tokio::test]
    async fn reads_that_wait_for_the_disk_do_not_delay_a_cached_one() {
        let disk = Arc::new(Barrier::new(3));
        let shared = disk.clone();
        let slow = move || nowait::check_may_block().map(|()| shared.wait()).is_ok();
        let scans = Scans::default();
        let (get, scan, cached) = futures::future::join3(
            point(&scans.disk, deadline(), slow.clone()),
            scans.run_in_slices(deadline(), Priority::Medium, move || {
                let slow = slow.clone();
                async move { Ok::<_, Panicked>(slow()) }
            }),
            point(&scans.disk, deadline(), || thread::current().id()).inspect(|_| {
                disk.wait();
            }),
        )
        .await;
        assert!(get.unwrap() && scan.unwrap().unwrap());
        assert_eq!(cached.unwrap(), thread::current().id());
    }

    #[test]
    fn a_group_of_gets_makes_no_attempt_after_a_miss() {
        let mut attempts = Attempts::default();
        assert_eq!(attempts.run(|| 1), Some(1));
        assert_eq!(attempts.run(|| nowait::check_may_block().is_ok()), None);
        assert_eq!(attempts.run(|| 1), None);
    }

    #[tokio::test]
    async fn a_long_scan_continues_in_the_pool() {
        let scan = || async {
            let (mut slice_timer, first) = (SliceTimer::default(), thread::current().id());
            while thread::current().id() == first {
                slice_timer.row().await;
            }
            Ok::<_, Panicked>((first, thread::current()))
        };
        let (first, last) = Scans::default()
            .run_in_slices(deadline(), Priority::Medium, scan)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(first, thread::current().id());
        assert!(last.name().unwrap().starts_with("read-"));
    }

    #[tokio::test]
    async fn a_panic_in_the_pool_fails_only_its_scan() {
        let scans = Scans::default();
        for panics in [true, false] {
            let scan = move || async move {
                let (mut slice_timer, first) = (SliceTimer::default(), thread::current().id());
                while thread::current().id() == first {
                    slice_timer.row().await;
                }
                assert!(!panics, "a bug in a read");
                Ok::<_, Panicked>(())
            };
            assert_eq!(
                scans
                    .run_in_slices(deadline(), Priority::Medium, scan)
                    .await
                    .unwrap()
                    .is_err(),
                panics
            );
        }
    }
}
