//! [`Ring`]: reads blocks with io_uring. A network thread submits them, and a task of its runtime collects them.
//!
//! The system call that submits reads does most of their work, so no thread waits for another one's call. Each network thread has
//! a ring, a ring that is in a call declines other threads' reads, and completions are collected during a call too.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Arc, Weak};

use io_uring::{IoUring, SubmissionQueue, opcode, types};
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::Request;

/// The submission queue has this many entries and the completion queue twice as many, so neither overflows.
const IN_FLIGHT_MAX: usize = 1024;

/// Its locks are taken in the order of the fields.
pub(super) struct Ring {
    queues: IoUring,
    /// Also guards the submission queue. No thread waits for this lock.
    pub(super) submitter: Mutex<Submitter>,
    /// By their IDs, which rise. The kernel may use a request's buffer until it has posted the completion. The lock also guards
    /// the completion queue, and is never held during a system call.
    in_flight: Mutex<BTreeMap<u64, Request>>,
}

#[derive(Default)]
pub(super) struct Submitter {
    next_id: u64,
    /// A submission has failed. The ring is never entered again, so the kernel never sees the entries that it has left.
    has_failed: bool,
}

impl Ring {
    /// Call this before the first [`Ring::start`].
    pub fn check_allowed() -> io::Result<()> {
        let calls = [libc::SYS_io_uring_setup, libc::SYS_io_uring_enter];
        if calls.into_iter().all(platform::seccomp::is_survivable) {
            Ok(())
        } else {
            Err(io::Error::other("a seccomp filter may kill the process for using it"))
        }
    }

    /// Creates a ring that lasts as long as the current runtime.
    #[allow(unsafe_code)] // tokio has no safe way to watch a descriptor
    pub fn start() -> io::Result<Weak<Ring>> {
        // From Linux 5.19 on, a completion need not interrupt a running thread.
        let cooperative: io::Result<IoUring> = IoUring::builder().setup_coop_taskrun().build(IN_FLIGHT_MAX as u32);
        let queues = cooperative.or_else(|_| IoUring::new(IN_FLIGHT_MAX as u32))?;
        // This feature marks a kernel that reads into the page cache without a thread for each read.
        if !queues.params().is_feature_native_workers() {
            return Err(io::Error::new(ErrorKind::Unsupported, "Linux is older than 5.12"));
        }
        // A seccomp filter can forbid this call alone.
        queues.submit()?;
        let ring = Arc::new(Ring {
            queues,
            submitter: Mutex::default(),
            in_flight: Mutex::default(),
        });
        let handle = Arc::downgrade(&ring);
        // SAFETY: the `AsyncFd` holds the ring, which owns the descriptor and never replaces it.
        let watched = unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) }?;
        tokio::spawn(collect(watched));
        Ok(handle)
    }

    /// Takes as many of `requests` as it can without a wait, and submits them with one system call.
    pub fn submit(&self, requests: &mut Vec<Request>) {
        let Some(mut submitter) = self.submitter.try_lock().filter(|submitter| !submitter.has_failed) else {
            return;
        };
        self.push(&mut submitter, requests);
        if let Err(error) = self.enter(&mut submitter) {
            tracing::warn!(%error, "cannot submit disk reads to an io_uring; using the other rings or threads instead");
            submitter.has_failed = true;
            let (left, mut in_flight) = (self.submissions(&mut submitter).len(), self.in_flight.lock());
            requests.extend((0..left).filter_map(|_| Some(in_flight.pop_last()?.1)));
        }
        drop(submitter);
        // Cached blocks are complete already.
        self.deliver();
    }

    /// Queues the `requests` that fit.
    #[allow(unsafe_code)] // The kernel writes to the buffer after the call has returned.
    fn push(&self, submitter: &mut Submitter, requests: &mut Vec<Request>) {
        let mut in_flight = self.in_flight.lock();
        for request in requests.drain(..requests.len().min(IN_FLIGHT_MAX - in_flight.len())) {
            let id = submitter.next_id;
            submitter.next_id += 1;
            let Request { miss, buffer, .. } = in_flight.entry(id).or_insert(request);
            let (file, bytes) = (types::Fd(miss.file.as_raw_fd()), &mut buffer.bytes);
            let read = opcode::Read::new(file, bytes.as_mut_ptr(), bytes.len() as u32).offset(miss.range.start);
            // SAFETY: `in_flight` owns the descriptor and the buffer, whose bytes are on the heap and do not move. Nothing uses or
            // frees them until the completion arrives, unless the kernel never gets the entry. Dropping the ring leaks them.
            let pushed = unsafe { self.submissions(submitter).push(&read.build().user_data(id)) };
            pushed.expect("the queue has an entry for each read in flight");
        }
    }

    /// Passes all queued entries to the kernel.
    fn enter(&self, submitter: &mut Submitter) -> io::Result<()> {
        while !self.submissions(submitter).is_empty() {
            match self.queues.submit() {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    #[allow(unsafe_code)] // The safe accessor borrows both queues.
    fn submissions<'a>(&'a self, _submitter: &'a mut Submitter) -> SubmissionQueue<'a> {
        // SAFETY: the result borrows the ring's only submitter exclusively, so no other view of the queue exists.
        unsafe { self.queues.submission_shared() }
    }

    /// Ends the reads that the kernel has completed. A short read counts as failed.
    #[allow(unsafe_code)] // The safe accessor borrows both queues.
    fn deliver(&self) {
        let (mut in_flight, mut completed) = (self.in_flight.lock(), Vec::new());
        // SAFETY: only this loop views the queue, and it holds the lock.
        for entry in unsafe { self.queues.completion_shared() } {
            let request = in_flight.remove(&entry.user_data()).expect("a read completes once");
            completed.push((usize::try_from(entry.result()) == Ok(request.miss.bytes()), request));
        }
        drop(in_flight);
        for (is_full, request) in completed {
            if is_full {
                request.complete();
            } else {
                request.miss.fail();
            }
        }
    }
}

impl AsRawFd for Ring {
    fn as_raw_fd(&self) -> RawFd {
        self.queues.as_raw_fd()
    }
}

impl Drop for Ring {
    /// Closing a ring does not wait for its reads, and a shutdown must not wait for a hung disk.
    fn drop(&mut self) {
        for Request { miss, buffer, done } in std::mem::take(self.in_flight.get_mut()).into_values() {
            std::mem::forget((miss, buffer));
            drop(done);
        }
    }
}

async fn collect(ring: AsyncFd<Arc<Ring>>) {
    while let Ok(mut ready) = ring.readable().await {
        // Clear it first, so that a completion that arrives meanwhile sets it again.
        ready.clear_ready();
        ring.get_ref().deliver();
    }
}
