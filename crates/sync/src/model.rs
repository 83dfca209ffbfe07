//! Runs models. A model creates its state, [`spawn`]s and joins a thread or two, and returns whether its property held.
//!
//! Without Loom, a model runs once on real threads. That keeps it working, but proves little.

#[cfg(not(feature = "loom"))]
use std::thread;

#[cfg(feature = "loom")]
use loom::thread;

#[cfg(feature = "loom")]
use crate::checked::always_holds;

/// Loom's default is too small for unoptimized code.
const STACK_SIZE: usize = 256 << 10;

/// A thread of a model.
#[must_use]
pub struct Thread<T>(thread::JoinHandle<T>);

impl<T> Thread<T> {
    pub fn join(self) -> T {
        self.0.join().expect("a model does not panic")
    }
}

pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Thread<T> {
    let spawned = thread::Builder::new().stack_size(STACK_SIZE).spawn(work);
    Thread(spawned.expect("a test can start a thread"))
}

/// Panics if an execution of `model` returns false or deadlocks.
#[track_caller]
pub fn must_hold(model: fn() -> bool) {
    assert!(always_holds(model, None), "an execution violates the model's property");
}

/// Like [`must_hold`]. Loom must also find a violation when the source file whose path ends with `file` has only relaxed atomics
/// and no fences. That shows that the model tests this file's orderings.
#[track_caller]
pub fn must_hold_unless_relaxed(file: &'static str, model: fn() -> bool) {
    must_hold(model);
    if crate::IS_LOOM {
        assert!(
            !always_holds(model, Some(file)),
            "the model misses relaxed orderings in {file}"
        );
    }
}

#[cfg(not(feature = "loom"))]
fn always_holds(model: fn() -> bool, _relaxed_file: Option<&'static str>) -> bool {
    model()
}
