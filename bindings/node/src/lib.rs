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

/// Each thread that loads the extension has a hub of its own.
fn hub(env: &Env) -> napi::Result<&'static Hub> {
    let hub = env.get_instance_data::<&'static Hub>()?.map(|hub| *hub);
    hub.ok_or_else(|| napi::Error::from_reason("open() was not called: load the package, not the extension"))
}

/// Initializes the extension, and must be called first and only once. `wake` is called when the queue of completions becomes
/// non-empty.
#[napi]
pub fn open(env: &Env, wake: Function<'_, (), ()>) -> napi::Result<()> {
    if hub(env).is_ok() {
        return Err(napi::Error::from_reason("the package was reloaded without its extension"));
    }
    let wake: Wake = wake.build_threadsafe_function().weak::<true>().build()?;
    // The hub is leaked, because calls may complete after a worker has ended. That costs a few hundred bytes.
    let hub: &'static Hub = Box::leak(Box::new(Hub::woken(move || {
        wake.call((), ThreadsafeFunctionCallMode::NonBlocking);
    })));
    env.set_instance_data(hub, (), |ended| ended.value.clear())
}

/// Starts an operation, and returns its frame if it completes immediately.
#[napi]
pub fn submit(env: &Env, handle: f64, operation: u8, id: f64, arguments: &[u8]) -> napi::Result<Option<Buffer>> {
    let frame = hub(env)?.submit(handle as u64, operation, id as u64, arguments);
    Ok(frame.map(Buffer::from))
}

/// Starts the operations in the first `length` bytes; see [`Hub::submit_all`].
#[napi]
pub fn submit_all(env: &Env, operations: &[u8], length: u32) -> napi::Result<()> {
    hub(env)?.submit_all(operations.get(..length as usize).unwrap_or_default());
    Ok(())
}

/// Copies all queued frames into `page`, and returns their length. If they do not fit, they stay queued for `take`.
#[napi]
pub fn take_into(env: &Env, mut page: BufferSlice<'_>) -> napi::Result<u32> {
    Ok(u32::try_from(hub(env)?.take_into(&mut page)).unwrap_or(u32::MAX))
}

/// Takes all queued frames.
#[napi]
pub fn take(env: &Env) -> napi::Result<Buffer> {
    Ok(hub(env)?.take().into())
}

/// Cancels a call.
#[napi]
pub fn cancel(env: &Env, id: f64) -> napi::Result<()> {
    hub(env)?.cancel(id as u64);
    Ok(())
}

/// Frees a handle.
#[napi]
pub fn free(env: &Env, handle: f64) -> napi::Result<()> {
    hub(env)?.free(handle as u64);
    Ok(())
}

/// Returns the number of live handles.
#[napi]
pub fn handles(env: &Env) -> napi::Result<BigInt> {
    Ok(BigInt::from(hub(env)?.handles() as u64))
}
