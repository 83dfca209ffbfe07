//! The limits and durability options of a store.

use std::path::PathBuf;
use std::time::Duration;

use crate::Error;

/// When an upload is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncMode {
    /// Once the kernel has the bytes. Killing the process loses nothing, but a power cut loses what was not written back. After a
    /// power cut, blobs are verified before they are served.
    #[default]
    Never,
    /// Once the bytes are synced to disk.
    Always,
}

/// Options of a store.
#[derive(Clone, Debug)]
pub struct Config {
    /// The data directory. It is created if it is missing.
    pub dir: PathBuf,
    /// The hard limit of bytes on disk, including uploads in flight.
    pub size_max: u64,
    /// The size above which eviction starts. It should be below `size_max`, or uploads are rejected while eviction catches up.
    pub size_soft: u64,
    /// The free disk space to maintain. Below it, blobs are evicted, and uploads wait rather than use more than half of it.
    /// `None` means 2% of the disk, at most 1 GiB. Zero disables eviction for the sake of the disk.
    pub disk_free_min: Option<u64>,
    /// Blobs that are unused for this long are removed. Zero disables expiry.
    pub age_max: Duration,
    pub sync: SyncMode,
    /// zstd level, 1 to 19.
    pub level: i32,
    /// The memory for uploads in flight. The hot cache uses what they leave free.
    pub memory_max: u64,
    /// How long a blocking upload waits for free space before it is rejected.
    pub space_wait: Duration,
}

/// Below this size, the journal, the directories and one segment leave no space for blobs.
pub const SIZE_MIN: u64 = 16 << 20;

impl Config {
    /// Returns the options for a store of at most `size_max` bytes in `dir`. Eviction starts at 95% of that.
    pub fn new(dir: impl Into<PathBuf>, size_max: u64) -> Config {
        Config {
            dir: dir.into(),
            size_max,
            size_soft: size_max / 20 * 19,
            disk_free_min: None,
            age_max: Duration::ZERO,
            sync: SyncMode::Never,
            level: 1,
            memory_max: 160 << 20,
            space_wait: Duration::from_secs(2),
        }
    }

    /// Returns the part of `size_max` that uploads may take. The rest is for the journal's records of uses and removals, which
    /// cannot wait for space.
    pub(crate) fn reservable(&self) -> u64 {
        self.size_max - (self.size_max / 256).min(16 << 20)
    }

    /// Validates the options.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let message = match () {
            () if self.size_max < SIZE_MIN => {
                format!("the size limit of {} bytes is below the minimum of {SIZE_MIN}", self.size_max)
            }
            () if self.size_soft > self.size_max => {
                format!("the soft limit {} exceeds the hard limit {}", self.size_soft, self.size_max)
            }
            () if !(1..=19).contains(&self.level) => format!("invalid zstd level {}: expected 1 to 19", self.level),
            () => return Ok(()),
        };
        Err(Error::Config(message))
    }
}

/// Returns the segment size for a store that can hold `capacity` bytes: small enough that eviction frees whole segments, and
/// large enough that there are few.
pub(crate) fn segment_bytes(capacity: u64) -> u64 {
    (capacity / 64).clamp(256 << 10, 64 << 20)
}
