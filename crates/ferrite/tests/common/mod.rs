//! Clusters of real processes on loopback, for tests: started, killed, restarted, and always cleaned up.
//!
//! Addresses are kept over restarts, as stores must. Logs are collected and told when a test fails.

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

/// Generous: the machine may be busy. Nothing waits this long when all is well.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// Lines of a process' log that are told when a test fails.
const LOG_TOLD: usize = 60;
/// Names a configuration for the servers of all tests.
const CONFIG: &str = "FERRITE_TEST_CONFIG";

/// A placement driver and stores, each a process; all are killed when it is dropped.
pub struct Cluster {
    pub nodes: Vec<Node>,
    /// Of every placement driver.
    pds: Vec<SocketAddr>,
    /// Of every process, besides what each needs.
    args: Vec<String>,
    dir: TempDir,
    /// What `args` name as the configuration, if it is the cluster's own.
    config: Option<tempfile::NamedTempFile>,
}

/// Where a process runs.
pub struct Host {
    /// Its network namespace, if that is not the test's own.
    pub netns: Option<String>,
    /// Where it listens as a placement driver, as a store, and for who asks how it is.
    pub listens: [SocketAddr; 3],
}

/// What a process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// A placement driver and a store: with no other process a whole database.
    Both,
    Pd,
    Store,
}

/// One process with its data, running or not.
pub struct Node {
    pub part: Part,
    pub status: SocketAddr,
    /// Where it is dialled as a placement driver, if it is one.
    pub pd_addr: SocketAddr,
    data_dir: PathBuf,
    /// What starts it.
    line: Vec<String>,
    child: Option<Child>,
    log: Arc<Mutex<Vec<String>>>,
    /// Fills `log` until the process ends.
    reader: Option<JoinHandle<()>>,
}

impl Cluster {
    /// One process that is a whole database.
    pub fn one(args: &[&str]) -> Cluster {
        Cluster::start(&[Part::Both], args)
    }

    /// A placement driver and three stores, in four processes.
    pub fn three(args: &[&str]) -> Cluster {
        Cluster::start(&[Part::Pd, Part::Store, Part::Store, Part::Store], args)
    }

    /// The same with these tables of a configuration, beside those of all tests ([`configure`]).
    pub fn three_with(tables: &str) -> Cluster {
        let of_all = std::env::var_os(CONFIG).map(|file| std::fs::read_to_string(file).expect(CONFIG));
        let config = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(&config, of_all.unwrap_or_default() + tables).expect("write a configuration");
        let mut cluster = Cluster::three(&["--config", config.path().to_str().expect("a path of text")]);
        cluster.config = Some(config);
        cluster
    }

    /// Three placement drivers that begin together and three stores, in six processes.
    pub fn six(args: &[&str]) -> Cluster {
        let parts = [Part::Pd, Part::Pd, Part::Pd, Part::Store, Part::Store, Part::Store];
        Cluster::start(&parts, args)
    }

    /// Starts processes of `parts` on loopback, the first one with a placement driver, and waits until all are ready.
    pub fn start(parts: &[Part], args: &[&str]) -> Cluster {
        Cluster::start_on(Host::on_loopback(parts.len()), parts, args)
    }

    /// The same with a host for each.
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

    /// Waits until every region has as many voters as there are stores: any one of them may be killed then.
    pub fn must_be_replicated(&self) {
        let deadline = MonoTime::now() + PATIENCE;
        while !self.is_replicated(self.stores().len()) {
            assert!(MonoTime::now() < deadline, "a region has too few copies:\n{}", self.logs());
            std::thread::park_timeout(Duration::from_millis(10));
        }
    }

    /// What `ferrite ctl` does with these arguments.
    pub fn ctl(&self, args: &[&str]) -> Output {
        let tls = tls_flags(&self.args);
        let flags = tls.iter().map(String::as_str);
        self.ctl_bare(&flags.chain(args.iter().copied()).collect::<Vec<_>>())
    }

    /// What it tells, an object a line; nothing if it fails.
    pub fn told(&self, args: &[&str]) -> Vec<Value> {
        rows(&self.ctl(&[args, &["--json"]].concat()))
    }

    /// The same without what TLS asks for.
    pub fn ctl_bare(&self, args: &[&str]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ferrite"));
        command.args(["ctl", "--pd-addr", &self.endpoints().join(",")]).args(args);
        command.output().expect("the binary runs")
    }

    fn is_replicated(&self, copies: usize) -> bool {
        let regions = self.told(&["region"]);
        let voters = |region: &Value| region["voters"].as_array().map(Vec::len);
        !regions.is_empty() && regions.iter().all(|region| voters(region) == Some(copies))
    }

    /// The end of what every process logged.
    pub fn logs(&self) -> String {
        self.nodes.iter().map(Node::log).collect::<Vec<_>>().join("\n----\n")
    }

    /// Addresses of the placement drivers, as clients want them.
    pub fn endpoints(&self) -> Vec<String> {
        self.pds.iter().map(SocketAddr::to_string).collect()
    }

    /// Adds a placement driver that joins the others, and starts it.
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

    /// Starts a process again with further arguments.
    pub fn restart_with(&mut self, node: usize, args: &[&str]) {
        let node = &mut self.nodes[node];
        node.kill();
        node.line.extend(args.iter().map(|arg| (*arg).to_owned()));
        node.start();
        node.must_be_ready();
    }

    /// The processes that run stores.
    pub fn stores(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|&node| self.nodes[node].part != Part::Pd)
            .collect()
    }
}

impl Host {
    /// Hosts of this machine's loopback, on ports that are free.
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
                .for_each(|line| log.lock().expect("no panic inside").push(line));
        });
        self.child = Some(child);
        self.reader = Some(reader);
    }

    /// Waits until the process serves.
    pub fn must_be_ready(&mut self) {
        let deadline = MonoTime::now() + PATIENCE;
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

    /// What `--data-dir` names.
    pub fn data_dir(&self) -> &std::path::Path {
        &self.data_dir
    }

    /// The data of a process that does not run is lost.
    pub fn wipe(&mut self) {
        assert!(self.child.is_none(), "the process runs");
        std::fs::remove_dir_all(&self.data_dir).expect("its data can be removed");
    }

    /// As a power cut of the process: nothing is flushed, nobody is told.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("the process runs");
        child.kill().expect("a child can be killed");
        child.wait().expect("a child can be waited for");
    }

    /// Waits until the process ends by itself.
    pub fn must_end(&mut self) -> std::process::ExitStatus {
        let deadline = MonoTime::now() + PATIENCE;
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

    /// Told to stop, as a supervisor does: it ends by itself, in order.
    pub fn stop(&mut self) {
        rustix::process::kill_process(self.pid(), Signal::TERM).expect("a child takes signals");
        let mut child = self.child.take().expect("the process runs");
        let ended = child.wait().expect("a child can be waited for");
        self.read_log_to_end();
        assert!(ended.success(), "{:?} ended with {ended}:\n{}", self.part, self.log());
    }

    /// The last words of a process that has ended may still be in the pipe.
    fn read_log_to_end(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.join().expect("no panic inside");
        }
    }

    /// Number of the process that runs.
    pub fn pid(&self) -> Pid {
        Pid::from_child(self.child.as_ref().expect("the process runs"))
    }

    /// The process stands still until it is told to go on.
    pub fn pause(&self) {
        rustix::process::kill_process(self.pid(), Signal::STOP).expect("a child takes signals");
    }

    /// It goes on.
    pub fn resume(&self) {
        rustix::process::kill_process(self.pid(), Signal::CONT).expect("a child takes signals");
    }

    /// What the status port tells of a metric, named with its labels; zero if it does not.
    pub fn metric(&self, name: &str) -> f64 {
        let (_, page) = get(self.status, "/metrics", &tls_flags(&self.line)).expect("the status port answers");
        let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.map_or(0.0, |value| value.parse().expect("a number"))
    }

    /// Of the store that the process runs.
    pub fn store_id(&self) -> u64 {
        self.told_of_store("id")
    }

    /// How many regions the store has a peer of.
    pub fn regions(&self) -> u64 {
        self.told_of_store("regions")
    }

    /// How many regions the store leads.
    pub fn leaders(&self) -> u64 {
        self.told_of_store("leaders")
    }

    fn told_of_store(&self, what: &str) -> u64 {
        self.report()["stores"][0][what].as_u64().expect("a store")
    }

    /// What the status port tells of the process.
    pub fn report(&self) -> Value {
        let (_, page) = get(self.status, "/status", &tls_flags(&self.line)).expect("the status port answers");
        serde_json::from_str(&page).expect("JSON")
    }

    /// The most memory that the process ever had in use, in MiB.
    pub fn peak_memory_mib(&self) -> u64 {
        let pid = self.pid().as_raw_nonzero();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("Linux tells of its processes");
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
        kib.expect("a figure in kB") >> 10
    }

    /// The end of what the process logged.
    pub fn log(&self) -> String {
        let log = self.log.lock().expect("no panic inside");
        log[log.len().saturating_sub(LOG_TOLD)..].join("\n")
    }
}

/// Prints a goal's line; whether it is met.
pub fn goal(name: &str, value: f64, most: f64) -> bool {
    let is_met = value <= most;
    println!(
        "goal {name}: {value:.2} (wanted <= {most}): {}",
        if is_met { "met" } else { "missed" }
    );
    is_met
}

/// What a command of `ferrite ctl` printed with `--json`, an object a line.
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

/// Gives a server the configuration of the tests, or none: so that the same tests can be run over another engine (docs/design/engine.md).
pub fn configure(server: &mut Command) {
    match std::env::var_os(CONFIG) {
        Some(config) => server.env("FERRITE_CONFIG", config),
        None => server.env_remove("FERRITE_CONFIG"),
    };
}

/// Loopback addresses that nobody listens on, below those that the system gives to outgoing connections: the process that gets one may
/// die and come back to it. None is given out twice, since the process of another test may not listen yet, or be dead for a while.
pub fn free_ports(count: usize) -> Vec<SocketAddr> {
    use rand::{Rng, SeedableRng, rngs::SmallRng};
    static TRIED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    let mut random = SmallRng::from_os_rng();
    let mut tried = TRIED.lock().expect("no panic inside");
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

/// Whether the status port says so.
fn is_ready(status: SocketAddr, tls: &[String]) -> bool {
    get(status, "/ready", tls).is_some_and(|(code, _)| code == "200")
}

/// Status code and body of a page of the status port, if it answers.
fn get(status: SocketAddr, path: &str, tls: &[String]) -> Option<(String, String)> {
    let ask = || -> std::io::Result<String> {
        let mut socket = TcpStream::connect_timeout(&status, PATIENCE)?;
        socket.set_read_timeout(Some(PATIENCE))?;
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
                // Some servers close without a farewell.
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

/// Those of `args` that are about TLS: a flag and a file for each of authority, certificate and key; none without TLS.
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
