//! Enables every dependency feature that any package of the workspace uses.
//!
//! Cargo unifies features only across the selected packages, so `cargo test -p NAME` would compile its own variant of many
//! dependencies. Selecting this package as well makes it reuse the workspace's build. No package depends on this one.
