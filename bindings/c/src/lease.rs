//! Leases, locks and elections.

use std::ffi::{c_char, c_void};

use binding::Lease;

use crate::batch::{CheckKindCode, CheckParts};
use crate::call::{CallHandle, Done, launch};
use crate::handle::{free, get};
use crate::txn::{TxnHandle, TxnsHandle, write};
use crate::value::{Slice, copy_text};

/// A lock that was acquired, and renews itself until it is released, freed or lost; may be used from any thread.
pub struct LeaseHandle(pub(crate) Lease);

/// Waits until the lock at `key` is free, and acquires it: `ferrite_result_take_lease`. Others can read `value` with
/// `ferrite_txns_holder`. `options` is NULL or a comma-separated list of `name=value`: `ttl` (default 10s), and `wait` (default no
/// limit), after which a lock that is still taken gives `FERRITE_CLASS_LOCKED`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_lock(
    txns: *const TxnsHandle,
    key: Slice,
    value: Slice,
    options: *const c_char,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        launch(done, user, call, || {
            let work = copy_text(options).map(|options| get(txns).0.lock(key.copy(), value.copy(), options));
            async move { work?.await }
        })
    }
}

/// Reads the value of a lock's holder, unless the lock is free: `ferrite_result_value`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_holder(
    txns: *const TxnsHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txns).0.holder(key.copy())) }
}

/// Lets the transaction commit only while the lease is held. Otherwise the commit fails with `FERRITE_CLASS_LEASE_LOST`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_guard(
    txn: *const TxnHandle,
    lease: *const LeaseHandle,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        launch(done, user, call, || {
            write(get(txn), |txn| {
                let lease = &get(lease).0;
                txn.guard(lease.key.clone(), lease.record.clone())
            })
        })
    }
}

/// Returns a check for `ferrite_txns_apply` that holds only while the lease is held. It is valid until the lease is freed. For
/// NULL, it has an invalid kind.
///
/// # Safety
/// `lease` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_lease_guard(lease: *const LeaseHandle) -> CheckParts {
    // SAFETY: guaranteed by the caller.
    let (kind, key, record) = match unsafe { lease.as_ref() } {
        Some(LeaseHandle(lease)) => (CheckKindCode::Value as u32, &lease.key[..], &lease.record[..]),
        None => (u32::MAX, &[][..], &[][..]),
    };
    CheckParts {
        kind,
        key: Slice::of(key),
        value: Slice::of(record),
        commit_ts: 0,
    }
}

/// Returns the fencing token, which is greater than that of every earlier holder; 0 for NULL.
///
/// # Safety
/// `lease` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_lease_token(lease: *const LeaseHandle) -> u64 {
    // SAFETY: guaranteed by the caller.
    unsafe { lease.as_ref() }.map_or(0, |lease| lease.0.token)
}

/// Returns false once the lease was released or may be lost. True is only advice, because the process can pause right after it.
///
/// # Safety
/// `lease` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_lease_is_held(lease: *const LeaseHandle) -> bool {
    // SAFETY: guaranteed by the caller.
    unsafe { lease.as_ref() }.is_some_and(|lease| lease.0.is_held())
}

/// Waits for the end of the lease, without a deadline. `ferrite_result_number` is 1 if it was lost, and 0 if it was released or
/// freed first.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_lease_lost(
    lease: *const LeaseHandle,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(lease).0.lost()) }
}

/// Stops the renewals and frees the lock. `ferrite_result_number` is 1, or 0 if the lease had been lost. After an error, the lock
/// is free within its TTL.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_lease_release(
    lease: *const LeaseHandle,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(lease).0.release()) }
}

/// Frees the handle. A lease that is still held is released in the background.
///
/// # Safety
/// `lease` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_lease_free(lease: *mut LeaseHandle) {
    // SAFETY: guaranteed by the caller.
    unsafe { free(lease) }
}
