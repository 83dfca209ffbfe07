//! Transactions and snapshots.

use std::ffi::{c_char, c_void};
use std::panic::AssertUnwindSafe;
use std::ptr::null_mut;
use std::time::Duration;

use binding::{Expiry, ReadFrom, Reply, Snap, Txn, Txns, range};

use crate::call::{CallHandle, Done, launch};
use crate::handle::{boxed, derive, free, get};
use crate::result::ResultHandle;
use crate::scan::ScanHandle;
use crate::value::{Pair, ScanRange, Slice, copy_keys, copy_pairs, copy_text};

/// A database; may be used from any thread.
pub struct TxnsHandle(pub(crate) Txns);

/// Frees the handle; calls in flight continue.
///
/// # Safety
/// `txns` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_free(txns: *mut TxnsHandle) {
    // SAFETY: guaranteed by the caller.
    unsafe { free(txns) }
}

/// A read-only snapshot at one timestamp; may be used from any thread.
pub struct SnapHandle(pub(crate) Snap);

/// Frees the handle; calls in flight continue.
///
/// # Safety
/// `snapshot` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_snapshot_free(snapshot: *mut SnapHandle) {
    // SAFETY: guaranteed by the caller.
    unsafe { free(snapshot) }
}

/// A transaction; may be used from any thread. Its calls take effect in the order in which they were started.
/// Freeing an unfinished transaction rolls it back.
pub struct TxnHandle(pub(crate) Txn);

/// Frees the handle; calls in flight continue.
///
/// # Safety
/// `txn` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_free(txn: *mut TxnHandle) {
    // SAFETY: guaranteed by the caller.
    unsafe { free(txn) }
}

/// Ends the client's watches, and fails later calls on this handle with `FERRITE_CLASS_CLOSED`. Calls in flight continue. The handle
/// must still be freed. On a handle from a `ferrite_txns_with_*` function, it ends only that handle's watches.
///
/// # Safety
/// `txns` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_close(txns: *const TxnsHandle) {
    // SAFETY: guaranteed by the caller.
    if let Some(txns) = unsafe { txns.as_ref() } {
        txns.0.close();
    }
}

/// Returns a handle to the same client with a different deadline per call, also in its transactions. It must be freed separately.
///
/// # Safety
/// `txns` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_with_deadline(txns: *const TxnsHandle, milliseconds: u64) -> *mut TxnsHandle {
    // SAFETY: guaranteed by the caller.
    unsafe {
        derive(txns, |txns| {
            boxed(TxnsHandle(txns.0.with_deadline(Duration::from_millis(milliseconds))))
        })
    }
}

/// Creates a transaction: `ferrite_result_take_txn`. It begins with its first read, lock or commit. `options` is NULL or a
/// comma-separated list of `name=value`: `pessimistic`, `lock-wait` (`no`, `deadline`, or a time as `50ms`), `async-commit`,
/// `one-phase`, `causal`, `deadline`, `serializable` (default: that of the database).
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_begin(
    txns: *const TxnsHandle,
    options: *const c_char,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        let options = copy_text(options);
        launch(done, user, call, || {
            let txns = get(txns).0.clone();
            async move { txns.begin(options?).await }
        })
    }
}

/// Gets a timestamp from PD that is greater than all earlier ones: `ferrite_result_number`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_timestamp(
    txns: *const TxnsHandle,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txns).0.timestamp()) }
}

/// Returns the client's metrics in the Prometheus text format: `ferrite_result_value`. Returns NULL only if `txns` is NULL.
///
/// # Safety
/// `txns` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_metrics(txns: *const TxnsHandle) -> *mut ResultHandle {
    // SAFETY: guaranteed by the caller.
    unsafe {
        derive(txns, |txns| {
            ResultHandle::boxed(txns.0.metrics().map(|text| Reply::Value(Some(text.into()))))
        })
    }
}

/// Selects the replicas that serve a snapshot's reads. A read that fails on a follower is retried on the leader.
#[repr(C)]
#[derive(Clone, Copy)]
pub enum ReadFromCode {
    /// The leader of each region.
    Leader = 0,
    /// Follower read: any replica. It is as fresh as a leader read, but adds a round trip to the leader.
    Replica = 1,
    /// Stale read: any replica, up to its resolved timestamp, without the leader. Use it for snapshots a few seconds old.
    Stale = 2,
}

/// Creates a snapshot at `ts`, a timestamp from `ferrite_txns_timestamp`. With 0, the first read gets the timestamp. A read at a
/// timestamp from the future is rejected.
///
/// # Safety
/// `txns` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_snapshot(txns: *const TxnsHandle, ts: u64) -> *mut SnapHandle {
    // SAFETY: guaranteed by the caller.
    unsafe { ferrite_txns_snapshot_from(txns, ts, ReadFromCode::Leader as u32) }
}

/// Like `ferrite_txns_snapshot`, with a `ferrite_read_from` that selects the replicas. Returns NULL if `txns` is NULL or
/// `read_from` is invalid.
///
/// # Safety
/// `txns` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_snapshot_from(txns: *const TxnsHandle, ts: u64, read_from: u32) -> *mut SnapHandle {
    const LEADER: u32 = ReadFromCode::Leader as u32;
    const REPLICA: u32 = ReadFromCode::Replica as u32;
    const STALE: u32 = ReadFromCode::Stale as u32;
    // The parameter is an integer, because C can pass any value for an enum.
    let from = match read_from {
        LEADER => ReadFrom::Leader,
        REPLICA => ReadFrom::Replica,
        STALE => ReadFrom::Stale,
        _ => return null_mut(),
    };
    // SAFETY: guaranteed by the caller.
    unsafe { derive(txns, |txns| boxed(SnapHandle(txns.0.snapshot(ts, from)))) }
}

/// Creates a snapshot of the keys in [`start`, `end`) that a standby or a fenced cluster serves. Its first read gets the recovery
/// point, or the present on a primary. It rejects reads of other keys.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_stale_snapshot(txns: *const TxnsHandle, start: Slice, end: Slice) -> *mut SnapHandle {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        derive(txns, |txns| {
            boxed(SnapHandle(txns.0.stale_snapshot(range(start.copy(), end.copy()))))
        })
    }
}

/// Gets the time at which the primary had the state of a stale snapshot, in Unix milliseconds: `ferrite_result_number`, which
/// returns false on a primary. It counts as a read.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_snapshot_stale_time(
    snapshot: *const SnapHandle,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(snapshot).0.stale_time()) }
}

/// Reads a key: `ferrite_result_value`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_snapshot_get(
    snapshot: *const SnapHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(snapshot).0.get(key.copy())) }
}

/// Reads several keys. Get the pairs that exist with `ferrite_result_pairs`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_snapshot_batch_get(
    snapshot: *const SnapHandle,
    keys: *const Slice,
    count: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(snapshot).0.batch_get(copy_keys(keys, count))) }
}

/// A scan over the pairs of a range. Returns NULL only if an argument is NULL.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_snapshot_scan(snapshot: *const SnapHandle, range: *const ScanRange) -> *mut ScanHandle {
    // SAFETY: the caller follows the rules at the top of the header.
    ScanHandle::boxed(|| unsafe { get(snapshot).0.scan(ScanRange::copy(range)) })
}

/// Gets the start timestamp, from PD if nothing was read or locked yet: `ferrite_result_number`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_start(txn: *const TxnHandle, done: Done, user: *mut c_void, call: *mut *mut CallHandle) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.start_ts()) }
}

/// Reads a key: `ferrite_result_value`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_get(
    txn: *const TxnHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.get(key.copy())) }
}

/// Reads several keys. Get the pairs that exist with `ferrite_result_pairs`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_batch_get(
    txn: *const TxnHandle,
    keys: *const Slice,
    count: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.batch_get(copy_keys(keys, count))) }
}

/// Locks a key and reads it. A pessimistic transaction reads the latest value.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_get_for_update(
    txn: *const TxnHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || write(get(txn), |txn| txn.get_for_update(key.copy()))) }
}

/// Locks keys and reads them.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_batch_get_for_update(
    txn: *const TxnHandle,
    keys: *const Slice,
    count: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        launch(done, user, call, || {
            write(get(txn), |txn| txn.batch_get_for_update(copy_keys(keys, count)))
        })
    }
}

/// Sets a key. A pessimistic transaction locks it now, as with all writes.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_put(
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
            write(get(txn), |txn| txn.put(key.copy(), value.copy(), Expiry::Never))
        })
    }
}

/// Sets many keys.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_batch_put(
    txn: *const TxnHandle,
    pairs: *const Pair,
    count: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        launch(done, user, call, || {
            write(get(txn), |txn| txn.batch_put(copy_pairs(pairs, count)))
        })
    }
}

/// Sets a key that must not exist. Otherwise this call or the commit fails with `FERRITE_CLASS_EXISTS`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_insert(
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
            write(get(txn), |txn| txn.insert(key.copy(), value.copy()))
        })
    }
}

/// Deletes a key if it exists.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_delete(
    txn: *const TxnHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || write(get(txn), |txn| txn.delete(key.copy()))) }
}

/// Deletes the keys that the transaction sees in [`start`, `end`), where an empty `end` is no bound. `ferrite_result_number`
/// returns their number. They are ordinary deletes, so older snapshots keep the values.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_delete_range(
    txn: *const TxnHandle,
    start: Slice,
    end: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        launch(done, user, call, || {
            write(get(txn), |txn| txn.delete_range(range(start.copy(), end.copy())))
        })
    }
}

/// Locks keys against writes by other transactions, without changing them.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_lock_keys(
    txn: *const TxnHandle,
    keys: *const Slice,
    count: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        launch(done, user, call, || {
            write(get(txn), |txn| txn.lock_keys(copy_keys(keys, count)))
        })
    }
}

/// A scan over the pairs of a range, including the transaction's writes up to the first page read. Returns NULL only if an
/// argument is NULL. If the transaction is freed before that read, the scan fails with `FERRITE_CLASS_CLOSED`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_scan(txn: *const TxnHandle, range: *const ScanRange) -> *mut ScanHandle {
    // SAFETY: the caller follows the rules at the top of the header.
    ScanHandle::boxed(|| unsafe { get(txn).0.scan(ScanRange::copy(range)) })
}

/// Creates a savepoint. `ferrite_result_number` returns its number, for `ferrite_txn_rollback_to`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_savepoint(txn: *const TxnHandle, done: Done, user: *mut c_void, call: *mut *mut CallHandle) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.savepoint()) }
}

/// Undoes the writes since a savepoint, including those that failed. Locks are kept.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_rollback_to(
    txn: *const TxnHandle,
    savepoint: u64,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.rollback_to(savepoint)) }
}

/// Commits. `ferrite_result_number` returns the commit timestamp, unless there were no writes. A started commit continues if the
/// call is cancelled. After `FERRITE_CLASS_UNDETERMINED` the outcome is unknown. After any other error, the transaction is not
/// committed. It fails if one of the transaction's calls is in flight, or if a write has failed and no savepoint has undone it.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_commit(txn: *const TxnHandle, done: Done, user: *mut c_void, call: *mut *mut CallHandle) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.commit()) }
}

/// Discards the writes and releases the locks.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_rollback(txn: *const TxnHandle, done: Done, user: *mut c_void, call: *mut *mut CallHandle) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.rollback()) }
}

/// Starts a write. If `start` unwinds because an argument is NULL, the write is lost and the commit fails.
pub(crate) fn write<F>(txn: &TxnHandle, start: impl FnOnce(&Txn) -> F) -> F {
    std::panic::catch_unwind(AssertUnwindSafe(|| start(&txn.0))).unwrap_or_else(|panic| {
        txn.0.fail_write("an argument is NULL".into());
        std::panic::resume_unwind(panic)
    })
}
