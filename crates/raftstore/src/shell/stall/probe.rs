//! The threads `probe-log` and `probe-engine`, which measure whether a store's disks can write and read, even while it is idle.
//!
//! Once per second, each overwrites and syncs one block, reads it back from the disk, and reads a block of the store's own files. A
//! thread may hang with its disk, so it holds no lock during I/O, it does not keep the store alive, and shutdown does not wait.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base::MonoTime;
use base::shutdown::Shutdown;
use engine::disk::page_cache;
use parking_lot::Mutex;
use prometheus::HistogramVec;
use tracing::error;

use super::reads::Sampler;
use crate::disk_health::{DiskHealth, History};

const INTERVAL: Duration = Duration::from_secs(1);
/// The file is unlinked as soon as it is open.
const FILE_NAME: &str = "probe";
const BLOCK: [u8; 4096] = [0; 4096];

static DURATION: LazyLock<HistogramVec> = LazyLock::new(|| {
    base::metrics::latencies(
        "ferrite_raftstore_disk_probe_seconds",
        "Duration of the synced write that probes the disk of the Raft log or of the engine once per second",
        &["disk"],
    )
});

static READ_DURATION: LazyLock<HistogramVec> = LazyLock::new(|| {
    base::metrics::latencies(
        "ferrite_raftstore_disk_read_probe_seconds",
        "Duration of the two uncached reads that probe the disk of the Raft log or of the engine once per second",
        &["disk"],
    )
});

/// The measurements of one disk. It is healthy until they start.
#[derive(Clone, Default)]
pub(super) struct Probe {
    syncs: Arc<Mutex<History>>,
    reads: Arc<Mutex<History>>,
}

impl Probe {
    /// Probes the disk of `dir` until `shutdown`. `disk` names the thread and labels the metrics.
    pub fn start(&self, disk: &'static str, dir: PathBuf, shutdown: Shutdown) {
        let Probe { syncs, reads } = self.clone();
        base::thread::spawn(&format!("probe-{disk}"), move || {
            let (mut file, mut sampler, mut had_failed) = (None, Sampler::new(dir.clone(), MonoTime::now().0), false);
            let ticks = crossbeam_channel::tick(INTERVAL);
            while ticks.recv().is_ok() && !shutdown.is_stopped() {
                let write_failure = measure(&syncs, || {
                    let _timer = DURATION.with_label_values(&[disk]).start_timer();
                    write_block(&dir, &mut file)
                });
                let read_failure = measure(&reads, || {
                    let _timer = READ_DURATION.with_label_values(&[disk]).start_timer();
                    // Only its duration counts. The file may be gone, and a bad sector is the business of the file's owner.
                    let _bytes = sampler.read_block();
                    read_back(&mut file)
                });
                let failure = write_failure
                    .map(|error| ("write to", error))
                    .or(read_failure.map(|error| ("read from", error)));
                if let Some((act, error)) = failure.as_ref().filter(|_| !had_failed) {
                    error!(dir = %dir.display(), %error, "cannot {act} the disk; check the kernel log");
                }
                had_failed = failure.is_some();
            }
        });
    }

    pub fn health(&self) -> DiskHealth {
        let [syncs, reads] = [&self.syncs, &self.reads].map(|history| history.lock().health(MonoTime::now()));
        syncs.or_worse(reads)
    }
}

/// Times `work`, and returns its error if the disk is at fault. A lack of space or descriptors is handled elsewhere, and an engine
/// in memory has no directory.
fn measure(history: &Mutex<History>, work: impl FnOnce() -> io::Result<()>) -> Option<io::Error> {
    let is_fault = |error: &io::Error| !engine::disk::is_transient(error) && error.kind() != io::ErrorKind::NotFound;
    history.lock().on_begin(MonoTime::now());
    let failure = work().err().filter(is_fault);
    history.lock().on_end(MonoTime::now(), failure.is_some());
    failure
}

/// Reads the synced block from the disk. A failure drops the file, so that one bad sector does not fail every probe.
fn read_back(kept: &mut Option<File>) -> io::Result<()> {
    let Some(file) = kept.take() else { return Ok(()) };
    page_cache::evict(&file, &(0..BLOCK.len() as u64));
    file.read_exact_at(&mut [0; BLOCK.len()], 0)?;
    *kept = Some(file);
    Ok(())
}

/// Keeps the file in `kept` only if the write succeeds, because a later sync of the same file may hide the error.
fn write_block(dir: &Path, kept: &mut Option<File>) -> io::Result<()> {
    let file = kept.take().map_or_else(|| open_unlinked(dir), Ok)?;
    file.write_all_at(&BLOCK, 0)?;
    file.sync_data()?;
    *kept = Some(file);
    Ok(())
}

fn open_unlinked(dir: &Path) -> io::Result<File> {
    let path = dir.join(FILE_NAME);
    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk_health::DiskState;

    #[test]
    fn a_probe_leaves_no_file_and_reports_only_faults_of_the_disk() {
        let dir = tempfile::tempdir().expect("a directory");
        let (probe, mut file) = (Probe::default(), None);
        assert!(measure(&probe.syncs, || write_block(dir.path(), &mut file)).is_none());
        assert!(measure(&probe.reads, || read_back(&mut file)).is_none());
        assert!(file.is_some() && fs::read_dir(dir.path()).expect("list").next().is_none());
        assert!(measure(&probe.syncs, || write_block(&dir.path().join("none"), &mut None)).is_none());
        let fail_with = |kind: io::ErrorKind| {
            let probe = Probe::default();
            measure(&probe.syncs, || {
                assert_eq!(
                    probe.health().state,
                    DiskState::Healthy,
                    "a reader does not wait for the write"
                );
                Err(kind.into())
            });
            probe.health().state
        };
        assert_eq!(fail_with(io::ErrorKind::StorageFull), DiskState::Healthy);
        assert_eq!(fail_with(io::ErrorKind::ReadOnlyFilesystem), DiskState::Hung);
    }

    #[test]
    fn a_disk_that_syncs_but_cannot_read_is_hung() {
        let (probe, mut empty) = (Probe::default(), Some(tempfile::tempfile().expect("a file")));
        assert!(measure(&probe.reads, || read_back(&mut empty)).is_some() && empty.is_none());
        assert!(measure(&probe.syncs, || Ok(())).is_none());
        assert_eq!(probe.health().state, DiskState::Hung);
    }
}
