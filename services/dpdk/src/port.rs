//! The safe wrapper around `shim.c`.
//!
//! The owner of a [`Port`] only receives and sends. A control thread makes all other calls, because they can block for seconds.

#![allow(unsafe_code)] // calls C

use std::ffi::{CString, NulError, c_char, c_int, c_void};
use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{io, ptr, slice};

use netstack::{Device, DeviceStats, FRAME_MAX, Mac};

/// The most frames in one call. Must equal `BURST` in `shim.c`.
const BURST: usize = 64;
/// Enough packet buffers to fill the receive and send rings, with a reserve. A pool of 2^n - 1 wastes no memory.
const BUFFERS: u32 = 8191;
/// Memory for a virtual device, in MiB. Without huge pages each buffer takes a page of 4 KiB.
const VIRTUAL_MEMORY_MIB: &str = "64";
/// The pause between two runs of the driver's timers, each with a sample of the counters and the link.
const CONTROL_INTERVAL: Duration = Duration::from_millis(250);
/// The least time that a port waits for its link. Negotiation can take several seconds.
const LINK_TIMEOUT: Duration = Duration::from_secs(60);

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
    #[error("the link is still down after {} s; check the cable and the switch", LINK_TIMEOUT.as_secs())]
    NoLink,
    #[error("the device was reset or removed; check DPDK's messages above, and start the process again")]
    Reset,
}

/// A started port with one queue in each direction. Dropping it closes the device.
pub struct Port {
    raw: RawPort,
    mac: Mac,
    /// The last of the control thread's `samples`.
    stats: DeviceStats,
    samples: Receiver<DeviceStats>,
    stop: SyncSender<()>,
    /// `None` only while the port is dropped.
    thread: Option<JoinHandle<()>>,
}

/// The shim's `struct port`, from a successful `ferrite_dpdk_open`.
#[derive(Clone, Copy)]
struct RawPort(*mut c_void);

#[repr(C)]
#[derive(Clone, Copy)]
struct Frame {
    data: *const u8,
    len: usize,
}

#[repr(C)]
#[derive(Default)]
struct Status {
    buffers: u64,
    buffers_free: u64,
    dropped: u64,
    is_link_up: bool,
}

unsafe extern "C" {
    fn ferrite_dpdk_init(argc: c_int, argv: *mut *mut c_char) -> c_int;
    fn ferrite_dpdk_port_count() -> u16;
    fn ferrite_dpdk_open(buffers: u32, opened: *mut *mut c_void, mac: *mut u8) -> c_int;
    fn ferrite_dpdk_close(port: *mut c_void);
    fn ferrite_dpdk_receive(port: *mut c_void, frames: *mut Frame) -> usize;
    fn ferrite_dpdk_send(port: *mut c_void, frames: *const Frame, count: usize) -> usize;
    fn ferrite_dpdk_inspect(port: *const c_void, status: *mut Status) -> bool;
}

// SAFETY: DPDK allows any thread to use a queue, one at a time, which `&mut Port` ensures. The pool has no per-thread cache.
unsafe impl Send for RawPort {}

impl Port {
    /// Initializes DPDK, starts the device and waits for its link. `extra` are further arguments for DPDK's environment
    /// abstraction layer (EAL). Only the first call in a process can succeed.
    ///
    /// `on_failure` is called, on another thread, if the device is reset or removed. The port passes no frames afterwards.
    pub fn open(attachment: Attachment<'_>, extra: &[String], on_failure: fn()) -> Result<Port, Error> {
        let arguments = arguments(attachment, extra)?;
        let (opened_sender, opened) = mpsc::sync_channel(1);
        let (sample_sender, samples) = mpsc::sync_channel(1);
        let (stop, stopped) = mpsc::sync_channel(1);
        let run = move || match start(arguments) {
            Ok((raw, mac)) => {
                drop(opened_sender.send(Ok((raw, mac))));
                control(raw, sample_sender, &stopped, on_failure);
            }
            Err(error) => drop(opened_sender.send(Err(error))),
        };
        let thread = std::thread::Builder::new().name("dpdk-control".into());
        let thread = thread.spawn(run).map_err(Error::Initialize)?;
        let (raw, mac) = opened.recv().expect("the control thread reports the outcome")?;
        let mut port = Port {
            raw,
            mac,
            stats: DeviceStats::default(),
            samples,
            stop,
            thread: Some(thread),
        };
        for _ in 0..LINK_TIMEOUT.as_millis() / CONTROL_INTERVAL.as_millis() {
            port.stats = port.samples.recv().map_err(|_| Error::Reset)?;
            if port.stats.is_link_up {
                return Ok(port);
            }
        }
        Err(Error::NoLink)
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
        let count = unsafe { ferrite_dpdk_receive(self.raw.0, frames.as_mut_ptr().cast()) };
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
        unsafe { ferrite_dpdk_send(self.raw.0, burst.as_ptr().cast(), count) }
    }

    fn stats(&mut self) -> DeviceStats {
        self.stats = self.samples.try_recv().unwrap_or(self.stats);
        self.stats
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        // Both fail only if the control thread has panicked.
        let _ = self.stop.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn arguments(attachment: Attachment<'_>, extra: &[String]) -> Result<Vec<CString>, NulError> {
    let mut arguments = vec!["ferrite", "--no-telemetry", "--log-level=notice"];
    match attachment {
        Attachment::Pci(device) => arguments.extend(["--in-memory", "--allow", device]),
        Attachment::Virtual(device) => {
            arguments.extend(["--no-pci", "--no-huge", "--no-shconf"]);
            arguments.extend(["-m", VIRTUAL_MEMORY_MIB, "--vdev", device]);
        }
    }
    arguments.extend(extra.iter().map(String::as_str));
    arguments.into_iter().map(CString::new).collect()
}

/// Makes the calling thread DPDK's only logical core, and starts the device. Drivers bind their timers to that core.
fn start(arguments: Vec<CString>) -> Result<(RawPort, Mac), Error> {
    initialize(arguments)?;
    // SAFETY: DPDK is initialized.
    let count = unsafe { ferrite_dpdk_port_count() };
    if count != 1 {
        return Err(Error::PortCount(count));
    }
    let (mut raw, mut mac) = (ptr::null_mut(), Mac::default());
    // SAFETY: DPDK is initialized and has one port, which no other call can have opened. `mac` has the six bytes it writes.
    check(unsafe { ferrite_dpdk_open(BUFFERS, &mut raw, mac.as_mut_ptr()) }).map_err(Error::Start)?;
    Ok((RawPort(raw), mac))
}

/// Samples the device until it fails, and closes it when the [`Port`] is dropped. It runs on the thread that has called
/// [`start`].
fn control(raw: RawPort, samples: SyncSender<DeviceStats>, stop: &Receiver<()>, on_failure: fn()) {
    let mut status = Status::default();
    loop {
        // SAFETY: the port is open, and `Status` has the layout of the shim's `struct status`. The call touches no queue.
        if !unsafe { ferrite_dpdk_inspect(raw.0, &mut status) } {
            on_failure();
            drop(samples);
            let _ = stop.recv();
            break;
        }
        // The channel is full if the previous sample has not been taken yet.
        let _ = samples.try_send(DeviceStats {
            buffers: status.buffers,
            buffers_free: status.buffers_free,
            dropped: status.dropped,
            is_link_up: status.is_link_up,
        });
        if stop.recv_timeout(CONTROL_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            break;
        }
    }
    // SAFETY: the port is open. Its `Port` is being dropped, so no thread uses it again.
    unsafe { ferrite_dpdk_close(raw.0) };
}

fn initialize(arguments: Vec<CString>) -> Result<(), Error> {
    static HAS_STARTED: AtomicBool = AtomicBool::new(false);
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
