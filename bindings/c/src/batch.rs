//! Atomic batches: checks, mutations and their results.

use std::ffi::c_void;

use binding::{Applied, Check, Expiry, Failure, Mutation, Reply};

use crate::call::{CallHandle, Done, launch};
use crate::entry::{after, until};
use crate::handle::get;
use crate::result::{ResultHandle, reply, write_output};
use crate::txn::TxnsHandle;
use crate::value::{Slice, array};

/// What a check requires of its key. An expired key is absent.
#[repr(C)]
#[derive(Clone, Copy)]
#[allow(dead_code)] // only C names the variants; `binding::check` decodes the numbers
pub enum CheckKindCode {
    Exists = 0,
    Absent = 1,
    /// The key has `value`.
    Value = 2,
    /// The key exists, and has not been written since the entry with `commit_ts`.
    CommitTs = 3,
    /// The key is a counter of at least `value`, which is in decimal digits. An absent key counts as 0.
    AtLeast = 4,
    /// Likewise, of at most `value`.
    AtMost = 5,
}

/// A condition on one key.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct CheckParts {
    /// A `ferrite_check_kind`.
    pub kind: u32,
    pub key: Slice,
    pub value: Slice,
    pub commit_ts: u64,
}

/// What a mutation does to its key. A counter is a signed 64-bit integer in decimal digits. If its key is absent, add, min and
/// max store their operand.
#[repr(C)]
#[derive(Clone, Copy)]
#[allow(dead_code)] // only C names the variants; `binding::mutation` decodes the numbers
pub enum MutationKindCode {
    Put = 0,
    Delete = 1,
    /// Adds `operand`, which may be negative, to a counter.
    Add = 2,
    /// Lowers a counter to `operand` if it is greater.
    Min = 3,
    /// Raises a counter to `operand` if it is less.
    Max = 4,
    /// A put that keeps the expiry of an existing key. Like a counter, it takes a TTL only if the key is absent.
    PutKeepingTtl = 5,
}

/// A change of one key.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct MutationParts {
    /// A `ferrite_mutation_kind`.
    pub kind: u32,
    pub key: Slice,
    /// The value of a put.
    pub value: Slice,
    pub operand: i64,
    /// The time to live; 0 for none. A counter takes it only when it is created.
    pub ttl_ms: u64,
    /// Instead of `ttl_ms`, the expiry in milliseconds since the Unix epoch; 0 for none.
    pub expires_at_ms: u64,
}

impl CheckParts {
    /// # Safety
    /// [`Slice::copy`] must be able to read the key and the value.
    unsafe fn copy(&self) -> Result<Check, Failure> {
        // SAFETY: guaranteed by the caller.
        let (key, value) = unsafe { (self.key.copy(), self.value.copy()) };
        binding::check(self.kind, key, value, self.commit_ts)
    }
}

impl MutationParts {
    /// # Safety
    /// [`Slice::copy`] must be able to read the key and the value.
    unsafe fn copy(&self) -> Result<Mutation, Failure> {
        // SAFETY: guaranteed by the caller.
        let (key, value) = unsafe { (self.key.copy(), self.value.copy()) };
        let expiry = match (self.ttl_ms, self.expires_at_ms) {
            (0, 0) => Expiry::Never,
            (ttl_ms, 0) => after(ttl_ms),
            (0, time_ms) => until(time_ms),
            _ => return Err(Failure::configuration("a mutation has both ttl_ms and expires_at_ms".into())),
        };
        binding::mutation(self.kind, key, value, self.operand, expiry)
    }
}

/// # Safety
/// The arrays must have these lengths, and [`Slice::copy`] must be able to read their keys and values.
unsafe fn copy_batch(
    (checks, check_count): (*const CheckParts, usize),
    (mutations, mutation_count): (*const MutationParts, usize),
) -> Result<(Vec<Check>, Vec<Mutation>), Failure> {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let checks = array(checks, check_count).iter().map(|check| check.copy());
        let mutations = array(mutations, mutation_count).iter().map(|mutation| mutation.copy());
        Ok((checks.collect::<Result<_, _>>()?, mutations.collect::<Result<_, _>>()?))
    }
}

/// Commits all mutations if all checks hold, atomically and at most once. The checks see the state before the mutations. A key
/// can have one mutation.
///
/// `ferrite_result_number` returns the commit timestamp, and `ferrite_result_counters` the new counters. A failed check is
/// `FERRITE_CLASS_CHECK_FAILED`, or `FERRITE_CLASS_LEASE_LOST` for a guard. A counter that overflows or is not numeric is
/// `FERRITE_CLASS_REFUSED`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_apply(
    txns: *const TxnsHandle,
    checks: *const CheckParts,
    check_count: usize,
    mutations: *const MutationParts,
    mutation_count: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        launch(done, user, call, || {
            let work = copy_batch((checks, check_count), (mutations, mutation_count));
            let work = work.map(|(checks, mutations)| get(txns).0.apply(checks, mutations));
            async move { work?.await }
        })
    }
}

/// Like `ferrite_txns_apply`, but a failed check has `FERRITE_CLASS_OK`: test `ferrite_result_failed_check`.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_txns_try_apply(
    txns: *const TxnsHandle,
    checks: *const CheckParts,
    check_count: usize,
    mutations: *const MutationParts,
    mutation_count: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe {
        launch(done, user, call, || {
            let work = copy_batch((checks, check_count), (mutations, mutation_count));
            let work = work.map(|(checks, mutations)| get(txns).0.try_apply(checks, mutations));
            async move { work?.await }
        })
    }
}

/// Returns true if a check of a batch failed, and stores its position in `index`. `ferrite_result_entries` then returns what its
/// key held instead, unless it was absent.
///
/// # Safety
/// `result` must be NULL or not freed yet; `index` NULL or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_failed_check(result: *const ResultHandle, index: *mut usize) -> bool {
    // SAFETY: guaranteed by the caller.
    let found = unsafe { result.as_ref() }.and_then(ResultHandle::failed_check);
    // SAFETY: guaranteed by the caller.
    unsafe { write_output(index, found) }
}

/// Returns the new value for each add, min and max of a committed batch, and stores their number in `count`.
///
/// # Safety
/// `result` must be NULL or not freed yet; `count` NULL or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_result_counters(result: *const ResultHandle, count: *mut usize) -> *const i64 {
    // SAFETY: guaranteed by the caller.
    let counters: &[i64] = match unsafe { reply(result) } {
        Some(Reply::Applied(Applied::Committed { counters, .. })) => counters,
        _ => &[],
    };
    // SAFETY: guaranteed by the caller.
    unsafe { write_output(count, Some(counters.len())) };
    counters.as_ptr()
}
