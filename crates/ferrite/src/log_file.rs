//! Redirects standard error to `log.file`, so that the file receives panics as well as the log, and rotates that file.
//!
//! The thread `log-file` swaps the descriptor atomically, so no line is lost or split, and threads that log never wait for a
//! rotation. Lines that a full disk rejects are dropped.

mod audit;
mod rotation;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

use anyhow::Context;

pub use self::audit::AuditFile;
pub use self::rotation::old_path;
use crate::config::LoggingConfig;

/// The interval between checks of the file's size.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A handle to the thread `log-file`, if there is one.
#[derive(Clone)]
pub struct LogFile(Option<SyncSender<Request>>);

enum Request {
    Reopen,
    Stop,
}

impl LogFile {
    /// Opens the configured path again, in case another program has renamed the file.
    pub fn reopen(&self) {
        // A full queue already holds such a request.
        self.0.iter().for_each(|requests| drop(requests.try_send(Request::Reopen)));
    }
}

/// Runs `work` with standard error appended to `log.file`, if that is set. The caller can then report an error on the terminal.
pub fn redirect(config: &LoggingConfig, work: impl FnOnce(LogFile) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let path = &config.file;
    if path.as_os_str().is_empty() {
        return work(LogFile(None));
    }
    let file = rotation::open(path).with_context(|| format!("open log file {}", path.display()))?;
    let original = io::stderr().as_fd().try_clone_to_owned()?;
    replace_stderr(file.as_fd())?;
    let (config, (requests, queue)) = (config.clone(), mpsc::sync_channel(1));
    let thread = base::thread::spawn("log-file", move || maintain(&config, file, &queue));
    let result = work(LogFile(Some(requests.clone())));
    if let Err(error) = &result {
        tracing::error!(error = %base::log::chain(error.as_ref()), "exiting");
    }
    base::log::flush();
    // The thread must not replace standard error after it is restored.
    if requests.send(Request::Stop).is_ok() {
        drop(thread.join());
    }
    replace_stderr(original.as_fd())?;
    result
}

/// The thread `log-file`.
fn maintain(config: &LoggingConfig, mut file: File, requests: &Receiver<Request>) {
    let mut has_failed = false;
    loop {
        let next = match requests.recv_timeout(CHECK_INTERVAL) {
            Ok(Request::Reopen) => rotation::open(&config.file).map(Some),
            Err(RecvTimeoutError::Timeout) => rotation::successor(config, &file),
            Ok(Request::Stop) | Err(RecvTimeoutError::Disconnected) => return,
        };
        let Some(next) = next.transpose() else { continue };
        match next.and_then(|next| replace_stderr(next.as_fd()).map(|()| next)) {
            Ok(next) => (file, has_failed) = (next, false),
            Err(error) if !std::mem::replace(&mut has_failed, true) => {
                tracing::error!(path = %config.file.display(), %error, "failed to start a new log file; continuing in the old one");
            }
            Err(_) => {}
        }
    }
}

#[allow(unsafe_code)] // the standard library has no dup2
fn replace_stderr(with: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: `with` is open, and dup2 replaces the descriptor atomically, so standard error stays valid for all threads.
    match unsafe { libc::dup2(with.as_raw_fd(), libc::STDERR_FILENO) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}
