//! Runs that retry a transaction, and the outcomes of undetermined commits.

use std::cell::Cell;
use std::ffi::{c_char, c_void};

use binding::{CommitOutcome, Failure, Outcome, Reply};

use crate::call::{CallHandle, Done, launch};
use crate::handle::get;
use crate::result::{ResultHandle, reply};
use crate::txn::{TxnHandle, TxnsHandle};
use crate::value::copy_text;

thread_local! {
    /// Whether the function of a run is on this thread's stack.
    static IS_IN_RUN: Cell<bool> = const { Cell::new(false) };
}

/// The function of `ferrite_txns_run`. It returns true to commit, and false after an error or to roll back. It borrows `txn`, and
/// must not commit it, roll it back, free it or start another run.
pub type TxnFunction = Option<unsafe extern "C" fn(user: *mut c_void, txn: *const TxnHandle) -> bool>;

/// The outcome of a commit that was undetermined.
#[repr(C)]
#[derive(Clone, Copy)]
pub enum OutcomeCode {
    /// The result is an error, or belongs to another call.
    Missing = 0,
    /// It was committed. `ferrite_result_number` returns the commit timestamp.
    Committed = 1,
    /// It was not committed, and never will be.
    RolledBack = 2,
    /// It may have been committed, but GC or a break in history may have removed the record of that.
    TooOld = 3,
}

/// Calls `function` in a transaction on this thread, and commits it. After a conflict or a temporary failure, it calls the
/// function again in a new transaction. At most one of them commits, so the function should have no other effects. This blocks,
/// and therefore fails on a library thread.
///
/// `options` are those of `ferrite_txns_begin`, and `lock-after` (a number of conflicts, or `never`; default 3). Here `deadline`
/// (default 30s) is the time after which no attempt starts.
///
/// Returns the result of the commit, which the caller must free. Only after `FERRITE_CLASS_UNDETERMINED` is the outcome unknown.
/// If the function returns false, it is retried only if one of the transaction's calls had a retryable error. Otherwise the
/// result is `FERRITE_CLASS_ABORTED`, and is not retryable.
///
/// # Safety
/// The rules at the top of this header apply. `function` must be sound to call with `user`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_run(
    txns: *const TxnsHandle,
    options: *const c_char,
    function: TxnFunction,
    user: *mut c_void,
) -> *mut ResultHandle {
    let Some(function) = function else {
        return ResultHandle::boxed(Err(Failure::configuration("the function of the run is NULL".into())));
    };
    // `wait` converts the unwinding for a NULL handle to a failure.
    let first = binding::wait(async {
        // SAFETY: the caller follows the rules at the top of the header.
        let (txns, options) = unsafe { (get(txns), copy_text(options)) };
        txns.0.run(options?, IS_IN_RUN.get()).await
    });
    // SAFETY: guaranteed by the caller. The handle outlives the call.
    ResultHandle::boxed(attempts(first, |txn| unsafe { function(user, txn) }))
}

/// Starts a run without blocking: `ferrite_result_take_txn` returns its first attempt. End each attempt with
/// `ferrite_txn_commit_attempt` or `ferrite_txn_abort_attempt`, and then free it. Freeing it earlier ends the run. `options` are
/// those of `ferrite_txns_run`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_begin_run(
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
            let (txns, is_nested) = (get(txns).0.clone(), IS_IN_RUN.get());
            async move { txns.run(options?, is_nested).await }
        })
    }
}

/// Commits an attempt. If `ferrite_result_take_txn` returns a transaction, this attempt never commits, and that is the next one.
/// Otherwise the run has ended, with the result of `ferrite_txn_commit`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_commit_attempt(
    txn: *const TxnHandle,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.commit_attempt()) }
}

/// Rolls back an attempt. `ferrite_result_take_txn` returns the next one, if one of this attempt's calls had a retryable error
/// and there is time left. Otherwise the run has ended.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txn_abort_attempt(
    txn: *const TxnHandle,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(txn).0.abort_attempt()) }
}

/// Settles the commit or batch that a token from `ferrite_result_token` identifies: `ferrite_result_outcome`. Unless it is
/// already committed, this rolls it back permanently. It is safe to repeat.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_outcome(
    txns: *const TxnsHandle,
    token: *const c_char,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        let token = copy_text(token);
        launch(done, user, call, || {
            let txns = get(txns).0.clone();
            async move { txns.outcome(token?).await }
        })
    }
}

/// Returns the result of `ferrite_txns_outcome`.
///
/// # Safety
/// `result` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_outcome(result: *const ResultHandle) -> OutcomeCode {
    // SAFETY: guaranteed by the caller.
    match unsafe { reply(result) } {
        Some(Reply::Settled(CommitOutcome::Committed(_))) => OutcomeCode::Committed,
        Some(Reply::Settled(CommitOutcome::RolledBack)) => OutcomeCode::RolledBack,
        Some(Reply::Settled(CommitOutcome::TooOld)) => OutcomeCode::TooOld,
        _ => OutcomeCode::Missing,
    }
}

/// Calls `function` with each attempt, and returns how the last one ended.
fn attempts(mut outcome: Outcome, function: impl Fn(&TxnHandle) -> bool) -> Outcome {
    loop {
        let txn = match outcome? {
            Reply::Txn(txn) => TxnHandle(txn),
            Reply::Done => return Err(Failure::function_failed()),
            committed => return Ok(committed),
        };
        IS_IN_RUN.set(true);
        let is_success = function(&txn);
        IS_IN_RUN.set(false);
        outcome = if is_success {
            binding::wait(txn.0.commit_attempt())
        } else {
            binding::wait(txn.0.abort_attempt())
        };
    }
}
