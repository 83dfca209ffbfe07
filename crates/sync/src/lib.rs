//! Atomics and locks for code whose correctness depends on memory ordering.
//!
//! x86 orders memory more strongly than Rust promises, so a missing `Acquire` passes every test there and fails on Arm. An
//! emulator hides it too. Code that takes its types from this crate can be checked with Loom, which tries the interleavings of a
//! few threads, and the stale values that their loads may return.
//!
//! Normally these are the types of `std` and `parking_lot`. `cargo xtask loom` enables the feature `loom`, which replaces them,
//! and runs the [`model`]s in the test modules named `interleavings`.

#[cfg(feature = "loom")]
mod checked;
pub mod model;

#[cfg(not(feature = "loom"))]
pub use {
    parking_lot::{Condvar, Mutex, RwLock},
    std::sync::atomic,
};

#[cfg(feature = "loom")]
pub use self::checked::{
    atomic,
    locks::{Condvar, Mutex, RwLock},
};

/// Whether the types are Loom's. A spin loop must then be short, because each turn multiplies the interleavings.
pub const IS_LOOM: bool = cfg!(feature = "loom");
