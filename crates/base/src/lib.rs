//! Types and utilities that all Ferrite crates share: ids, time, sizes, key encoding and ranges, rate limits, threads, shutdown,
//! timers and tasks, durable files, logging and metrics.
//!
//! Invariants:
//!
//! - Nothing here depends on the contents of regions, the wire protocol or the disk format.
//! - Each kind of id has its own newtype.
//! - Only [`codec`] encodes and decodes memcomparable keys.

pub mod apply;
pub mod clock_map;
pub mod codec;
pub mod durable;
pub mod expiry;
mod file_lock;
pub mod ids;
pub mod injected_bugs;
mod key_range;
pub mod lease;
pub mod level;
pub mod log;
pub mod log_buffer;
pub mod metrics;
pub mod options;
pub mod priority;
pub mod runtime;
pub mod secret;
pub mod shutdown;
pub mod size;
pub mod stage;
pub mod thread;
pub mod time;
pub mod timings;
pub mod token_bucket;

pub use clock_map::ClockMap;
pub use file_lock::FileLock;
pub use ids::{ClusterId, PeerId, RegionId, StoreId, Ts};
pub use key_range::KeyRange;
pub use level::{ClusterLevel, SharedLevel};
pub use size::{ByteSize, TimeSpan};
pub use time::{MonoTime, WallTime};
pub use timings::Timings;

/// The commit that the binary was built from, or `unknown` outside a checkout.
pub const BUILD_COMMIT: &str = match option_env!("FERRITE_COMMIT") {
    Some(commit) => commit,
    None => "unknown",
};
