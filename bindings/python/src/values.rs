//! Conversions between Rust and Python values.

use binding::{Applied, Bytes, Change, CommitOutcome, Entry, Failure, Outcome, Reply};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyList, PyTuple};

use crate::objects::{Lease, Raw, Txn, Txns, Watch};

/// Python's bytes are shared from this size on. Copying smaller ones is cheaper.
const SHARED_BYTES: usize = 4096;

/// `bytes` or `bytearray`.
pub struct Blob(pub Bytes);

impl<'py> FromPyObject<'_, 'py> for Blob {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, 'py, PyAny>) -> PyResult<Blob> {
        let backed: PyBackedBytes = object.extract()?;
        Ok(Blob(if backed.len() < SHARED_BYTES {
            Bytes::copy_from_slice(&backed)
        } else {
            Bytes::from_owner(backed)
        }))
    }
}

/// Converts an outcome to a return value or an exception.
pub fn from_outcome(py: Python<'_>, outcome: Outcome) -> PyResult<Py<PyAny>> {
    match outcome {
        Ok(reply) => from_reply(py, reply),
        Err(failure) => Err(error(py, failure)),
    }
}

/// Converts a failure to an exception.
pub fn error(py: Python<'_>, failure: Failure) -> PyErr {
    static MAKE: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    let make = MAKE.get_or_try_init(py, || py.import("ferrite_client.errors")?.getattr("_make").map(Bound::unbind));
    let key = failure.key.map(|key| PyBytes::new(py, &key));
    let check = failure
        .check
        .as_ref()
        .map(|check| (check.index, check.current.as_ref().map(|entry| from_entry(py, entry))));
    let arguments = (
        failure.class.name(),
        failure.message,
        failure.hint,
        failure.retryable,
        key,
        check,
        failure.token,
        failure.reason,
    );
    make.and_then(|make| make.bind(py).call1(arguments))
        .map_or_else(|error| error, PyErr::from_value)
}

fn from_reply(py: Python<'_>, reply: Reply) -> PyResult<Py<PyAny>> {
    let value = match reply {
        Reply::Done => py.None(),
        Reply::Value(value) => optional(py, value),
        Reply::Pairs(pairs) | Reply::Page(pairs) => {
            let pairs = pairs
                .iter()
                .map(|(key, value)| (PyBytes::new(py, key), PyBytes::new(py, value)));
            let pairs: Vec<_> = pairs.collect();
            PyList::new(py, pairs)?.into_any().unbind()
        }
        Reply::Entries(entries) => PyList::new(py, entries.iter().map(|entry| from_entry(py, entry)))?
            .into_any()
            .unbind(),
        Reply::Applied(applied) => from_applied(py, applied)?.into_any().unbind(),
        Reply::Settled(outcome) => {
            let fields = match outcome {
                CommitOutcome::Committed(commit_ts) => ("committed", Some(commit_ts.0)),
                CommitOutcome::RolledBack => ("rolled_back", None),
                CommitOutcome::TooOld => ("too_old", None),
            };
            fields.into_pyobject(py)?.into_any().unbind()
        }
        Reply::Swap(swap) => {
            let done = swap.done.into_pyobject(py)?.to_owned().into_any().unbind();
            PyTuple::new(py, [done, optional(py, swap.previous)])?.into_any().unbind()
        }
        Reply::Ttl(None) => py.None(),
        Reply::Ttl(Some(ttl)) => {
            let seconds = binding::ttl_seconds(ttl).map_or(f64::INFINITY, |seconds| seconds as f64);
            seconds.into_pyobject(py)?.into_any().unbind()
        }
        Reply::Checksum(sum) => (sum.crc64_xor, sum.pairs, sum.bytes).into_pyobject(py)?.into_any().unbind(),
        Reply::Ts(number) => number.into_pyobject(py)?.into_any().unbind(),
        Reply::Count(count) => count.into_pyobject(py)?.into_any().unbind(),
        Reply::Flag(flag) => flag.into_pyobject(py)?.to_owned().into_any().unbind(),
        Reply::Lease(lease) => Bound::new(py, Lease(lease))?.into_any().unbind(),
        Reply::Raw(raw) => Bound::new(py, Raw(raw))?.into_any().unbind(),
        Reply::Txns(txns) => Bound::new(py, Txns(txns))?.into_any().unbind(),
        Reply::Txn(txn) => Bound::new(py, Txn(txn))?.into_any().unbind(),
        Reply::Watch(watch) => Bound::new(py, Watch(watch))?.into_any().unbind(),
        Reply::Batch(batch) => {
            let changes: PyResult<Vec<_>> = batch.changes.iter().map(|change| from_change(py, change)).collect();
            let fields = (
                changes?,
                binding::checkpoint_text(batch.checkpoint),
                batch.checkpoint.ts.0,
                batch.snapshot,
            );
            fields.into_pyobject(py)?.into_any().unbind()
        }
    };
    Ok(value)
}

/// Returns a `ferrite_client.results.EntryFields`.
fn from_entry<'py>(py: Python<'py>, entry: &Entry) -> (Bound<'py, PyBytes>, Bound<'py, PyBytes>, u64, Option<u64>) {
    let (key, value) = (PyBytes::new(py, &entry.key), PyBytes::new(py, &entry.value));
    (key, value, entry.commit_ts.0, entry.expires_at_ms())
}

/// Returns the fields of `ferrite_client.Applied`.
fn from_applied(py: Python<'_>, applied: Applied) -> PyResult<Bound<'_, PyTuple>> {
    let fields = match applied {
        Applied::Committed { commit_ts, counters } => (true, Some(commit_ts.0), counters, None, None),
        Applied::CheckFailed { index, current } => {
            let current = current.map(|entry| from_entry(py, &entry));
            (false, None, Vec::new(), Some(index), current)
        }
    };
    fields.into_pyobject(py)
}

/// Returns the fields of `ferrite_client.Change`, with the expiry in milliseconds.
fn from_change<'py>(py: Python<'py>, change: &Change) -> PyResult<Bound<'py, PyTuple>> {
    let fields = (
        change.kind.name(),
        PyBytes::new(py, &change.key),
        PyBytes::new(py, &change.end_key),
        PyBytes::new(py, &change.value),
        optional(py, change.old_value.clone()),
        change.value_ts.0,
        change.start_ts.0,
        change.expires_at_ms(),
        change.is_expiry,
    );
    fields.into_pyobject(py)
}

fn optional(py: Python<'_>, value: Option<Bytes>) -> Py<PyAny> {
    match value {
        Some(value) => PyBytes::new(py, &value).into_any().unbind(),
        None => py.None(),
    }
}
