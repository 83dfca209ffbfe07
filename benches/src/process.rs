//! What benchmarks need around their processes: directories, waits that do not block the runtime, and machine counters.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use base::MonoTime;

/// Creates the directory `name` in `dir`.
pub fn sub_dir(dir: &Path, name: &str) -> Result<PathBuf> {
    let path = dir.join(name);
    std::fs::create_dir_all(&path)?;
    Ok(path)
}

/// Returns the allocated size of the files under `dir`, so a preallocated file counts in full.
pub fn disk_bytes(dir: &Path) -> Result<u64> {
    use std::os::unix::fs::MetadataExt;
    let mut sum = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let meta = entry.metadata()?;
        sum += if meta.is_dir() {
            disk_bytes(&entry.path())?
        } else {
            meta.blocks() * 512
        };
    }
    Ok(sum)
}

/// Returns a counter of `/proc/PID/io`.
pub fn io_counter(pid: u32, name: &str) -> Result<u64> {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io")).context("read I/O counters")?;
    let value = io.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    Ok(value.with_context(|| format!("no {name} counter"))?.parse()?)
}

/// Calls `done` every few milliseconds until it succeeds. After `timeout`, fails with its last error.
pub async fn wait_for<T>(what: &str, timeout: Duration, mut done: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let end = MonoTime::now() + timeout;
    loop {
        match done().await {
            Ok(value) => return Ok(value),
            Err(error) if MonoTime::now() > end => {
                return Err(error).with_context(|| format!("timed out after {timeout:?}: {what}"));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(2)).await,
        }
    }
}

/// Returns the CPU time of a process and all its descendants, also those that have ended.
pub fn tree_cpu(pid: u32) -> Duration {
    let read = |path: PathBuf| std::fs::read_to_string(path).unwrap_or_default();
    let stat = read(format!("/proc/{pid}/stat").into());
    // Fields 16 and 17 have the time of the children that have ended, in hundredths of a second.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let ended: u64 = fields.skip(13).take(2).filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let children = String::from_iter(threads.map(|thread| read(thread.path().join("children"))));
    let running: Duration = children.split_whitespace().flat_map(str::parse).map(tree_cpu).sum();
    own_cpu(pid).unwrap_or_default() + Duration::from_millis(10 * ended) + running
}

/// Reads the process's CPU clock, which is exact.
#[allow(unsafe_code)] // the standard library has no such clocks
fn own_cpu(pid: u32) -> Option<Duration> {
    let (mut clock, mut time) = (0, libc::timespec::default());
    // SAFETY: both functions only write to the variable that they are given.
    let is_read = unsafe {
        libc::clock_getcpuclockid(pid as libc::pid_t, &raw mut clock) == 0 && libc::clock_gettime(clock, &raw mut time) == 0
    };
    is_read.then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_counts_blocks_of_nested_files() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("nested")).unwrap();
        std::fs::write(dir.path().join("nested/file"), vec![1; 10_000]).unwrap();
        assert!(disk_bytes(dir.path()).unwrap() >= 10_000);
    }
}
