//! The `ferrite` binary: command line, configuration, playground, status port, and the wiring of a store and a PD member.
//!
//! A process serves nothing before it knows which cluster its data belongs to.

pub mod cli;
mod compat;
pub mod config;
mod diagnostics;
pub mod failure;
mod log_file;
pub mod node;
pub mod playground;
pub mod status;

/// Version that `--version` and the status port tell.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Commit the binary was built from; `unknown` outside a checkout.
pub const COMMIT: &str = env!("FERRITE_COMMIT");
