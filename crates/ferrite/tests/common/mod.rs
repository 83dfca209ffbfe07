//! What the tests on real processes share. `test_cluster` starts the processes.

#![allow(dead_code, unused_imports)] // each test binary uses a part

pub use test_cluster::{Cluster, Host, Launch, Node, Part, TIMEOUT, free_ports, get, rows};

/// Prints the result line of a goal, and returns whether the goal is met.
pub fn goal(name: &str, value: f64, most: f64) -> bool {
    let is_met = value <= most;
    println!(
        "goal {name}: {value:.2} (wanted <= {most}): {}",
        if is_met { "met" } else { "missed" }
    );
    is_met
}
