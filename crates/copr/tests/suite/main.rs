//! Runs requests over pairs in memory, and checks the decoded responses.

mod analyze;
mod boundaries;
mod boundary_values;
mod fixture;
mod formats;
mod malformed;
mod memory;
mod plans;
