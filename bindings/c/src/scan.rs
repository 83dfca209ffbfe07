//! Scans, page by page.

use std::ffi::c_void;
use std::panic::AssertUnwindSafe;
use std::ptr::null_mut;

use binding::Scan;

use crate::call::{CallHandle, Done, launch};
use crate::handle::{boxed, free, get};

/// A scan in progress; may be used from any thread.
pub struct ScanHandle(Scan);

impl ScanHandle {
    pub(crate) fn boxed(make: impl FnOnce() -> Scan) -> *mut ScanHandle {
        // `make` unwinds only if a required argument is NULL.
        match std::panic::catch_unwind(AssertUnwindSafe(make)) {
            Ok(scan) => boxed(ScanHandle(scan)),
            Err(_panic) => null_mut(),
        }
    }
}

/// Reads up to `pairs_max` pairs, or about 1 MiB if it is 0: `ferrite_result_pairs`. The page is empty at the end. After an error
/// or cancellation, the next call resumes at the same position. Check the result of a cancelled call, because it may have
/// completed with a page first.
///
/// # Safety
/// The rules at the top of this header apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_scan_next(
    scan: *const ScanHandle,
    pairs_max: usize,
    done: Done,
    user: *mut c_void,
    call: *mut *mut CallHandle,
) {
    // SAFETY: the caller follows the rules at the top of the header.
    unsafe { launch(done, user, call, || get(scan).0.next(pairs_max)) }
}

/// Frees the scan; a read in flight continues.
///
/// # Safety
/// `scan` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_scan_free(scan: *mut ScanHandle) {
    // SAFETY: guaranteed by the caller.
    unsafe { free(scan) }
}
