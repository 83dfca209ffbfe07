//! Redirects standard error to `log.file`, so that the file receives panics as well as the log.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::Path;

use anyhow::Context;

/// Runs `work` with standard error appended to `path`, unless that is empty. The caller can then report an error on the terminal.
pub fn redirect(path: &Path, work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    if path.as_os_str().is_empty() {
        return work();
    }
    let file = open(path).with_context(|| format!("open log file {}", path.display()))?;
    let original = io::stderr().as_fd().try_clone_to_owned()?;
    replace_stderr(file.as_fd())?;
    let result = work();
    if let Err(error) = &result {
        tracing::error!(error = %base::log::chain(error.as_ref()), "exiting");
    }
    replace_stderr(original.as_fd())?;
    result
}

fn open(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    File::options().append(true).create(true).open(path)
}

#[allow(unsafe_code)] // the standard library has no dup2
fn replace_stderr(with: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: `with` is open, and dup2 replaces the descriptor atomically, so standard error stays valid for all threads.
    match unsafe { libc::dup2(with.as_raw_fd(), libc::STDERR_FILENO) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}
