//! Files of sorted pairs that wait to be ingested. `storage::import` describes the protocol.
//!
//! A *staged* file is temporary: it disappears with its handle or its process. A *pinned* file is durable, and stays for as long
//! as a Raft entry that names it can still be applied on this store.

mod dir;
mod format;
mod memory;

use std::io::{self, Read, Seek, Write};

use base::RegionId;
use prost::Message;
use proto::ferrite_raft::{ApplyState, Ingest, RegionState, region_state};
use proto::metapb::RegionEpoch;

pub use dir::DirStaging;
pub use format::{Encoder, LoadError, Loaded, Summary, Times, Value, load, txn_range};
pub use memory::MemStaging;

use crate::{Cf, Engine, Error, Result, Snapshot, keys};

/// The name of a pinned file. At most one Raft entry refers to it, and that entry takes effect only in this term and epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pin {
    pub region: RegionId,
    pub version: u64,
    pub conf_ver: u64,
    pub term: u64,
    /// Chosen by the leader, and unique within its term.
    pub number: u64,
}

impl Pin {
    /// The files of an ingest command, in the order in which they are loaded.
    pub fn all(region: RegionId, epoch: RegionEpoch, ingest: Ingest) -> impl Iterator<Item = Pin> {
        (ingest.first_file..ingest.first_file.saturating_add(ingest.files.into())).map(move |number| Pin {
            region,
            version: epoch.version,
            conf_ver: epoch.conf_ver,
            term: ingest.term,
            number,
        })
    }
}

/// Where a store keeps the files. Every method may block.
pub trait Staging: Send + Sync {
    fn create(&self) -> io::Result<Box<dyn Staged>>;
    /// Opens a pinned file for loading. Fails with [`io::ErrorKind::StorageFull`] if its SSTs would not fit on the disk.
    fn open(&self, pin: Pin) -> io::Result<Box<dyn Source>>;
    fn pinned(&self) -> io::Result<Vec<Pin>>;
    /// Deletes a pinned file if it exists. [`remove_obsolete`] repeats a deletion that fails or is lost in a crash.
    fn remove(&self, pin: Pin);
}

/// A staged file. Dropping it deletes the file.
pub trait Staged: Write + Send {
    /// Syncs and closes the file.
    fn finish(&mut self) -> io::Result<()>;
    /// Pins a finished file durably.
    fn pin(self: Box<Self>, pin: Pin) -> io::Result<()>;
}

/// An open pinned file.
pub trait Source: Read + Seek {}

impl<T: Read + Seek> Source for T {}

/// The applied epoch of this store's replica of a region, or `None` if it has no initialized one.
pub fn applied_epoch(snapshot: &dyn Snapshot, region: RegionId) -> Result<Option<RegionEpoch>> {
    let state: RegionState = read(snapshot, &keys::region_state(region))?;
    let is_live = state.state() != region_state::State::Tombstone;
    Ok(state.region.filter(|_| is_live).and_then(|region| region.region_epoch))
}

/// Deletes the pinned files whose replica is gone or has passed their term or epoch, and returns their number.
pub fn remove_obsolete(staging: &dyn Staging, engine: &dyn Engine) -> Result<usize> {
    // The list comes first: a file that is pinned later may belong to a replica that the snapshot lacks.
    let pinned = staging.pinned().map_err(|error| file_error("list files to ingest", &error))?;
    let snapshot = engine.snapshot();
    let mut obsolete = Vec::new();
    for pin in pinned {
        let applied: ApplyState = read(&*snapshot, &keys::apply_state(pin.region))?;
        let is_past = |epoch: RegionEpoch| epoch.version > pin.version || epoch.conf_ver > pin.conf_ver;
        if applied.applied_term > pin.term || applied_epoch(&*snapshot, pin.region)?.is_none_or(is_past) {
            obsolete.push(pin);
        }
    }
    if !obsolete.is_empty() {
        // A crash must not return the replica to a state that needs the files.
        engine.sync()?;
        obsolete.iter().for_each(|pin| staging.remove(*pin));
    }
    Ok(obsolete.len())
}

fn read<M: Message + Default>(snapshot: &dyn Snapshot, key: &[u8]) -> Result<M> {
    M::decode(snapshot.get(Cf::Local, key)?.unwrap_or_default()).map_err(|error| Error::Corrupt {
        what: format!("region metadata: {error}"),
    })
}

fn file_error(act: &'static str, error: &io::Error) -> Error {
    let message = error.to_string();
    Error::Backend { act, message }
}

#[cfg(test)]
mod tests;
