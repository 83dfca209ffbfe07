//! Raw and transactional request logic over [`engine::kv::Kv`]: validation, reads, follower reads, commands and GC.
//!
//! # Layers
//!
//! Each row uses only the rows above it, and a test enforces that.
//!
//! | Modules | Contents |
//! |---|---|
//! | [`trace`], `api_version`, [`injected_bugs`] | Where a request spends its time; [`ApiVersion`] |
//! | [`call`], [`budget`], [`panic`](mod@panic), [`read_pool`], [`disk_reads`], `inbox` | A request's resources; feed events |
//! | [`offload`], [`throttle`], `stamps`, [`led`] | A read's thread; a write's delay and timestamp; the regions to sweep |
//! | [`raw`], [`txn`] | Raw and transactional requests |
//! | [`feed`], [`import`] | Change feeds and ingestion, for both kinds of data |
//! | [`error`] | The conversion of all their errors to wire errors |

mod api_version;
pub mod budget;
pub mod call;
pub mod disk_reads;
pub mod error;
pub mod feed;
pub mod import;
mod inbox;
pub mod injected_bugs;
pub mod led;
pub mod offload;
pub mod panic;
pub mod raw;
pub mod read_pool;
mod stamps;
#[cfg(test)]
mod tests;
pub mod throttle;
pub mod trace;
pub mod txn;

pub use api_version::ApiVersion;
