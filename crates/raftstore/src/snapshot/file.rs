//! Raft snapshots of a store: received ones are files, `got-<region>-<term>-<index>.snap`. Those to be sent are never written out: what the engine held at
//! that moment is read as it is sent, at the pace of the network.

use std::collections::HashMap;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use base::{ByteSize, RegionId};
use engine::disk::{Disk, Reservation};
use engine::{Engine, Snapshot};
use parking_lot::Mutex;
use proto::metapb::Region;

use super::{Checker, Generate, Generated, Key, Part, Snapshots};
use crate::storage::LogPosition;
use crate::{Error, Result};

/// A folder of received raft snapshots, and those to be sent. A file gets its final name only once it is whole and durable.
pub struct FileSnapshots {
    dir: PathBuf,
    /// The newest of each region. Whoever wants it sent keeps it: the engine cannot let go of anything that was overwritten meanwhile.
    made: Mutex<HashMap<RegionId, (Key, Weak<Made>)>>,
    space: Arc<Reservations>,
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

/// A raft snapshot to be sent. Holds what the engine had at that moment.
pub struct Made {
    number: u64,
    region: Region,
    data: Arc<dyn Snapshot>,
    /// Of the chunks as they were read first.
    checksums: Mutex<Vec<u32>>,
}

impl Made {
    /// Tells this one from all others, of other stores too.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Gives its parts from this chunk on, always the same ones. Fails where they would differ, as a compaction dropped garbage since: the
    /// chunks would begin elsewhere, and a receiver that holds some of before would miss pairs.
    pub fn read(&self, first_chunk: u64, give: &mut dyn FnMut(Part) -> io::Result<()>) -> io::Result<()> {
        let mut chunk = 0;
        super::write_parts(&*self.data, &self.region, &mut |part| match part {
            Part::Chunk { crc, .. } => {
                self.check_chunk(chunk, crc)?;
                chunk += 1;
                if chunk as u64 > first_chunk { give(part) } else { Ok(()) }
            }
            Part::Tail { .. } => give(part),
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

/// A raft snapshot being received. Dropped before [`finish`](Receiving::finish), it leaves nothing.
#[derive(Debug)]
pub struct Receiving {
    temporary: PathBuf,
    dir: PathBuf,
    key: Key,
    out: Option<BufWriter<Steady>>,
    checker: Checker,
    space: Arc<Reservations>,
    reservation: Option<Reservation>,
}

impl FileSnapshots {
    /// Opens the folder, making it if need be; removes what an earlier run left half done.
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
        })
    }

    fn got(&self, key: Key) -> PathBuf {
        self.dir.join(name(key))
    }

    /// One to be sent, if it is still here.
    pub fn made(&self, key: Key) -> Option<Arc<Made>> {
        let made = self.made.lock();
        let (_, found) = made.get(&key.region).filter(|(of, _)| *of == key)?;
        found.upgrade()
    }

    /// Begins to receive one. Several may bring the same at once, even from before the folder was opened.
    pub fn receive(&self, key: Key, region: &Region) -> io::Result<Receiving> {
        let attempt = RandomState::new().hash_one(key.position.index);
        let temporary = self.dir.join(format!("{}.{attempt}.tmp", name(key)));
        let out = create(&temporary, region)?;
        Ok(Receiving {
            temporary,
            dir: self.dir.clone(),
            key,
            out: Some(out),
            checker: Checker::default(),
            space: self.space.clone(),
            reservation: None,
        })
    }

    fn open_got(&self, key: Key) -> Result<(Region, BufReader<File>)> {
        self.space
            .disk
            .retry_open(|| open(&self.got(key)))
            .map_err(|source| Error::Snapshot {
                act: "open",
                region: key.region,
                source,
            })
    }
}

/// Bytes of a snapshot that wait for the disk at most.
const UNSYNCED_MAX: usize = 1 << 20;

/// A file that goes to the disk as it is written. Left until the end, all of it would go at once, and every other sync on that disk, such as one of the
/// raft log, would wait for it.
#[derive(Debug)]
struct Steady {
    file: File,
    unsynced: usize,
}

impl Write for Steady {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.unsynced += written;
        if self.unsynced >= UNSYNCED_MAX {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn create(path: &Path, region: &Region) -> io::Result<BufWriter<Steady>> {
    let file = File::create(path)?;
    let mut out = BufWriter::with_capacity(256 << 10, Steady { file, unsynced: 0 });
    super::write_head(region, &mut out)?;
    Ok(out)
}

/// The region that the file is of, and its parts to be read.
fn open(path: &Path) -> io::Result<(Region, BufReader<File>)> {
    let mut input = BufReader::with_capacity(256 << 10, File::open(path)?);
    Ok((super::read_head(&mut input)?, input))
}

/// Makes a file durable under its final name.
fn publish(out: BufWriter<Steady>, from: &Path, to: &Path, dir: &Path) -> io::Result<()> {
    out.into_inner().map_err(|e| e.into_error())?.file.sync_all()?;
    fs::rename(from, to)?;
    File::open(dir)?.sync_all()
}

impl Receiving {
    /// Takes the next part, checked.
    pub fn part(&mut self, part: &Part) -> io::Result<()> {
        self.checker.check(part)?;
        // The new reservation replaces the old one.
        self.reservation = None;
        self.reservation = Some(self.space.disk.reserve(self.checker.bytes, self.space.keep_free.0)?);
        let out = self.out.as_mut().expect("only finish takes the file");
        super::write_part(part, out)
    }

    /// How many chunks came.
    pub fn chunks(&self) -> u64 {
        self.checker.chunks
    }

    /// Makes the whole snapshot durable and known. Errors when parts are missing.
    pub fn finish(mut self) -> io::Result<()> {
        if !self.checker.whole {
            return Err(super::bad("the stream ended early"));
        }
        let out = self.out.take().expect("finish is called once");
        publish(out, &self.temporary, &self.dir.join(name(self.key)), &self.dir)?;
        let reservation = self.reservation.take().map(|reservation| (name(self.key), reservation));
        self.space.held.lock().extend(reservation);
        Ok(())
    }
}

impl Drop for Receiving {
    fn drop(&mut self) {
        // Gone already after finish; otherwise half done, and removed at the next start if not now.
        drop(fs::remove_file(&self.temporary));
    }
}

impl Snapshots for FileSnapshots {
    fn generate(&self, job: &Generate) -> Result<Generated> {
        let data = Arc::new(Made {
            number: RandomState::new().hash_one((job.key.region, job.key.position.index)),
            region: job.region.clone(),
            data: job.data.clone(),
            checksums: Mutex::default(),
        });
        let mut made = self.made.lock();
        made.retain(|_, (_, made)| made.strong_count() > 0);
        made.insert(job.key.region, (job.key, Arc::downgrade(&data)));
        Ok(Generated {
            key: job.key,
            region: job.region.clone(),
            data,
        })
    }

    fn region(&self, key: Key) -> Result<Region> {
        Ok(self.open_got(key)?.0)
    }

    fn load(&self, key: Key, engine: &dyn Engine) -> Result<()> {
        let (region, mut input) = self.open_got(key)?;
        super::load_parts(key, &region, engine, &mut || super::read_part(&mut input))
    }

    fn contains(&self, key: Key) -> bool {
        self.got(key).exists()
    }

    fn received(&self) -> Vec<Key> {
        let files = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        files.filter_map(|file| parse(file.file_name().to_str()?)).collect()
    }

    fn remove(&self, key: Key) {
        // What cannot be removed now only takes room.
        drop(fs::remove_file(self.got(key)));
        self.space.held.lock().remove(&name(key));
    }
}
