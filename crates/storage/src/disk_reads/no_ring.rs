//! The POSIX path has no io_uring, so no [`Ring`] can exist.

use std::io;
use std::sync::Weak;

use super::Request;

pub(super) enum Ring {}

impl Ring {
    pub fn check_allowed() -> io::Result<()> {
        Ok(())
    }

    pub fn start() -> io::Result<Weak<Ring>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub fn submit(&self, _requests: &mut Vec<Request>) {
        match *self {}
    }
}
