//! A size-limited blob store on disk. Blobs are verified when written, stored compressed, and evicted by least recent use.
//!
//! An [`Upload`] writes a blob and publishes it atomically. A [`Blob`] reads it by range, as uploaded or as zstd. The build cache
//! and the thumbnail service use the store. All calls block, so async callers must use a blocking pool. Sockets, protocols and
//! access control belong to the callers.
//!
//! | Path | Contents |
//! |---|---|
//! | `segments/` | blobs below 64 KiB, many per file |
//! | `files/` | larger blobs, one per file |
//! | `journal/` | the index |
//! | `tmp/` | uploads in flight |
//! | `lock`, `marker` | the process lock, and how the last run ended |
//!
//! Invariants:
//!
//! - The bytes on disk, including uploads in flight, never exceed [`Config::size_max`]. If the disk holds less, the store
//!   evicts by its free space instead.
//! - A blob is served only if its content had the expected digest when it was written. If the machine stopped without
//!   [`Store::close`], it is verified again first.
//! - An upload is discarded as a duplicate only if the earlier blob's file still exists.
//! - Other users of the machine cannot read blobs or the journal ([`private`]).
//! - A blob stays readable for as long as a reader holds it.
//! - The journal never refers to bytes that were not written first. It refers to deleted files only if the disk was full.

mod blob;
mod config;
mod disk;
mod error;
mod frames;
#[doc(hidden)]
pub mod fuzz;
mod gc;
mod hot;
mod index;
mod journal;
mod key;
mod loan;
mod marker;
mod metrics;
pub mod private;
mod segments;
mod spaces;
mod spool;
mod store;
mod upload;
mod usage;
mod verify;

pub use blob::{Blob, Cursor, Encoding, Step};
pub use config::{Config, SyncMode};
pub use error::Error;
pub use frames::{FRAME, Form, SMALL, Table, frame_len, frames_of, table_len, wrap_raw};
pub use index::{Entry, Index, Place};
pub use journal::{Record, replay};
pub use key::{Content, Key};
pub use loan::{LOAN_MAX, Loan};
pub use spaces::{SHARED_SPACE, SpaceId};
pub use spool::Spool;
pub use store::{Presence, Stats, Store, Used};
pub use upload::Upload;
pub use verify::{Report, Verifier};

#[cfg(test)]
mod tests;
