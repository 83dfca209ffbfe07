//! [`Staging`] in a directory.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::{ByteSize, RegionId};
use crypto::{Key, Purpose, Usage, stream};
use parking_lot::Mutex;

use super::{Pin, Source, Staged, Staging};
use crate::disk::{self, Disk, PacedFile, Reservation};

const STAGED: &str = "tmp";
const PINNED: &str = ".ingest";

pub struct DirStaging {
    shared: Arc<Shared>,
    next: AtomicU64,
}

struct Shared {
    disk: Disk,
    dir: PathBuf,
    keep_free: ByteSize,
    /// The space for the SSTs of each pinned file. A file and its SSTs exist at the same time.
    reservations: Mutex<BTreeMap<Pin, Reservation>>,
}

struct DirFile {
    shared: Arc<Shared>,
    path: PathBuf,
    /// Closed when finished, because thousands of files can wait.
    file: Option<stream::Writer<RawFile>>,
    /// Before encryption.
    bytes: u64,
    reservation: Option<Reservation>,
    /// Held until the file has its final name.
    _key: Key,
}

/// Receives the bytes that are stored.
struct RawFile {
    disk: Disk,
    file: PacedFile,
}

impl DirStaging {
    /// Opens the directory `ingest` of a store, and deletes the staged files of earlier processes. Writing fails with
    /// [`io::ErrorKind::StorageFull`] if ingesting all files would leave less than `keep_free`.
    pub fn open(store_dir: &Path, keep_free: ByteSize) -> io::Result<DirStaging> {
        DirStaging::open_on(&Disk::new(store_dir), store_dir, keep_free)
    }

    /// As [`DirStaging::open`], with the reservations on a `disk` that other parts of the store share.
    pub fn open_on(disk: &Disk, store_dir: &Path, keep_free: ByteSize) -> io::Result<DirStaging> {
        let dir = store_dir.join("ingest");
        fs::create_dir_all(&dir)?;
        File::open(store_dir)?.sync_all()?;
        let mut reservations = BTreeMap::new();
        for entry in fs::read_dir(&dir)? {
            let entry = entry?;
            if entry.path().extension().is_some_and(|extension| extension == STAGED) {
                fs::remove_file(entry.path())?;
            } else if let Some(pin) = entry.file_name().to_str().and_then(parse) {
                // The space is checked again before the file is loaded.
                let reservation = disk.reserve(entry.metadata()?.len(), 0).ok();
                reservations.extend(reservation.map(|reservation| (pin, reservation)));
            }
        }
        let shared = Arc::new(Shared {
            disk: disk.clone(),
            dir,
            keep_free,
            reservations: Mutex::new(reservations),
        });
        let next = AtomicU64::new(0);
        Ok(DirStaging { shared, next })
    }

    pub fn key_usage(&self) -> io::Result<Usage> {
        disk::stream_usage(&self.shared.dir)
    }
}

impl Staging for DirStaging {
    fn create(&self) -> io::Result<Box<dyn Staged>> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let path = self.shared.dir.join(format!("{number}.{STAGED}"));
        let (disk, key) = (self.shared.disk.clone(), self.shared.disk.keyring().current());
        let file = PacedFile::on(&disk, disk.retry_open(|| File::create_new(&path))?);
        let file = stream::Writer::new(RawFile { disk, file }, &key, Purpose::Staged);
        Ok(Box::new(DirFile {
            file: Some(file.inspect_err(|_| remove(&path))?),
            shared: self.shared.clone(),
            path,
            bytes: 0,
            reservation: None,
            _key: key,
        }))
    }

    fn open(&self, pin: Pin) -> io::Result<Box<dyn Source>> {
        let Shared {
            disk, dir, keep_free, ..
        } = &*self.shared;
        let file = disk.retry_open(|| File::open(dir.join(name(pin))))?;
        // A reservation does not bind other processes. The entry is committed, so it may use most of the store's reserve.
        if disk.free_bytes()? < file.metadata()?.len().saturating_add(keep_free.0 / 4) {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            Ok(Box::new(stream::Reader::new(file, disk.keyring(), Purpose::Staged)?))
        }
    }

    fn pinned(&self) -> io::Result<Vec<Pin>> {
        let mut pinned = Vec::new();
        for entry in fs::read_dir(&self.shared.dir)? {
            pinned.extend(entry?.file_name().to_str().and_then(parse));
        }
        Ok(pinned)
    }

    fn remove(&self, pin: Pin) {
        remove(&self.shared.dir.join(name(pin)));
        self.shared.reservations.lock().remove(&pin);
    }
}

impl DirFile {
    /// Reserves space for the SSTs of the file after it has grown by `growth`.
    fn reserve(&mut self, growth: u64) -> io::Result<()> {
        self.reservation = None;
        let keep_free = self.shared.keep_free.0.saturating_add(growth);
        self.reservation = Some(self.shared.disk.reserve(self.bytes + growth, keep_free)?);
        Ok(())
    }
}

impl Write for DirFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len() as u64;
        self.reserve(len)?;
        let file = self.file.as_mut().expect("a finished file is not written");
        file.write_all(bytes)?;
        self.bytes += len;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Write for RawFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.disk.charge(bytes.len() as u64)?;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Staged for DirFile {
    fn finish(&mut self) -> io::Result<()> {
        self.file.take().map_or(Ok(()), |file| file.finish()?.file.sync_all())
    }

    fn pin(mut self: Box<Self>, pin: Pin) -> io::Result<()> {
        assert!(self.file.is_none(), "only a finished file is pinned");
        // The disk may have filled since the file was written.
        if self.shared.disk.unreserved_bytes()? < self.shared.keep_free.0 / 2 || self.shared.disk.free_bytes()? < self.bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        fs::rename(&self.path, self.shared.dir.join(name(pin)))?;
        let reservation = self.reservation.take().map(|reservation| (pin, reservation));
        self.shared.reservations.lock().extend(reservation);
        File::open(&self.shared.dir)?.sync_all()
    }
}

impl Drop for DirFile {
    fn drop(&mut self) {
        remove(&self.path);
    }
}

fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "failed to delete an ingestion file");
    }
}

pub(super) fn name(pin: Pin) -> String {
    let numbers = [pin.region.0, pin.version, pin.conf_ver, pin.term, pin.number];
    numbers.map(|number| number.to_string()).join("-") + PINNED
}

fn parse(name: &str) -> Option<Pin> {
    let numbers = name.strip_suffix(PINNED)?.split('-').map(|number| number.parse().ok());
    let [region, version, conf_ver, term, number] = numbers.collect::<Option<Vec<u64>>>()?.try_into().ok()?;
    Some(Pin {
        region: RegionId(region),
        version,
        conf_ver,
        term,
        number,
    })
}
