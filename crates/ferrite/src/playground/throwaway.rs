//! What `ferrite playground --throwaway` changes: the process skips syncs, stops at once, and ends with its parent.
//!
//! A seccomp filter makes the kernel skip the syncs. The storage code therefore has no switch that a configuration could reach,
//! and the command line allows the filter only with a new temporary directory.

use std::ffi::c_ulong;
use std::io;
use std::time::Duration;

use base::{ByteSize, Span};
use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET};
use rustix::process::{Pid, getppid};

use crate::config::Config;

const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The process that started this one.
///
/// It is polled, because `PR_SET_PDEATHSIG` would fire when the starting thread ends, and test runners have short-lived threads.
pub struct Parent(Option<Pid>);

impl Parent {
    pub fn current() -> Parent {
        Parent(getppid())
    }

    /// Completes when the parent has exited, at which point another process adopts this one.
    pub async fn exited(&self) {
        while getppid() == self.0 {
            tokio::time::sleep(PARENT_POLL_INTERVAL).await;
        }
    }
}

pub fn configure(config: &mut Config) {
    config.log.level = "error".into();
    // A test may leave its clients connected.
    config.server.drain = Span::millis(0);
    // The temporary directory is often small.
    config.server.disk_reserve = ByteSize(0);
}

/// Makes `fsync` and `fdatasync` succeed without any effect, in this thread and in the threads that it starts afterwards.
#[allow(unsafe_code)] // rustix cannot install a filter
pub fn skip_syncs() -> io::Result<()> {
    let instruction = |code: u32, k: u32, skipped_if_true: u8| libc::sock_filter {
        code: code as u16,
        jt: skipped_if_true,
        jf: 0,
        k,
    };
    let mut instructions = [
        // Loads the number of the system call.
        instruction(BPF_LD | BPF_ABS, 0, 0),
        instruction(BPF_JMP | BPF_JEQ, libc::SYS_fsync as u32, 2),
        instruction(BPF_JMP | BPF_JEQ, libc::SYS_fdatasync as u32, 1),
        instruction(BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
        // The error number 0 means success.
        instruction(BPF_RET, libc::SECCOMP_RET_ERRNO, 0),
    ];
    let program = libc::sock_fprog {
        len: instructions.len() as u16,
        filter: instructions.as_mut_ptr(),
    };
    let [zero, one, mode]: [c_ulong; 3] = [0, 1, libc::SECCOMP_MODE_FILTER.into()];
    // SAFETY: the program and its instructions outlive the calls.
    let is_installed = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, one, zero, zero, zero) == 0
            && libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) == 0
    };
    if is_installed {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::thread;

    use super::*;

    #[test]
    fn syncs_are_skipped_in_later_threads() {
        // The kernel rejects a sync of this device, so a success shows that the call was skipped.
        let device = File::open("/dev/null").unwrap();
        let successes = || [device.sync_all().is_ok(), device.sync_data().is_ok()];
        let filtered = || {
            skip_syncs().unwrap();
            thread::scope(|scope| scope.spawn(successes).join().unwrap())
        };
        assert_eq!(thread::scope(|scope| scope.spawn(filtered).join().unwrap()), [true, true]);
        assert_eq!(successes(), [false, false]);
    }
}
