//! The machine's memory. Linux's kernel settings and TCP options are absent.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use crate::UNKNOWN_MEMORY_BYTES;

/// Those of Linux, and those of macOS.
pub const SYSTEM_LIBRARIES: &[&str] = &["libc.so", "libgcc", "pthread", "vdso", "libsystem_", "libunwind", "dyld"];

/// Returns the physical memory, and ignores any container's limit.
#[allow(unsafe_code)] // rustix has no wrapper for `sysconf`
pub fn memory_bytes() -> u64 {
    // SAFETY: the call takes no pointers.
    let ask = |name| u64::try_from(unsafe { libc::sysconf(name) }).ok();
    let pages = ask(libc::_SC_PHYS_PAGES).zip(ask(libc::_SC_PAGESIZE));
    pages.map_or(UNKNOWN_MEMORY_BYTES, |(count, bytes)| count * bytes)
}

pub fn sysctl(_key: &str) -> Option<String> {
    None
}

pub fn transparent_huge_pages() -> Option<String> {
    None
}

/// Only keepalives and the system's limit on retransmissions detect a lost peer.
pub fn set_tcp_user_timeout(_socket: impl AsFd, _timeout: Duration) -> io::Result<()> {
    Ok(())
}
