//! A store's Raft snapshots. Received ones are files named `got-<region>-<term>-<index>.snap`. Outgoing ones are never
//! written to disk: they are read from an engine snapshot at the speed of the network.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufReader, BufWriter};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use base::{ByteSize, RegionId};
use crypto::{Keyring, Purpose, Usage, stream};
use engine::bulk::LoadId;
use engine::disk::{self, Disk, PacedFile, Reservation};
use engine::{Engine, Snapshot};
use parking_lot::Mutex;
use proto::metapb::Region;
use tracing::warn;

use super::loading::{Loading, Loads};
use super::{Checker, Generate, Generated, Head, Key, Part, Snapshots};
use crate::log::LogPosition;
use crate::space::Reserve;
use crate::{Error, Result};

/// The free space that even a snapshot that may use the reserve leaves, so that the engine can still flush.
const KEEP_FREE_MIN: ByteSize = ByteSize::mib(8);

/// The directory of received snapshots, and the outgoing snapshots. A file gets its final name only once it is complete and
/// durable.
pub struct FileSnapshots {
    dir: Arc<Directory>,
    /// The newest outgoing snapshot of each region. The reference is weak, because a snapshot pins overwritten data in the
    /// engine.
    made: Mutex<HashMap<RegionId, (Key, Weak<OutgoingSnapshot>)>>,
}

struct Directory {
    path: PathBuf,
    /// Stays open, so that a sync needs no free descriptor.
    handle: File,
    disk: Disk,
    keep_free: ByteSize,
    loads: Loads,
    /// By file name. It is locked while a file is deleted or gets its final name, so that a late deletion cannot remove a
    /// snapshot that was received again. Lock it before `discarded`.
    held: Mutex<HashMap<String, Held>>,
    /// The files that count as deleted, although they still exist. Never locked during I/O.
    discarded: Mutex<BTreeSet<String>>,
}

/// What a received snapshot holds until its file is deleted.
#[derive(Default)]
struct Held {
    /// The disk space for installing it.
    reservation: Option<Reservation>,
    /// Includes the loads of the duplicates that the file has replaced, because the applier may be installing one of those.
    loads: Vec<LoadId>,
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

type FileWriter = stream::Writer<BufWriter<PacedFile>>;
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

/// A Raft snapshot that is being received. Dropping it before [`finish`](Receiving::finish) deletes its files.
pub struct Receiving {
    temporary: PathBuf,
    dir: Arc<Directory>,
    key: Key,
    sink: Option<Sink>,
    /// Held until the file has its final name.
    data_key: crypto::Key,
    checker: Checker,
    /// The durable load, until a file with its final name has it.
    load: Option<LoadId>,
    reservation: Option<Reservation>,
    reserve: Reserve,
}

/// Where the parts of an incoming snapshot go.
enum Sink {
    File(FileWriter),
    Engine(Loading),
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
            dir: Arc::new(Directory {
                path: dir.to_owned(),
                handle: File::open(dir)?,
                disk: disk.clone(),
                keep_free,
                loads: Loads::default(),
                held: Mutex::default(),
                discarded: Mutex::default(),
            }),
            made: Mutex::default(),
        })
    }

    pub fn key_usage(&self) -> io::Result<Usage> {
        disk::stream_usage(&self.dir.path)
    }

    fn received_path(&self, key: Key) -> PathBuf {
        self.dir.path.join(name(key))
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
        let temporary = self.dir.path.join(format!("{}.{attempt}.tmp", name(key)));
        let data_key = self.dir.disk.keyring().current();
        let sink = match self.dir.loads.begin(region) {
            Some(loading) => Sink::Engine(loading),
            None => Sink::File(create(&self.dir.disk, &temporary, &Head::without_load(region), &data_key)?),
        };
        Ok(Receiving {
            temporary,
            dir: self.dir.clone(),
            key,
            sink: Some(sink),
            data_key,
            checker: Checker::default(),
            load: None,
            reservation: None,
            reserve: Reserve::Keep,
        })
    }

    /// Makes a received snapshot count as deleted, without I/O. [`FileSnapshots::delete_discarded`] deletes its file.
    pub fn discard(&self, key: Key) {
        self.dir.discarded.lock().insert(name(key));
    }

    /// Deletes the files of the discarded snapshots that have not been received again.
    pub fn delete_discarded(&self) {
        let (mut held, mut loads) = (self.dir.held.lock(), Vec::new());
        let names = self.dir.discarded.lock().clone();
        for name in names {
            loads.extend(self.delete(&mut held, &name));
            self.dir.discarded.lock().remove(&name);
        }
        drop(held);
        self.release(loads);
    }

    /// Returns the loads that the file no longer names.
    fn delete(&self, held: &mut HashMap<String, Held>, name: &str) -> Vec<LoadId> {
        // A file that cannot be deleted now only wastes disk space.
        let is_deleted = fs::remove_file(self.dir.path.join(name)).is_ok();
        held.remove(name).filter(|_| is_deleted).unwrap_or_default().loads
    }

    /// Releases the loads of deleted files. A file that a power cut brought back without its load could not be installed.
    fn release(&self, loads: Vec<LoadId>) {
        if loads.is_empty() {
            return;
        }
        match self.dir.handle.sync_all() {
            Ok(()) => self.dir.loads.release(loads),
            Err(error) => warn!(%error, "cannot free the data of a raft snapshot before the next start"),
        }
    }

    /// Assigns the engine's `loads` to the files that name them, and returns the others.
    fn claim(&self, mut loads: Vec<LoadId>) -> io::Result<Vec<LoadId>> {
        for key in self.received()? {
            let (head, _) = self.open_received(key).map_err(io::Error::other)?;
            loads.retain(|id| Some(*id) != head.load);
            self.dir.held.lock().entry(name(key)).or_default().loads = Vec::from_iter(head.load);
        }
        Ok(loads)
    }

    fn open_received(&self, key: Key) -> Result<(Head, FileReader)> {
        let disk = &self.dir.disk;
        disk.retry_open(|| open(&self.received_path(key), disk.keyring()))
            .map_err(|source| Error::Snapshot {
                act: "open",
                region: key.region,
                source,
            })
    }
}

fn create(disk: &Disk, path: &Path, head: &Head, key: &crypto::Key) -> io::Result<FileWriter> {
    let file = disk.retry_open(|| File::create(path))?;
    let out = BufWriter::with_capacity(256 << 10, PacedFile::on(disk, file));
    let mut out = stream::Writer::new(out, key, Purpose::Snapshot)?;
    head.write(&mut out)?;
    Ok(out)
}

/// Opens a snapshot file. Returns its header and a reader at the first part.
fn open(path: &Path, keyring: &Keyring) -> io::Result<(Head, FileReader)> {
    let input = stream::Reader::new(File::open(path)?, keyring, Purpose::Snapshot)?;
    let mut input = BufReader::with_capacity(256 << 10, input);
    Ok((Head::read(&mut input)?, input))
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
        let Directory { disk, keep_free, .. } = &*self.dir;
        let (space, least) = (disk.space()?, keep_free.0.min(KEEP_FREE_MIN.0));
        let (free_bytes, keep_free) = match self.reserve {
            Reserve::Keep => (space.usable, keep_free.0),
            Reserve::Use => (space.room, space.ballast + least),
            Reserve::UseBallast => (space.room, least.min(space.ballast / 4)),
        };
        let sink = self.sink.as_mut().expect("only finish takes the sink");
        let bytes = match (&*sink, part) {
            // The file and its SSTs will exist at the same time.
            (Sink::File(_), _) => self.checker.bytes,
            // The store's capacity does not account for an unfinished load.
            (Sink::Engine(loading), Part::Chunk { pairs, .. }) => loading.stored_bytes() + pairs.len() as u64,
            (Sink::Engine(loading), _) => loading.stored_bytes(),
        };
        // The new reservation replaces the old one.
        self.reservation = None;
        self.reservation = Some(disk.reserve_within(free_bytes, bytes, keep_free)?);
        match sink {
            Sink::File(out) => super::write_part(part, out),
            Sink::Engine(loading) => loading.add(part),
        }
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
        let out = match self.sink.take().expect("finish is called once") {
            Sink::File(out) => out,
            Sink::Engine(loading) => {
                let remainder = loading.finish()?;
                self.load = remainder.head.load;
                let mut out = create(&self.dir.disk, &self.temporary, &remainder.head, &self.data_key)?;
                remainder.write_parts(&mut out)?;
                out
            }
        };
        out.finish()?.into_inner().map_err(|e| e.into_error())?.sync_all()?;
        let (name, mut all) = (name(self.key), self.dir.held.lock());
        fs::rename(&self.temporary, self.dir.path.join(&name))?;
        self.dir.discarded.lock().remove(&name);
        let held = all.entry(name).or_default();
        held.reservation = self.reservation.take();
        held.loads.extend(self.load.take());
        drop(all);
        self.dir.handle.sync_all()
    }
}

impl Drop for Receiving {
    fn drop(&mut self) {
        // The file no longer exists after `finish`. If deleting it fails, the next start does so.
        drop(fs::remove_file(&self.temporary));
        self.dir.loads.release(self.load);
    }
}

impl Snapshots for FileSnapshots {
    fn attach(&self, engine: &Arc<dyn Engine>) {
        match self.claim(self.dir.loads.attach(engine)) {
            Ok(unclaimed) => self.release(unclaimed),
            // The unreadable file may name any load.
            Err(error) => warn!(error = %base::log::chain(&error), "cannot tell which data the raft snapshots need"),
        }
    }

    fn generate(&self, job: &Generate) -> Result<Generated> {
        Ok(self.generate_sized(job, 0))
    }

    fn region(&self, key: Key) -> Result<Region> {
        Ok(self.open_received(key)?.0.region)
    }

    fn load(&self, key: Key, engine: &dyn Engine) -> Result<()> {
        let (head, mut parts) = self.open_received(key)?;
        head.install(key, engine, &mut parts)
    }

    fn contains(&self, key: Key) -> bool {
        let is_discarded = self.dir.discarded.lock().contains(&name(key));
        !is_discarded && self.received_path(key).exists()
    }

    fn received(&self) -> io::Result<Vec<Key>> {
        let files = fs::read_dir(&self.dir.path)?.collect::<io::Result<Vec<_>>>()?;
        Ok(files.iter().filter_map(|file| parse(file.file_name().to_str()?)).collect())
    }

    fn remove(&self, key: Key) {
        let loads = self.delete(&mut self.dir.held.lock(), &name(key));
        self.release(loads);
    }
}
