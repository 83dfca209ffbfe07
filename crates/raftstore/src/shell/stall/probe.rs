//! The threads `probe-log` and `probe-engine`, which measure whether a store's disks can commit a write, even while it is idle.
//!
//! Each overwrites and syncs one block per second. A thread may hang with its disk, so it holds no lock during I/O, it does not
//! keep the store alive, and shutdown does not wait for it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base::MonoTime;
use base::shutdown::Shutdown;
use parking_lot::Mutex;
use prometheus::HistogramVec;
use tracing::error;

use crate::disk_health::{DiskHealth, SyncHistory};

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

/// The measurements of one disk. It is healthy until they start.
#[derive(Clone, Default)]
pub(super) struct Probe(Arc<Mutex<SyncHistory>>);

impl Probe {
    /// Probes the disk of `dir` until `shutdown`. `disk` names the thread and labels the metric.
    pub fn start(&self, disk: &'static str, dir: PathBuf, shutdown: Shutdown) {
        let probe = self.clone();
        base::thread::spawn(&format!("probe-{disk}"), move || {
            let (mut file, mut had_failed) = (None, false);
            let ticks = crossbeam_channel::tick(INTERVAL);
            while ticks.recv().is_ok() && !shutdown.is_stopped() {
                let _timer = DURATION.with_label_values(&[disk]).start_timer();
                let failure = probe.measure(|| write_block(&dir, &mut file));
                if let Some(error) = failure.as_ref().filter(|_| !had_failed) {
                    error!(dir = %dir.display(), %error, "cannot write to the disk; check the kernel log");
                }
                had_failed = failure.is_some();
            }
        });
    }

    pub fn health(&self) -> DiskHealth {
        self.0.lock().health(MonoTime::now())
    }

    /// Times `write`, and returns its error if the disk is at fault. A lack of space or descriptors is handled elsewhere, and an
    /// engine in memory has no directory.
    fn measure(&self, write: impl FnOnce() -> io::Result<()>) -> Option<io::Error> {
        let is_fault = |error: &io::Error| !engine::disk::is_transient(error) && error.kind() != io::ErrorKind::NotFound;
        self.0.lock().on_begin(MonoTime::now());
        let failure = write().err().filter(is_fault);
        self.0.lock().on_end(MonoTime::now(), failure.is_some());
        failure
    }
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
    let file = File::create(&path)?;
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
        assert!(probe.measure(|| write_block(dir.path(), &mut file)).is_none());
        assert!(file.is_some() && fs::read_dir(dir.path()).expect("list").next().is_none());
        assert!(probe.measure(|| write_block(&dir.path().join("none"), &mut None)).is_none());
        let fail_with = |kind: io::ErrorKind| {
            let probe = Probe::default();
            probe.measure(|| {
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
}
