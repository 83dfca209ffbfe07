//! A store's Raft snapshots. Received ones are files named `got-<region>-<term>-<index>.snap`. Outgoing ones are never
//! written to disk: they are read from an engine snapshot at the speed of the network.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use base::{ByteSize, RegionId};
use crypto::{Keyring, Purpose, Usage, stream};
use engine::disk::{self, BallastedFile, Disk, Reservation};
use engine::{Engine, Snapshot};
use parking_lot::Mutex;
use proto::metapb::Region;

use super::{Checker, Generate, Generated, Key, Part, Snapshots};
use crate::log::LogPosition;
use crate::space::Reserve;
use crate::{Error, Result};

/// The free space that even a snapshot that may use the reserve leaves, so that the engine can still flush.
const KEEP_FREE_MIN: ByteSize = ByteSize::mib(8);

/// The directory of received snapshots, and the outgoing snapshots. A file gets its final name only once it is complete and
/// durable.
pub struct FileSnapshots {
    dir: PathBuf,
    /// The newest outgoing snapshot of each region. The reference is weak, because a snapshot pins overwritten data in the
    /// engine.
    made: Mutex<HashMap<RegionId, (Key, Weak<OutgoingSnapshot>)>>,
    space: Arc<Reservations>,
    discarded: Arc<Discarded>,
}

/// The received snapshots that count as deleted, although their files still exist.
#[derive(Debug, Default)]
struct Discarded {
    /// Held while a file is deleted or gets its final name, so that a late deletion cannot remove a snapshot that was received
    /// again. Lock it before `names`.
    files: Mutex<()>,
    /// Never held during I/O.
    names: Mutex<BTreeSet<String>>,
}

/// The disk space for installing received snapshots. A snapshot's file and its SSTs exist at the same time.
#[derive(Debug)]
struct Reservations {
    disk: Disk,
    keep_free: ByteSize,
    /// By file name.
    held: Mutex<HashMap<String, Reservation>>,
}

fn name(key: Key) -> String {
    format!("got-{}-{}-{}.snap", key.region, key.position.term, key.position.index)
}

fn parse(name: &str) -> Option<Key> {
    let mut numbers = name.strip_prefix("got-")?.strip_suffix(".snap")?.split('-');
    let mut next = || numbers.next()?.parse().ok();
    let (region, term, index) = (RegionId(next()?), next()?, next()?);
    Some(Key {
        region,
        position: LogPosition { index, term },
    })
}

type FileWriter = stream::Writer<BufWriter<SyncingWriter>>;
type FileReader = BufReader<stream::Reader<File>>;

/// An outgoing Raft snapshot, backed by an engine snapshot.
pub struct OutgoingSnapshot {
    number: u64,
    region: Region,
    data: Arc<dyn Snapshot>,
    stored_bytes: u64,
    /// The chunks' checksums from the first read.
    checksums: Mutex<Vec<u32>>,
}

impl OutgoingSnapshot {
    /// Returns a random ID that distinguishes this snapshot from all others, on any store.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the estimated space that the region took on this store when the snapshot was generated, or zero if it is unknown.
    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    /// Passes the parts to `give`, starting at `first_chunk`. Fails if a chunk differs from an earlier read, because a compaction
    /// has dropped garbage since. The chunk boundaries would shift, and a receiver that resumes would miss pairs.
    pub fn read(&self, first_chunk: u64, give: &mut dyn FnMut(Part) -> io::Result<()>) -> io::Result<()> {
        let mut chunk = 0;
        super::write_parts(&*self.data, &self.region, &mut |part| {
            let crc = match &part {
                Part::Chunk { crc, .. } => *crc,
                Part::FeedState(state) => crc32fast::hash(state),
                Part::Tail { .. } => return give(part),
            };
            self.check_chunk(chunk, crc)?;
            chunk += 1;
            if chunk as u64 > first_chunk { give(part) } else { Ok(()) }
        })
    }

    fn check_chunk(&self, chunk: usize, crc: u32) -> io::Result<()> {
        let mut checksums = self.checksums.lock();
        match checksums.get(chunk) {
            None => checksums.push(crc),
            Some(first) if *first == crc => {}
            Some(_) => return Err(super::bad("GC changed its data after it was first read")),
        }
        Ok(())
    }
}

/// A Raft snapshot that is being received. Dropping it before [`finish`](Receiving::finish) deletes its file.
#[derive(Debug)]
pub struct Receiving {
    temporary: PathBuf,
    dir: PathBuf,
    key: Key,
    out: Option<FileWriter>,
    /// Held until the file has its final name.
    _data_key: crypto::Key,
    checker: Checker,
    space: Arc<Reservations>,
    discarded: Arc<Discarded>,
    reservation: Option<Reservation>,
    reserve: Reserve,
}

impl FileSnapshots {
    /// Opens or creates the directory, and deletes incomplete files.
    pub fn open(dir: &Path) -> io::Result<FileSnapshots> {
        FileSnapshots::open_on(&Disk::new(dir), dir, ByteSize(0))
    }

    /// As [`FileSnapshots::open`]. Receiving fails with [`io::ErrorKind::StorageFull`] if installing the snapshot would leave
    /// less than `keep_free` on `disk`.
    pub fn open_on(disk: &Disk, dir: &Path, keep_free: ByteSize) -> io::Result<FileSnapshots> {
        fs::create_dir_all(dir)?;
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let received = path
                .file_name()
                .is_some_and(|name| name.to_string_lossy().starts_with("got-"));
            if !received || path.extension().is_none_or(|extension| extension != "snap") {
                fs::remove_file(&path)?;
            }
        }
        Ok(FileSnapshots {
            dir: dir.to_owned(),
            made: Mutex::default(),
            space: Arc::new(Reservations {
                disk: disk.clone(),
                keep_free,
                held: Mutex::default(),
            }),
            discarded: Arc::default(),
        })
    }

    pub fn key_usage(&self) -> io::Result<Usage> {
        disk::stream_usage(&self.dir)
    }

    fn received_path(&self, key: Key) -> PathBuf {
        self.dir.join(name(key))
    }

    /// As [`Snapshots::generate`], and records the snapshot's [`stored_bytes`](OutgoingSnapshot::stored_bytes).
    pub fn generate_sized(&self, job: &Generate, stored_bytes: u64) -> Generated {
        let data = Arc::new(OutgoingSnapshot {
            number: RandomState::new().hash_one((job.key.region, job.key.position.index)),
            region: job.region.clone(),
            data: job.data.clone(),
            stored_bytes,
            checksums: Mutex::default(),
        });
        let mut made = self.made.lock();
        made.retain(|_, (_, made)| made.strong_count() > 0);
        made.insert(job.key.region, (job.key, Arc::downgrade(&data)));
        Generated {
            key: job.key,
            region: job.region.clone(),
            data,
        }
    }

    /// Returns an outgoing snapshot, unless it has been dropped.
    pub fn made(&self, key: Key) -> Option<Arc<OutgoingSnapshot>> {
        let made = self.made.lock();
        let (_, found) = made.get(&key.region).filter(|(of, _)| *of == key)?;
        found.upgrade()
    }

    /// Starts receiving a snapshot. Each attempt has its own temporary file, because duplicates can be in progress, even from
    /// before the directory was opened.
    pub fn receive(&self, key: Key, region: &Region) -> io::Result<Receiving> {
        let attempt = RandomState::new().hash_one(key.position.index);
        let temporary = self.dir.join(format!("{}.{attempt}.tmp", name(key)));
        let data_key = self.space.disk.keyring().current();
        let out = create(&self.space.disk, &temporary, region, &data_key)?;
        Ok(Receiving {
            temporary,
            dir: self.dir.clone(),
            key,
            out: Some(out),
            _data_key: data_key,
            checker: Checker::default(),
            space: self.space.clone(),
            discarded: self.discarded.clone(),
            reservation: None,
            reserve: Reserve::Keep,
        })
    }

    /// Makes a received snapshot count as deleted, without I/O. [`FileSnapshots::delete_discarded`] deletes its file.
    pub fn discard(&self, key: Key) {
        self.discarded.names.lock().insert(name(key));
    }

    /// Deletes the files of the discarded snapshots that have not been received again.
    pub fn delete_discarded(&self) {
        let _files = self.discarded.files.lock();
        let names = self.discarded.names.lock().clone();
        for name in names {
            self.delete(&name);
            self.discarded.names.lock().remove(&name);
        }
    }

    fn delete(&self, name: &str) {
        // A file that cannot be deleted now only wastes disk space.
        drop(fs::remove_file(self.dir.join(name)));
        self.space.held.lock().remove(name);
    }

    fn open_received(&self, key: Key) -> Result<(Region, FileReader)> {
        self.space
            .disk
            .retry_open(|| open(&self.received_path(key), self.space.disk.keyring()))
            .map_err(|source| Error::Snapshot {
                act: "open",
                region: key.region,
                source,
            })
    }
}

/// The maximum amount of unsynced data in a snapshot file.
const UNSYNCED_MAX: usize = 1 << 20;

/// A file that syncs as it is written. One large sync at the end would delay all other syncs on the disk, including the Raft
/// log's.
#[derive(Debug)]
struct SyncingWriter {
    out: BallastedFile,
    unsynced: usize,
}

impl Write for SyncingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.unsynced += written;
        if self.unsynced >= UNSYNCED_MAX {
            self.out.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

fn create(disk: &Disk, path: &Path, region: &Region, key: &crypto::Key) -> io::Result<FileWriter> {
    let file = disk.retry_open(|| File::create(path))?;
    let out = BallastedFile {
        disk: disk.clone(),
        file,
    };
    let out = BufWriter::with_capacity(256 << 10, SyncingWriter { out, unsynced: 0 });
    let mut out = stream::Writer::new(out, key, Purpose::Snapshot)?;
    super::write_head(region, &mut out)?;
    Ok(out)
}

/// Opens a snapshot file. Returns its region and a reader at the first part.
fn open(path: &Path, keyring: &Keyring) -> io::Result<(Region, FileReader)> {
    let input = stream::Reader::new(File::open(path)?, keyring, Purpose::Snapshot)?;
    let mut input = BufReader::with_capacity(256 << 10, input);
    Ok((super::read_head(&mut input)?, input))
}

/// Makes a file durable under its final name.
fn publish(out: FileWriter, from: &Path, to: &Path, dir: &Path) -> io::Result<()> {
    out.finish()?.into_inner().map_err(|e| e.into_error())?.out.file.sync_all()?;
    fs::rename(from, to)?;
    File::open(dir)?.sync_all()
}

impl Receiving {
    /// Sets whether the snapshot may take most of the `keep_free` of [`FileSnapshots::open_on`]. By default it may not.
    #[must_use]
    pub fn with_reserve(mut self, reserve: Reserve) -> Receiving {
        self.reserve = reserve;
        self
    }

    /// Verifies and writes the next part.
    pub fn part(&mut self, part: &Part) -> io::Result<()> {
        self.checker.check(part)?;
        let Reservations { disk, keep_free, .. } = &*self.space;
        let (space, least) = (disk.space()?, keep_free.0.min(KEEP_FREE_MIN.0));
        let (free_bytes, keep_free) = match self.reserve {
            Reserve::Keep => (space.usable, keep_free.0),
            Reserve::Use => (space.room, space.ballast + least),
            Reserve::UseBallast => (space.room, least.min(space.ballast / 4)),
        };
        // The new reservation replaces the old one.
        self.reservation = None;
        self.reservation = Some(disk.reserve_within(free_bytes, self.checker.bytes, keep_free)?);
        let out = self.out.as_mut().expect("only finish takes the file");
        super::write_part(part, out)
    }

    /// Returns the number of chunks received.
    pub fn chunks(&self) -> u64 {
        self.checker.chunks
    }

    /// Syncs the snapshot and gives it its final name. Fails if parts are missing.
    pub fn finish(mut self) -> io::Result<()> {
        if !self.checker.whole {
            return Err(super::bad("the stream ended early"));
        }
        let out = self.out.take().expect("finish is called once");
        let _files = self.discarded.files.lock();
        self.discarded.names.lock().remove(&name(self.key));
        publish(out, &self.temporary, &self.dir.join(name(self.key)), &self.dir)?;
        let reservation = self.reservation.take().map(|reservation| (name(self.key), reservation));
        self.space.held.lock().extend(reservation);
        Ok(())
    }
}

impl Drop for Receiving {
    fn drop(&mut self) {
        // The file no longer exists after `finish`. If deleting it fails, the next start does so.
        drop(fs::remove_file(&self.temporary));
    }
}

impl Snapshots for FileSnapshots {
    fn generate(&self, job: &Generate) -> Result<Generated> {
        Ok(self.generate_sized(job, 0))
    }

    fn region(&self, key: Key) -> Result<Region> {
        Ok(self.open_received(key)?.0)
    }

    fn load(&self, key: Key, engine: &dyn Engine) -> Result<()> {
        let (region, mut input) = self.open_received(key)?;
        super::load_parts(key, &region, engine, &mut || super::read_part(&mut input))
    }

    fn contains(&self, key: Key) -> bool {
        let is_discarded = self.discarded.names.lock().contains(&name(key));
        !is_discarded && self.received_path(key).exists()
    }

    fn received(&self) -> io::Result<Vec<Key>> {
        let files = fs::read_dir(&self.dir)?.collect::<io::Result<Vec<_>>>()?;
        Ok(files.iter().filter_map(|file| parse(file.file_name().to_str()?)).collect())
    }

    fn remove(&self, key: Key) {
        self.delete(&name(key));
    }
}
