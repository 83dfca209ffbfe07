//! The raw (non-transactional) client.

use std::ffi::{c_char, c_void};
use std::time::Duration;

use binding::{Raw, Reply, range};

use crate::call::{CallHandle, Done, launch};
use crate::handle::{boxed, derive, free, get};
use crate::result::ResultHandle;
use crate::scan::ScanHandle;
use crate::value::{Pair, ScanRange, Slice, copy_keys, copy_optional, copy_pairs, copy_text};

/// A raw (non-transactional) client; may be used from any thread.
pub struct RawHandle(pub(crate) Raw);

/// Frees the handle; calls in flight continue.
///
/// # Safety
/// `raw` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_free(raw: *mut RawHandle) {
    // SAFETY: guaranteed by the caller.
    unsafe { free(raw) }
}

/// Ends the client's watches, and fails later calls on this handle with `FERRITE_CLASS_CLOSED`. Calls in flight continue. The handle
/// must still be freed. On a handle from a `ferrite_raw_with_*` function, it ends only that handle's watches.
///
/// # Safety
/// `raw` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_close(raw: *const RawHandle) {
    // SAFETY: guaranteed by the caller.
    if let Some(raw) = unsafe { raw.as_ref() } {
        raw.0.close();
    }
}

/// Connects to a cluster. `endpoints` are comma-separated PD addresses. `options` is NULL or a comma-separated list of
/// `name=value`: `deadline` (per call, such as `500ms`; default 5s), `keyspace`, `keyspace-id`, `batch-commands`, `connections`,
/// `retry-undetermined`, `answer-bytes-max`; for TLS `ca`, `cert` and `key`, each the path of a PEM file or PEM text. Get the
/// client from the result with `ferrite_result_take_raw`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(export_name = "ferrite_raw_connect_10")]
pub unsafe extern "C" fn ferrite_raw_connect(
    endpoints: *const c_char,
    options: *const c_char,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        let texts = copy_text(endpoints).and_then(|endpoints| Ok((endpoints, copy_text(options)?)));
        launch(done, user, call, || async move {
            let (endpoints, options) = texts?;
            Raw::connect(endpoints, options).await
        })
    }
}

/// Returns a handle to the same client with a different deadline per call. It must be freed separately.
///
/// # Safety
/// `raw` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_with_deadline(raw: *const RawHandle, milliseconds: u64) -> *mut RawHandle {
    // SAFETY: guaranteed by the caller.
    unsafe {
        derive(raw, |raw| {
            boxed(RawHandle(raw.0.with_deadline(Duration::from_millis(milliseconds))))
        })
    }
}

/// Returns a handle to the same client that spreads gets and scans over all replicas. These follower reads are as fresh as leader
/// reads, but add a round trip to the leader. It must be freed separately.
///
/// # Safety
/// `raw` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_with_replica_reads(raw: *const RawHandle) -> *mut RawHandle {
    // SAFETY: guaranteed by the caller.
    unsafe { derive(raw, |raw| boxed(RawHandle(raw.0.with_replica_reads()))) }
}

/// Returns the client's metrics in the Prometheus text format: `ferrite_result_value`. Returns NULL only if `raw` is NULL.
///
/// # Safety
/// `raw` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_metrics(raw: *const RawHandle) -> *mut ResultHandle {
    // SAFETY: guaranteed by the caller.
    unsafe {
        derive(raw, |raw| {
            ResultHandle::boxed(raw.0.metrics().map(|text| Reply::Value(Some(text.into()))))
        })
    }
}

/// Reads a key: `ferrite_result_value`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_get(
    raw: *const RawHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(raw).0.get(key.copy())) }
}

/// Sets a key. `ttl_ms` is rounded up to seconds, and 0 means no expiry.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_put(
    raw: *const RawHandle,
    key: Slice,
    value: Slice,
    ttl_ms: u64,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(raw).0.put(key.copy(), value.copy(), ttl(ttl_ms))) }
}

/// Deletes a key if it exists.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_delete(
    raw: *const RawHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(raw).0.delete(key.copy())) }
}

/// Reads several keys. Get the pairs that exist with `ferrite_result_pairs`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_batch_get(
    raw: *const RawHandle,
    keys: *const Slice,
    count: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(raw).0.batch_get(copy_keys(keys, count))) }
}

/// Sets several keys, not atomically. `ttl_ms` is as in `ferrite_raw_put`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_batch_put(
    raw: *const RawHandle,
    pairs: *const Pair,
    count: usize,
    ttl_ms: u64,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        launch(done, user, call, || {
            get(raw).0.batch_put(copy_pairs(pairs, count), ttl(ttl_ms))
        })
    }
}

/// Deletes several keys.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_batch_delete(
    raw: *const RawHandle,
    keys: *const Slice,
    count: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(raw).0.batch_delete(copy_keys(keys, count))) }
}

/// Deletes all keys from `start` inclusive to `end` exclusive (empty: no bound).
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_delete_range(
    raw: *const RawHandle,
    start: Slice,
    end: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(raw).0.delete_range(range(start.copy(), end.copy()))) }
}

/// Sets a key to `new_value` (NULL removes it) if its value is `expected` (NULL: if it does not exist): `ferrite_result_swapped`
/// returns the outcome, and `ferrite_result_value` the previous value. It is never retried after an unknown outcome.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_compare_and_swap(
    raw: *const RawHandle,
    key: Slice,
    expected: *const Slice,
    new_value: *const Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        launch(done, user, call, || {
            get(raw)
                .0
                .compare_and_swap(key.copy(), copy_optional(expected), copy_optional(new_value))
        })
    }
}

/// Reads a key's remaining TTL: `ferrite_result_ttl`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_ttl(
    raw: *const RawHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(raw).0.ttl(key.copy())) }
}

/// Computes the checksum of a range: `ferrite_result_checksum`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_checksum(
    raw: *const RawHandle,
    start: Slice,
    end: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(raw).0.checksum(range(start.copy(), end.copy()))) }
}

/// Creates a scan of a range. It starts when its first page is read, and is not a snapshot. Returns NULL only if an argument is
/// NULL.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_scan(raw: *const RawHandle, range: *const ScanRange) -> *mut ScanHandle {
    // SAFETY: the caller follows the rules at the top of the header.
    ScanHandle::boxed(|| unsafe { get(raw).0.scan(ScanRange::copy(range)) })
}

fn ttl(milliseconds: u64) -> Option<Duration> {
    (milliseconds > 0).then(|| Duration::from_millis(milliseconds))
}
