//! Support for the tests in this package, and for those in `tests/tikv-client`.

mod setup;

pub use setup::{Setup, connect_ferrite};
use test_cluster::TIMEOUT;

/// Polls until `done` returns true.
pub async fn wait_until(what: &str, mut done: impl AsyncFnMut() -> bool) {
    let deadline = base::MonoTime::now() + TIMEOUT;
    while !done().await {
        assert!(base::MonoTime::now() < deadline, "not in time: {what}");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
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
