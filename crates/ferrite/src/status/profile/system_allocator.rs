//! The POSIX path uses the system's allocator, which cannot sample.

use std::io;

pub enum Sampling {}

impl Sampling {
    pub fn start() -> io::Result<Sampling> {
        Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "heap profiles require the build for Linux",
        ))
    }

    pub fn dump(self) -> io::Result<Vec<u8>> {
        match self {}
    }
}
