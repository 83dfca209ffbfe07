//! Samples allocations with jemalloc, the allocator of the Linux path.

use std::ffi::CString;
use std::io::{self, Read};
use std::os::fd::AsRawFd;

/// A guard that keeps heap sampling enabled. Sampling stops when it is dropped, including when the client disconnects.
pub struct Sampling;

impl Sampling {
    pub fn start() -> io::Result<Sampling> {
        // Discard earlier samples, so that each profile covers only its own interval.
        mallctl_write(c"prof.reset", 19_usize)?;
        mallctl_write(c"prof.active", true)?;
        Ok(Sampling)
    }

    pub fn dump(self) -> io::Result<Vec<u8>> {
        // jemalloc writes to a path. An in-memory file has a path that other users cannot guess or redirect with a link.
        let file = rustix::fs::memfd_create(c"heap-profile", rustix::fs::MemfdFlags::CLOEXEC)?;
        let path = CString::new(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        mallctl_write(c"prof.dump", path.as_ptr())?;
        let mut dump = Vec::new();
        std::fs::File::from(file).read_to_end(&mut dump)?;
        Ok(dump)
    }
}

impl Drop for Sampling {
    fn drop(&mut self) {
        // There is no caller to report an error to. Sampling that stays enabled only costs a little speed.
        let _ = mallctl_write(c"prof.active", false);
    }
}

/// Sets one of jemalloc's controls. `T` must be the type that jemalloc's manual gives for `name`.
#[allow(unsafe_code)]
fn mallctl_write<T>(name: &std::ffi::CStr, value: T) -> io::Result<()> {
    // SAFETY: the callers above pass the documented types (`size_t`, `bool`, and a `const char *` that outlives the call). The
    // name is NUL-terminated.
    unsafe { tikv_jemalloc_ctl::raw::write(name.to_bytes_with_nul(), value) }
        .map_err(|error| io::Error::other(format!("{}: {error}", name.to_string_lossy())))
}
