//! Watches, batch by batch.

use std::ffi::{c_char, c_void};

use binding::{Change, ChangeKind, Watch, range};

use crate::call::{CallHandle, Done, launch};
use crate::handle::{free, get};
use crate::raw::RawHandle;
use crate::txn::TxnsHandle;
use crate::value::{Slice, copy_text};

/// A watch of a range; may be used from any thread.
pub struct WatchHandle(pub(crate) Watch);

/// The kind of a change.
#[repr(C)]
#[derive(Clone, Copy)]
pub enum ChangeKindCode {
    Put = 0,
    Delete = 1,
    /// All keys from `key` up to `end_key` were deleted.
    DeleteRange = 2,
    /// An import or a restore wrote keys from `key` up to `end_key` in bulk. Read that range again.
    Ingest = 3,
}

/// One change of a watched key or range.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct ChangeParts {
    pub kind: ChangeKindCode,
    /// The key, or the start of the range.
    pub key: Slice,
    /// The first key after the range; empty for no bound, and for a put or a delete.
    pub end_key: Slice,
    /// The new value of a put.
    pub value: Slice,
    /// True if the watch has the option `old-values` and the key had a value, which is then in `old_value`.
    pub has_old_value: bool,
    pub old_value: Slice,
    /// When the change was committed; in a snapshot, when the value was.
    pub commit_ts: u64,
    /// Identifies the transaction.
    pub start_ts: u64,
    /// When the value expires, in milliseconds since the Unix epoch; 0 for never.
    pub expires_at_ms: u64,
    /// True for the delete of a key that had expired.
    pub is_expiry: bool,
}

impl ChangeParts {
    pub(crate) fn of(change: &Change) -> ChangeParts {
        ChangeParts {
            kind: match change.kind {
                ChangeKind::Put => ChangeKindCode::Put,
                ChangeKind::Delete => ChangeKindCode::Delete,
                ChangeKind::DeleteRange => ChangeKindCode::DeleteRange,
                ChangeKind::Ingest => ChangeKindCode::Ingest,
            },
            key: Slice::of(&change.key),
            end_key: Slice::of(&change.end_key),
            value: Slice::of(&change.value),
            has_old_value: change.old_value.is_some(),
            old_value: Slice::of(change.old_value.as_deref().unwrap_or_default()),
            commit_ts: change.value_ts.0,
            start_ts: change.start_ts.0,
            expires_at_ms: change.expires_at_ms().unwrap_or(0),
            is_expiry: change.is_expiry,
        }
    }
}

/// Watches the keys from `start` inclusive to `end` exclusive (empty: no bound): `ferrite_result_take_watch`. `options` is NULL
/// or a comma-separated list of `name=value`: `after` (a checkpoint or a timestamp; default now), `snapshot`, `old-values`, `progress-interval`
/// (default 5s), `buffer-bytes-max` (default 64 MiB), `split-transactions`, `skip-erased`, `name`. With `match=prefix` or
/// `match=key`, `start` is a prefix or the only key, and `end` must be empty.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_watch(
    txns: *const TxnsHandle,
    start: Slice,
    end: Slice,
    options: *const c_char,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        launch(done, user, call, || {
            let work = copy_text(options).map(|options| get(txns).0.watch(range(start.copy(), end.copy()), options));
            async move { work?.await }
        })
    }
}

/// Like `ferrite_txns_watch`, for raw keys. `ferrite ctl feed enable` must have been run for the range.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_raw_watch(
    raw: *const RawHandle,
    start: Slice,
    end: Slice,
    options: *const c_char,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        launch(done, user, call, || {
            let work = copy_text(options).map(|options| get(raw).0.watch(range(start.copy(), end.copy()), options));
            async move { work?.await }
        })
    }
}

/// Waits for the next batch, without a deadline: `ferrite_result_changes`, `ferrite_result_is_snapshot`,
/// `ferrite_result_checkpoint`, and `ferrite_result_number` for the checkpoint's timestamp. Batches have whole transactions in
/// commit order, without gaps or duplicates. One without changes reports progress. A cancelled call loses nothing, and any other
/// error ends the watch.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_watch_next(
    watch: *const WatchHandle,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(watch).0.next(None)) }
}

/// Returns the timestamp at which the watch starts, or 0 if a snapshot comes first or `watch` is NULL.
///
/// # Safety
/// `watch` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_watch_start(watch: *const WatchHandle) -> u64 {
    // SAFETY: guaranteed by the caller.
    unsafe { watch.as_ref() }.map_or(0, |watch| watch.0.start().ts.0)
}

/// Ends and frees the watch. A read in flight fails with `FERRITE_CLASS_CLOSED`.
///
/// # Safety
/// `watch` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_watch_free(watch: *mut WatchHandle) {
    // SAFETY: guaranteed by the caller.
    unsafe { free(watch) }
}
