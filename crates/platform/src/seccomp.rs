//! Finds out whether a seccomp filter would kill the process for an optional system call.
//!
//! A process cannot read its own filter, so a child process makes the call first.

use std::ffi::{c_long, c_ulong};
use std::io::{self, ErrorKind};

/// Returns false if the system call `number` may kill the process. A call that survives can still fail.
///
/// The call must be harmless if all its arguments are zero.
#[allow(unsafe_code)] // std cannot fork without running a program
pub fn is_survivable(number: c_long) -> bool {
    const ZERO: c_ulong = 0;
    // SAFETY: the call takes no pointers.
    if unsafe { libc::prctl(libc::PR_GET_SECCOMP, ZERO, ZERO, ZERO, ZERO) } == 0 {
        return true;
    }
    // SAFETY: the child only makes system calls, so it needs no lock that another thread held. It passes no valid pointer.
    let child = unsafe {
        let child = libc::fork();
        if child == 0 {
            // Without this, a killed child would dump its core.
            libc::prctl(libc::PR_SET_DUMPABLE, ZERO, ZERO, ZERO, ZERO);
            libc::syscall(number, ZERO, ZERO, ZERO, ZERO, ZERO, ZERO);
            libc::_exit(0);
        }
        child
    };
    if child < 0 {
        return false;
    }
    let mut status = 0;
    // SAFETY: `status` outlives the call.
    while unsafe { libc::waitpid(child, &raw mut status, 0) } != child {
        if io::Error::last_os_error().kind() != ErrorKind::Interrupted {
            return false;
        }
    }
    status == 0
}
