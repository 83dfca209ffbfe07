//! Tests that require root or other programs. `cargo test` ignores them, and `cargo xtask test` runs them.

mod power_cut;
