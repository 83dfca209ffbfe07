//! Kernel bypass: runs the pools on a DPDK port, with TCP in user space.
//!
//! DPDK can be initialized once per process, so the stack is global. While it exists, every listener and every connection to a
//! server uses it, including the control plane's probes. Only the admin port and DNS use the kernel. The only worker thread polls
//! the device.

use std::cell::Cell;
use std::fmt::Write as _;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::OnceLock;

use anyhow::Context as _;
use dpdk::{Attachment, Port};
use netstack::{Driver, DropReason, Stack, Stats, TcpStream};
use parking_lot::Mutex;
use rand::RngExt as _;
use tokio::sync::Notify;

use crate::clock;
use crate::config::DpdkConfig;
use crate::metrics::head;

static STACK: OnceLock<Stack> = OnceLock::new();
/// Holds the driver from [`start`] until the worker thread takes it.
static DRIVER: Mutex<Option<Driver<Port>>> = Mutex::new(None);
static DEVICE_FAILED: Notify = Notify::const_new();

type Metric = (&'static str, &'static str, &'static str, fn(&Stats) -> u64);

#[rustfmt::skip]
const METRICS: &[Metric] = &[
    ("dpdk_received_packets_total", "counter", "Frames from the device.", |stats| stats.frames_received),
    ("dpdk_sent_packets_total", "counter", "Frames to the device.", |stats| stats.frames_sent),
    ("dpdk_retransmissions_total", "counter", "TCP segments that were sent again.", |stats| stats.retransmissions),
    ("dpdk_connections", "gauge", "TCP connections, including half-open and closing ones.", |stats| stats.connections),
    ("dpdk_rejected_connections_total", "counter", "Clients reset at dpdk.connections-max.", |stats| stats.connections_rejected),
    ("dpdk_handshake_timeouts_total", "counter", "Half-open connections that timed out.", |stats| stats.handshake_timeouts),
    ("dpdk_link_up", "gauge", "1 if the device's link is up.", |stats| stats.device.is_link_up.into()),
    ("dpdk_buffers", "gauge", "The size of the pool of packet buffers.", |stats| stats.device.buffers),
    ("dpdk_free_buffers", "gauge", "Packet buffers that are in the pool.", |stats| stats.device.buffers_free),
];

/// Opens the device, waits for its link and creates the stack, if the validated `config` names a device.
pub fn start(config: &DpdkConfig) -> anyhow::Result<()> {
    if !config.is_enabled() {
        return Ok(());
    }
    let subnet = config.subnet().expect("the configuration is valid");
    let attachment = if config.is_virtual() {
        Attachment::Virtual(&config.device)
    } else {
        Attachment::Pci(&config.device)
    };
    tracing::info!(device = config.device, "opening the device and waiting for its link");
    let port = Port::open(attachment, &config.eal_arguments, || DEVICE_FAILED.notify_one());
    let port = port.with_context(|| format!("open dpdk.device {:?}", config.device))?;
    let stack = STACK.get_or_init(|| {
        Stack::new(&netstack::Config {
            mac: port.mac(),
            address: subnet.address,
            prefix_len: subnet.prefix_len,
            gateway: config.gateway.parse().ok(),
            connections_max: config.connections_max,
            seed: rand::make_rng::<rand::rngs::SmallRng>().random(),
        })
    });
    *DRIVER.lock() = Some(Driver::new(stack.clone(), port, config.busy_poll.0));
    tracing::warn!(
        device = config.device,
        address = config.address,
        "using DPDK, which is experimental"
    );
    Ok(())
}

/// Returns the stack, if the proxy uses DPDK.
pub fn stack() -> Option<&'static Stack> {
    STACK.get()
}

/// Runs `work`, but fails as soon as the device is reset or removed. Only a new process can use it again.
pub async fn unless_device_fails(work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    tokio::select! {
        outcome = work => outcome,
        () = DEVICE_FAILED.notified() => Err(dpdk::Error::Reset.into()),
    }
}

/// Prepares the worker thread's event loop for [`drive`].
pub fn configure(runtime: &mut tokio::runtime::Builder) {
    if stack().is_some() {
        runtime.event_interval(Driver::<Port>::EVENT_INTERVAL);
    }
}

/// Polls the device, if there is one, while `worker` runs. Afterwards it delivers the remaining output and closes the device.
pub async fn drive(worker: impl Future<Output = ()>) {
    let Some(driver) = DRIVER.lock().take() else {
        return worker.await;
    };
    let has_ended = Rc::new(Cell::new(false));
    let is_stopping = Rc::clone(&has_ended);
    // A polling thread does not park, so the driver refreshes the cached clock.
    let driving = tokio::task::spawn_local(driver.run(clock::refresh, move || is_stopping.get()));
    worker.await;
    has_ended.set(true);
    driving.await.expect("a panic aborts the process");
}

/// Connects to `HOST:PORT`. If the name has several IPv4 addresses, they are tried in order.
pub async fn connect(stack: &Stack, addr: &str) -> io::Result<TcpStream> {
    let mut failure = io::Error::new(
        io::ErrorKind::AddrNotAvailable,
        "the host has no IPv4 address, which DPDK requires",
    );
    for resolved in tokio::net::lookup_host(addr).await? {
        let SocketAddr::V4(remote) = resolved else { continue };
        match stack.connect(remote).await {
            Ok(stream) => return Ok(stream),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Appends the stack's metrics, if the proxy uses DPDK.
pub fn write_metrics(page: &mut String) {
    let Some(stats) = stack().map(Stack::stats) else { return };
    for (name, kind, help, value) in METRICS {
        head(page, name, kind, help);
        let _ = writeln!(page, "ferrite_cache_proxy_{name} {}", value(&stats));
    }
    let name = "dpdk_dropped_packets_total";
    head(page, name, "counter", "Discarded frames by reason.");
    let drops = DropReason::ALL.map(|reason| (reason.name(), stats.dropped(reason)));
    for (reason, count) in drops.into_iter().chain([("device", stats.device.dropped)]) {
        let _ = writeln!(page, "ferrite_cache_proxy_{name}{{reason=\"{reason}\"}} {count}");
    }
}
