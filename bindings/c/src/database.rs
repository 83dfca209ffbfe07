//! `open`, and the reads and writes that are transactions of their own.

use std::ffi::{c_char, c_void};

use binding::Txns;

use crate::call::{CallHandle, Done, launch};
use crate::entry::after;
use crate::handle::get;
use crate::scan::ScanHandle;
use crate::txn::{TxnHandle, TxnsHandle};
use crate::value::{ScanRange, Slice, copy_keys, copy_text};

/// Opens a database: `ferrite_result_take_txns`. `endpoints` are comma-separated addresses of PD or of entry ports, or the path of
/// a profile. `options` is NULL or a comma-separated list of `name=value`: `deadline` (per call, such as `500ms`; default 5s),
/// `serializable` (default true), `keyspace`, `keyspace-id`, `batch-commands`, `connections`, `answer-bytes-max`; for TLS `ca`,
/// `cert` and `key`, each the path of a PEM file or PEM text.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(export_name = "ferrite_open_10")]
pub unsafe extern "C" fn ferrite_open(
    endpoints: *const c_char,
    options: *const c_char,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        let (endpoints, options) = (copy_text(endpoints), copy_text(options));
        launch(done, user, call, || async move { Txns::open(endpoints?, options?).await })
    }
}

/// Reads the current value of a key: `ferrite_result_value`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_get(
    txns: *const TxnsHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txns).0.get(key.copy())) }
}

/// Like `ferrite_txns_get`, with the commit timestamp and the expiry: `ferrite_result_entries`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_get_entry(
    txns: *const TxnsHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txns).0.get_entry(key.copy())) }
}

/// Reads several keys at one moment. Get the pairs that exist with `ferrite_result_pairs`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_batch_get(
    txns: *const TxnsHandle,
    keys: *const Slice,
    count: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txns).0.batch_get(copy_keys(keys, count))) }
}

/// Creates a scan of a range, as it is when the first page is read. Returns NULL if an argument is NULL.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_scan(txns: *const TxnsHandle, range: *const ScanRange) -> *mut ScanHandle {
    // SAFETY: the caller follows the rules at the top of the header.
    ScanHandle::boxed(|| unsafe { get(txns).0.scan(ScanRange::copy(range)) })
}

/// Sets a key. The value expires `ttl_ms` after the commit. With 0, it never expires.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_put(
    txns: *const TxnsHandle,
    key: Slice,
    value: Slice,
    ttl_ms: u64,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txns).0.put(key.copy(), value.copy(), after(ttl_ms))) }
}

/// Deletes a key if it exists.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_delete(
    txns: *const TxnsHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txns).0.delete(key.copy())) }
}

/// Makes the commit fail as it does with a call in flight. A wrapper of this library calls it when a call has completed, but its
/// result has not reached the program. A rollback to an earlier savepoint undoes it.
///
/// # Safety
/// `txn` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_fail_in_flight(txn: *const TxnHandle) {
    // SAFETY: guaranteed by the caller.
    if let Some(txn) = unsafe { txn.as_ref() } {
        txn.0.fail_in_flight();
    }
}
