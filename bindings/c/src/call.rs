//! Calls: how they are started, cancelled and waited for.

use std::ffi::c_void;
use std::panic::AssertUnwindSafe;

use binding::{Attended, Call, Outcome};

use crate::handle::{boxed, free};
use crate::result::ResultHandle;

/// The completion callback. It runs once, on a library thread, and must not block. It owns `result` and must pass it to
/// `ferrite_result_free`, at any time and on any thread.
pub type Done = Option<unsafe extern "C" fn(user: *mut c_void, result: *mut ResultHandle)>;

/// A call in flight, which can be cancelled or waited for.
pub struct CallHandle {
    call: Call,
    /// The result of a call without callback, once it is there.
    kept: Option<Attended>,
}

/// The caller's pointer, which only the caller knows how to use.
struct User(*mut c_void);

// SAFETY: the library never looks at what it points to; the header says that it is handed over to another thread.
unsafe impl Send for User {}

impl User {
    /// # Safety
    /// `done` must be sound to call with this pointer.
    unsafe fn tell(self, done: unsafe extern "C" fn(*mut c_void, *mut ResultHandle), outcome: Outcome) {
        // SAFETY: the caller's promise; the result is handed over.
        unsafe { done(self.0, ResultHandle::boxed(outcome)) }
    }
}

/// Starts what `make` makes. Its panics are failures of the call.
///
/// # Safety
/// `done` and `user` must fit each other; `call` must be NULL or point to where a handle may be written.
pub(crate) unsafe fn launch<F>(done: Done, user: *mut c_void, call: *mut *mut CallHandle, make: impl FnOnce() -> F)
where
    F: Future<Output = Outcome> + Send + 'static,
{
    let user = User(user);
    let tell = |started, kept| {
        if !call.is_null() {
            // SAFETY: not null, so it may be written, says the caller.
            unsafe { *call = boxed(CallHandle { call: started, kept }) };
        }
    };
    match std::panic::catch_unwind(AssertUnwindSafe(make)) {
        Ok(work) => begin(done, user, work, tell),
        // Raised again where panics become failures.
        Err(panic) => begin(done, user, async move { std::panic::resume_unwind(panic) }, tell),
    }
}

/// `tell` gets the call before its callback can run, which may use it, and free what holds it.
fn begin(
    done: Done,
    user: User,
    work: impl Future<Output = Outcome> + Send + 'static,
    tell: impl FnOnce(Call, Option<Attended>),
) {
    let Some(done) = done else {
        let (started, kept) = binding::start_attended(work);
        return tell(started, Some(kept));
    };
    let end = move |outcome| {
        let user = user;
        // SAFETY: the promise of `launch`'s caller.
        unsafe { user.tell(done, outcome) }
    };
    let (started, run) = binding::prepare(work, end);
    tell(started, None);
    binding::spawn(run);
}

/// Cancels the call with `FERRITE_CLASS_CANCELLED`, unless it has completed. Its callback still runs. A cancelled write may or
/// may not be applied.
///
/// # Safety
/// `call` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_call_cancel(call: *const CallHandle) {
    // SAFETY: the caller's promise.
    if let Some(call) = unsafe { call.as_ref() } {
        call.call.cancel();
    }
}

/// Waits for a call that was started without a callback, and returns its result. Returns NULL if the result was already taken or
/// the call has a callback. Do not call this on a library thread.
///
/// # Safety
/// `call` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_call_wait(call: *mut CallHandle) -> *mut ResultHandle {
    // SAFETY: the caller's promise.
    let kept = unsafe { call.as_mut() }.and_then(|call| call.kept.take());
    let Some(kept) = kept else { return std::ptr::null_mut() };
    ResultHandle::boxed(kept.wait())
}

/// Frees the handle without cancelling the call.
///
/// # Safety
/// `call` must be NULL or not freed yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ferrite_call_free(call: *mut CallHandle) {
    // SAFETY: the caller's promise.
    unsafe { free(call) }
}
