//! The machine's memory and kernel settings, and TCP options.

use std::os::fd::AsFd;
use std::time::Duration;
use std::{fs, io};

/// Parts of the names of the libraries in which unwinding from a signal handler could deadlock or crash.
pub const SYSTEM_LIBRARIES: &[&str] = &["libc.so", "libgcc", "pthread", "vdso"];

/// Returns the memory that this process may use.
pub fn memory_bytes() -> u64 {
    super::memory::memory_bytes(&|path| fs::read_to_string(path).ok())
}

/// Returns a setting of the Linux kernel, such as `vm.swappiness`.
pub fn sysctl(key: &str) -> Option<String> {
    read(&format!("/proc/sys/{}", key.replace('.', "/")))
}

/// Returns Linux's setting for transparent huge pages.
pub fn transparent_huge_pages() -> Option<String> {
    read("/sys/kernel/mm/transparent_hugepage/enabled")
}

/// Makes the kernel close a connection whose peer accepts no data for `timeout`.
pub fn set_tcp_user_timeout(socket: impl AsFd, timeout: Duration) -> io::Result<()> {
    Ok(rustix::net::sockopt::set_tcp_user_timeout(
        socket,
        timeout.as_millis() as u32,
    )?)
}

fn read(path: &str) -> Option<String> {
    Some(fs::read_to_string(path).ok()?.trim().to_owned())
}
