//! The faults of the network test, and how each is injected and healed.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use anyhow::{Context, Result};
use rustix::process::Pid;
use test_cluster::Cluster;

use super::lan::{self, Lan};
use super::{PART, STORE_PORT, TEST_NAME};

/// The port of the relay that delays a host's connections.
const RELAY_PORT: u16 = 9000;
/// The name prefix of the cgroups that this test creates.
const GROUP: &str = "ferrite-chaos-";

/// Returns the CPU quota of a slow store, in percent of one core. A debug build needs more to make any progress.
fn slow_percent() -> u32 {
    if test_cluster::is_optimized() { 10 } else { 50 }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Cut,
    Deaf,
    Mute,
    Apart,
    Lossy,
    Late,
    Narrow,
    Slow,
    Frozen,
    Killed,
}

impl Kind {
    pub const ALL: [Kind; 10] = [
        Kind::Cut,
        Kind::Deaf,
        Kind::Mute,
        Kind::Apart,
        Kind::Lossy,
        Kind::Late,
        Kind::Narrow,
        Kind::Slow,
        Kind::Frozen,
        Kind::Killed,
    ];

    /// Returns true if the fault is also injected into PD members.
    pub fn includes_pd(self) -> bool {
        matches!(self, Kind::Cut | Kind::Deaf | Kind::Mute | Kind::Frozen | Kind::Killed)
    }
}

pub struct Fault {
    kind: Kind,
    host: usize,
    /// The second host, for faults that involve two.
    other: usize,
    /// The relay process that delays the host's incoming connections.
    relay: Option<Child>,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Fault { host, other, .. } = self;
        match self.kind {
            Kind::Cut => write!(f, "host {host} is cut off"),
            Kind::Deaf => write!(f, "host {host} receives nothing"),
            Kind::Mute => write!(f, "messages from host {host} are lost"),
            Kind::Apart => write!(f, "hosts {host} and {other} do not reach each other"),
            Kind::Lossy => write!(f, "host {host} loses a fifth of what it sends"),
            Kind::Late => write!(f, "host {host} is reached 200 ms late"),
            Kind::Narrow => write!(f, "host {host} is sent 8 Mbit a second"),
            Kind::Slow => write!(f, "host {host} has {}% of a core", slow_percent()),
            Kind::Frozen => write!(f, "host {host} is paused"),
            Kind::Killed => write!(f, "host {host} is killed"),
        }
    }
}

impl Fault {
    pub fn new(kind: Kind, host: usize, other: usize) -> Fault {
        Fault {
            kind,
            host,
            other,
            relay: None,
        }
    }

    pub fn begin(&mut self, lan: &Lan, cluster: &mut Cluster, seed: u64) -> Result<()> {
        let (host, other) = (lan::address(self.host), lan::address(self.other));
        let (from, to) = (format!("ip saddr {host}"), format!("ip daddr {host}"));
        let node = &mut cluster.nodes[self.host];
        match self.kind {
            Kind::Cut => lan.drop_packets(&[from, to]),
            Kind::Deaf => lan.drop_packets(&[to]),
            Kind::Mute => lan.drop_packets(&[from]),
            Kind::Apart => lan.drop_packets(&[format!("{from} ip daddr {other}"), format!("{to} ip saddr {other}")]),
            Kind::Lossy => lan.drop_packets(&[format!("{from} numgen random mod 100 < 20")]),
            Kind::Late => {
                self.relay = Some(delay(self.host)?);
                Ok(())
            }
            Kind::Narrow => lan.limit_bandwidth(self.host, Some("8mbit")),
            Kind::Slow => slow_down(node.pid(), &group(seed)),
            Kind::Frozen => {
                node.pause();
                Ok(())
            }
            Kind::Killed => {
                node.kill();
                Ok(())
            }
        }
    }

    pub fn end(&mut self, lan: &Lan, cluster: &mut Cluster) -> Result<()> {
        let node = &mut cluster.nodes[self.host];
        match self.kind {
            Kind::Cut | Kind::Deaf | Kind::Mute | Kind::Apart | Kind::Lossy => lan.drop_packets(&[]),
            Kind::Late => {
                lan::run_with_input(&mut lan::on(self.host, &["nft", "delete", "table", "ip", "late"]), "")?;
                let mut relay = self.relay.take().context("it began")?;
                relay.kill().context("end the relay")?;
                relay.wait().context("end the relay").map(drop)
            }
            Kind::Narrow => lan.limit_bandwidth(self.host, None),
            Kind::Slow => speed_up(node.pid()),
            Kind::Frozen => {
                node.resume();
                Ok(())
            }
            Kind::Killed => {
                node.start();
                node.must_be_ready();
                Ok(())
            }
        }
    }
}

/// Puts a delaying relay in front of a store. New connections are redirected to it, and existing ones are closed.
fn delay(host: usize) -> Result<Child> {
    let address = |port| SocketAddr::from((lan::address(host), port)).to_string();
    let exe = std::env::current_exe().context("find this program")?;
    let mut relay = lan::on(
        host,
        &[
            &exe.display().to_string(),
            "--exact",
            TEST_NAME,
            "--include-ignored",
            "--nocapture",
        ],
    );
    relay.env(PART, format!("relay {} {}", address(RELAY_PORT), address(STORE_PORT)));
    let relay = relay
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .context("start the relay")?;
    let table = format!(
        "table ip late {{\n chain arrive {{\n  type nat hook prerouting priority -100\n  tcp dport {STORE_PORT} redirect to :{RELAY_PORT}\n }}\n}}\n"
    );
    lan::run_with_input(&mut lan::on(host, &["nft", "-f", "-"]), &table)?;
    lan::run_with_input(&mut lan::on(host, &["ss", "-K", "sport", "=", &format!(":{STORE_PORT}")]), "")?;
    Ok(relay)
}

/// Returns the root of the CPU cgroup hierarchy, and whether it is cgroup v1.
fn shares() -> (&'static Path, bool) {
    let older = Path::new("/sys/fs/cgroup/cpu");
    if older.is_dir() {
        (older, true)
    } else {
        (Path::new("/sys/fs/cgroup"), false)
    }
}

fn group(seed: u64) -> PathBuf {
    shares().0.join(format!("{GROUP}{seed}"))
}

fn slow_down(pid: Pid, group: &Path) -> Result<()> {
    let (all, is_older) = shares();
    let quota = slow_percent() * 1000;
    let write = |file: PathBuf, text: String| std::fs::write(&file, text).with_context(|| format!("write {}", file.display()));
    if !is_older {
        write(all.join("cgroup.subtree_control"), "+cpu".into())?;
    }
    std::fs::create_dir_all(group).with_context(|| format!("make {}", group.display()))?;
    if is_older {
        write(group.join("cpu.cfs_quota_us"), quota.to_string())?
    } else {
        write(group.join("cpu.max"), format!("{quota} 100000"))?
    }
    write(group.join("cgroup.procs"), pid.as_raw_nonzero().to_string())
}

fn speed_up(pid: Pid) -> Result<()> {
    std::fs::write(shares().0.join("cgroup.procs"), pid.as_raw_nonzero().to_string()).context("remove a CPU limit")
}

/// Removes the cgroups of earlier runs. Those that still contain a process are in use and are kept.
pub fn tidy() {
    for entry in std::fs::read_dir(shares().0).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(GROUP) {
            let _busy = std::fs::remove_dir(entry.path());
        }
    }
}
