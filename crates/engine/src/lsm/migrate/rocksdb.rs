//! Converts the directory of the RocksDB engine, which releases 0.1.0 to 0.6.0 offered.
//!
//! Every release stored the same pairs in RocksDB as in this engine, under the same names of column families. The conversion
//! copies them without looking at them. The apply states are among them, so the store's Raft log still fits.
//!
//! For a directory `engine`, the steps are:
//!
//! 1. Copy all pairs into a new engine in `engine.converting`, and sync it.
//! 2. Open the copy again, and compare it with the original.
//! 3. Exchange the two directories in one atomic rename. With two renames, a server could start between them and create an
//!    empty engine.
//! 4. Rename the original to `engine.rocksdb`. It stays until the operator deletes it.
//!
//! After a kill, a repetition starts again if `engine` is still the original, and otherwise does step 4.

#[cfg(feature = "rocksdb")]
mod reader;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::{fs, io};

use base::ByteSize;
use bytes::Bytes;
use rustix::fs::{CWD, RenameFlags};

use crate::disk::Disk;
use crate::lsm::dir::sync_dir;
use crate::lsm::format::{self, FORMAT_FILE};
use crate::{Cf, Engine, EngineConfig, Error, LsmEngine, Result};

/// The conversion needs the size of the original, a quarter more in case its data compresses less, and this.
const SPARE_BYTES: u64 = 256 << 20;

/// One ingestion takes this many times the memtable size. The size of new SSTs then grows with their column family.
const CHUNK_MEMTABLES: usize = 16;

/// The outcome of [`Converter::run`].
#[derive(Debug, PartialEq, Eq)]
pub struct Converted {
    /// The pairs that were copied and compared. `None` if the directory already had this engine.
    pub pairs: Option<u64>,
    /// Where RocksDB's files are now, unless they were deleted.
    pub original: Option<PathBuf>,
}

/// Converts the directory of one engine.
pub struct Converter {
    dir: PathBuf,
    open_source: fn(&Path) -> Result<Box<dyn Source>>,
}

/// The pairs of the original. Reading them changes no file.
trait Source {
    /// In ascending order.
    fn pairs(&self, cf: Cf) -> Box<dyn Iterator<Item = Result<(Bytes, Bytes)>> + '_>;
}

impl Converter {
    /// Fails if `dir` needs a conversion and this build cannot read RocksDB. Changes nothing.
    pub fn new(dir: &Path) -> Result<Converter> {
        #[cfg(feature = "rocksdb")]
        let open_source = reader::open;
        #[cfg(not(feature = "rocksdb"))]
        let open_source = {
            check_converted(dir)?;
            |dir: &Path| Err(unconverted(dir))
        };
        // If the directory is a link to another disk, the copy belongs on that disk.
        let dir = dir.canonicalize().map_err(|e| Error::from_io("find the engine", dir, e))?;
        Ok(Converter { dir, open_source })
    }

    /// Converts the directory, or completes an interrupted conversion. The caller must have locked the data directory.
    pub fn run(&self, config: &EngineConfig) -> Result<Converted> {
        self.run_on(&Disk::new(&self.dir), config)
    }

    fn run_on(&self, disk: &Disk, config: &EngineConfig) -> Result<Converted> {
        let dir = &self.dir;
        let [copy, kept] = [".converting", ".rocksdb"].map(|suffix| {
            let mut path = dir.clone().into_os_string();
            path.push(suffix);
            PathBuf::from(path)
        });
        let parent = dir.parent().expect("the root is no engine");
        let mut pairs = None;
        if is_rocksdb(dir) {
            if let Some(other) = [&kept, &copy].into_iter().find(|path| is_rocksdb(path)) {
                return Err(failed(format!(
                    "{} holds another RocksDB directory; move it away",
                    other.display()
                )));
            }
            remove(&copy)?;
            self.check_space(disk)?;
            let exchanged = self.write_copy(disk, &copy, config).and_then(|pairs| {
                let exchanged = rustix::fs::renameat_with(CWD, dir, CWD, &copy, RenameFlags::EXCHANGE);
                exchanged.map_err(|e| Error::from_io("exchange the copy with the original", parent, e.into()))?;
                Ok(pairs)
            });
            // If the removal fails too, the next attempt repeats it.
            pairs = Some(exchanged.inspect_err(|_| drop(remove(&copy)))?);
        } else if format::read_format(dir)?.is_none() {
            return Err(failed(format!("{} holds no engine", dir.display())));
        }
        sync_dir(parent)?;
        if is_rocksdb(&copy) {
            fs::rename(&copy, &kept).map_err(|e| Error::from_io("rename the original", parent, e))?;
            sync_dir(parent)?;
        }
        let original = kept.exists().then_some(kept);
        Ok(Converted { pairs, original })
    }

    fn check_space(&self, disk: &Disk) -> Result<()> {
        let io = |e| Error::from_io("measure the disk space", &self.dir, e);
        let sizes = fs::read_dir(&self.dir).map_err(io)?.map(|file| Ok(file?.metadata()?.len()));
        let bytes: u64 = sizes.sum::<io::Result<_>>().map_err(io)?;
        let (required, free) = (bytes + bytes / 4 + SPARE_BYTES, disk.free_bytes().map_err(io)?);
        if free >= required {
            return Ok(());
        }
        Err(failed(format!(
            "a copy of {} requires {} of free disk space, but only {} is free; free up space and repeat the command",
            self.dir.display(),
            ByteSize::mib(required.div_ceil(1 << 20)),
            ByteSize::mib(free >> 20),
        )))
    }

    /// Writes a durable copy that equals the original, and returns the number of its pairs.
    fn write_copy(&self, disk: &Disk, copy: &Path, config: &EngineConfig) -> Result<u64> {
        let source = (self.open_source)(&self.dir)?;
        let engine = LsmEngine::open_inline_on(disk, copy, config)?;
        let chunk_bytes = CHUNK_MEMTABLES * engine.core.config.memtable_size.as_usize();
        for cf in Cf::ALL {
            let mut pairs = source.pairs(cf).peekable();
            while pairs.peek().is_some() {
                let mut bytes = 0;
                let mut chunk = std::iter::from_fn(|| {
                    let (key, value) = pairs.next_if(|pair| pair.is_ok() && bytes < chunk_bytes)?.ok()?;
                    bytes += key.len() + value.len();
                    Some((key, value))
                });
                engine.ingest(cf, &mut chunk)?;
                pairs.next_if(Result::is_err).transpose()?;
            }
        }
        engine.sync()?;
        drop(engine);

        let (snapshot, mut pairs) = (crate::lsm::open_read_only(disk, copy)?.snapshot(), 0);
        for cf in Cf::ALL {
            let (mut expected, mut found) = (source.pairs(cf), snapshot.cursor(cf, b"", b"")?);
            found.bypass_cache();
            loop {
                match (expected.next().transpose()?, found.next()?) {
                    (None, None) => break,
                    (expected, found) if expected == found => pairs += 1,
                    _ => {
                        return Err(failed(format!(
                            "the copy of column family {} differs from {}, which is unchanged; check the disk and the memory, and \
                             repeat the command",
                            cf.name(),
                            self.dir.display()
                        )));
                    }
                }
            }
        }
        Ok(pairs)
    }
}

/// Fails with the instructions for the conversion if RocksDB wrote `dir`.
pub(in crate::lsm) fn check_converted(dir: &Path) -> Result<()> {
    if is_rocksdb(dir) { Err(unconverted(dir)) } else { Ok(()) }
}

/// Either file suffices, so that a directory that has lost one of them does not pass for a new one.
fn is_rocksdb(dir: &Path) -> bool {
    ["CURRENT", "IDENTITY"].iter().any(|name| dir.join(name).exists()) && !dir.join(FORMAT_FILE).exists()
}

fn unconverted(dir: &Path) -> Error {
    // A store keeps its engine in `store/engine`.
    let data_dir = dir.ancestors().nth(2).unwrap_or(dir);
    Error::Backend {
        act: "open the engine",
        message: format!(
            "{} holds RocksDB data, which must be converted once; build `ferrite` with `cargo build --release -p ferrite-server \
             --features rocksdb`, stop the node, and run `ferrite ctl offline convert-rocksdb {}` with that binary (see \
             docs/operate/leave-rocksdb.md)",
            dir.display(),
            data_dir.display()
        ),
    }
}

fn failed(message: String) -> Error {
    let act = "convert from RocksDB";
    Error::Backend { act, message }
}

fn remove(copy: &Path) -> Result<()> {
    match fs::remove_dir_all(copy) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(Error::from_io("remove an incomplete copy", copy, e)),
        _ => Ok(()),
    }
}
