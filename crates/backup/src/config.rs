//! The `[backup]` section of a store's configuration.

use std::path::Path;

use base::{ByteSize, section};

const THREADS_MAX: usize = 64;

section! { "backup",
    /// Backups and restores.
    pub struct BackupConfig {
        /// The absolute path of the directory that must contain all local backups. If empty, a store on a loopback address
        /// accepts any path, and other stores accept only object storage.
        pub local_dir: String = String::new(),
        /// Bytes per second that this store reads for a backup that sets no limit of its own. 0 is unlimited; otherwise at least
        /// 64KiB.
        pub rate_limit: ByteSize = ByteSize::mib(64),
        /// Files that this store writes or reads at once. Each takes a thread and up to 32MiB of memory. From 1 to 64.
        pub threads: usize = 2,
    }
}

impl BackupConfig {
    /// The lowest rate limit. Backups share a store's budget, so a slower one would stall the others.
    pub const RATE_MIN: ByteSize = ByteSize::kib(64);

    /// Returns one line for each invalid value.
    pub fn validate(&self) -> Vec<String> {
        let mut errors = Vec::new();
        if !self.local_dir.is_empty() && !Path::new(&self.local_dir).is_absolute() {
            errors.push(format!("backup.local-dir = {:?}: expected an absolute path", self.local_dir));
        }
        if (1..Self::RATE_MIN.0).contains(&self.rate_limit.0) {
            errors.push(format!(
                "backup.rate-limit = {}: expected 0 or at least {}",
                self.rate_limit,
                Self::RATE_MIN
            ));
        }
        if !(1..=THREADS_MAX).contains(&self.threads) {
            errors.push(format!("backup.threads = {}: expected 1 to {THREADS_MAX}", self.threads));
        }
        errors
    }
}
