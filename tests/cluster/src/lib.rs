//! Support for the tests in this package, and for those in `tests/tikv-client`.

mod setup;

pub use setup::{Setup, connect_ferrite};
use test_cluster::{TIMEOUT, Wait};

/// Polls until `done` returns true, and panics after [`TIMEOUT`].
pub async fn wait_until(what: &str, done: impl AsyncFnMut() -> bool) {
    wait_with(Wait::up_to(TIMEOUT).every_ms(10), what, done).await;
}

/// Like [`Wait::must_hold`], without blocking the runtime.
pub async fn wait_with(wait: Wait, what: &str, mut done: impl AsyncFnMut() -> bool) {
    let mut pauses = wait.pauses();
    while !done().await {
        let pause = pauses.next().unwrap_or_else(|| panic!("{}", wait.failure(what)));
        tokio::time::sleep(pause).await;
    }
}

/// Prints the result line of a goal, and returns whether the goal is met.
pub fn goal(name: &str, value: f64, most: f64) -> bool {
    let is_met = value <= most;
    println!(
        "goal {name}: {value:.2} (wanted <= {most}): {}",
        if is_met { "met" } else { "missed" }
    );
    is_met
}
