//! Runs the proxy and its servers on the private network of `services/dpdk/veth.sh`.

use std::fs::File;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::harness::{Process, eventually, http, program};

pub const HOST: &str = "192.0.2.10";
pub const REDIS_POOL: &str = "192.0.2.10:6379";
pub const MEMCACHED_POOL: &str = "192.0.2.10:11211";
pub const REDIS: &str = "192.0.2.1:6379";
pub const CONNECTIONS_MAX: usize = 1010;
const MEMCACHED: &str = "192.0.2.1:11211";
const ADMIN: &str = "198.51.100.2:9100";
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../dpdk/veth.sh");

pub struct Rig {
    pub proxy: Process,
    pub redis: Process,
    pub dir: tempfile::TempDir,
    /// The proxy's first configuration.
    pub config: String,
    _memcached: Process,
}

/// Returns true on the private network. Elsewhere it runs the calling test again on a new one, and returns false.
pub fn enter_private_network() -> bool {
    if std::env::var_os("FERRITE_PRIVATE_NETWORK").is_some() {
        return true;
    }
    if !testkit::has_or_skip(testkit::Capability::Namespaces) {
        return false;
    }
    let thread = std::thread::current();
    let mut test = Command::new(SCRIPT);
    test.arg(std::env::current_exe().expect("has a path"));
    let output = test
        .args(["--exact", "--nocapture", thread.name().expect("is a test")])
        .stderr(Stdio::inherit());
    let output = output.output().expect("starts");
    let summary = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && summary.contains("1 passed"), "{summary}");
    false
}

/// Runs a program with `input`, and returns its output. It must succeed within two minutes.
pub fn run(words: &[&str], input: &[u8]) -> Vec<u8> {
    let mut command = Command::new("timeout");
    command.arg("120").args(words).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().expect("starts");
    child
        .stdin
        .take()
        .expect("is piped")
        .write_all(input)
        .expect("takes its input");
    let output = child.wait_with_output().expect("ends");
    assert!(output.status.success(), "{words:?}: {}", output.status);
    output.stdout
}

/// Moves this side's address to a bridge. TCP would notice a packet that its own host's IP filter drops, but not one that a
/// bridge drops.
pub fn insert_bridge() {
    let commands = "address flush dev lan0\nlink add br0 gso_max_segs 1 type bridge\nlink set lan0 master br0\n\
                    address add 192.0.2.1/24 dev br0\nlink set br0 up\n";
    run(&["ip", "-batch", "-"], commands.as_bytes());
}

/// Drops the IP packets that match an `nft` expression, in both directions, while `during` runs.
pub fn with_loss(expression: &str, during: impl FnOnce()) {
    let chain = |hook| format!("chain {hook} {{\ntype filter hook {hook} priority 0\nether type ip {expression} drop\n}}\n");
    let table = format!("table bridge loss {{\n{}{}}}\n", chain("input"), chain("output"));
    run(&["nft", "-f", "-"], table.as_bytes());
    during();
    run(&["nft", "delete table bridge loss"], b"");
}

/// Returns the command that runs the proxy in its namespace. Each of the `variables` is `NAME=VALUE`.
pub fn proxy_command(config: PathBuf, variables: &[String]) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["--net=/run/netns/proxy", "env"]).args(variables);
    command.arg(env!("CARGO_BIN_EXE_ferrite-cache-proxy"));
    command.args(["serve", "--config"]).arg(config);
    command
}

pub fn config(device: &str) -> String {
    let limits = "timeout-connect = '20s'\ntimeout-request = '120s'\n";
    format!(
        "[server]\nallow-insecure = true\ndrain = '1m'\nadmin-addr = '{ADMIN}'\n\
         [dpdk]\ndevice = '{device}'\naddress = '{HOST}/24'\nconnections-max = {CONNECTIONS_MAX}\n\
         [[pools]]\nname = 'redis'\nlisten = '{REDIS_POOL}'\nservers = ['{REDIS}']\n{limits}\
         [[pools]]\nname = 'memcached'\nprotocol = 'memcached'\nlisten = '{MEMCACHED_POOL}'\nservers = ['{MEMCACHED}']\n{limits}"
    )
}

fn start_server(command: &mut Command, addr: &str) -> Process {
    let process = Process(command.stdout(Stdio::null()).spawn().expect("starts"));
    eventually(&format!("{addr} listens"), || TcpStream::connect(addr).is_ok());
    process
}

pub fn start_redis() -> Process {
    let mut command = Command::new(program("redis-server", "redis-server"));
    command.args(["--bind", "192.0.2.1", "--protected-mode", "no", "--save", "", "--dir", "/run"]);
    start_server(&mut command, REDIS)
}

impl Rig {
    pub fn start(device: &str) -> Rig {
        let mut rig = Rig::spawn(device, &[]);
        rig.wait_until_ready();
        rig
    }

    /// Starts the servers and the proxy, which gets these environment variables.
    pub fn spawn(device: &str, variables: &[String]) -> Rig {
        let mut memcached = Command::new(program("memcached", "memcached"));
        memcached.args(["-u", "nobody", "-t", "1", "-l", "192.0.2.1", "-I", "8m"]);
        let (redis, memcached) = (start_redis(), start_server(&mut memcached, MEMCACHED));
        let (dir, config) = (tempfile::tempdir().expect("a directory"), config(device));
        let (file, log) = (
            dir.path().join("proxy.toml"),
            File::create(dir.path().join("log")).expect("a log"),
        );
        std::fs::write(&file, &config).expect("writes");
        let proxy = proxy_command(file, variables)
            .stdout(log.try_clone().expect("clones"))
            .stderr(log)
            .spawn();
        Rig {
            proxy: Process(proxy.expect("starts")),
            redis,
            dir,
            config,
            _memcached: memcached,
        }
    }

    pub fn is_ready(&self) -> bool {
        self.log().lines().any(|line| line == "ready")
    }

    pub fn wait_until_ready(&mut self) {
        eventually("the proxy is ready", || {
            assert!(self.proxy.0.try_wait().expect("has a status").is_none(), "the proxy exited");
            self.is_ready()
        });
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Replaces the configuration file, which the proxy watches.
    pub fn reload(&self, config: &str) {
        let staging = self.dir.path().join("proxy.new");
        std::fs::write(&staging, config).expect("writes");
        std::fs::rename(staging, self.dir.path().join("proxy.toml")).expect("renames");
    }

    /// Returns a metric, named without its prefix and with its labels.
    pub fn metric(&self, name: &str) -> u64 {
        let (page, start) = (http(ADMIN, "/metrics"), format!("ferrite_cache_proxy_{name} "));
        let value = page.lines().find_map(|line| line.strip_prefix(&start)?.parse().ok());
        value.unwrap_or_else(|| panic!("{name} is not in:\n{page}"))
    }

    /// Returns the contents of one of the proxy's files in `/proc`.
    pub fn proc_file(&self, name: &str) -> String {
        std::fs::read_to_string(format!("/proc/{}/{name}", self.proxy.0.id())).expect("the proxy runs")
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the proxy's log:\n{}", self.log());
        }
    }
}
