//! Raw and transactional request logic over [`engine::kv::Kv`]: validation, reads, follower reads, commands and GC.

mod api_version;
pub mod budget;
pub mod call;
pub mod error;
pub mod feed;
pub mod import;
pub mod injected_bugs;
pub mod offload;
pub mod panic;
pub mod raw;
pub mod read_pool;
pub mod runtime;
pub mod throttle;
pub mod trace;
pub mod txn;

pub use api_version::ApiVersion;
