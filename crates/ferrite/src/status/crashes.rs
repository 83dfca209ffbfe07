//! Remembers crashes across restarts, so that the health model can report a crash loop.
//!
//! The file `RUNNING` in the data directory exists from the start of a process until its graceful shutdown. A start that finds
//! it follows a crash. It lists the times of the latest such starts, in milliseconds since the Unix epoch. It is not synced, and
//! failing to write it is harmless.

use std::path::{Path, PathBuf};

use base::WallTime;
use dashboard::CRASH_LOOP_CRASHES;
use tracing::warn;

pub struct CrashMarker {
    path: PathBuf,
    /// What the previous run has left in the file.
    found: Option<String>,
    /// The latest crashes since the last graceful shutdown, ascending.
    pub crashes_ms: Vec<u64>,
}

impl CrashMarker {
    /// Reads what the previous run has left in `data_dir`.
    pub fn read(data_dir: &Path, now: WallTime) -> CrashMarker {
        let path = data_dir.join("RUNNING");
        let mut crashes_ms = Vec::new();
        let found = std::fs::read_to_string(&path).ok();
        if let Some(text) = &found {
            warn!("the previous run did not shut down gracefully");
            let earlier = text.lines().rev().filter_map(|line| line.parse::<u64>().ok());
            crashes_ms.extend([now.0].into_iter().chain(earlier).take(CRASH_LOOP_CRASHES));
            crashes_ms.reverse();
        }
        CrashMarker { path, found, crashes_ms }
    }

    /// Makes the next start count a crash, unless [`CrashMarker::clear`] is called first.
    pub fn set(&self) {
        let text: Vec<String> = self.crashes_ms.iter().map(u64::to_string).collect();
        self.write(&text.join("\n"));
    }

    /// Undoes [`CrashMarker::set`], after a start that was rejected or cancelled.
    pub fn restore(&self) {
        match &self.found {
            Some(text) => self.write(text),
            None => self.clear(),
        }
    }

    fn write(&self, text: &str) {
        if let Err(error) = std::fs::write(&self.path, text) {
            warn!(path = %self.path.display(), %error, "cannot write the crash marker");
        }
    }

    pub fn clear(&self) {
        // If the file stays, the next start counts one crash too many.
        let _outcome = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crashes_accumulate_until_a_graceful_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let start = |now| {
            let marker = CrashMarker::read(dir.path(), WallTime(now));
            marker.set();
            marker
        };
        assert!(start(1).crashes_ms.is_empty());
        assert_eq!([2, 3, 4, 5].map(start)[3].crashes_ms, [3, 4, 5]);
        start(6).clear();
        assert!(start(7).crashes_ms.is_empty());
        std::fs::write(dir.path().join("RUNNING"), "\0\0").unwrap();
        assert_eq!(start(8).crashes_ms, [8]);
        start(9).restore();
        assert_eq!(start(10).crashes_ms, [8, 10], "a rejected start is not a crash");
    }
}
