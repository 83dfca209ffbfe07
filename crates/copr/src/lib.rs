//! The coprocessor: executes the plans, statistics requests and checksums that TiDB pushes down.
//!
//! [`Job::new`] decodes and checks a request without reading data. Each [`Job::step`] then takes one batch of pairs from a
//! [`Scan`] and processes it, so the caller decides between steps whether to continue, yield or give up.
//!
//! For `SELECT SUM(b) FROM t WHERE a > 5`, a step decodes `a` for up to 1,024 rows, evaluates the filter over that column,
//! decodes `b` for the rows that passed, and adds them to the sum. The last step encodes the response.
//!
//! Invariants:
//!
//! - Malformed requests, rows and index entries give an [`Error`], never a panic.
//! - A page is a complete result for the keys that it covers. TiDB merges pages as it merges the results of regions.
//!
//! This crate knows nothing of MVCC, regions or threads. See `docs/internals/coprocessor.md`.

mod analyze;
mod checksum;
mod codec;
mod dag;
mod footprint;
#[doc(hidden)]
pub mod fuzz;
mod job;
mod scan;
pub mod tipb;

pub use copr_expr::{Error, Result};
pub use job::{Failure, Job, Kind, Options, Output, Paging};
pub use scan::{Access, Pair, Scan};
