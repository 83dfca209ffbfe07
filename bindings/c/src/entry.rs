//! Transactional values that expire, and reads that return a value's commit timestamp and expiry.

use std::ffi::c_void;
use std::time::{Duration, UNIX_EPOCH};

use binding::{Entry, Expiry};

use crate::call::{CallHandle, Done, launch};
use crate::handle::get;
use crate::scan::ScanHandle;
use crate::txn::{SnapHandle, TxnHandle, write};
use crate::value::{ScanRange, Slice, copy_keys};

/// A key with its value and the value's metadata.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct EntryParts {
    pub key: Slice,
    pub value: Slice,
    /// When the value was committed; 0 for a transaction's own write.
    pub commit_ts: u64,
    /// When the value expires, in milliseconds since the Unix epoch; 0 for never.
    pub expires_at_ms: u64,
}

impl EntryParts {
    pub(crate) fn of(entry: &Entry) -> EntryParts {
        EntryParts {
            key: Slice::of(&entry.key),
            value: Slice::of(&entry.value),
            commit_ts: entry.commit_ts.0,
            expires_at_ms: entry.expires_at_ms().unwrap_or(0),
        }
    }
}

/// Converts a TTL, where 0 means none.
pub(crate) fn after(ttl_ms: u64) -> Expiry {
    if ttl_ms == 0 {
        Expiry::Never
    } else {
        Expiry::After(Duration::from_millis(ttl_ms))
    }
}

/// Converts a time since the Unix epoch, where 0 means never.
pub(crate) fn until(time_ms: u64) -> Expiry {
    if time_ms == 0 {
        Expiry::Never
    } else {
        Expiry::At(UNIX_EPOCH + Duration::from_millis(time_ms))
    }
}

/// Like `ferrite_txn_put`, for a value that expires `ttl_ms` after the commit. With 0, it never expires.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_put_with_ttl(
    txn: *const TxnHandle,
    key: Slice,
    value: Slice,
    ttl_ms: u64,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        launch(done, user, call, || {
            write(get(txn), |txn| txn.put(key.copy(), value.copy(), after(ttl_ms)))
        })
    }
}

/// Like `ferrite_txn_put`, for a value that expires at a time in milliseconds since the Unix epoch. With 0, it never expires.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_put_until_ms(
    txn: *const TxnHandle,
    key: Slice,
    value: Slice,
    expires_at_ms: u64,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        launch(done, user, call, || {
            write(get(txn), |txn| txn.put(key.copy(), value.copy(), until(expires_at_ms)))
        })
    }
}

/// Like `ferrite_txn_put`, but reads the key and keeps its expiry. An absent key becomes permanent.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_put_keeping_ttl(
    txn: *const TxnHandle,
    key: Slice,
    value: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        launch(done, user, call, || {
            write(get(txn), |txn| txn.put(key.copy(), value.copy(), Expiry::Keep))
        })
    }
}

/// Like `ferrite_txn_get`, with the commit timestamp and the expiry: `ferrite_result_entries`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_get_entry(
    txn: *const TxnHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.get_entry(key.copy())) }
}

/// Like `ferrite_snapshot_get`, with the commit timestamp and the expiry: `ferrite_result_entries`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_snapshot_get_entry(
    snapshot: *const SnapHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(snapshot).0.get_entry(key.copy())) }
}

/// Like `ferrite_snapshot_batch_get`, with commit timestamps and expiries: `ferrite_result_entries`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_snapshot_batch_get_entries(
    snapshot: *const SnapHandle,
    keys: *const Slice,
    count: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(snapshot).0.batch_get_entries(copy_keys(keys, count))) }
}

/// Like `ferrite_snapshot_scan`, with commit timestamps and expiries. Read its pages with `ferrite_result_entries`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_snapshot_scan_entries(snapshot: *const SnapHandle, range: *const ScanRange) -> *mut ScanHandle {
    // SAFETY: the caller follows the rules at the top of the header.
    ScanHandle::boxed(|| unsafe { get(snapshot).0.scan_entries(ScanRange::copy(range)) })
}
