//! Probes for what a machine may lack although every package is installed.
//!
//! A probe asks the kernel and uses none of Ferrite's code, so a broken feature cannot make its own test skip.

#[cfg(target_os = "linux")]
mod linux;

use anyhow::{Context, Result, anyhow};

/// Something that the kernel, the file system of the temporary directory, or the user's privileges must provide.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capability {
    /// io_uring as of Linux 5.12. Container runtimes usually forbid it.
    IoUring,
    /// A temporary file can leave the page cache, unlike one on a tmpfs.
    PageEviction,
    /// A temporary file can be read with `RWF_NOWAIT`.
    NowaitReads,
    /// The temporary directory supports `O_TMPFILE`.
    UnnamedFiles,
    /// The user can mount a tmpfs.
    TmpfsMounts,
    /// The user can mount an ext4 image on a loop device.
    LoopDevices,
    /// The user can create network, mount and PID namespaces.
    Namespaces,
    /// The user can create those namespaces inside a user namespace, as its root.
    UserNamespaces,
    /// The user can connect network namespaces by a bridge that filters packets.
    BridgeFilters,
    /// The user can open `AF_PACKET` sockets.
    PacketSockets,
    /// The user can open `AF_XDP` sockets.
    XdpSockets,
    /// A process can intercept its own system calls with a seccomp listener. Emulators lack that.
    SyscallTraps,
    /// The build has the Linux path, with its ballast and heap profiles, and not the POSIX path.
    LinuxPath,
}

impl Capability {
    /// Returns the name for [`EXPECTED_SKIPS`](crate::EXPECTED_SKIPS).
    pub fn name(self) -> &'static str {
        match self {
            Capability::IoUring => "io-uring",
            Capability::PageEviction => "page-eviction",
            Capability::NowaitReads => "nowait-reads",
            Capability::UnnamedFiles => "unnamed-files",
            Capability::TmpfsMounts => "tmpfs-mounts",
            Capability::LoopDevices => "loop-devices",
            Capability::Namespaces => "namespaces",
            Capability::UserNamespaces => "user-namespaces",
            Capability::BridgeFilters => "bridge-filters",
            Capability::PacketSockets => "packet-sockets",
            Capability::XdpSockets => "xdp-sockets",
            Capability::SyscallTraps => "syscall-traps",
            Capability::LinuxPath => "linux-path",
        }
    }

    /// Fails with the reason if this machine lacks the capability. A test that may skip calls [`has_or_skip`](crate::has_or_skip).
    pub fn check(self) -> Result<()> {
        let outcome = match self {
            Capability::IoUring | Capability::PageEviction | Capability::NowaitReads | Capability::LinuxPath
                if !platform::IS_LINUX =>
            {
                Err(anyhow!("this build has the POSIX path"))
            }
            #[cfg(target_os = "linux")]
            _ => linux::probe(self),
            #[cfg(not(target_os = "linux"))]
            _ => Err(anyhow!("it requires Linux")),
        };
        outcome.with_context(|| format!("this machine or user lacks {}", self.name()))
    }
}
