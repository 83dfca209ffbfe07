//! Calls that Python may await or wait for.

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

/// How often a blocking call looks whether Ctrl-C was pressed.
const SIGNALS_EVERY: Duration = Duration::from_millis(100);

const FORGOTTEN: &CStr = c"the call was dropped before it started and was not executed";

/// A call that has not begun.
#[pyclass(frozen, module = "ferrite_client._native")]
pub struct Operation {
    work: Mutex<Option<BoxFuture<'static, Outcome>>>,
    /// Whether it has mostly nothing to wait for.
    is_quick: bool,
}

/// A call under way.
#[pyclass(frozen, module = "ferrite_client._native")]
pub struct Started(Call);

impl Operation {
    pub fn new(work: impl Future<Output = Outcome> + Send + 'static) -> Operation {
        Operation {
            work: Mutex::new(Some(work.boxed())),
            is_quick: false,
        }
    }

    /// One that has mostly nothing to wait for.
    pub fn quick(work: impl Future<Output = Outcome> + Send + 'static) -> Operation {
        let mut operation = Operation::new(work);
        operation.is_quick = true;
        operation
    }

    fn take(&self) -> PyResult<BoxFuture<'static, Outcome>> {
        let work = self.work.lock().expect("nobody panics inside").take();
        work.ok_or_else(|| PyRuntimeError::new_err("a call can be awaited or waited for only once"))
    }
}

impl Drop for Operation {
    /// A write that was forgotten would be lost without a word.
    fn drop(&mut self) {
        if self.work.get_mut().is_ok_and(|work| work.is_some()) {
            Python::try_attach(warn_of_forgotten);
        }
    }
}

fn warn_of_forgotten(py: Python<'_>) {
    // It may be dropped because of an error on its way.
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
    /// What the call gives, if it ends at once; else Ellipsis.
    fn now(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        if self.is_quick {
            let mut work = self.work.lock().expect("nobody panics inside");
            if let Some(outcome) = work.as_mut().and_then(binding::at_once) {
                *work = None;
                return values::from_outcome(py, outcome);
            }
        }
        Ok(py.Ellipsis())
    }

    /// Begins; the end goes to `future` through the event loop's `hub`.
    fn start(&self, hub: &Hub, future: Py<PyAny>) -> PyResult<Started> {
        Ok(Started(hub.start(self.take()?, future)))
    }

    /// Runs it to its end on this thread, without the interpreter's lock.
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
    /// Ends it as cancelled, unless it has ended.
    fn cancel(&self) {
        self.0.cancel();
    }
}
