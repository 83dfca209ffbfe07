//! Results of calls, and their accessors.

use std::ffi::{CString, c_char};
use std::ptr::{null, null_mut};

use binding::{Applied, Class, CommitOutcome, Failure, Outcome, Reply};

use crate::entry::EntryParts;
use crate::handle::{boxed, free};
use crate::lease::LeaseHandle;
use crate::raw::RawHandle;
use crate::txn::{TxnHandle, TxnsHandle};
use crate::value::{Pair, Slice};
use crate::watch::{ChangeParts, WatchHandle};

/// The result of a call. Data read from it is valid until it is freed.
pub struct ResultHandle {
    outcome: Outcome,
    /// These three point into `outcome`.
    pairs: Vec<Pair>,
    entries: Vec<EntryParts>,
    changes: Vec<ChangeParts>,
    message: Option<CString>,
    hint: Option<CString>,
    token: Option<CString>,
    reason: Option<CString>,
    checkpoint: Option<CString>,
}

/// The kind of an error, or `FERRITE_CLASS_OK` for success.
#[repr(C)]
#[derive(Clone, Copy)]
pub enum ClassCode {
    Ok = 0,
    /// The cluster is temporarily unable to serve the call.
    Retryable = 1,
    /// The deadline expired. The call had no effect, or is safe to repeat.
    Deadline = 2,
    /// The transaction lost a race against another one.
    Conflict = 3,
    /// Another transaction holds a lock, and the call did not wait for its release.
    Locked = 4,
    /// Waiting for a lock would have caused a deadlock.
    Deadlock = 5,
    /// The transaction was rolled back, by another client or because one of its writes was lost.
    Aborted = 6,
    /// An inserted key already exists.
    Exists = 7,
    /// It is unknown whether a write was applied.
    Undetermined = 8,
    /// A named object, such as a keyspace, does not exist.
    NotFound = 9,
    /// An address, option, argument or key format is invalid.
    Configuration = 10,
    /// The cluster rejected the request. Repeating it unchanged does not help.
    Refused = 11,
    /// The caller cancelled the call.
    Cancelled = 12,
    /// The transaction, watch or client was used after its end.
    Closed = 13,
    /// A bug in the library, or a blocking call on a library thread.
    Internal = 14,
    /// The changes after a watch's checkpoint are no longer kept.
    TooOld = 15,
    /// A lease that guards the transaction was not held at its commit.
    LeaseLost = 16,
    /// A check of a batch failed: `ferrite_result_failed_check`.
    CheckFailed = 17,
}

/// A key's remaining time to live (TTL).
#[repr(C)]
#[derive(Clone, Copy)]
pub enum TtlKind {
    /// The key does not exist.
    Missing = 0,
    Forever = 1,
    /// The key expires after a number of seconds.
    Seconds = 2,
}

/// The checksum of the pairs in a range.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct ChecksumParts {
    /// The XOR of each pair's CRC-64.
    pub crc64_xor: u64,
    pub pairs: u64,
    /// The total size of the keys and values, as stored.
    pub bytes: u64,
}

// SAFETY: the pointers refer to immutable bytes that the handle owns.
unsafe impl Send for ResultHandle {}

impl ClassCode {
    fn of(class: Class) -> ClassCode {
        match class {
            Class::Retryable => ClassCode::Retryable,
            Class::Deadline => ClassCode::Deadline,
            Class::Conflict => ClassCode::Conflict,
            Class::Locked => ClassCode::Locked,
            Class::Deadlock => ClassCode::Deadlock,
            Class::Aborted => ClassCode::Aborted,
            Class::Exists => ClassCode::Exists,
            Class::Undetermined => ClassCode::Undetermined,
            Class::NotFound => ClassCode::NotFound,
            Class::Configuration => ClassCode::Configuration,
            Class::Refused => ClassCode::Refused,
            Class::Cancelled => ClassCode::Cancelled,
            Class::Closed => ClassCode::Closed,
            Class::Internal => ClassCode::Internal,
            Class::TooOld => ClassCode::TooOld,
            Class::LeaseLost => ClassCode::LeaseLost,
            Class::CheckFailed => ClassCode::CheckFailed,
        }
    }
}

impl ResultHandle {
    pub(crate) fn boxed(outcome: Outcome) -> *mut ResultHandle {
        let pairs = match &outcome {
            Ok(Reply::Pairs(pairs) | Reply::Page(pairs)) => pairs
                .iter()
                .map(|(key, value)| Pair {
                    key: Slice::of(key),
                    value: Slice::of(value),
                })
                .collect(),
            _ => Vec::new(),
        };
        let entries = match &outcome {
            Ok(Reply::Entries(entries)) => entries.iter().map(EntryParts::of).collect(),
            Ok(Reply::Applied(Applied::CheckFailed { current, .. })) => current.iter().map(EntryParts::of).collect(),
            Err(Failure { check: Some(check), .. }) => check.current.iter().map(EntryParts::of).collect(),
            _ => Vec::new(),
        };
        let changes = match &outcome {
            Ok(Reply::Batch(batch)) => batch.changes.iter().map(ChangeParts::of).collect(),
            _ => Vec::new(),
        };
        let (message, hint, token) = match &outcome {
            Ok(_) => (None, None, None),
            Err(failure) => (
                Some(text(&failure.message)),
                Some(text(failure.hint)),
                failure.token.as_deref().map(text),
            ),
        };
        let reason = outcome.as_ref().err().and_then(|failure| failure.reason).map(text);
        let checkpoint = match &outcome {
            Ok(Reply::Batch(batch)) => Some(batch.checkpoint),
            Ok(Reply::Watch(watch)) => Some(watch.start()),
            _ => None,
        };
        boxed(ResultHandle {
            outcome,
            pairs,
            entries,
            changes,
            message,
            hint,
            token,
            reason,
            checkpoint: checkpoint.and_then(binding::checkpoint_text).as_deref().map(text),
        })
    }

    pub(crate) fn failed_check(&self) -> Option<usize> {
        match &self.outcome {
            Ok(Reply::Applied(Applied::CheckFailed { index, .. })) => Some(*index),
            Ok(_) => None,
            Err(failure) => failure.check.as_ref().map(|check| check.index),
        }
    }

    fn take(&mut self, is_expected: impl Fn(&Reply) -> bool) -> Option<Reply> {
        match &self.outcome {
            Ok(reply) if is_expected(reply) => std::mem::replace(&mut self.outcome, Ok(Reply::Done)).ok(),
            _ => None,
        }
    }
}

/// Replaces zero bytes, which would truncate a C string.
fn text(text: &str) -> CString {
    CString::new(text.replace('\0', "\u{fffd}")).expect("has no zero byte")
}

/// Returns the reply, or `None` if `result` is NULL or a failure.
///
/// # Safety
/// `result` must be NULL or not freed yet.
pub(crate) unsafe fn reply<'a>(result: *const ResultHandle) -> Option<&'a Reply> {
    // SAFETY: guaranteed by the caller.
    unsafe { result.as_ref() }.and_then(|result| result.outcome.as_ref().ok())
}

/// Returns the failure, if `result` is one.
///
/// # Safety
/// `result` must be NULL or not freed yet.
unsafe fn failure_of<'a>(result: *const ResultHandle) -> Option<&'a Failure> {
    // SAFETY: guaranteed by the caller.
    unsafe { result.as_ref() }.and_then(|result| result.outcome.as_ref().err())
}

/// Writes `value` to an output parameter. Returns false if there is no value.
///
/// # Safety
/// `to` must be NULL or writable.
pub(crate) unsafe fn write_output<T>(to: *mut T, value: Option<T>) -> bool {
    let Some(value) = value else { return false };
    if !to.is_null() {
        // SAFETY: the caller guarantees that a non-null `to` is writable.
        unsafe { to.write(value) };
    }
    true
}

/// Returns `FERRITE_CLASS_OK`, or the kind of the failure.
///
/// # Safety
/// `result` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_class(result: *const ResultHandle) -> ClassCode {
    // SAFETY: guaranteed by the caller.
    match unsafe { failure_of(result) } {
        Some(failure) => ClassCode::of(failure.class),
        None if result.is_null() => ClassCode::Internal,
        None => ClassCode::Ok,
    }
}

/// Returns the error message, one line of UTF-8; NULL if the call did not fail.
///
/// # Safety
/// `result` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_message(result: *const ResultHandle) -> *const c_char {
    // SAFETY: guaranteed by the caller.
    let message = unsafe { result.as_ref() }.and_then(|result| result.message.as_ref());
    message.map_or(null(), |message| message.as_ptr())
}

/// Returns advice on how to handle the error; NULL if the call did not fail.
///
/// # Safety
/// `result` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_hint(result: *const ResultHandle) -> *const c_char {
    // SAFETY: guaranteed by the caller.
    let hint = unsafe { result.as_ref() }.and_then(|result| result.hint.as_ref());
    hint.map_or(null(), |hint| hint.as_ptr())
}

/// Returns the token of an undetermined commit or batch, for `ferrite_txns_outcome`; NULL if there is none.
///
/// # Safety
/// `result` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_token(result: *const ResultHandle) -> *const c_char {
    // SAFETY: guaranteed by the caller.
    let token = unsafe { result.as_ref() }.and_then(|result| result.token.as_ref());
    token.map_or(null(), |token| token.as_ptr())
}

/// Returns the code of an error, such as `conflict` or `no_grant`; NULL if it has none. Unlike a message, a code never changes.
///
/// # Safety
/// `result` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_reason(result: *const ResultHandle) -> *const c_char {
    // SAFETY: guaranteed by the caller.
    let reason = unsafe { result.as_ref() }.and_then(|result| result.reason.as_ref());
    reason.map_or(null(), |reason| reason.as_ptr())
}

/// Returns true if the failed call can be retried. A transaction must be retried from its beginning.
///
/// # Safety
/// `result` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_retryable(result: *const ResultHandle) -> bool {
    // SAFETY: guaranteed by the caller.
    unsafe { failure_of(result) }.is_some_and(|failure| failure.retryable)
}

/// Gets the key that caused the error. Returns false if there is none.
///
/// # Safety
/// `result` must be NULL or not freed yet; `key` NULL or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_key(result: *const ResultHandle, key: *mut Slice) -> bool {
    // SAFETY: guaranteed by the caller.
    let failure = unsafe { failure_of(result) };
    let found = failure.and_then(|failure| failure.key.as_deref()).map(Slice::of);
    // SAFETY: guaranteed by the caller.
    unsafe { write_output(key, found) }
}

/// Gets the value of a get, the previous value of a compare-and-swap, or the metrics text. Returns false if there is none.
///
/// # Safety
/// `result` must be NULL or not freed yet; `value` NULL or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_value(result: *const ResultHandle, value: *mut Slice) -> bool {
    // SAFETY: guaranteed by the caller.
    let found = match unsafe { reply(result) } {
        Some(Reply::Value(value)) => value.as_deref(),
        Some(Reply::Swap(swap)) => swap.previous.as_deref(),
        _ => None,
    };
    // SAFETY: guaranteed by the caller.
    unsafe { write_output(value, found.map(Slice::of)) }
}

/// Returns true if a compare-and-swap wrote its value.
///
/// # Safety
/// `result` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_swapped(result: *const ResultHandle) -> bool {
    // SAFETY: guaranteed by the caller.
    matches!(unsafe { reply(result) }, Some(Reply::Swap(swap)) if swap.done)
}

/// Returns the pairs of a batch or scan page and stores their number in `count`. An empty page ends a scan.
///
/// # Safety
/// `result` must be NULL or not freed yet; `count` NULL or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_pairs(result: *const ResultHandle, count: *mut usize) -> *const Pair {
    // SAFETY: guaranteed by the caller.
    let pairs = unsafe { result.as_ref() }.map_or(&[][..], |result| &result.pairs);
    // SAFETY: guaranteed by the caller.
    unsafe { write_output(count, Some(pairs.len())) };
    pairs.as_ptr()
}

/// Returns the entries of a read or scan page and stores their number in `count`. An absent key has none.
///
/// # Safety
/// `result` must be NULL or not freed yet; `count` NULL or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_entries(result: *const ResultHandle, count: *mut usize) -> *const EntryParts {
    // SAFETY: guaranteed by the caller.
    let entries = unsafe { result.as_ref() }.map_or(&[][..], |result| &result.entries);
    // SAFETY: guaranteed by the caller.
    unsafe { write_output(count, Some(entries.len())) };
    entries.as_ptr()
}

/// Returns the changes of a watch's batch and stores their number in `count`.
///
/// # Safety
/// `result` must be NULL or not freed yet; `count` NULL or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_changes(result: *const ResultHandle, count: *mut usize) -> *const ChangeParts {
    // SAFETY: guaranteed by the caller.
    let changes = unsafe { result.as_ref() }.map_or(&[][..], |result| &result.changes);
    // SAFETY: guaranteed by the caller.
    unsafe { write_output(count, Some(changes.len())) };
    changes.as_ptr()
}

/// Returns the checkpoint of a watch's batch or of its start, for the option `after`. It is NULL in all batches of a snapshot but
/// the last.
///
/// # Safety
/// `result` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_checkpoint(result: *const ResultHandle) -> *const c_char {
    // SAFETY: guaranteed by the caller.
    let checkpoint = unsafe { result.as_ref() }.and_then(|result| result.checkpoint.as_ref());
    checkpoint.map_or(null(), |checkpoint| checkpoint.as_ptr())
}

/// Returns true if a watch's batch has initial values.
///
/// # Safety
/// `result` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_is_snapshot(result: *const ResultHandle) -> bool {
    // SAFETY: guaranteed by the caller.
    matches!(unsafe { reply(result) }, Some(Reply::Batch(batch)) if batch.snapshot)
}

/// Returns the result of `ferrite_raw_ttl` and stores the remaining time in `seconds`.
///
/// # Safety
/// `result` must be NULL or not freed yet; `seconds` NULL or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_ttl(result: *const ResultHandle, seconds: *mut u64) -> TtlKind {
    // SAFETY: guaranteed by the caller.
    match unsafe { reply(result) } {
        Some(Reply::Ttl(Some(ttl))) => match binding::ttl_seconds(*ttl) {
            None => TtlKind::Forever,
            left => {
                // SAFETY: guaranteed by the caller.
                unsafe { write_output(seconds, left) };
                TtlKind::Seconds
            }
        },
        _ => TtlKind::Missing,
    }
}

/// Gets a timestamp or a count. Returns false if there is none, as for the commit of a transaction that wrote
/// nothing.
///
/// # Safety
/// `result` must be NULL or not freed yet; `number` NULL or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_number(result: *const ResultHandle, number: *mut u64) -> bool {
    // SAFETY: guaranteed by the caller.
    let found = match unsafe { reply(result) } {
        Some(Reply::Ts(ts)) => *ts,
        Some(Reply::Applied(Applied::Committed { commit_ts, .. }) | Reply::Settled(CommitOutcome::Committed(commit_ts))) => {
            Some(commit_ts.0)
        }
        Some(Reply::Count(count)) => Some(*count),
        Some(Reply::Batch(batch)) => Some(batch.checkpoint.ts.0),
        Some(Reply::Flag(flag)) => Some(u64::from(*flag)),
        _ => None,
    };
    // SAFETY: guaranteed by the caller.
    unsafe { write_output(number, found) }
}

/// Gets the result of `ferrite_raw_checksum`.
///
/// # Safety
/// `result` must be NULL or not freed yet; `checksum` NULL or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_checksum(result: *const ResultHandle, checksum: *mut ChecksumParts) -> bool {
    // SAFETY: guaranteed by the caller.
    let found = match unsafe { reply(result) } {
        Some(Reply::Checksum(sum)) => Some(ChecksumParts {
            crc64_xor: sum.crc64_xor,
            pairs: sum.pairs,
            bytes: sum.bytes,
        }),
        _ => None,
    };
    // SAFETY: guaranteed by the caller.
    unsafe { write_output(checksum, found) }
}

/// Takes the client from a result of `ferrite_raw_connect`. Returns NULL on later calls and for other results. Free it with
/// `ferrite_raw_free`.
///
/// # Safety
/// `result` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_take_raw(result: *mut ResultHandle) -> *mut RawHandle {
    // SAFETY: guaranteed by the caller.
    match unsafe { result.as_mut() }.and_then(|result| result.take(|reply| matches!(reply, Reply::Raw(_)))) {
        Some(Reply::Raw(raw)) => boxed(RawHandle(raw)),
        _ => null_mut(),
    }
}

/// Takes the database from a result of `ferrite_open`. Returns NULL on later calls and for other results. Free it with
/// `ferrite_txns_free`.
///
/// # Safety
/// `result` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_take_txns(result: *mut ResultHandle) -> *mut TxnsHandle {
    // SAFETY: guaranteed by the caller.
    match unsafe { result.as_mut() }.and_then(|result| result.take(|reply| matches!(reply, Reply::Txns(_)))) {
        Some(Reply::Txns(txns)) => boxed(TxnsHandle(txns)),
        _ => null_mut(),
    }
}

/// Takes the transaction from a result of `ferrite_txns_begin`, or the next attempt of a run. Returns NULL on later calls and for
/// other results. Free it with `ferrite_txn_free`.
///
/// # Safety
/// `result` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_take_txn(result: *mut ResultHandle) -> *mut TxnHandle {
    // SAFETY: guaranteed by the caller.
    match unsafe { result.as_mut() }.and_then(|result| result.take(|reply| matches!(reply, Reply::Txn(_)))) {
        Some(Reply::Txn(txn)) => boxed(TxnHandle(txn)),
        _ => null_mut(),
    }
}

/// Takes the watch from a result of `ferrite_txns_watch` or `ferrite_raw_watch`. Returns NULL on later calls and for other
/// results. Free it with `ferrite_watch_free`.
///
/// # Safety
/// `result` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_take_watch(result: *mut ResultHandle) -> *mut WatchHandle {
    // SAFETY: guaranteed by the caller.
    match unsafe { result.as_mut() }.and_then(|result| result.take(|reply| matches!(reply, Reply::Watch(_)))) {
        Some(Reply::Watch(watch)) => boxed(WatchHandle(watch)),
        _ => null_mut(),
    }
}

/// Takes the lease from a result of `ferrite_txns_lock`. Returns NULL on later calls and for other results. Free it with
/// `ferrite_lease_free`.
///
/// # Safety
/// `result` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_take_lease(result: *mut ResultHandle) -> *mut LeaseHandle {
    // SAFETY: guaranteed by the caller.
    match unsafe { result.as_mut() }.and_then(|result| result.take(|reply| matches!(reply, Reply::Lease(_)))) {
        Some(Reply::Lease(lease)) => boxed(LeaseHandle(lease)),
        _ => null_mut(),
    }
}

/// Frees a result and the data read from it. Handles taken from it stay valid.
///
/// # Safety
/// `result` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_free(result: *mut ResultHandle) {
    // SAFETY: guaranteed by the caller.
    unsafe { free(result) }
}

/// Returns the name of a class, such as `conflict`: `ok` for `FERRITE_CLASS_OK`, and `unknown` for an invalid number.
#[unsafe(no_mangle)]
pub extern "C" fn ferrite_class_name(class: u32) -> *const c_char {
    let names = [
        c"ok",
        c"retryable",
        c"deadline",
        c"conflict",
        c"locked",
        c"deadlock",
        c"aborted",
        c"exists",
        c"undetermined",
        c"not_found",
        c"configuration",
        c"refused",
        c"cancelled",
        c"closed",
        c"internal",
        c"too_old",
        c"lease_lost",
        c"check_failed",
    ];
    names.get(class as usize).map_or(c"unknown", |name| *name).as_ptr()
}
