//! Bulk transfers through the ordinary client, which also work with TiKV: migrations, exports, and the copies of a standby.
//!
//! Records are read from a cluster (`source`) or written to one (`target`). They move in chunks of bounded size, and the next
//! chunk is read while the current one is written. `origin` chooses the snapshot to read.

mod checkpoint;
pub(crate) mod checks;
pub(crate) mod cuts;
pub(crate) mod damage;
mod dataset;
mod error;
mod export;
mod import;
mod key_set;
mod migrate;
mod notice;
pub(crate) mod origin;
mod record;
pub(crate) mod source;
pub mod standby_job;
pub mod target;
pub(crate) mod verify;

pub use checkpoint::create_partial;
pub use checks::has_keys;
pub(crate) use dataset::Client;
pub use dataset::{Dataset, api_version, keyspace_id};
pub(crate) use error::Context;
pub use error::{Error, Result, Unready};
pub use export::export;
pub use import::Import;
pub use key_set::KeySet;
pub use migrate::{MigrateOptions, Migrated, Migration};
pub use notice::{Notice, Notify};
pub(crate) use record::{CHUNK_BYTES_MAX, CHUNK_RECORDS_MAX};
pub use record::{Chunk, Record, Totals};
pub use source::TtlPolicy;
pub use verify::{Comparison, Digest};

/// A range of raw or of transactional keys.
#[derive(Clone, Debug)]
pub struct Keys {
    pub is_txn: bool,
    pub range: client::KeyRange,
}
