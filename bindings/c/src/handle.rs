//! Opaque handles: boxes that C owns.

use std::ptr::null_mut;

/// Passes ownership to C, which returns it with [`free`].
pub fn boxed<T>(handle: T) -> *mut T {
    Box::into_raw(Box::new(handle))
}

/// Borrows a handle. If it is NULL, this unwinds and fails the call, without printing a panic message in the host process.
///
/// # Safety
/// `handle` must be NULL or not freed yet.
pub unsafe fn get<'a, T>(handle: *const T) -> &'a T {
    // SAFETY: guaranteed by the caller.
    unsafe { handle.as_ref() }.unwrap_or_else(|| std::panic::resume_unwind(Box::new("the handle is NULL")))
}

/// Creates a handle from another one. Returns NULL if `handle` is NULL.
///
/// # Safety
/// `handle` must be NULL or not freed yet.
pub unsafe fn derive<T, U>(handle: *const T, make: impl FnOnce(&T) -> *mut U) -> *mut U {
    // SAFETY: guaranteed by the caller.
    unsafe { handle.as_ref() }.map_or(null_mut(), make)
}

/// Frees a handle. Ignores NULL.
///
/// # Safety
/// `handle` must be NULL, or come from [`boxed`] and not be freed yet.
pub unsafe fn free<T>(handle: *mut T) {
    if !handle.is_null() {
        // SAFETY: the handle is not null, and the caller guarantees the rest.
        drop(unsafe { Box::from_raw(handle) });
    }
}
