//! Makes system calls fail in one thread. The tests of `kv-server` use this file too.

use std::ffi::{c_long, c_ulong};
use std::io;

use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET};

/// Makes every probe of the page cache miss, in this thread and in those that it starts. An eviction cannot ensure that: the
/// kernel starts to read at a probe, and can finish before a preempted thread looks at the page.
pub fn hide_page_cache() {
    filter(libc::SYS_preadv2, failing_with(libc::EAGAIN));
}

pub const fn failing_with(errno: i32) -> u32 {
    libc::SECCOMP_RET_ERRNO | errno as u32
}

/// Applies `action` to a system call of this thread, and of the threads that it starts.
#[allow(unsafe_code)] // rustix cannot install a filter
pub fn filter(number: c_long, action: u32) {
    let instruction = |code: u32, k: u32, skipped_if_false: u8| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf: skipped_if_false,
        k,
    };
    let mut instructions = [
        instruction(BPF_LD | BPF_ABS, 0, 0),
        instruction(BPF_JMP | BPF_JEQ, number as u32, 1),
        instruction(BPF_RET, action, 0),
        instruction(BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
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
    assert!(is_installed, "{}", io::Error::last_os_error());
}
