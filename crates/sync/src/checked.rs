//! Loom's types behind the interfaces of `std` and `parking_lot`, and the search over a model's executions.

pub mod atomic;
pub mod locks;

use std::cell::Cell;

/// Executions in which threads are interrupted more often are left out. `LOOM_MAX_PREEMPTIONS` overrides it.
const PREEMPTIONS_MAX: usize = 3;

// Loom runs all threads of a model on the thread of its test.
thread_local! {
    static RELAXED_FILE: Cell<Option<&'static str>> = const { Cell::new(None) };
    static EXECUTIONS: Cell<u64> = const { Cell::new(0) };
    static VIOLATIONS: Cell<u64> = const { Cell::new(0) };
}

/// Returns whether every execution of `model` returns true. The atomics and fences of `relaxed_file` order nothing.
pub fn always_holds(model: fn() -> bool, relaxed_file: Option<&'static str>) -> bool {
    RELAXED_FILE.set(relaxed_file);
    let mut search = loom::model::Builder::new();
    search.preemption_bound.get_or_insert(PREEMPTIONS_MAX);
    search.check(move || {
        // The size of the first thread's stack is fixed.
        let holds = crate::model::spawn(model).join();
        EXECUTIONS.set(EXECUTIONS.get() + 1);
        VIOLATIONS.set(VIOLATIONS.get() + u64::from(!holds));
    });
    let (executions, violations) = (EXECUTIONS.take(), VIOLATIONS.take());
    let variant = relaxed_file.map_or("as written".to_owned(), |file| format!("with {file} relaxed"));
    eprintln!("{variant}: {violations} of {executions} executions violate the property");
    violations == 0
}
