//! What to start and where: the binary, its arguments and its addresses.

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::{Cluster, TIMEOUT, must};

/// The environment variable that names a configuration file for the servers of all tests. It lets the same tests run on another
/// engine (docs/internals/engine.md).
const TEST_CONFIG: &str = "FERRITE_TEST_CONFIG";

/// How the processes of a cluster are started.
#[derive(Clone)]
pub struct Launch {
    /// Any release of `ferrite`.
    pub binary: PathBuf,
    /// Additional arguments for every process.
    pub args: Vec<String>,
    /// A program and its arguments, which replaces itself with each server.
    pub wrapper: Vec<String>,
    /// The servers' `FERRITE_CONFIG`. They never inherit that variable.
    pub config: Option<OsString>,
    /// Whether a process has a status port, which uses CPU time to sample the process for the dashboard.
    pub has_status_port: fn(Part) -> bool,
    /// An existing directory that keeps the data and the logs. The default is a temporary one, which is removed with the cluster.
    pub dir: Option<PathBuf>,
    /// The longest wait for a process to become ready or to exit.
    pub timeout: Duration,
    /// Whether the servers and `ctl` use `Timings::SHORT`. Optimized builds ignore it, so a test must pass with both sets.
    pub has_short_timings: bool,
}

/// Where a process runs.
pub struct Host {
    /// Its network namespace, if it differs from the test's.
    pub netns: Option<String>,
    /// Its listen addresses for PD, the store and the status port.
    pub listens: [SocketAddr; 3],
}

/// What a process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// PD and a store, which together form a single-node database.
    Both,
    Pd,
    Store,
}

impl Launch {
    pub fn new(binary: &Path) -> Launch {
        Launch {
            binary: binary.to_owned(),
            args: Vec::new(),
            wrapper: Vec::new(),
            config: None,
            has_status_port: |_| true,
            dir: None,
            timeout: TIMEOUT,
            has_short_timings: false,
        }
    }

    /// Launches [`binary`] with the configuration of all tests.
    pub fn for_tests(args: &[&str]) -> Launch {
        Launch {
            args: args.iter().map(|arg| arg.to_string()).collect(),
            config: std::env::var_os(TEST_CONFIG),
            ..Launch::new(&must(binary()))
        }
    }

    /// Returns the environment variable that selects the timings. It overrides an inherited value.
    pub(crate) fn timings_env(&self) -> [(&'static str, &'static str); 1] {
        [(
            "FERRITE_TEST_TIMINGS",
            if self.has_short_timings { "short" } else { "default" },
        )]
    }

    /// Returns a cluster with a process on loopback for each of `parts`, and starts none. The first must run PD.
    pub fn stopped(self, parts: &[Part]) -> Result<Cluster> {
        self.stopped_on(Host::on_loopback(parts.len()), parts)
    }

    /// Like [`Launch::stopped`], with a given host for each process.
    pub fn stopped_on(self, hosts: Vec<Host>, parts: &[Part]) -> Result<Cluster> {
        Cluster::new(self, hosts, parts)
    }

    /// Like [`Launch::stopped`], but starts the processes. It does not wait until they are ready.
    pub fn spawn(self, parts: &[Part]) -> Result<Cluster> {
        let mut cluster = self.stopped(parts)?;
        cluster.nodes.iter_mut().try_for_each(|node| node.try_start())?;
        Ok(cluster)
    }
}

impl Host {
    /// Returns hosts on loopback with free ports.
    pub fn on_loopback(count: usize) -> Vec<Host> {
        let host = |_| Host {
            netns: None,
            listens: [(); 3].map(|()| free_address()),
        };
        (0..count).map(host).collect()
    }
}

/// Returns the `ferrite` binary for tests: the one that cargo names, or else `FERRITE_BIN`, or else that of the same build.
pub fn binary() -> Result<PathBuf> {
    let test = std::env::current_exe()?;
    let build = test.ancestors().nth(5);
    let build = build.context("tests are in <target>/<profile>/build/<package>/<hash>/out")?;
    let named = ["CARGO_BIN_EXE_ferrite", "FERRITE_BIN"]
        .into_iter()
        .find_map(std::env::var_os);
    let binary = named.map_or_else(|| build.join("ferrite"), PathBuf::from);
    ensure!(
        binary.is_file(),
        "{} does not exist: run `cargo build -p ferrite-server`, or set FERRITE_BIN",
        binary.display()
    );
    Ok(binary)
}

/// Returns true if [`binary`] is in the directory of cargo's release builds. Limits on its speed apply only then.
pub fn is_optimized() -> bool {
    Path::new(ferrite()).parent().is_some_and(|dir| dir.ends_with("release"))
}

/// Like [`binary`], for use in a command line. Panics if the binary is missing.
pub fn ferrite() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| must(binary()).display().to_string());
    &PATH
}

/// Returns the directory with the data that each release has stored.
pub fn releases() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2);
    root.expect("this crate is in `crates`").join("tests/releases")
}

/// Returns loopback addresses with ports from [`testkit::free_port`].
pub fn free_ports(count: usize) -> Vec<SocketAddr> {
    (0..count).map(|_| free_address()).collect()
}

fn free_address() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, testkit::free_port()).into()
}
