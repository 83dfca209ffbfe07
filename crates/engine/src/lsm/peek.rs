//! Reads one column family of a closed engine, in any format, without changing a file.

use std::path::Path;
use std::sync::Arc;

use super::format::{self, FORMAT_1};
use super::log;
use super::manifest::{self, Manifest};
use super::memtable::Memory;
use super::migrate::format_1;
use super::readers::{Current, Readers, Shared};
use super::record::Body;
use super::rows::Rows;
use super::snapshot::View;
use super::sst::Files;
use super::version::Version;
use crate::disk::Disk;
use crate::{Cf, Result, Snapshot};

/// The size of the block cache and of the row cache.
const CACHE_BYTES: u64 = 1 << 20;

/// See [`crate::peek`].
pub fn peek(disk: &Disk, dir: &Path, cf: Cf) -> Result<Option<Arc<dyn Snapshot>>> {
    let Some((name, key)) = format::read_format(dir)? else {
        return Ok(None);
    };
    let lock = format::lock(dir)?;
    let mut manifest = match name {
        FORMAT_1 => format_1::convert(disk, dir)?,
        _ => Manifest::read(dir, disk.keyring())?.0,
    };
    let flushed = manifest.families.iter().map(|family| family.flushed).min().unwrap_or(0);
    let (files, mut version) = (Files::new(disk, dir, CACHE_BYTES), Version::default());
    manifest::open_family(&mut version, dir, &files, cf, manifest.families.swap_remove(cf as usize), 0)?;
    let memory = Arc::new(Memory::new(1));
    let (found, _tails) = log::read_chain(&dir.join("log"), key, disk.keyring(), flushed, |seqno, mut ops| {
        ops.retain(|op| op.cf() == cf && seqno > version[cf].flushed);
        if !ops.is_empty() {
            memory.insert(seqno, &ops, &Body::encode(&ops));
        }
    })?;
    let shared = Shared {
        rows: Rows::new(CACHE_BYTES),
        bursts: Default::default(),
        skips: Default::default(),
        dead_ranges: Default::default(),
        _directory_lock: lock,
    };
    let current = Current {
        memory,
        version: Arc::new(version),
        shared: Arc::new(shared),
    };
    Ok(Some(Arc::new(View::new(&Readers::new(found.last + 1, current, 1)))))
}
