//! [`Ring`]: reads blocks with io_uring. A network thread submits them, and a task of its runtime collects them.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Arc, Weak};

use io_uring::{IoUring, opcode, types};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::Request;

/// The submission queue has this many entries and the completion queue twice as many, so neither overflows.
const IN_FLIGHT_MAX: usize = 1024;

pub(super) struct Ring {
    descriptor: RawFd,
    state: Mutex<State>,
}

struct State {
    queues: IoUring,
    /// By their IDs, which rise. The kernel may use a request's buffer until it has posted the completion.
    in_flight: BTreeMap<u64, Request>,
    next_id: u64,
    /// A submission has failed. The ring is never entered again, so the kernel never sees the entries that it has left.
    has_failed: bool,
}

impl Ring {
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
            descriptor: queues.as_raw_fd(),
            state: Mutex::new(State {
                queues,
                in_flight: BTreeMap::new(),
                next_id: 0,
                has_failed: false,
            }),
        });
        let handle = Arc::downgrade(&ring);
        // SAFETY: the `AsyncFd` holds the ring, which owns the descriptor and never replaces it.
        let watched = unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) }?;
        tokio::spawn(collect(watched));
        Ok(handle)
    }

    /// Takes as many of `requests` as it can, and submits them with one system call.
    pub fn submit(&self, requests: &mut Vec<Request>) {
        let mut state = self.state.lock();
        if state.has_failed {
            return;
        }
        let count = requests.len().min(IN_FLIGHT_MAX - state.in_flight.len());
        requests.drain(..count).for_each(|request| state.push(request));
        if let Err(error) = state.enter() {
            tracing::warn!(%error, "cannot submit disk reads to io_uring; using threads instead");
            state.has_failed = true;
            let left = state.queues.submission().len();
            requests.extend((0..left).filter_map(|_| Some(state.in_flight.pop_last()?.1)));
        }
        // Cached blocks are complete already.
        deliver(state);
    }
}

impl AsRawFd for Ring {
    fn as_raw_fd(&self) -> RawFd {
        self.descriptor
    }
}

impl State {
    #[allow(unsafe_code)] // The kernel writes to the buffer after the call has returned.
    fn push(&mut self, request: Request) {
        let id = self.next_id;
        self.next_id += 1;
        let Request { miss, buffer, .. } = self.in_flight.entry(id).or_insert(request);
        let (file, bytes) = (types::Fd(miss.file.as_raw_fd()), &mut buffer.bytes);
        let read = opcode::Read::new(file, bytes.as_mut_ptr(), bytes.len() as u32).offset(miss.range.start);
        let entry = read.build().user_data(id);
        // SAFETY: `in_flight` owns the descriptor and the buffer, whose bytes are on the heap and do not move. Nothing uses or
        // frees them until the completion arrives, unless the kernel never gets the entry. Dropping the ring leaks them.
        let pushed = unsafe { self.queues.submission().push(&entry) };
        pushed.expect("the queue has an entry for each read in flight");
    }

    /// Passes all queued entries to the kernel.
    fn enter(&mut self) -> io::Result<()> {
        while !self.queues.submission().is_empty() {
            match self.queues.submit() {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}

impl Drop for State {
    /// Closing a ring does not wait for its reads, and a shutdown must not wait for a hung disk.
    fn drop(&mut self) {
        for Request { miss, buffer, done } in std::mem::take(&mut self.in_flight).into_values() {
            std::mem::forget((miss, buffer));
            drop(done);
        }
    }
}

async fn collect(ring: AsyncFd<Arc<Ring>>) {
    while let Ok(mut ready) = ring.readable().await {
        // Clear it first, so that a completion that arrives meanwhile sets it again.
        ready.clear_ready();
        deliver(ring.get_ref().state.lock());
    }
}

/// Ends the reads that the kernel has completed. A short read counts as failed.
fn deliver(mut guard: MutexGuard<'_, State>) {
    let (State { queues, in_flight, .. }, mut completed) = (&mut *guard, Vec::new());
    for entry in queues.completion() {
        let request = in_flight.remove(&entry.user_data()).expect("a read completes once");
        completed.push((usize::try_from(entry.result()) == Ok(request.miss.bytes()), request));
    }
    drop(guard);
    for (is_full, request) in completed {
        if is_full {
            request.complete();
        } else {
            request.miss.fail();
        }
    }
}
