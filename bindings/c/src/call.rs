//! Starts, cancels and waits for calls.

use std::ffi::c_void;
use std::panic::AssertUnwindSafe;
use std::sync::{Mutex, MutexGuard};

use binding::{Attended, Call, Outcome};

use crate::handle::{boxed, free};
use crate::result::ResultHandle;

/// The completion callback. It runs once, on a library thread, and must not block. It owns `result` and must pass it to
/// `ferrite_result_free`, at any time and on any thread.
pub type Done = Option<unsafe extern "C" fn(user: *mut c_void, result: *mut ResultHandle)>;

/// A call in flight, which can be cancelled or waited for.
pub struct CallHandle {
    call: Call,
    /// The pending result of a call that has no callback.
    result: Mutex<Option<Attended>>,
}

impl CallHandle {
    fn result(&self) -> MutexGuard<'_, Option<Attended>> {
        self.result.lock().expect("the lock is not poisoned")
    }
}

/// The opaque pointer that is passed to the callback.
struct User(*mut c_void);

// SAFETY: the library never dereferences the pointer, and the header states that it moves to another thread.
unsafe impl Send for User {}

impl User {
    /// # Safety
    /// `done` must be sound to call with this pointer.
    unsafe fn complete(self, done: unsafe extern "C" fn(*mut c_void, *mut ResultHandle), outcome: Outcome) {
        // SAFETY: guaranteed by the caller. The callback takes ownership of the result.
        unsafe { done(self.0, ResultHandle::boxed(outcome)) }
    }
}

/// Starts the future that `make` returns. A panic in either fails the call.
///
/// # Safety
/// `done` must be sound to call with `user`. `call` must be NULL or writable.
pub(crate) unsafe fn launch<F>(done: Done, user: *mut c_void, call: *mut *mut CallHandle, make: impl FnOnce() -> F)
where
    F: Future<Output = Outcome> + Send + 'static,
{
    let user = User(user);
    let publish = |started, result| {
        if !call.is_null() {
            let result = Mutex::new(result);
            // SAFETY: the caller guarantees that a non-null `call` is writable.
            unsafe { *call = boxed(CallHandle { call: started, result }) };
        }
    };
    match std::panic::catch_unwind(AssertUnwindSafe(make)) {
        Ok(work) => begin(done, user, work, publish),
        // Resume the panic inside the task, which converts it to a failure.
        Err(panic) => begin(done, user, async move { std::panic::resume_unwind(panic) }, publish),
    }
}

/// Spawns `work`. `publish` receives the call first, because the callback may use the handle or free the memory that holds it.
fn begin(
    done: Done,
    user: User,
    work: impl Future<Output = Outcome> + Send + 'static,
    publish: impl FnOnce(Call, Option<Attended>),
) {
    let Some(done) = done else {
        let (started, result) = binding::start_attended(work);
        return publish(started, Some(result));
    };
    let end = move |outcome| {
        let user = user;
        // SAFETY: guaranteed by the caller of `launch`.
        unsafe { user.complete(done, outcome) }
    };
    let (started, run) = binding::prepare(work, end);
    publish(started, None);
    binding::spawn(run);
}

/// Cancels the call with `FERRITE_CLASS_CANCELLED`, unless it has completed. Its callback still runs. A cancelled raw write
/// or commit may or may not be applied. A cancelled write or lock of a transaction fails its commit.
///
/// # Safety
/// `call` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_call_cancel(call: *const CallHandle) {
    // SAFETY: guaranteed by the caller.
    if let Some(call) = unsafe { call.as_ref() } {
        call.call.cancel();
    }
}

/// Waits for a call that was started without a callback, and returns its result. Returns NULL if the result was already taken or
/// the call has a callback. On a library thread, it returns `FERRITE_CLASS_INTERNAL` instead of blocking, and the call continues.
///
/// # Safety
/// `call` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_call_wait(call: *mut CallHandle) -> *mut ResultHandle {
    // SAFETY: guaranteed by the caller.
    let result = unsafe { call.as_ref() }.and_then(|call| call.result().take());
    let Some(result) = result else { return std::ptr::null_mut() };
    ResultHandle::boxed(result.wait())
}

/// Like `ferrite_call_wait`, but returns NULL instead of blocking.
///
/// # Safety
/// `call` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_call_poll(call: *mut CallHandle) -> *mut ResultHandle {
    // SAFETY: guaranteed by the caller.
    let Some(call) = (unsafe { call.as_ref() }) else {
        return std::ptr::null_mut();
    };
    let mut result = call.result();
    match result.take().map(Attended::try_take) {
        Some(Ok(outcome)) => return ResultHandle::boxed(outcome),
        Some(Err(pending)) => *result = Some(pending),
        None => {}
    }
    std::ptr::null_mut()
}

/// Gives a callback to a call that was started without one. Returns false if `done` is NULL, the result was already taken, or
/// the call has a callback.
///
/// # Safety
/// `call` must be NULL or not freed yet. `done` must be sound to call with `user`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_call_notify(call: *mut CallHandle, done: Done, user: *mut c_void) -> bool {
    // SAFETY: guaranteed by the caller.
    let (Some(call), Some(done)) = (unsafe { call.as_ref() }, done) else {
        return false;
    };
    let Some(result) = call.result().take() else { return false };
    let user = User(user);
    // SAFETY: guaranteed by the caller.
    result.notify(move |outcome| unsafe { user.complete(done, outcome) });
    true
}

/// Returns true on a library thread, where callbacks run. Such a thread must not wait for a call.
#[unsafe(no_mangle)]
pub extern "C" fn ferrite_is_library_thread() -> bool {
    binding::is_library_thread()
}

/// Frees the handle without cancelling the call.
///
/// # Safety
/// `call` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_call_free(call: *mut CallHandle) {
    // SAFETY: guaranteed by the caller.
    unsafe { free(call) }
}
