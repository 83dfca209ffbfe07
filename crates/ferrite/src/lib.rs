//! The `ferrite` binary: command line, configuration, playground, status port, and the wiring of a store and a PD member.
//!
//! A process serves nothing before it knows which cluster its data belongs to.

mod agent;
mod bundle;
pub mod cli;
mod compat;
pub mod config;
mod diagnostics;
mod encryption;
pub mod failure;
mod log_file;
pub mod node;
pub mod playground;
pub mod status;

/// The version that `--version` and the status port report.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The commit that the binary was built from, or `unknown` if it was built outside a checkout.
pub const COMMIT: &str = env!("FERRITE_COMMIT");
