//! The extension under the package `ferrite-client`: a handful of functions that carry calls and their ends as bytes (`binding::packed`).
//!
//! JavaScript is woken once for all ends that wait, by one function that lives as long as the package; promises, Buffers and types are the package's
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

/// Must be called first, and once; `wake` is called when there is something to take after nothing was.
#[napi]
pub fn open(env: &Env, wake: Function<'_, (), ()>) -> napi::Result<()> {
    if hub(env).is_ok() {
        return Err(napi::Error::from_reason("the package was reloaded without its extension"));
    }
    let wake: Wake = wake.build_threadsafe_function().weak::<true>().build()?;
    // Calls that are under way when a worker ends still come to it; what stays of it then is a few hundred bytes.
    let hub: &'static Hub = Box::leak(Box::new(Hub::woken(move || {
        wake.call((), ThreadsafeFunctionCallMode::NonBlocking);
    })));
    env.set_instance_data(hub, (), |ended| ended.value.clear())
}

/// Starts an operation; gives its frame if it ends at once.
#[napi]
pub fn submit(env: &Env, handle: f64, operation: u8, id: f64, arguments: &[u8]) -> napi::Result<Option<Buffer>> {
    let frame = hub(env)?.submit(handle as u64, operation, id as u64, arguments);
    Ok(frame.map(Buffer::from))
}

/// Starts many together: the first `length` bytes, in the form of [`Hub::submit_all`].
#[napi]
pub fn submit_all(env: &Env, operations: &[u8], length: u32) -> napi::Result<()> {
    hub(env)?.submit_all(operations.get(..length as usize).unwrap_or_default());
    Ok(())
}

/// Copies the frames of all calls that have ended into a page, and gives their length; if the page is smaller they stay for `take`.
#[napi]
pub fn take_into(env: &Env, mut page: BufferSlice<'_>) -> napi::Result<u32> {
    Ok(u32::try_from(hub(env)?.take_into(&mut page)).unwrap_or(u32::MAX))
}

/// The frames of all calls that have ended.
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

/// Lets a handle go.
#[napi]
pub fn free(env: &Env, handle: f64) -> napi::Result<()> {
    hub(env)?.free(handle as u64);
    Ok(())
}

/// Handles that are not freed.
#[napi]
pub fn handles(env: &Env) -> napi::Result<BigInt> {
    Ok(BigInt::from(hub(env)?.handles() as u64))
}
