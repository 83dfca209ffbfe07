//! What the server needs from the operating system beyond POSIX, in two implementations with the same items.
//!
//! The *Linux path* is for production. The *POSIX path* is for development on other systems, such as macOS. It omits hints and
//! shortcuts, but makes data just as durable. It uses nothing that Linux lacks, so `cargo test --features posix` runs it there.
//! The choice is made at compile time. `docs/reference/platforms.md` lists the differences that users can see.
//!
//! Two libraries of the Linux path stay with their only users, which have the feature `posix` too: io_uring in `storage`, and
//! jemalloc in the server.

#![allow(clippy::disallowed_methods)] // this crate is below `base`, whose clock and threads replace them

#[cfg(all(target_os = "linux", not(feature = "posix")))]
mod linux;
#[cfg(any(not(target_os = "linux"), feature = "posix"))]
mod posix;
#[cfg(target_os = "linux")]
pub mod seccomp;
#[cfg(test)]
mod tests;

#[cfg(all(target_os = "linux", not(feature = "posix")))]
pub use self::linux::{events, file, process, system};
#[cfg(any(not(target_os = "linux"), feature = "posix"))]
pub use self::posix::{events, file, process, system};

/// True on the Linux path. It is false on Linux too if the feature `posix` is enabled.
pub const IS_LINUX: bool = cfg!(all(target_os = "linux", not(feature = "posix")));

/// The token of [`events::EventSet::ring`].
pub const BELL: u64 = 0;
/// The token of [`events::EventSet::set_alarm`].
pub const ALARM: u64 = 1;
/// The lowest token that a socket may have.
pub const FIRST_SOCKET: u64 = 2;

/// The memory that is assumed if the system does not report it.
const UNKNOWN_MEMORY_BYTES: u64 = 4 << 30;

/// An entry of [`process::list`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    pub id: i32,
    pub parent: i32,
    pub group: i32,
    /// The letter that `ps` shows, such as `T` for a stopped process and `Z` for one that has exited.
    pub state: char,
    /// The start time, in no particular format. It tells apart the processes that have had the same ID.
    pub started: String,
}

/// Returns the machine's name, or an empty one.
#[allow(unsafe_code)] // rustix is built without `uname`
pub fn host_name() -> String {
    let mut name = [0_u8; 256];
    // SAFETY: the call writes at most the given number of bytes. A failure leaves the zeros.
    unsafe { libc::gethostname(name.as_mut_ptr().cast(), name.len()) };
    String::from_utf8_lossy(name.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}

/// Returns true if this process ignores `signal`, as it does SIGHUP under `nohup`.
#[allow(unsafe_code)] // rustix has no wrapper for `sigaction`
pub fn is_ignored(signal: rustix::process::Signal) -> bool {
    // SAFETY: all zeros is a valid `sigaction`. Without a new action, the call only writes the current one there.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal.as_raw(), std::ptr::null(), &raw mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}
