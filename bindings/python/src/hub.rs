//! Delivers completed calls to an event loop.

use std::io::{ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use binding::{Call, Outcome};
use futures::FutureExt;
use futures::future::BoxFuture;
use pyo3::prelude::*;

use crate::values;

/// The completions for one event loop. The loop watches `fileno` and calls `drain`. After the callbacks that this triggers, it
/// calls `hand_over`.
#[pyclass(frozen, module = "ferrite_client._native")]
pub struct Hub {
    completions: Arc<Completions>,
    /// Calls that were started between `drain` and `hand_over`. It is `None` at other times, when calls start immediately.
    batch: Mutex<Option<Vec<BoxFuture<'static, ()>>>>,
}

/// Queued completions. The calls in flight bound their number.
struct Completions {
    waiting: Mutex<Vec<(Py<PyAny>, Outcome)>>,
    /// Calls that were started and have not completed.
    in_flight: AtomicUsize,
    writer: UnixStream,
    /// It lives as long as `writer`, because a write to a socket without a reader could raise SIGPIPE.
    reader: UnixStream,
}

impl Completions {
    /// Queues a completion. This runs on a library thread, without the GIL.
    fn add(self: Arc<Completions>, future: Py<PyAny>, outcome: Outcome) {
        let in_flight = self.in_flight.fetch_sub(1, Ordering::Relaxed) - 1;
        let mut waiting = self.waiting.lock().expect("the lock is not poisoned");
        waiting.push((future, outcome));
        let is_first = waiting.len() == 1;
        drop(waiting);
        if is_first {
            // The socket is non-blocking. If it is full, a wake-up is already pending.
            binding::wake_for_completions(in_flight, move || drop((&self.writer).write(&[1])));
        }
    }
}

impl Hub {
    /// Starts a call, either now or in the next batch. `future` receives its outcome.
    pub fn start(&self, work: BoxFuture<'static, Outcome>, future: Py<PyAny>) -> Call {
        let completions = self.completions.clone();
        completions.in_flight.fetch_add(1, Ordering::Relaxed);
        let done = move |outcome| completions.add(future, outcome);
        match &mut *self.batch.lock().expect("the lock is not poisoned") {
            None => binding::start(work, done),
            Some(batch) => {
                let (call, run) = binding::prepare(work, done);
                batch.push(run.boxed());
                call
            }
        }
    }
}

#[pymethods]
impl Hub {
    #[new]
    fn new() -> PyResult<Hub> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        let waiting = Mutex::default();
        Ok(Hub {
            completions: Arc::new(Completions {
                waiting,
                in_flight: AtomicUsize::new(0),
                writer,
                reader,
            }),
            batch: Mutex::default(),
        })
    }

    /// Returns the descriptor that the event loop must watch.
    fn fileno(&self) -> i32 {
        self.completions.reader.as_raw_fd()
    }

    /// Starts the calls that were batched since `drain`.
    fn hand_over(&self) {
        let batch = self.batch.lock().expect("the lock is not poisoned").take();
        if let Some(batch) = batch.filter(|batch| !batch.is_empty()) {
            binding::start_together(batch);
        }
    }

    /// Sets the result of each completed call's future.
    fn drain(&self, py: Python<'_>) -> PyResult<()> {
        self.batch.lock().expect("the lock is not poisoned").get_or_insert_default();
        let mut bytes = [0; 64];
        while let Err(error) = (&self.completions.reader).read(&mut bytes) {
            if error.kind() != ErrorKind::Interrupted {
                break;
            }
        }
        let completions = std::mem::take(&mut *self.completions.waiting.lock().expect("the lock is not poisoned"));
        for (future, outcome) in completions {
            let future = future.bind(py);
            if future.call_method0("done")?.is_truthy()? {
                // The future was cancelled.
                continue;
            }
            match values::from_outcome(py, outcome) {
                Ok(value) => future.call_method1("set_result", (value,))?,
                Err(error) => future.call_method1("set_exception", (error,))?,
            };
        }
        Ok(())
    }
}
