//! [`Staging`] in a directory.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::{ByteSize, RegionId};

use super::{Pin, Source, Staged, Staging};
use crate::writeback;

const STAGED: &str = "tmp";
const PINNED: &str = ".ingest";

pub struct DirStaging {
    dir: Arc<Path>,
    reserve: ByteSize,
    next: AtomicU64,
}

struct DirFile {
    dir: Arc<Path>,
    path: PathBuf,
    reserve: ByteSize,
    /// Closed when finished, because thousands of files can wait.
    file: Option<File>,
    bytes: u64,
}

impl DirStaging {
    /// Opens the directory `ingest` of a store, and deletes the staged files of earlier processes. Writing and pinning fail with
    /// [`io::ErrorKind::StorageFull`] if ingesting the file would leave less than `reserve` free.
    pub fn open(store_dir: &Path, reserve: ByteSize) -> io::Result<DirStaging> {
        let dir = store_dir.join("ingest");
        fs::create_dir_all(&dir)?;
        File::open(store_dir)?.sync_all()?;
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == STAGED) {
                fs::remove_file(path)?;
            }
        }
        let (dir, next) = (dir.into(), AtomicU64::new(0));
        Ok(DirStaging { dir, reserve, next })
    }
}

impl Staging for DirStaging {
    fn create(&self) -> io::Result<Box<dyn Staged>> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.join(format!("{number}.{STAGED}"));
        Ok(Box::new(DirFile {
            file: Some(File::create_new(&path)?),
            dir: self.dir.clone(),
            path,
            reserve: self.reserve,
            bytes: 0,
        }))
    }

    fn open(&self, pin: Pin) -> io::Result<Box<dyn Source>> {
        Ok(Box::new(File::open(self.dir.join(name(pin)))?))
    }

    fn pinned(&self) -> io::Result<Vec<Pin>> {
        let mut pinned = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            pinned.extend(entry?.file_name().to_str().and_then(parse));
        }
        Ok(pinned)
    }

    fn remove(&self, pin: Pin) {
        remove(&self.dir.join(name(pin)));
    }
}

impl DirFile {
    /// The file and its SSTs exist at the same time.
    fn check_space(&self) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&*self.dir)?;
        match disk.f_bavail.saturating_mul(disk.f_frsize) < self.reserve.0.saturating_add(self.bytes) {
            true => Err(io::ErrorKind::StorageFull.into()),
            false => Ok(()),
        }
    }
}

impl Write for DirFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check_space()?;
        let file = self.file.as_mut().expect("a finished file is not written");
        let written = file.write(bytes)?;
        writeback::after_append(file, self.bytes..self.bytes + written as u64);
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Staged for DirFile {
    fn finish(&mut self) -> io::Result<()> {
        self.file.take().map_or(Ok(()), |file| file.sync_data())
    }

    fn pin(self: Box<Self>, pin: Pin) -> io::Result<()> {
        assert!(self.file.is_none(), "only a finished file is pinned");
        self.check_space()?;
        fs::rename(&self.path, self.dir.join(name(pin)))?;
        File::open(&self.dir)?.sync_all()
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
