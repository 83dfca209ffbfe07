//! Calls that Python can await or block on.

use std::ffi::CStr;
use std::sync::Mutex;
use std::time::Duration;

use binding::{Call, Outcome};
use futures::FutureExt;
use futures::future::BoxFuture;
use pyo3::exceptions::{PyRuntimeError, PyRuntimeWarning};
use pyo3::prelude::*;

use crate::hub::Hub;
use crate::values;

/// How often a blocking call checks for Ctrl-C.
const SIGNALS_EVERY: Duration = Duration::from_millis(100);

const FORGOTTEN: &CStr = c"the call was dropped before it started and was not executed";

/// A call that has not started.
#[pyclass(frozen, module = "ferrite_client._native")]
pub struct Operation {
    work: Mutex<Option<BoxFuture<'static, Outcome>>>,
    /// Whether it usually completes without waiting.
    is_quick: bool,
}

/// A call in flight.
#[pyclass(frozen, module = "ferrite_client._native")]
pub struct Started(Call);

impl Operation {
    pub fn new(work: impl Future<Output = Outcome> + Send + 'static) -> Operation {
        Operation {
            work: Mutex::new(Some(work.boxed())),
            is_quick: false,
        }
    }

    /// Marks an operation that usually completes without waiting.
    pub fn quick(mut self) -> Operation {
        self.is_quick = true;
        self
    }

    fn take(&self) -> PyResult<BoxFuture<'static, Outcome>> {
        let work = self.work.lock().expect("the lock is not poisoned").take();
        work.ok_or_else(|| PyRuntimeError::new_err("a call can be awaited or waited for only once"))
    }
}

impl Drop for Operation {
    /// Warns about a call that was never awaited, because its write would be lost unnoticed.
    fn drop(&mut self) {
        if self.work.get_mut().is_ok_and(|work| work.is_some()) {
            Python::try_attach(warn_of_forgotten);
        }
    }
}

fn warn_of_forgotten(py: Python<'_>) {
    // An exception may be propagating, and must be preserved.
    let pending = PyErr::take(py);
    let warned = PyErr::warn(py, &py.get_type::<PyRuntimeWarning>(), FORGOTTEN, 1);
    if let Err(error) = warned {
        error.write_unraisable(py, None);
    }
    if let Some(pending) = pending {
        pending.restore(py);
    }
}

#[pymethods]
impl Operation {
    /// Returns the result if the call completes immediately, or else `Ellipsis`.
    fn now(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        if self.is_quick {
            let mut work = self.take()?;
            if let Some(outcome) = binding::poll_once(&mut work) {
                return values::from_outcome(py, outcome);
            }
            *self.work.lock().expect("the lock is not poisoned") = Some(work);
        }
        Ok(py.Ellipsis())
    }

    /// Starts the call. `future` receives the result through the event loop's `hub`.
    fn start(&self, hub: &Hub, future: Py<PyAny>) -> PyResult<Started> {
        Ok(Started(hub.start(self.take()?, future)))
    }

    /// Runs the call to completion on this thread, with the GIL released.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let mut work = self.take()?;
        loop {
            match py.detach(|| binding::wait_for(&mut work, SIGNALS_EVERY)) {
                Some(outcome) => return values::from_outcome(py, outcome),
                None => py.check_signals()?,
            }
        }
    }
}

#[pymethods]
impl Started {
    /// Cancels the call, unless it has completed.
    fn cancel(&self) {
        self.0.cancel();
    }
}
