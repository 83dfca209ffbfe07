//! The native part of `ferrite-client`: a few functions that pass calls and completions as bytes (`binding::packed`).
//!
//! One long-lived function wakes JavaScript once for all queued completions. Promises, buffers and types are in the package's
//! JavaScript part.

use binding::packed::Hub;
use napi::Env;
use napi::bindgen_prelude::{BigInt, Buffer, BufferSlice, Function};
use napi::threadsafe_function::{ThreadsafeFunction, ThreadsafeFunctionCallMode};
use napi_derive::napi;

type Wake = ThreadsafeFunction<(), (), (), napi::Status, false, true, 0>;

/// The handles and calls of one load of the package. A worker thread has its own, and so has each test file under Jest, which
/// reloads JavaScript modules but not extensions.
#[napi]
pub struct Library {
    hub: &'static Hub,
}

#[napi]
impl Library {
    /// `wake` is called when the queue of completions becomes non-empty.
    #[napi(constructor)]
    pub fn new(env: &Env, wake: Function<'_, (), ()>) -> napi::Result<Library> {
        let wake: Wake = wake.build_threadsafe_function().weak::<true>().build()?;
        // The hub is leaked, because calls may complete after a worker has ended. That costs a few hundred bytes.
        let hub: &'static Hub = Box::leak(Box::new(Hub::woken(move || {
            wake.call((), ThreadsafeFunctionCallMode::NonBlocking);
        })));
        env.add_env_cleanup_hook(hub, Hub::clear)?;
        Ok(Library { hub })
    }

    /// Starts an operation, and returns its frame if it completes immediately.
    #[napi]
    pub fn submit(&self, handle: f64, operation: u8, id: f64, arguments: &[u8]) -> Option<Buffer> {
        self.hub
            .submit(handle as u64, operation, id as u64, arguments)
            .map(Buffer::from)
    }

    /// Starts the operations in the first `length` bytes; see [`Hub::submit_all`].
    #[napi]
    pub fn submit_all(&self, operations: &[u8], length: u32) {
        self.hub.submit_all(operations.get(..length as usize).unwrap_or_default());
    }

    /// Copies all queued frames into `page`, and returns their length. If they do not fit, they stay queued for `take`.
    #[napi]
    pub fn take_into(&self, mut page: BufferSlice<'_>) -> u32 {
        u32::try_from(self.hub.take_into(&mut page)).unwrap_or(u32::MAX)
    }

    /// Takes all queued frames.
    #[napi]
    pub fn take(&self) -> Buffer {
        self.hub.take().into()
    }

    /// Cancels a call.
    #[napi]
    pub fn cancel(&self, id: f64) {
        self.hub.cancel(id as u64);
    }

    /// Frees a handle.
    #[napi]
    pub fn free(&self, handle: f64) {
        self.hub.free(handle as u64);
    }

    /// Returns the number of live handles.
    #[napi]
    pub fn handles(&self) -> BigInt {
        BigInt::from(self.hub.handles() as u64)
    }
}
