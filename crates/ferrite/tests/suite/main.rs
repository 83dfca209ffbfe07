//! Tests on real processes that `cargo test` runs. They are short, and need neither root nor another program.
//!
//! The other tests on real processes are in `tests/cluster`, at the root of the workspace.

mod compat;
mod default_config;
mod features;
mod hostile;
mod http_api;
mod multiplex;
mod own_client;
mod rocksdb;
mod wire;
