//! The client's C ABI. A test generates `include/ferrite_client.h` from these files.
//!
//! A call takes a handle, its arguments and an optional callback. `done(user, result)` runs once, on a library thread. Without a
//! callback, `ferrite_call_wait` returns the result. Only that function and `ferrite_txns_run` block. Arguments are copied before
//! a function returns. The library frees what it allocated: results, handles and calls. A handle may be freed while its calls are
//! in flight. No panic and no Rust type crosses the boundary.
//!
//! Names and numbers in the header never change their meaning. [`ferrite_abi_version`] counts changes. Similar functions are
//! written out, because cbindgen does not expand macros.

// The ABI consists of raw pointers. Each block names the guarantee that it relies on.
#![allow(unsafe_code)]

mod batch;
mod call;
mod database;
mod entry;
mod handle;
mod lease;
mod raw;
mod result;
mod run;
mod scan;
mod tuple;
mod txn;
mod value;
mod watch;

/// Returns the ABI version, which increases with each change of the header.
#[unsafe(no_mangle)]
pub extern "C" fn ferrite_abi_version() -> u32 {
    10
}
