//! An exclusive lock on a file, which keeps a second process out of a data directory.

use std::fs::{File, TryLockError};

/// Holds the lock until it is dropped.
///
/// Closing the file would not be enough. A child process that another thread starts has a copy of every descriptor until it
/// executes its program, and that copy would keep the directory locked.
#[derive(Debug)]
pub struct FileLock(File);

impl FileLock {
    /// Locks `file` without waiting.
    pub fn try_new(file: File) -> Result<FileLock, TryLockError> {
        file.try_lock()?;
        Ok(FileLock(file))
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        // After a failure, the lock ends with the last copy of the descriptor.
        let _ = self.0.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_of_the_descriptor_does_not_prolong_the_lock() {
        let path = std::env::temp_dir().join(format!("ferrite-file-lock-{}", std::process::id()));
        let [first, second] = [(); 2].map(|()| File::create(&path).unwrap());
        std::fs::remove_file(path).unwrap();
        let lock = FileLock::try_new(first.try_clone().unwrap()).unwrap();
        assert!(matches!(second.try_lock(), Err(TryLockError::WouldBlock)));
        drop(lock);
        FileLock::try_new(second).unwrap();
    }
}
