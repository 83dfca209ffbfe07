//! Test clusters of real processes on loopback, which can be started, killed and restarted, and are always cleaned up.
//!
//! Processes keep their addresses across restarts, as stores require. Their logs are collected and printed when a test fails.

#![allow(dead_code)] // each test binary uses a part

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use base::MonoTime;
use rustix::process::{Pid, Signal};
use serde_json::Value;
use tempfile::TempDir;

/// The default timeout. It is generous because the machine may be busy, and a passing test never waits this long.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// The number of log lines per process that are printed when a test fails.
const LOG_TAIL_LINES: usize = 60;
/// The environment variable that names a configuration file for the servers of all tests.
const CONFIG: &str = "FERRITE_TEST_CONFIG";

/// PD and store processes, which are all killed when the cluster is dropped.
pub struct Cluster {
    pub nodes: Vec<Node>,
    /// The addresses of all PD members.
    pds: Vec<SocketAddr>,
    /// Additional arguments for every process.
    args: Vec<String>,
    dir: TempDir,
    /// The configuration file that `args` refers to, if the cluster owns it.
    config: Option<tempfile::NamedTempFile>,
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

/// One server process and its data. It may be stopped.
pub struct Node {
    pub part: Part,
    pub status: SocketAddr,
    /// The address of its PD member, if it runs one.
    pub pd_addr: SocketAddr,
    data_dir: PathBuf,
    /// The command line that starts it.
    line: Vec<String>,
    child: Option<Child>,
    log: Arc<Mutex<Vec<String>>>,
    /// Fills `log` until the process ends.
    reader: Option<JoinHandle<()>>,
}

impl Cluster {
    /// Starts a single-node database.
    pub fn one(args: &[&str]) -> Cluster {
        Cluster::start(&[Part::Both], args)
    }

    /// Starts one PD member and three stores, in four processes.
    pub fn three(args: &[&str]) -> Cluster {
        Cluster::start(&[Part::Pd, Part::Store, Part::Store, Part::Store], args)
    }

    /// Like `three`, with these TOML tables added to the configuration of all tests ([`configure`]).
    pub fn three_with(tables: &str) -> Cluster {
        let of_all = std::env::var_os(CONFIG).map(|file| std::fs::read_to_string(file).expect(CONFIG));
        let config = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(&config, of_all.unwrap_or_default() + tables).expect("write a configuration");
        let mut cluster = Cluster::three(&["--config", config.path().to_str().expect("a path of text")]);
        cluster.config = Some(config);
        cluster
    }

    /// Starts three initial PD members and three stores, in six processes.
    pub fn six(args: &[&str]) -> Cluster {
        let parts = [Part::Pd, Part::Pd, Part::Pd, Part::Store, Part::Store, Part::Store];
        Cluster::start(&parts, args)
    }

    /// Starts a process on loopback for each of `parts`, and waits until all are ready. The first must run PD.
    pub fn start(parts: &[Part], args: &[&str]) -> Cluster {
        Cluster::start_on(Host::on_loopback(parts.len()), parts, args)
    }

    /// Like `start`, with a given host for each process.
    pub fn start_on(hosts: Vec<Host>, parts: &[Part], args: &[&str]) -> Cluster {
        let mut cluster = Cluster::stopped(hosts, parts, args);
        cluster.start_all();
        cluster
    }

    /// Starts every process and waits until all are ready.
    pub fn start_all(&mut self) {
        self.nodes.iter_mut().for_each(Node::start);
        self.nodes.iter_mut().for_each(Node::must_be_ready);
    }

    /// A cluster whose processes have not been started yet.
    pub fn stopped(hosts: Vec<Host>, parts: &[Part], args: &[&str]) -> Cluster {
        assert_ne!(parts[0], Part::Store, "the first process runs the placement driver");
        assert_eq!(hosts.len(), parts.len(), "a host for each process");
        let dir = tempfile::Builder::new()
            .prefix("ferrite-cluster")
            .tempdir()
            .expect("a temporary directory");
        let with_pd = hosts.iter().zip(parts).filter(|(_, part)| **part != Part::Store);
        let pds: Vec<SocketAddr> = with_pd.map(|(host, _)| host.listens[0]).collect();
        let args: Vec<String> = args.iter().map(|arg| arg.to_string()).collect();
        let node = |(number, (host, part)): (usize, (Host, &Part))| {
            let mut own = args.clone();
            if *part != Part::Store && pds.len() > 1 {
                let founders = listed(&pds, |number, pd| format!("pd-{number}={pd}"));
                own.extend(["--initial-cluster".into(), founders]);
            }
            Node::new(*part, dir.path().join(number.to_string()), &pds, host, &own)
        };
        Cluster {
            nodes: hosts.into_iter().zip(parts).enumerate().map(node).collect(),
            pds,
            args,
            dir,
            config: None,
        }
    }

    /// Waits until every region has a voter on each store, so that any one store may be killed.
    pub fn must_be_replicated(&self) {
        let deadline = MonoTime::now() + TIMEOUT;
        while !self.is_replicated(self.stores().len()) {
            assert!(MonoTime::now() < deadline, "a region has too few replicas:\n{}", self.logs());
            std::thread::park_timeout(Duration::from_millis(10));
        }
    }

    /// Runs `ferrite ctl` with these arguments and the cluster's TLS flags.
    pub fn ctl(&self, args: &[&str]) -> Output {
        let tls = tls_flags(&self.args);
        let flags = tls.iter().map(String::as_str);
        self.ctl_bare(&flags.chain(args.iter().copied()).collect::<Vec<_>>())
    }

    /// Runs `ferrite ctl --json` and returns one object per output line, or none if it fails.
    pub fn ctl_json(&self, args: &[&str]) -> Vec<Value> {
        rows(&self.ctl(&[args, &["--json"]].concat()))
    }

    /// Runs `ferrite ctl` without the TLS flags.
    pub fn ctl_bare(&self, args: &[&str]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ferrite"));
        command.args(["ctl", "--pd-addr", &self.endpoints().join(",")]).args(args);
        command.output().expect("the binary runs")
    }

    fn is_replicated(&self, replicas: usize) -> bool {
        let regions = self.ctl_json(&["region"]);
        let voters = |region: &Value| region["voters"].as_array().map(Vec::len);
        !regions.is_empty() && regions.iter().all(|region| voters(region) == Some(replicas))
    }

    /// Returns the last log lines of every process.
    pub fn logs(&self) -> String {
        self.nodes.iter().map(Node::log).collect::<Vec<_>>().join("\n----\n")
    }

    /// Returns the PD addresses for clients.
    pub fn endpoints(&self) -> Vec<String> {
        self.pds.iter().map(SocketAddr::to_string).collect()
    }

    /// Starts a new PD member that joins the cluster.
    pub fn add_pd(&mut self) -> &mut Node {
        let join = ["--join".to_owned(), self.endpoints().join(",")];
        let node = self.add(Part::Pd, &join);
        let address = node.pd_addr;
        self.pds.push(address);
        self.nodes.last_mut().expect("just pushed")
    }

    /// Adds a store, and starts it.
    pub fn add_store(&mut self) -> &mut Node {
        let args = self.args.clone();
        self.add(Part::Store, &args)
    }

    fn add(&mut self, part: Part, args: &[String]) -> &mut Node {
        let host = Host::on_loopback(1).remove(0);
        let dir = self.dir.path().join(self.nodes.len().to_string());
        let mut node = Node::new(part, dir, &self.pds, host, args);
        node.start();
        self.nodes.push(node);
        self.nodes.last_mut().expect("just pushed")
    }

    /// Kills a process and restarts it with additional arguments.
    pub fn restart_with(&mut self, node: usize, args: &[&str]) {
        let node = &mut self.nodes[node];
        node.kill();
        node.line.extend(args.iter().map(|arg| (*arg).to_owned()));
        node.start();
        node.must_be_ready();
    }

    /// Returns the indices of the nodes that run a store.
    pub fn stores(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|&node| self.nodes[node].part != Part::Pd)
            .collect()
    }
}

impl Host {
    /// Returns hosts on loopback with free ports.
    pub fn on_loopback(count: usize) -> Vec<Host> {
        let ports = free_ports(3 * count);
        let host = |ports: &[SocketAddr]| Host {
            netns: None,
            listens: [ports[0], ports[1], ports[2]],
        };
        ports.chunks(3).map(host).collect()
    }
}

impl Node {
    fn new(part: Part, data_dir: PathBuf, pds: &[SocketAddr], host: Host, args: &[String]) -> Node {
        let [pd_addr, addr, status] = host.listens.map(|address| address.to_string());
        let within = host.netns.map(|name| ["ip", "netns", "exec", &name].map(str::to_owned));
        let mut line: Vec<String> = within.into_iter().flatten().collect();
        line.extend([env!("CARGO_BIN_EXE_ferrite").into(), "server".into()]);
        line.extend(["--data-dir".into(), data_dir.display().to_string()]);
        line.extend(["--status-addr".into(), status]);
        match part {
            Part::Both => line.extend(["--pd-addr".into(), pd_addr, "--addr".into(), addr]),
            Part::Pd => line.extend(["--role".into(), "pd".into(), "--pd-addr".into(), pd_addr]),
            Part::Store => line.extend(["--addr".into(), addr, "--join".into(), listed(pds, |_, pd| pd.to_string())]),
        }
        line.extend(args.iter().cloned());
        Node {
            part,
            status: host.listens[2],
            pd_addr: host.listens[0],
            data_dir,
            line,
            child: None,
            log: Arc::default(),
            reader: None,
        }
    }

    /// Sets the `ferrite` binary for later starts.
    pub fn set_binary(&mut self, path: &str) {
        let verb = self.line.iter().position(|word| word == "server").expect("a server");
        self.line[verb - 1] = path.to_owned();
    }

    /// Replaces the command for later starts. `args` is split at spaces, and `--data-dir` is appended.
    pub fn set_command(&mut self, program: &str, args: &str) {
        self.line = [program].into_iter().chain(args.split(' ')).map(str::to_owned).collect();
        self.line.extend(["--data-dir".into(), self.data_dir.display().to_string()]);
    }

    /// Starts the process; it is ready when [`Node::must_be_ready`] returns.
    pub fn start(&mut self) {
        assert!(self.child.is_none(), "the process runs already");
        let mut command = Command::new(&self.line[0]);
        command
            .args(&self.line[1..])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        configure(&mut command);
        let mut child = command.spawn().expect("the binary runs");
        let lines = BufReader::new(child.stderr.take().expect("standard error is a pipe")).lines();
        let log = self.log.clone();
        let reader = base::thread::spawn("test-log", move || {
            lines
                .map_while(Result::ok)
                .for_each(|line| log.lock().expect("the thread did not panic").push(line));
        });
        self.child = Some(child);
        self.reader = Some(reader);
    }

    /// Waits until the process serves.
    pub fn must_be_ready(&mut self) {
        let deadline = MonoTime::now() + TIMEOUT;
        loop {
            let child = self.child.as_mut().expect("started before");
            if let Some(ended) = child.try_wait().expect("a child can be waited for") {
                panic!("{:?} ended with {ended} instead of being ready:\n{}", self.part, self.log());
            }
            if is_ready(self.status, &tls_flags(&self.line)) {
                return;
            }
            assert!(MonoTime::now() < deadline, "{:?} is not ready:\n{}", self.part, self.log());
            std::thread::park_timeout(Duration::from_millis(10));
        }
    }

    /// Returns the directory passed as `--data-dir`.
    pub fn data_dir(&self) -> &std::path::Path {
        &self.data_dir
    }

    /// Deletes the data of a stopped process.
    pub fn wipe(&mut self) {
        assert!(self.child.is_none(), "the process runs");
        std::fs::remove_dir_all(&self.data_dir).expect("its data can be removed");
    }

    /// Sends SIGKILL, so the process cannot flush data or notify its peers.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("the process runs");
        child.kill().expect("a child can be killed");
        child.wait().expect("a child can be waited for");
    }

    /// Waits until the process ends by itself.
    pub fn must_exit(&mut self) -> std::process::ExitStatus {
        let deadline = MonoTime::now() + TIMEOUT;
        loop {
            let child = self.child.as_mut().expect("the process runs");
            if let Some(ended) = child.try_wait().expect("a child can be waited for") {
                self.child = None;
                self.read_log_to_end();
                return ended;
            }
            assert!(MonoTime::now() < deadline, "{:?} still runs:\n{}", self.part, self.log());
            std::thread::park_timeout(Duration::from_millis(10));
        }
    }

    /// Sends SIGTERM, as a supervisor does, and waits for a graceful exit.
    pub fn stop(&mut self) {
        rustix::process::kill_process(self.pid(), Signal::TERM).expect("a child takes signals");
        let mut child = self.child.take().expect("the process runs");
        let ended = child.wait().expect("a child can be waited for");
        self.read_log_to_end();
        assert!(ended.success(), "{:?} ended with {ended}:\n{}", self.part, self.log());
    }

    /// Reads the log lines that are still in the pipe after the process has exited.
    fn read_log_to_end(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.join().expect("the thread did not panic");
        }
    }

    /// Returns the ID of the running process.
    pub fn pid(&self) -> Pid {
        Pid::from_child(self.child.as_ref().expect("the process runs"))
    }

    /// Suspends the process with SIGSTOP.
    pub fn pause(&self) {
        rustix::process::kill_process(self.pid(), Signal::STOP).expect("a child takes signals");
    }

    /// Resumes the process with SIGCONT.
    pub fn resume(&self) {
        rustix::process::kill_process(self.pid(), Signal::CONT).expect("a child takes signals");
    }

    /// Returns a metric from the status port, or zero if it is absent. `name` includes the labels.
    pub fn metric(&self, name: &str) -> f64 {
        let (_, page) = get(self.status, "/metrics", &tls_flags(&self.line)).expect("the status port answers");
        let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.map_or(0.0, |value| value.parse().expect("a number"))
    }

    /// Returns the ID of the process's store.
    pub fn store_id(&self) -> u64 {
        self.store_status("id")
    }

    /// Returns the number of regions with a peer on the store.
    pub fn regions(&self) -> u64 {
        self.store_status("regions")
    }

    /// Returns the number of regions that the store leads.
    pub fn leaders(&self) -> u64 {
        self.store_status("leaders")
    }

    fn store_status(&self, what: &str) -> u64 {
        self.report()["stores"][0][what].as_u64().expect("a store")
    }

    /// Returns the process's `/status` report.
    pub fn report(&self) -> Value {
        let (_, page) = get(self.status, "/status", &tls_flags(&self.line)).expect("the status port answers");
        serde_json::from_str(&page).expect("JSON")
    }

    /// Returns the peak resident memory of the process, in MiB.
    pub fn peak_memory_mib(&self) -> u64 {
        let pid = self.pid().as_raw_nonzero();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("read the process status");
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
        kib.expect("a figure in kB") >> 10
    }

    /// Returns the last log lines of the process.
    pub fn log(&self) -> String {
        let log = self.log.lock().expect("the thread did not panic");
        log[log.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }
}

/// Prints the result line of a goal, and returns whether the goal is met.
pub fn goal(name: &str, value: f64, most: f64) -> bool {
    let is_met = value <= most;
    println!(
        "goal {name}: {value:.2} (wanted <= {most}): {}",
        if is_met { "met" } else { "missed" }
    );
    is_met
}

/// Parses the output of `ferrite ctl --json`, which has one object per line.
pub fn rows(output: &Output) -> Vec<Value> {
    let text = std::str::from_utf8(&output.stdout).expect("text");
    text.lines()
        .map(|line| serde_json::from_str(line).expect("an object a line"))
        .collect()
}

fn listed(pds: &[SocketAddr], one: impl Fn(usize, &SocketAddr) -> String) -> String {
    let all = pds.iter().zip(1..).map(|(pd, number)| one(number, pd));
    all.collect::<Vec<_>>().join(",")
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            drop(child.kill());
            drop(child.wait());
        }
        if std::thread::panicking() {
            eprintln!("---- {:?} {} ----\n{}", self.part, self.line.join(" "), self.log());
        }
    }
}

/// Passes the shared test configuration to a server, if one is set. This lets the same tests run on another engine
/// (docs/design/engine.md).
pub fn configure(server: &mut Command) {
    match std::env::var_os(CONFIG) {
        Some(config) => server.env("FERRITE_CONFIG", config),
        None => server.env_remove("FERRITE_CONFIG"),
    };
}

/// Returns unused loopback addresses. The ports are below the ephemeral range, so a process can restart on its port. No port is
/// returned twice, because another test's process may not be listening yet or may be temporarily down.
pub fn free_ports(count: usize) -> Vec<SocketAddr> {
    use rand::{Rng, SeedableRng, rngs::SmallRng};
    static TRIED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    let mut random = SmallRng::from_os_rng();
    let mut tried = TRIED.lock().expect("the thread did not panic");
    let drawn = std::iter::repeat_with(|| random.random_range(10_000..32_000_u16)).take(10_000);
    let new = drawn.filter(|port| tried.insert(*port));
    let addresses = new.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let free: Vec<SocketAddr> = addresses.filter(|address| is_free(*address)).take(count).collect();
    assert_eq!(free.len(), count, "no free ports");
    free
}

fn is_free(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_ok()
}

/// Returns true if the status port reports that the process is ready.
fn is_ready(status: SocketAddr, tls: &[String]) -> bool {
    get(status, "/ready", tls).is_some_and(|(code, _)| code == "200")
}

/// Fetches a page of the status port. Returns its status code and body, or `None` if the request fails.
pub fn get(status: SocketAddr, path: &str, tls: &[String]) -> Option<(String, String)> {
    let ask = || -> std::io::Result<String> {
        let mut socket = TcpStream::connect_timeout(&status, TIMEOUT)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: {status}\r\nConnection: close\r\n\r\n");
        let mut answer = String::new();
        match tls {
            [] => {
                socket.write_all(request.as_bytes())?;
                socket.read_to_string(&mut answer)?;
            }
            [_, ca, _, cert, _, key] => {
                let mut secure = rustls::StreamOwned::new(handshake(status, [ca, cert, key]), socket);
                secure.write_all(request.as_bytes())?;
                // Some servers close the connection without a TLS `close_notify`.
                let _end = secure.read_to_string(&mut answer);
            }
            other => panic!("flags of TLS: {other:?}"),
        }
        Ok(answer)
    };
    let answer = ask().ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.to_owned(), body.to_owned()))
}

/// Extracts the TLS flags and their files from `args`: CA, certificate and key. The result is empty without TLS.
fn tls_flags(args: &[impl AsRef<str>]) -> Vec<String> {
    let value = |flag: &str| {
        args.windows(2)
            .find(|two| two[0].as_ref() == flag)
            .map(|two| two[1].as_ref().to_owned())
    };
    let given = ["--ca-path", "--cert-path", "--key-path"].map(|flag| value(flag).map(|value| [flag.to_owned(), value]));
    given.into_iter().flatten().flatten().collect()
}

fn handshake(server: SocketAddr, [ca, cert, key]: [&str; 3]) -> rustls::ClientConnection {
    use rustls::pki_types::pem::PemObject as _;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    let certificates = |file: &str| CertificateDer::pem_file_iter(file).expect("PEM").map(|one| one.expect("PEM"));
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(certificates(ca));
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots)
        .with_client_auth_cert(
            certificates(cert).collect(),
            PrivateKeyDer::from_pem_file(key).expect("a key"),
        )
        .expect("a pair");
    rustls::ClientConnection::new(Arc::new(config), server.ip().into()).expect("begins")
}
