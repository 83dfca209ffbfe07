//! The native part of `io.ferrite.client`: a few functions that pass calls and completions as bytes (`binding::packed`).
//!
//! Arguments arrive in direct buffers, without a copy on the Java heap. A Java thread waits for completions, drives the runtime
//! while it waits, and fetches all of them at once. No library thread enters the JVM, and no reference to a Java object is kept
//! after a function returns.

// JNI consists of raw pointers. Each block names the guarantee that it relies on.
#![allow(unsafe_code)]

use std::sync::OnceLock;

use binding::packed::Hub;
use jni::errors::ThrowRuntimeExAndDefault;
use jni::objects::{JByteArray, JByteBuffer, JClass};
use jni::sys::{jboolean, jbyte, jint, jlong};
use jni::{Env, EnvUnowned, jni_sig, jni_str};

/// There is one hub per loaded copy of the library, and so per class loader.
fn hub() -> &'static Hub {
    static HUB: OnceLock<Hub> = OnceLock::new();
    HUB.get_or_init(Hub::awaited)
}

/// Returns the first `length` bytes of a direct buffer.
fn bytes<'b>(env: &Env<'_>, buffer: &'b JByteBuffer<'_>, length: jint) -> jni::errors::Result<&'b [u8]> {
    let length = usize::try_from(length).unwrap_or(0);
    let capacity = env.get_direct_buffer_capacity(buffer)?;
    let address = env.get_direct_buffer_address(buffer)?;
    // SAFETY: the buffer is direct, and the caller's frame keeps it alive. It belongs to the calling thread, so it is not written
    // before the native method returns.
    Ok(unsafe { std::slice::from_raw_parts(address, length.min(capacity)) })
}

/// `static native byte[] submit(long handle, byte operation, long id, ByteBuffer arguments, int length)`: returns the frame if
/// the operation completes immediately, or else null.
#[unsafe(no_mangle)]
pub extern "system" fn Java_io_ferrite_client_Native_submit<'a>(
    mut env: EnvUnowned<'a>,
    _class: JClass<'a>,
    handle: jlong,
    operation: jbyte,
    id: jlong,
    arguments: JByteBuffer<'a>,
    length: jint,
) -> JByteArray<'a> {
    env.with_env(
        |env| match hub().submit(handle as u64, operation as u8, id as u64, bytes(env, &arguments, length)?) {
            Some(frame) => env.byte_array_from_slice(&frame),
            None => Ok(JByteArray::default()),
        },
    )
    .resolve::<ThrowRuntimeExAndDefault>()
}

/// `static native void submitAll(ByteBuffer operations, int length)`: see [`Hub::submit_all`].
#[unsafe(no_mangle)]
pub extern "system" fn Java_io_ferrite_client_Native_submitAll<'a>(
    mut env: EnvUnowned<'a>,
    _class: JClass<'a>,
    operations: JByteBuffer<'a>,
    length: jint,
) {
    env.with_env(|env| bytes(env, &operations, length).map(|bytes| hub().submit_all(bytes)))
        .resolve::<ThrowRuntimeExAndDefault>()
}

/// `static native byte[] call(long handle, byte operation, ByteBuffer arguments, int length, boolean isInterrupted)`: runs it
/// on the caller's thread, until that is interrupted.
#[unsafe(no_mangle)]
pub extern "system" fn Java_io_ferrite_client_Native_call<'a>(
    mut env: EnvUnowned<'a>,
    class: JClass<'a>,
    handle: jlong,
    operation: jbyte,
    arguments: JByteBuffer<'a>,
    length: jint,
    is_interrupted: jboolean,
) -> JByteArray<'a> {
    env.with_env(|env| {
        let arguments = bytes(env, &arguments, length)?;
        // The first check needs no call into Java, and most operations complete before the second.
        let mut at_start = Some(is_interrupted);
        let frame = hub().call(handle as u64, operation as u8, arguments, || {
            at_start.take().unwrap_or_else(|| {
                let answer = env.call_static_method(&class, jni_str!("isInterrupted"), jni_sig!("()Z"), &[]);
                // If that throws, the call must end for the exception to propagate.
                answer.and_then(|answer| answer.z()).unwrap_or(true)
            })
        });
        env.byte_array_from_slice(&frame)
    })
    .resolve::<ThrowRuntimeExAndDefault>()
}

/// `static native byte[] poll()`: waits for completions.
#[unsafe(no_mangle)]
pub extern "system" fn Java_io_ferrite_client_Native_poll<'a>(mut env: EnvUnowned<'a>, _class: JClass<'a>) -> JByteArray<'a> {
    env.with_env(|env| {
        hub().wait_and_deliver(|frames| {
            // Clear the `OutOfMemoryError` of the previous attempt.
            env.exception_clear();
            env.byte_array_from_slice(frames)
        })
    })
    .resolve::<ThrowRuntimeExAndDefault>()
}

/// `static native void cancel(long id)`
#[unsafe(no_mangle)]
pub extern "system" fn Java_io_ferrite_client_Native_cancel<'a>(mut env: EnvUnowned<'a>, _class: JClass<'a>, id: jlong) {
    env.with_env(|_| -> jni::errors::Result<()> {
        hub().cancel(id as u64);
        Ok(())
    })
    .resolve::<ThrowRuntimeExAndDefault>()
}

/// `static native void free(long handle)`
#[unsafe(no_mangle)]
pub extern "system" fn Java_io_ferrite_client_Native_free<'a>(mut env: EnvUnowned<'a>, _class: JClass<'a>, handle: jlong) {
    env.with_env(|_| -> jni::errors::Result<()> {
        hub().free(handle as u64);
        Ok(())
    })
    .resolve::<ThrowRuntimeExAndDefault>()
}

/// `static native long handles()`: returns the number of live handles.
#[unsafe(no_mangle)]
pub extern "system" fn Java_io_ferrite_client_Native_handles<'a>(mut env: EnvUnowned<'a>, _class: JClass<'a>) -> jlong {
    env.with_env(|_| -> jni::errors::Result<jlong> { Ok(hub().handles() as jlong) })
        .resolve::<ThrowRuntimeExAndDefault>()
}
