//! The nodes of one cluster, and what concerns all of them.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Output;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use serde_json::Value;
use tempfile::{NamedTempFile, TempDir};

use crate::http::tls_flags;
use crate::{Ctl, Host, Launch, Node, Part, must};

const CTL_TIMEOUT: &str = "60s";

/// PD and store processes, which are all killed when the cluster is dropped.
pub struct Cluster {
    /// Declared first, so that the processes end before their files are removed.
    pub nodes: Vec<Node>,
    /// The addresses of all PD members.
    pds: Vec<SocketAddr>,
    launch: Launch,
    dir: PathBuf,
    /// Set if the cluster owns `dir`.
    _temporary: Option<TempDir>,
    /// The configuration file that the arguments refer to, if the cluster owns it.
    _config: Option<NamedTempFile>,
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

    /// Like `three`, with these TOML tables added to the configuration of all tests.
    pub fn three_with(tables: &str) -> Cluster {
        let read = |file| std::fs::read_to_string(file).expect("read the configuration of all tests");
        let of_all = Launch::for_tests(&[]).config.map(read);
        let config = NamedTempFile::new().expect("a temporary file");
        std::fs::write(&config, of_all.unwrap_or_default() + tables).expect("write a configuration");
        let mut cluster = Cluster::three(&["--config", config.path().to_str().expect("the path is UTF-8")]);
        cluster._config = Some(config);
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

    /// Like `start`, with `base::Timings::SHORT`. Use it only in a test that waits for one of those timers.
    pub fn start_short(parts: &[Part], args: &[&str]) -> Cluster {
        let launch = Launch {
            has_short_timings: true,
            ..Launch::for_tests(args)
        };
        let mut cluster = must(launch.stopped(parts));
        cluster.start_all();
        cluster
    }

    /// Like `one`, with the timings of [`Cluster::start_short`].
    pub fn one_short(args: &[&str]) -> Cluster {
        Cluster::start_short(&[Part::Both], args)
    }

    /// Like `three`, with the timings of [`Cluster::start_short`].
    pub fn three_short(args: &[&str]) -> Cluster {
        Cluster::start_short(&[Part::Pd, Part::Store, Part::Store, Part::Store], args)
    }

    /// Like `start`, with a given host for each process.
    pub fn start_on(hosts: Vec<Host>, parts: &[Part], args: &[&str]) -> Cluster {
        let mut cluster = Cluster::stopped(hosts, parts, args);
        cluster.start_all();
        cluster
    }

    /// Returns a cluster whose processes have not been started yet.
    pub fn stopped(hosts: Vec<Host>, parts: &[Part], args: &[&str]) -> Cluster {
        must(Cluster::new(Launch::for_tests(args), hosts, parts))
    }

    pub(crate) fn new(launch: Launch, hosts: Vec<Host>, parts: &[Part]) -> Result<Cluster> {
        assert_ne!(parts[0], Part::Store, "the first process runs PD");
        assert_eq!(hosts.len(), parts.len(), "a host for each process");
        testkit::reserve_core();
        let (dir, temporary) = match &launch.dir {
            Some(dir) => (dir.clone(), None),
            None => {
                let dir = TempDir::with_prefix("ferrite-cluster").context("create a temporary directory")?;
                (dir.path().to_owned(), Some(dir))
            }
        };
        let with_pd = hosts.iter().zip(parts).filter(|(_, part)| **part != Part::Store);
        let mut cluster = Cluster {
            nodes: Vec::new(),
            pds: with_pd.map(|(host, _)| host.listens[0]).collect(),
            launch,
            dir,
            _temporary: temporary,
            _config: None,
        };
        let members = cluster.pds.iter().zip(1..).map(|(pd, number)| format!("pd-{number}={pd}"));
        let members: Vec<String> = members.collect();
        for (host, &part) in hosts.into_iter().zip(parts) {
            let mut args = cluster.launch.args.clone();
            if part != Part::Store && members.len() > 1 {
                args.extend(["--initial-cluster".into(), members.join(",")]);
            }
            cluster.push(part, host, args);
        }
        Ok(cluster)
    }

    /// Starts every process and waits until all are ready.
    pub fn start_all(&mut self) {
        self.nodes.iter_mut().for_each(Node::start);
        must(self.wait_until_ready());
    }

    pub fn wait_until_ready(&mut self) -> Result<()> {
        self.nodes.iter_mut().try_for_each(Node::wait_until_ready)
    }

    /// Waits until `condition` holds. A timeout is reported with the logs.
    pub fn wait_until(&self, what: &str, mut condition: impl FnMut() -> bool) -> Result<()> {
        let waited = testkit::wait_until(what, self.launch.timeout, || Ok(condition().then_some(())));
        waited.map_err(|error| anyhow!("{error}:\n{}", self.logs()))
    }

    /// Waits until every region has a voter on each store, so that any one store may be killed.
    #[track_caller]
    pub fn must_be_replicated(&self) {
        let is_complete = |region: &Value| region["voters"].as_array().map(Vec::len) == Some(self.stores().len());
        must(self.wait_until("every region has a voter on each store", || {
            let regions = self.ctl_json(&["region"]);
            !regions.is_empty() && regions.iter().all(is_complete)
        }));
    }

    /// Fails if a process is not running.
    pub fn check_alive(&mut self) -> Result<()> {
        self.nodes.iter_mut().try_for_each(Node::check_alive)
    }

    /// Starts a new PD member that joins the cluster.
    pub fn add_pd(&mut self) -> &mut Node {
        let join = vec!["--join".to_owned(), self.endpoints().join(",")];
        let host = Host::on_loopback(1).remove(0);
        self.pds.push(host.listens[0]);
        let node = self.push(Part::Pd, host, join);
        node.start();
        node
    }

    /// Adds a store, and starts it.
    pub fn add_store(&mut self) -> &mut Node {
        let node = self.push(Part::Store, Host::on_loopback(1).remove(0), self.launch.args.clone());
        node.start();
        node
    }

    /// Kills a process and restarts it with additional arguments.
    pub fn restart_with(&mut self, node: usize, args: &[&str]) {
        let node = &mut self.nodes[node];
        node.kill();
        node.add_args(args);
        node.start();
        node.must_be_ready();
    }

    /// Prepares `ferrite ctl` with the cluster's addresses, timings and TLS flags.
    pub fn new_ctl(&self) -> Ctl<'_> {
        self.new_ctl_bare().args(tls_flags(&self.launch.args))
    }

    /// Like [`Cluster::new_ctl`], without the TLS flags.
    pub fn new_ctl_bare(&self) -> Ctl<'_> {
        Ctl::of_cluster(&self.launch.binary, self)
    }

    /// Runs `ferrite ctl` with these arguments and the cluster's TLS flags.
    pub fn ctl(&self, args: &[&str]) -> Output {
        self.new_ctl().args(args).output()
    }

    /// Like [`Cluster::ctl`], but the command must succeed. Returns its standard output.
    #[track_caller]
    pub fn must_ctl(&self, args: &[&str]) -> String {
        self.new_ctl().args(args).must_succeed()
    }

    /// Runs `ferrite ctl` with the words of `line`, and a timeout that suits a busy machine.
    pub fn run(&self, line: &str) -> Output {
        self.new_ctl().timeout(CTL_TIMEOUT).line(line).output()
    }

    /// Like [`Cluster::run`], but the command must succeed. Returns its standard output.
    #[track_caller]
    pub fn must_run(&self, line: &str) -> String {
        self.new_ctl().timeout(CTL_TIMEOUT).line(line).must_succeed()
    }

    /// Runs `ferrite ctl --json` and returns one object per output line, or none if it fails.
    pub fn ctl_json(&self, args: &[&str]) -> Vec<Value> {
        rows(&self.ctl(&[args, &["--json"]].concat()))
    }

    /// Runs `ferrite ctl` without the TLS flags.
    pub fn ctl_bare(&self, args: &[&str]) -> Output {
        self.new_ctl_bare().args(args).output()
    }

    /// Returns the environment that gives a command the cluster's timings.
    pub fn timings_env(&self) -> [(&'static str, &'static str); 1] {
        self.launch.timings_env()
    }

    /// Returns the PD addresses for clients.
    pub fn endpoints(&self) -> Vec<String> {
        self.pds.iter().map(SocketAddr::to_string).collect()
    }

    /// Returns the indices of the nodes that run a store.
    pub fn stores(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|&node| self.nodes[node].part != Part::Pd)
            .collect()
    }

    /// Returns the command line and the last log lines of every process.
    pub fn logs(&self) -> String {
        self.nodes.iter().map(Node::describe).collect::<Vec<_>>().join("\n")
    }

    /// Returns the CPU time of the running processes.
    pub fn cpu(&self) -> Duration {
        self.nodes.iter().map(Node::cpu).sum()
    }

    /// Returns the resident memory of all processes, which must be running.
    pub fn rss_bytes(&self) -> Result<u64> {
        self.nodes.iter().map(|node| node.process()?.rss_bytes()).sum()
    }

    fn push(&mut self, part: Part, host: Host, args: Vec<String>) -> &mut Node {
        let launch = Launch {
            args,
            ..self.launch.clone()
        };
        let node = Node::new(launch, part, host, &self.endpoints(), &self.dir, self.nodes.len());
        self.nodes.push(node);
        self.nodes.last_mut().expect("just pushed")
    }
}

/// Parses the output of `ferrite ctl --json`, which has one object per line.
pub fn rows(output: &Output) -> Vec<Value> {
    let text = std::str::from_utf8(&output.stdout).expect("text");
    text.lines().map(row).collect()
}

/// Parses one object of `ferrite ctl --json`. Its IDs and timestamps become numbers, so that tests can compare them.
pub fn row(text: &str) -> Value {
    let mut row = serde_json::from_str(text).unwrap_or_else(|error| panic!("`{text}` is not JSON: {error}"));
    parse_numbers("", &mut row);
    row
}

fn parse_numbers(name: &str, value: &mut Value) {
    // Their digits are text. The ID of a job has 16 hexadecimal digits.
    let is_text = ["key", "value", "old_value", "start", "end", "primary", "name", "hex"].contains(&name);
    match value {
        Value::Array(values) => values.iter_mut().for_each(|value| parse_numbers(name, value)),
        Value::Object(fields) => fields.iter_mut().for_each(|(name, value)| parse_numbers(name, value)),
        Value::String(text) if !is_text && text.len() != 16 && !name.contains("checksum") => {
            if let Ok(number) = text.parse::<u64>() {
                *value = number.into();
            }
        }
        _ => {}
    }
}
