//! The probes themselves. Other systems have none of these capabilities.

use std::ffi::{c_int, c_long, c_void};
use std::fs::File;
use std::io::{self, IoSliceMut, Write};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Result, ensure};
use rustix::fs::{Advice, Mode, OFlags};
use rustix::io::ReadWriteFlags;
use rustix::net::{AddressFamily, SocketType};

use super::Capability;

const FILE_BYTES: usize = 1 << 20;
const NAMESPACES: &str = "--net --mount --pid --fork --mount-proc";

pub fn probe(capability: Capability) -> Result<()> {
    match capability {
        Capability::IoUring => check_io_uring(),
        Capability::PageEviction => check_page_eviction(),
        Capability::NowaitReads => check_nowait_reads(),
        Capability::UnnamedFiles => check_unnamed_files(),
        Capability::TmpfsMounts => check_script("mkdir disk; mount -t tmpfs none disk; umount --lazy disk"),
        Capability::LoopDevices => {
            check_script("mkdir disk; truncate -s 16M image; mkfs.ext4 -q -F image; mount -o loop image disk; umount --lazy disk")
        }
        Capability::Namespaces => check_script(&format!("unshare {NAMESPACES} true")),
        Capability::UserNamespaces => check_script(&format!("unshare --map-root-user {NAMESPACES} true")),
        Capability::BridgeFilters => check_script(&format!(
            "unshare {NAMESPACES} sh -ec 'ip link add lan0 type bridge; ip link add type veth; nft add table bridge faults'"
        )),
        Capability::PacketSockets => check_socket(AddressFamily::PACKET),
        Capability::XdpSockets => check_socket(AddressFamily::XDP),
        Capability::SyscallTraps => crate::power::trap::probe().map_err(Into::into),
        Capability::LinuxPath => Ok(()),
    }
}

/// Makes the calls in a child process, because a seccomp filter may kill the caller.
#[allow(unsafe_code)] // rustix is built without io_uring
fn check_io_uring() -> Result<()> {
    unsafe extern "C" {
        fn syscall(number: c_long, ...) -> c_long;
    }
    const SETUP: c_long = 425;
    const ENTER: c_long = 426;
    const FEATURES_INDEX: usize = 5;
    const FEATURE_NATIVE_WORKERS: u32 = 1 << 9;
    let probe = || {
        let mut params = [0u32; 30];
        let [zero, entries]: [c_long; 2] = [0, 1];
        // SAFETY: `params` has the size of `io_uring_params`, and the second call passes no pointer.
        let has_failed = unsafe {
            let ring = syscall(SETUP, entries, params.as_mut_ptr());
            ring < 0 || syscall(ENTER, ring, zero, zero, zero, zero, zero) < 0
        };
        if has_failed {
            Err(io::Error::last_os_error())
        } else if params[FEATURES_INDEX] & FEATURE_NATIVE_WORKERS == 0 {
            Err(rustix::io::Errno::NOSYS.into())
        } else {
            Ok(())
        }
    };
    let mut command = Command::new("true");
    // SAFETY: `probe` only makes system calls, so it needs no lock that another thread held at the fork.
    check_command(unsafe { command.pre_exec(probe) })
}

fn check_page_eviction() -> Result<()> {
    let file = cached_file();
    file.sync_all()?;
    let before = cached_pages(&file)?;
    rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
    let after = cached_pages(&file)?;
    ensure!(after < before, "a temporary file kept {after} of its {before} cached pages");
    Ok(())
}

fn check_nowait_reads() -> Result<()> {
    rustix::io::preadv2(cached_file(), &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT)?;
    Ok(())
}

fn check_unnamed_files() -> Result<()> {
    rustix::fs::open(
        std::env::temp_dir(),
        OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC,
        Mode::RUSR,
    )?;
    Ok(())
}

fn check_socket(family: AddressFamily) -> Result<()> {
    rustix::net::socket(family, SocketType::RAW, None)?;
    Ok(())
}

fn check_script(script: &str) -> Result<()> {
    let dir = tempfile::tempdir().expect("the temporary directory is writable");
    check_command(Command::new("sh").args(["-ec", script]).current_dir(&dir))
}

fn check_command(command: &mut Command) -> Result<()> {
    let output = command.output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{} ({})", stderr.trim(), output.status);
    Ok(())
}

fn cached_file() -> File {
    let mut file = tempfile::tempfile().expect("the temporary directory is writable");
    file.write_all(&vec![1; FILE_BYTES])
        .expect("the temporary directory has space");
    file
}

#[allow(unsafe_code)] // rustix lacks `mincore`
fn cached_pages(file: &File) -> Result<usize> {
    unsafe extern "C" {
        fn mmap(start: *mut c_void, bytes: usize, protection: c_int, flags: c_int, fd: c_int, offset: c_long) -> *mut c_void;
        fn mincore(start: *mut c_void, bytes: usize, pages: *mut u8) -> c_int;
        fn munmap(start: *mut c_void, bytes: usize) -> c_int;
    }
    const PROT_READ: c_int = 1;
    const MAP_SHARED: c_int = 1;
    let mut pages = [0; FILE_BYTES / 4096];
    // SAFETY: nothing reads the new mapping, and `pages` has a byte for each of its pages, which have at least 4 KiB.
    unsafe {
        let start = mmap(std::ptr::null_mut(), FILE_BYTES, PROT_READ, MAP_SHARED, file.as_raw_fd(), 0);
        ensure!(start.addr() != usize::MAX, "mmap: {}", io::Error::last_os_error());
        let (status, error) = (mincore(start, FILE_BYTES, pages.as_mut_ptr()), io::Error::last_os_error());
        munmap(start, FILE_BYTES);
        ensure!(status == 0, "mincore: {error}");
    }
    Ok(pages.iter().filter(|page| *page & 1 == 1).count())
}
