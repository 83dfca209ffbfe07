//! Intercepts the syncs of one thread, and of the threads and processes that it starts, with a seccomp filter.

#![allow(unsafe_code)] // rustix lacks seccomp
#![cfg_attr(not(target_os = "linux"), allow(dead_code))]

use std::ffi::{c_int, c_long, c_ulong};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;

use rustix::event::{PollFd, PollFlags, poll};

unsafe extern "C" {
    fn syscall(number: c_long, ...) -> c_long;
    fn prctl(option: c_int, ...) -> c_int;
    fn ioctl(fd: c_int, request: c_ulong, ...) -> c_int;
}

/// Other 64-bit architectures, such as Arm, share one table of system calls.
const IS_X86: bool = cfg!(target_arch = "x86_64");
const SECCOMP: c_long = if IS_X86 { 317 } else { 277 };
/// `fsync` and `fdatasync`.
const SYNCS: &[u32] = if IS_X86 { &[74, 75] } else { &[82, 83] };
/// All forms of `rename` and `unlink`.
const NAME_CHANGES: &[u32] = if IS_X86 { &[82, 87, 263, 264, 316] } else { &[35, 38, 276] };

const PR_SET_NO_NEW_PRIVS: c_int = 38;
const SET_MODE_FILTER: c_ulong = 1;
const FLAG_NEW_LISTENER: c_ulong = 1 << 3;
const FLAG_CONTINUE: u32 = 1;
const RET_ALLOW: u32 = 0x7fff_0000;
const RET_USER_NOTIF: u32 = 0x7fc0_0000;
/// `SECCOMP_RET_ERRNO` with the error number 0.
const RET_SUCCESS: u32 = 0x0005_0000;
const IOCTL_NOTIF_RECV: c_ulong = 0xc050_2100;
const IOCTL_NOTIF_SEND: c_ulong = 0xc018_2101;

/// `sock_filter`: the operation, the jumps if it is true and if it is false, and the operand.
#[repr(C)]
struct Instruction(u16, u8, u8, u32);

/// `sock_fprog`.
#[repr(C)]
struct Program(u16, *const Instruction);

/// `seccomp_notif`.
#[repr(C)]
#[derive(Default)]
struct Call {
    id: u64,
    thread: u32,
    flags: u32,
    number: u32,
    architecture: u32,
    address: u64,
    arguments: [u64; 6],
}

/// `seccomp_notif_resp`.
#[repr(C)]
#[derive(Default)]
struct Response {
    id: u64,
    value: i64,
    error: i32,
    flags: u32,
}

/// Fails if the kernel does not let this process intercept its own system calls.
pub fn probe() -> io::Result<()> {
    on_new_thread(|| listen().map(drop))
}

/// Runs `work` with syncs that succeed at once.
pub fn without_syncs(work: impl FnOnce() + Send) {
    on_new_thread(|| {
        install(SYNCS, RET_SUCCESS, 0).expect("the probe has passed");
        work();
    });
}

/// Runs `work`. Each of its syncs is replaced by `on_call` with a link to the file, and `on_call(None)` precedes each rename and
/// deletion.
pub fn intercept(mut on_call: impl FnMut(Option<&Path>), work: impl FnOnce() + Send) {
    let (sender, receiver) = sync_channel(1);
    let (ended, running) = io::pipe().expect("descriptors are available");
    std::thread::scope(|scope| {
        let worker = scope.spawn(move || {
            let _running = running;
            sender.send(listen()).expect("the caller waits");
            work();
        });
        let listener = receiver.recv().expect("the worker sends").expect("the probe has passed");
        loop {
            let mut polled = [PollFd::new(&listener, PollFlags::IN), PollFd::new(&ended, PollFlags::IN)];
            rustix::io::retry_on_intr(|| poll(&mut polled, None)).expect("both descriptors are open");
            if !polled[0].revents().contains(PollFlags::IN) {
                break;
            }
            respond(&listener, &mut on_call);
        }
        drop(listener);
        worker.join().unwrap_or_else(|panic| resume_unwind(panic));
    });
}

/// Either request fails with `ENOENT` if a signal has interrupted or killed the caller.
fn respond(listener: &OwnedFd, on_call: &mut impl FnMut(Option<&Path>)) {
    let mut call = Call::default();
    // SAFETY: `call` has the layout that this request writes.
    if unsafe { ioctl(listener.as_raw_fd(), IOCTL_NOTIF_RECV, &raw mut call) } != 0 {
        return;
    }
    let is_sync = SYNCS.contains(&call.number);
    let link = PathBuf::from(format!("/proc/{}/fd/{}", call.thread, call.arguments[0] as c_int));
    on_call(is_sync.then_some(&link));
    let response = Response {
        id: call.id,
        flags: if is_sync { 0 } else { FLAG_CONTINUE },
        ..Response::default()
    };
    // SAFETY: `response` has the layout that this request reads.
    if unsafe { ioctl(listener.as_raw_fd(), IOCTL_NOTIF_SEND, &raw const response) } != 0 {
        let error = io::Error::last_os_error();
        assert_eq!(error.kind(), io::ErrorKind::NotFound, "resume a system call: {error}");
    }
}

fn listen() -> io::Result<OwnedFd> {
    let listener = install(&[SYNCS, NAME_CHANGES].concat(), RET_USER_NOTIF, FLAG_NEW_LISTENER)?;
    // SAFETY: with this flag, the kernel returns a new descriptor.
    Ok(unsafe { OwnedFd::from_raw_fd(listener) })
}

/// Applies `action` to the system calls `numbers` of the calling thread, for the rest of its life.
#[cfg(target_os = "linux")]
fn install(numbers: &[u32], action: u32, flags: c_ulong) -> io::Result<c_int> {
    const LOAD_NUMBER: Instruction = Instruction(0x20, 0, 0, 0);
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    let mut instructions = vec![LOAD_NUMBER];
    for number in numbers {
        instructions.extend([Instruction(JUMP_IF_EQUAL, 0, 1, *number), Instruction(RETURN, 0, 0, action)]);
    }
    instructions.push(Instruction(RETURN, 0, 0, RET_ALLOW));
    let program = Program(instructions.len() as u16, instructions.as_ptr());
    let [zero, one]: [c_ulong; 2] = [0, 1];
    // SAFETY: the program and its instructions outlive the calls.
    let result = unsafe {
        prctl(PR_SET_NO_NEW_PRIVS, one, zero, zero, zero);
        syscall(SECCOMP, SET_MODE_FILTER, flags, &raw const program)
    };
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result as c_int)
    }
}

#[cfg(not(target_os = "linux"))]
fn install(_numbers: &[u32], _action: u32, _flags: c_ulong) -> io::Result<c_int> {
    Err(io::ErrorKind::Unsupported.into())
}

fn on_new_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|panic| resume_unwind(panic))
}
