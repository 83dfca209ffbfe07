//! The client's handles as Python classes. Each method creates an operation, and is documented in the Python part.

use std::time::Duration;

use binding::{Bytes, Expiry, ScanRequest};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::operation::Operation;
use crate::values::{self, Blob};

/// The arguments of [`binding::check`].
type CheckFields = (u32, Blob, Blob, u64);
/// The arguments of [`binding::expiry`].
type ExpiryFields = (u32, u64);
/// The arguments of [`binding::mutation`].
type MutationFields = (u32, Blob, Blob, i64, ExpiryFields);

#[pyfunction]
pub fn connect_raw(endpoints: String, options: String) -> Operation {
    Operation::new(binding::Raw::connect(endpoints, options))
}

#[pyfunction]
pub fn open_database(endpoints: String, options: String) -> Operation {
    Operation::new(binding::Txns::open(endpoints, options))
}

/// Returns the first key after those that start with `prefix`, which is empty if there is none.
#[pyfunction]
pub fn prefix_end(py: Python<'_>, prefix: Blob) -> Bound<'_, PyBytes> {
    PyBytes::new(py, &binding::prefix_range(prefix.0).end)
}

/// A raw (non-transactional) client.
#[pyclass(frozen, module = "ferrite_client._native")]
pub struct Raw(pub binding::Raw);

#[pymethods]
impl Raw {
    fn with_deadline(&self, seconds: f64) -> PyResult<Raw> {
        Ok(Raw(self.0.with_deadline(time(seconds)?)))
    }

    fn with_replica_reads(&self) -> Raw {
        Raw(self.0.with_replica_reads())
    }

    fn metrics(&self, py: Python<'_>) -> PyResult<String> {
        self.0.metrics().map_err(|failure| values::error(py, failure))
    }

    fn close(&self) {
        self.0.close();
    }

    fn get(&self, key: Blob) -> Operation {
        Operation::new(self.0.get(key.0))
    }

    #[pyo3(signature = (key, value, ttl))]
    fn put(&self, key: Blob, value: Blob, ttl: Option<f64>) -> PyResult<Operation> {
        Ok(Operation::new(self.0.put(key.0, value.0, ttl.map(time).transpose()?)))
    }

    fn delete(&self, key: Blob) -> Operation {
        Operation::new(self.0.delete(key.0))
    }

    fn batch_get(&self, keys: Vec<Blob>) -> Operation {
        Operation::new(self.0.batch_get(bytes(keys)))
    }

    #[pyo3(signature = (pairs, ttl))]
    fn batch_put(&self, pairs: Vec<(Blob, Blob)>, ttl: Option<f64>) -> PyResult<Operation> {
        Ok(Operation::new(
            self.0.batch_put(byte_pairs(pairs), ttl.map(time).transpose()?),
        ))
    }

    fn batch_delete(&self, keys: Vec<Blob>) -> Operation {
        Operation::new(self.0.batch_delete(bytes(keys)))
    }

    fn delete_range(&self, start: Blob, end: Blob) -> Operation {
        Operation::new(self.0.delete_range(binding::range(start.0, end.0)))
    }

    #[pyo3(signature = (key, expected, new))]
    fn compare_and_swap(&self, key: Blob, expected: Option<Blob>, new: Option<Blob>) -> Operation {
        let (expected, new) = (expected.map(|expected| expected.0), new.map(|new| new.0));
        Operation::new(self.0.compare_and_swap(key.0, expected, new))
    }

    fn watch(&self, start: Blob, end: Blob, options: String) -> Operation {
        Operation::new(self.0.watch(binding::range(start.0, end.0), options))
    }

    fn ttl(&self, key: Blob) -> Operation {
        Operation::new(self.0.ttl(key.0))
    }

    fn checksum(&self, start: Blob, end: Blob) -> Operation {
        Operation::new(self.0.checksum(binding::range(start.0, end.0)))
    }

    fn scan(&self, start: Blob, end: Blob, limit: u64, reverse: bool, keys_only: bool) -> Scan {
        Scan(self.0.scan(ScanRequest::new(start.0, end.0, limit, reverse, keys_only)))
    }
}

/// A database.
#[pyclass(frozen, module = "ferrite_client._native")]
pub struct Txns(pub binding::Txns);

#[pymethods]
impl Txns {
    fn with_deadline(&self, seconds: f64) -> PyResult<Txns> {
        Ok(Txns(self.0.with_deadline(time(seconds)?)))
    }

    fn metrics(&self, py: Python<'_>) -> PyResult<String> {
        self.0.metrics().map_err(|failure| values::error(py, failure))
    }

    fn close(&self) {
        self.0.close();
    }

    fn begin(&self, options: String) -> Operation {
        Operation::new(self.0.begin(options)).quick()
    }

    fn run(&self, options: String, is_nested: bool) -> Operation {
        Operation::new(self.0.run(options, is_nested)).quick()
    }

    fn apply(
        &self,
        py: Python<'_>,
        checks: Vec<CheckFields>,
        mutations: Vec<MutationFields>,
        is_try: bool,
    ) -> PyResult<Operation> {
        let check = |(kind, key, value, commit_ts): CheckFields| {
            binding::check(kind, key.0, value.0, commit_ts).map_err(|failure| values::error(py, failure))
        };
        let mutation = |(kind, key, value, operand, times): MutationFields| {
            let expiry = expiry(py, times)?;
            binding::mutation(kind, key.0, value.0, operand, expiry).map_err(|failure| values::error(py, failure))
        };
        let checks: PyResult<Vec<_>> = checks.into_iter().map(check).collect();
        let mutations: PyResult<Vec<_>> = mutations.into_iter().map(mutation).collect();
        Ok(if is_try {
            Operation::new(self.0.try_apply(checks?, mutations?))
        } else {
            Operation::new(self.0.apply(checks?, mutations?))
        })
    }

    fn lock(&self, key: Blob, value: Blob, options: String) -> Operation {
        Operation::new(self.0.lock(key.0, value.0, options))
    }

    fn holder(&self, key: Blob) -> Operation {
        Operation::new(self.0.holder(key.0))
    }

    fn outcome(&self, token: String) -> Operation {
        Operation::new(self.0.outcome(token))
    }

    fn timestamp(&self) -> Operation {
        Operation::new(self.0.timestamp())
    }

    fn snapshot(&self, py: Python<'_>, ts: u64, read_from: &str) -> PyResult<Snapshot> {
        let from = binding::options::read_from(read_from).map_err(|failure| values::error(py, failure))?;
        Ok(Snapshot(self.0.snapshot(ts, from)))
    }

    fn stale_snapshot(&self, start: Blob, end: Blob) -> Snapshot {
        Snapshot(self.0.stale_snapshot(binding::range(start.0, end.0)))
    }

    fn watch(&self, start: Blob, end: Blob, options: String) -> Operation {
        Operation::new(self.0.watch(binding::range(start.0, end.0), options))
    }
}

/// A transaction. Its calls take effect in the order of their creation, so each must be started at once.
#[pyclass(frozen, module = "ferrite_client._native")]
pub struct Txn(pub binding::Txn);

#[pymethods]
impl Txn {
    fn start_ts(&self) -> Operation {
        Operation::new(self.0.start_ts())
    }

    fn get(&self, key: Blob) -> Operation {
        Operation::new(self.0.get(key.0))
    }

    fn get_entry(&self, key: Blob) -> Operation {
        Operation::new(self.0.get_entry(key.0))
    }

    fn batch_get(&self, keys: Vec<Blob>) -> Operation {
        Operation::new(self.0.batch_get(bytes(keys)))
    }

    fn get_for_update(&self, key: Blob) -> Operation {
        Operation::new(self.0.get_for_update(key.0))
    }

    fn batch_get_for_update(&self, keys: Vec<Blob>) -> Operation {
        Operation::new(self.0.batch_get_for_update(bytes(keys)))
    }

    fn put(&self, py: Python<'_>, key: Blob, value: Blob, times: ExpiryFields) -> PyResult<Operation> {
        let expiry = expiry(py, times)?;
        Ok(Operation::new(self.0.put(key.0, value.0, expiry)).quick())
    }

    fn batch_put(&self, pairs: Vec<(Blob, Blob)>) -> Operation {
        Operation::new(self.0.batch_put(byte_pairs(pairs))).quick()
    }

    fn insert(&self, key: Blob, value: Blob) -> Operation {
        Operation::new(self.0.insert(key.0, value.0)).quick()
    }

    fn delete(&self, key: Blob) -> Operation {
        Operation::new(self.0.delete(key.0)).quick()
    }

    fn delete_range(&self, start: Blob, end: Blob) -> Operation {
        Operation::new(self.0.delete_range(binding::range(start.0, end.0)))
    }

    fn lock_keys(&self, keys: Vec<Blob>) -> Operation {
        Operation::new(self.0.lock_keys(bytes(keys))).quick()
    }

    fn guard(&self, lease: &Lease) -> Operation {
        let (key, record) = (lease.0.key.clone(), lease.0.record.clone());
        Operation::new(self.0.guard(key, record)).quick()
    }

    fn savepoint(&self) -> Operation {
        Operation::new(self.0.savepoint()).quick()
    }

    fn rollback_to(&self, savepoint: u64) -> Operation {
        Operation::new(self.0.rollback_to(savepoint)).quick()
    }

    fn commit(&self) -> Operation {
        Operation::new(self.0.commit())
    }

    fn rollback(&self) -> Operation {
        Operation::new(self.0.rollback())
    }

    fn commit_attempt(&self) -> Operation {
        Operation::new(self.0.commit_attempt())
    }

    fn abort_attempt(&self) -> Operation {
        Operation::new(self.0.abort_attempt())
    }

    fn end_run(&self) -> Operation {
        Operation::new(self.0.end_run())
    }

    fn fail_write(&self, message: String) {
        self.0.fail_write(message);
    }

    fn fail_in_flight(&self) {
        self.0.fail_in_flight();
    }

    fn report_idle(&self) {
        self.0.report_idle();
    }

    fn scan(&self, start: Blob, end: Blob, limit: u64, reverse: bool, keys_only: bool) -> Scan {
        Scan(self.0.scan(ScanRequest::new(start.0, end.0, limit, reverse, keys_only)))
    }
}

/// A read-only snapshot.
#[pyclass(frozen, module = "ferrite_client._native")]
pub struct Snapshot(pub binding::Snap);

#[pymethods]
impl Snapshot {
    fn stale_time(&self) -> Operation {
        Operation::new(self.0.stale_time())
    }

    fn get(&self, key: Blob) -> Operation {
        Operation::new(self.0.get(key.0))
    }

    fn batch_get(&self, keys: Vec<Blob>) -> Operation {
        Operation::new(self.0.batch_get(bytes(keys)))
    }

    fn scan(&self, start: Blob, end: Blob, limit: u64, reverse: bool, keys_only: bool) -> Scan {
        Scan(self.0.scan(ScanRequest::new(start.0, end.0, limit, reverse, keys_only)))
    }

    fn get_entry(&self, key: Blob) -> Operation {
        Operation::new(self.0.get_entry(key.0))
    }

    fn batch_get_entries(&self, keys: Vec<Blob>) -> Operation {
        Operation::new(self.0.batch_get_entries(bytes(keys)))
    }

    fn scan_entries(&self, start: Blob, end: Blob, limit: u64, reverse: bool, keys_only: bool) -> Scan {
        Scan(
            self.0
                .scan_entries(ScanRequest::new(start.0, end.0, limit, reverse, keys_only)),
        )
    }
}

/// A scan in progress.
#[pyclass(frozen, module = "ferrite_client._native")]
pub struct Scan(pub binding::Scan);

#[pymethods]
impl Scan {
    fn next(&self, pairs_max: usize) -> Operation {
        Operation::new(self.0.next(pairs_max))
    }
}

/// A watch of a range.
#[pyclass(frozen, module = "ferrite_client._native")]
pub struct Watch(pub binding::Watch);

#[pymethods]
impl Watch {
    fn start(&self) -> (Option<String>, u64) {
        (binding::checkpoint_text(self.0.start()), self.0.start().ts.0)
    }

    fn next(&self, received: u64) -> Operation {
        Operation::new(self.0.next(Some(received)))
    }

    fn close(&self) {
        self.0.close();
    }
}

/// A lock that was acquired.
#[pyclass(frozen, module = "ferrite_client._native")]
pub struct Lease(pub binding::Lease);

#[pymethods]
impl Lease {
    fn token(&self) -> u64 {
        self.0.token
    }

    fn key(&self) -> &[u8] {
        &self.0.key
    }

    fn record(&self) -> &[u8] {
        &self.0.record
    }

    fn is_held(&self) -> bool {
        self.0.is_held()
    }

    fn lost(&self) -> Operation {
        Operation::new(self.0.lost())
    }

    fn release(&self) -> Operation {
        // The first poll stops the renewals, and must not depend on a task that may be cancelled.
        Operation::new(self.0.release()).quick()
    }
}

fn bytes(keys: Vec<Blob>) -> Vec<Bytes> {
    keys.into_iter().map(|key| key.0).collect()
}

fn byte_pairs(pairs: Vec<(Blob, Blob)>) -> Vec<(Bytes, Bytes)> {
    pairs.into_iter().map(|(key, value)| (key.0, value.0)).collect()
}

fn expiry(py: Python<'_>, (kind, milliseconds): ExpiryFields) -> PyResult<Expiry> {
    binding::expiry(kind, milliseconds).map_err(|failure| values::error(py, failure))
}

fn time(seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds).map_err(|_| PyValueError::new_err(format!("{seconds} is not a valid number of seconds")))
}
