//! The safe wrapper around `shim.c`.

#![allow(unsafe_code)] // calls C

use std::ffi::{CString, NulError, c_char, c_int, c_void};
use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{io, ptr, slice};

use netstack::{Device, DeviceStats, FRAME_MAX, Mac};

/// The most frames in one call. Must equal `BURST` in `shim.c`.
const BURST: usize = 64;
/// Enough packet buffers to fill the receive and send rings, with a reserve. A pool of 2^n - 1 wastes no memory.
const BUFFERS: u32 = 8191;
/// Memory for a virtual device, in MiB. Without huge pages each buffer takes a page of 4 KiB.
const VIRTUAL_MEMORY_MIB: &str = "64";

/// How DPDK finds the device.
#[derive(Clone, Copy, Debug)]
pub enum Attachment<'a> {
    /// A network card, by its PCI address and optional driver arguments. It requires huge pages. No other card is probed.
    Pci(&'a str),
    /// A virtual device, as for DPDK's `--vdev`. It uses ordinary memory, and the PCI bus is not scanned.
    Virtual(&'a str),
}

/// Why a port could not be opened. DPDK writes the details to standard error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("an argument contains a NUL byte")]
    Argument(#[from] NulError),
    #[error("DPDK can be initialized only once in a process")]
    AlreadyInitialized,
    #[error("cannot initialize DPDK; check its messages above, the device's name and the process's privileges")]
    Initialize(#[source] io::Error),
    #[error("DPDK found {0} ports instead of one; check its messages above, the device's name and its driver")]
    PortCount(u16),
    #[error("cannot start the port; check DPDK's messages above")]
    Start(#[source] io::Error),
}

/// A started port with one queue in each direction. Dropping it closes the device.
pub struct Port {
    /// The shim's `struct port`, from a successful `ferrite_dpdk_open`.
    raw: *mut c_void,
    mac: Mac,
}

#[repr(C)]
#[derive(Clone, Copy)]
struct Frame {
    data: *const u8,
    len: usize,
}

#[repr(C)]
#[derive(Default)]
struct Counters {
    buffers: u64,
    buffers_free: u64,
    dropped: u64,
}

unsafe extern "C" {
    fn ferrite_dpdk_init(argc: c_int, argv: *mut *mut c_char) -> c_int;
    fn ferrite_dpdk_port_count() -> u16;
    fn ferrite_dpdk_open(buffers: u32, opened: *mut *mut c_void, mac: *mut u8) -> c_int;
    fn ferrite_dpdk_close(port: *mut c_void);
    fn ferrite_dpdk_receive(port: *mut c_void, frames: *mut Frame) -> usize;
    fn ferrite_dpdk_send(port: *mut c_void, frames: *const Frame, count: usize) -> usize;
    fn ferrite_dpdk_counters(port: *mut c_void, counters: *mut Counters);
}

// SAFETY: DPDK allows any thread to use a queue, one at a time, which `&mut self` ensures. The pool has no per-thread cache.
unsafe impl Send for Port {}

impl Port {
    /// Initializes DPDK and starts the device. `extra` are further arguments for DPDK's environment abstraction layer (EAL).
    /// Only the first call in a process can succeed.
    pub fn open(attachment: Attachment<'_>, extra: &[String]) -> Result<Port, Error> {
        let mut arguments = vec!["ferrite", "--no-telemetry", "--log-level=notice"];
        match attachment {
            Attachment::Pci(device) => arguments.extend(["--in-memory", "--allow", device]),
            Attachment::Virtual(device) => {
                arguments.extend([
                    "--no-pci",
                    "--no-huge",
                    "--no-shconf",
                    "-m",
                    VIRTUAL_MEMORY_MIB,
                    "--vdev",
                    device,
                ]);
            }
        }
        arguments.extend(extra.iter().map(String::as_str));
        initialize(&arguments)?;
        // SAFETY: DPDK is initialized.
        let count = unsafe { ferrite_dpdk_port_count() };
        if count != 1 {
            return Err(Error::PortCount(count));
        }
        let (mut raw, mut mac) = (ptr::null_mut(), Mac::default());
        // SAFETY: DPDK is initialized and has one port, which no other call can have opened. `mac` has the six bytes it writes.
        check(unsafe { ferrite_dpdk_open(BUFFERS, &mut raw, mac.as_mut_ptr()) }).map_err(Error::Start)?;
        Ok(Port { raw, mac })
    }

    /// The device's Ethernet address.
    pub fn mac(&self) -> Mac {
        self.mac
    }
}

impl Device for Port {
    fn receive(&mut self, mut on_frame: impl FnMut(&[u8])) -> usize {
        let mut frames = [MaybeUninit::<Frame>::uninit(); BURST];
        // SAFETY: the port is open, and `frames` has space for a burst.
        let count = unsafe { ferrite_dpdk_receive(self.raw, frames.as_mut_ptr().cast()) };
        for frame in &frames[..count] {
            // SAFETY: the shim has initialized `count` entries. Their bytes stay valid and unchanged until the next call with this
            // port, which `&mut self` excludes, and `on_frame` cannot keep the slice.
            on_frame(unsafe { slice::from_raw_parts(frame.assume_init().data, frame.assume_init().len) });
        }
        count
    }

    fn send<'a>(&mut self, frames: impl Iterator<Item = &'a [u8]>) -> usize {
        let (mut burst, mut count) = ([MaybeUninit::<Frame>::uninit(); BURST], 0);
        for (entry, frame) in burst.iter_mut().zip(frames) {
            assert!(frame.len() <= FRAME_MAX, "a frame of {} bytes exceeds the MTU", frame.len());
            entry.write(Frame {
                data: frame.as_ptr(),
                len: frame.len(),
            });
            count += 1;
        }
        // SAFETY: the port is open. `count` entries are initialized, with slices that outlive the call and that each fit into a
        // packet buffer of 2 KiB. The shim copies them.
        unsafe { ferrite_dpdk_send(self.raw, burst.as_ptr().cast(), count) }
    }

    fn stats(&mut self) -> DeviceStats {
        let mut counters = Counters::default();
        // SAFETY: the port is open, and `Counters` has the layout of the shim's `struct counters`.
        unsafe { ferrite_dpdk_counters(self.raw, &mut counters) };
        DeviceStats {
            buffers: counters.buffers,
            buffers_free: counters.buffers_free,
            dropped: counters.dropped,
        }
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        // SAFETY: the port is open, and is not used again.
        unsafe { ferrite_dpdk_close(self.raw) };
    }
}

fn initialize(arguments: &[&str]) -> Result<(), Error> {
    static HAS_STARTED: AtomicBool = AtomicBool::new(false);
    let arguments = arguments.iter().map(|argument| CString::new(*argument));
    let arguments = arguments.collect::<Result<Vec<_>, _>>()?;
    if HAS_STARTED.swap(true, Ordering::SeqCst) {
        return Err(Error::AlreadyInitialized);
    }
    let argc = arguments.len() as c_int;
    // The arguments are leaked, because DPDK may keep pointers to them.
    let argv = arguments.into_iter().map(CString::into_raw);
    let argv = argv.chain([ptr::null_mut(); 2]).collect::<Vec<_>>().leak();
    // SAFETY: this is the only call in the process. `argv` holds `argc` writable C strings, the shim's spare slot and a final
    // null, and none of them is ever freed.
    check(unsafe { ferrite_dpdk_init(argc, argv.as_mut_ptr()) }).map_err(Error::Initialize)
}

fn check(status: c_int) -> io::Result<()> {
    if status < 0 {
        Err(io::Error::from_raw_os_error(-status))
    } else {
        Ok(())
    }
}
