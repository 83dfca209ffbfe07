//! Transactions and snapshots.

use std::ffi::{c_char, c_void};
use std::ptr::null_mut;
use std::time::Duration;

use binding::{ReadFrom, Reply, Snap, Txn, Txns, range};

use crate::call::{CallHandle, Done, launch};
use crate::handle::{boxed, derive, free, get};
use crate::result::ResultHandle;
use crate::scan::ScanHandle;
use crate::value::{Pair, ScanRange, Slice, copy_keys, copy_pairs, copy_text};

/// A client for transactions; may be used from any thread.
pub struct TxnsHandle(pub(crate) Txns);

/// Frees the handle; its calls go on.
///
/// # Safety
/// `txns` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_free(txns: *mut TxnsHandle) {
    // SAFETY: the caller's promise.
    unsafe { free(txns) }
}

/// Reads as of one time; may be used from any thread.
pub struct SnapHandle(pub(crate) Snap);

/// Frees the handle; its calls go on.
///
/// # Safety
/// `snapshot` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_snapshot_free(snapshot: *mut SnapHandle) {
    // SAFETY: the caller's promise.
    unsafe { free(snapshot) }
}

/// A transaction; may be used from any thread. Freed before its end it is rolled back.
pub struct TxnHandle(pub(crate) Txn);

/// Frees the handle; its calls go on.
///
/// # Safety
/// `txn` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_free(txn: *mut TxnHandle) {
    // SAFETY: the caller's promise.
    unsafe { free(txn) }
}

/// Connects to the cluster of the placement driver's `endpoints`, parted by commas. `options` are `name=value`, parted by commas, or NULL:
/// `deadline` (of each call, as `500ms`; 5s if not given), `keyspace`, `keyspace-id`, `batch-commands`, `connections`,
/// `retry-undetermined`, `answer-bytes-max`; for TLS `ca`, `cert` and `key`, each the path of a PEM file or PEM text. The result gives the
/// client to `ferrite_result_take_txns`.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_connect(
    endpoints: *const c_char,
    options: *const c_char,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe {
        let texts = copy_text(endpoints).and_then(|endpoints| Ok((endpoints, copy_text(options)?)));
        launch(done, user, call, || async move {
            let (endpoints, options) = texts?;
            Txns::connect(endpoints, options).await
        })
    }
}

/// The same client, whose calls, and those of its transactions, may take so long. Is freed like the other.
///
/// # Safety
/// `txns` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_with_deadline(txns: *const TxnsHandle, milliseconds: u64) -> *mut TxnsHandle {
    // SAFETY: the caller's promise.
    unsafe {
        derive(txns, |txns| {
            boxed(TxnsHandle(txns.0.with_deadline(Duration::from_millis(milliseconds))))
        })
    }
}

/// Makes a transaction, which `ferrite_result_take_txn` gives; it begins with its first read, lock or commit. `options` are `name=value`, parted by commas, or NULL: `pessimistic`,
/// `lock-wait` (`no`, `deadline`, or a time as `50ms`), `async-commit`, `one-phase`, `causal`, `deadline`.
/// With `pessimistic` what will be written must be read with `ferrite_txn_get_for_update`.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_begin(
    txns: *const TxnsHandle,
    options: *const c_char,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe {
        let options = copy_text(options);
        launch(done, user, call, || {
            let txns = get(txns).0.clone();
            async move { txns.begin(options?).await }
        })
    }
}

/// A timestamp greater than every one before: `ferrite_result_number`.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_timestamp(
    txns: *const TxnsHandle,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txns).0.timestamp()) }
}

/// Ends what dead clients left, and lets stores drop versions that no snapshot from `safe_point` on sees: `ferrite_result_number` tells
/// the safe point as it is then.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_gc(
    txns: *const TxnsHandle,
    safe_point: u64,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txns).0.gc(safe_point)) }
}

/// Ends transactions that began up to `ts` and left locks from `start` to before `end`: `ferrite_result_number` tells how many locks.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_resolve_locks(
    txns: *const TxnsHandle,
    start: Slice,
    end: Slice,
    ts: u64,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe {
        launch(done, user, call, || {
            get(txns).0.resolve_locks(range(start.copy(), end.copy()), ts)
        })
    }
}

/// What the client has done since it was connected, as the text that Prometheus reads: `ferrite_result_value`. NULL only if `txns` is.
///
/// # Safety
/// `txns` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_metrics(txns: *const TxnsHandle) -> *mut ResultHandle {
    // SAFETY: the caller's promise.
    unsafe {
        derive(txns, |txns| {
            ResultHandle::boxed(Ok(Reply::Value(Some(txns.0.metrics().into()))))
        })
    }
}

/// Which copies of the data serve the reads of a snapshot. What does not answer from another copy is asked of the one that leads.
#[repr(C)]
#[derive(Clone, Copy)]
pub enum ReadFromCode {
    /// The one of each region that leads.
    Leader = 0,
    /// Any copy: as fresh, at the price of a round trip from that copy to the one that leads.
    Replica = 1,
    /// Any copy, which serves by itself what it knows to be over: for snapshots a few seconds old.
    Stale = 2,
}

/// Reads as of `ts`: one that `ferrite_txns_timestamp` gave, 0 for one that the first read takes, or `UINT64_MAX` for the latest of each key, which over
/// several keys is no snapshot.
///
/// # Safety
/// `txns` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_snapshot(txns: *const TxnsHandle, ts: u64) -> *mut SnapHandle {
    // SAFETY: the caller's promise.
    unsafe { ferrite_txns_snapshot_from(txns, ts, ReadFromCode::Leader as u32) }
}

/// The same from other copies: `read_from` is a `ferrite_read_from`. NULL if `txns` is, or if there is no such `read_from`.
///
/// # Safety
/// `txns` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_snapshot_from(txns: *const TxnsHandle, ts: u64, read_from: u32) -> *mut SnapHandle {
    const LEADER: u32 = ReadFromCode::Leader as u32;
    const REPLICA: u32 = ReadFromCode::Replica as u32;
    const STALE: u32 = ReadFromCode::Stale as u32;
    // A number, as C may give any for an enum.
    let from = match read_from {
        LEADER => ReadFrom::Leader,
        REPLICA => ReadFrom::Replica,
        STALE => ReadFrom::Stale,
        _ => return null_mut(),
    };
    // SAFETY: the caller's promise.
    unsafe { derive(txns, |txns| boxed(SnapHandle(txns.0.snapshot(ts, from)))) }
}

/// Reads a key: `ferrite_result_value`.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_snapshot_get(
    snapshot: *const SnapHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(snapshot).0.get(key.copy())) }
}

/// Reads keys; those that are there come by `ferrite_result_pairs`.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_snapshot_batch_get(
    snapshot: *const SnapHandle,
    keys: *const Slice,
    count: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(snapshot).0.batch_get(copy_keys(keys, count))) }
}

/// A scan over the pairs of a range. NULL only if an argument is.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_snapshot_scan(snapshot: *const SnapHandle, range: *const ScanRange) -> *mut ScanHandle {
    // SAFETY: the caller keeps the rules at the top of the header.
    ScanHandle::boxed(|| unsafe { get(snapshot).0.scan(ScanRange::copy(range)) })
}

/// The timestamp at which the transaction reads, from now on if nothing was read or locked yet: `ferrite_result_number`.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_start(txn: *const TxnHandle, done: Done, user: *mut c_void, call: *mut *mut CallHandle) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.start_ts()) }
}

/// Reads a key: `ferrite_result_value`. What a pessimistic transaction will write it must read with `ferrite_txn_get_for_update`: until it has locked the
/// key this gives the value as of its begin, and no conflict tells of a newer one.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_get(
    txn: *const TxnHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.get(key.copy())) }
}

/// Reads keys; those that are there come by `ferrite_result_pairs`.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_batch_get(
    txn: *const TxnHandle,
    keys: *const Slice,
    count: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.batch_get(copy_keys(keys, count))) }
}

/// Locks a key and reads it, its latest value in a pessimistic transaction.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_get_for_update(
    txn: *const TxnHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.get_for_update(key.copy())) }
}

/// Locks keys and reads them.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_batch_get_for_update(
    txn: *const TxnHandle,
    keys: *const Slice,
    count: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.batch_get_for_update(copy_keys(keys, count))) }
}

/// Sets a key. A pessimistic transaction locks it now, as with all writes.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_put(
    txn: *const TxnHandle,
    key: Slice,
    value: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.put(key.copy(), value.copy())) }
}

/// Sets many keys.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_batch_put(
    txn: *const TxnHandle,
    pairs: *const Pair,
    count: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.batch_put(copy_pairs(pairs, count))) }
}

/// Sets a key that must not be there: else `FERRITE_CLASS_EXISTS`, now or at commit.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_insert(
    txn: *const TxnHandle,
    key: Slice,
    value: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.insert(key.copy(), value.copy())) }
}

/// Removes a key, if it is there.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_delete(
    txn: *const TxnHandle,
    key: Slice,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.delete(key.copy())) }
}

/// Keeps others from writing keys while the transaction is under way.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_lock_keys(
    txn: *const TxnHandle,
    keys: *const Slice,
    count: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.lock_keys(copy_keys(keys, count))) }
}

/// A scan over the pairs of a range, with the writes of the transaction as they are at its first page. NULL only if an argument is.
/// If the transaction is freed before that page is asked for, it fails with `FERRITE_CLASS_CLOSED`.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_scan(txn: *const TxnHandle, range: *const ScanRange) -> *mut ScanHandle {
    // SAFETY: the caller keeps the rules at the top of the header.
    ScanHandle::boxed(|| unsafe { get(txn).0.scan(ScanRange::copy(range)) })
}

/// Remembers the writes so far; `ferrite_result_number` tells the number for `ferrite_txn_rollback_to`.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_savepoint(txn: *const TxnHandle, done: Done, user: *mut c_void, call: *mut *mut CallHandle) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.savepoint()) }
}

/// Undoes the writes since a savepoint; locks stay.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_rollback_to(
    txn: *const TxnHandle,
    savepoint: u64,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.rollback_to(savepoint)) }
}

/// Commits: `ferrite_result_number` tells the timestamp, if there was something to write. Once begun it goes on if it is cancelled. After `FERRITE_CLASS_UNDETERMINED`
/// it may be committed or not; after any other failure it is not.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_commit(txn: *const TxnHandle, done: Done, user: *mut c_void, call: *mut *mut CallHandle) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.commit()) }
}

/// Gives up what was written.
///
/// # Safety
/// As the header says at its top.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_rollback(txn: *const TxnHandle, done: Done, user: *mut c_void, call: *mut *mut CallHandle) {
    // SAFETY: the caller keeps the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.rollback()) }
}
