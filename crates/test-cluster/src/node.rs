//! One server: its command line, its data, and its process while it runs.

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal};
use serde_json::Value;
use testkit::process::log_tail;
use testkit::{Process, wait_until};

use crate::http::{get, tls_flags};
use crate::{Host, Launch, Part, must};

/// A graceful shutdown transfers leaders first, and may have to wait for peers that are down.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// One server process and its data. It may be stopped.
pub struct Node {
    pub part: Part,
    /// The address of its PD member, if it runs one.
    pub pd_addr: SocketAddr,
    /// The address of its store, if it runs one.
    pub addr: SocketAddr,
    /// The address of its status port, if it has one.
    pub status: SocketAddr,
    launch: Launch,
    /// Names its log in `log_dir`, which covers all starts.
    name: String,
    log_dir: PathBuf,
    data_dir: PathBuf,
    /// The command line that starts it.
    line: Vec<String>,
    process: Option<Process>,
}

impl Node {
    /// A store joins the PD members `pds`. The data and the log are stored in `dir`.
    pub(crate) fn new(launch: Launch, part: Part, host: Host, pds: &[String], dir: &Path, number: usize) -> Node {
        let data_dir = dir.join(number.to_string());
        let [pd_addr, addr, status] = host.listens.map(|address| address.to_string());
        let status = if (launch.has_status_port)(part) {
            status
        } else {
            String::new()
        };
        let within = host.netns.map(|name| ["ip", "netns", "exec", &name].map(str::to_owned));
        let mut line: Vec<String> = within.into_iter().flatten().collect();
        line.extend(launch.wrapper.iter().cloned());
        line.extend([launch.binary.display().to_string(), "server".into()]);
        line.extend(["--data-dir".into(), data_dir.display().to_string()]);
        line.extend(["--status-addr".into(), status]);
        match part {
            Part::Both => line.extend(["--pd-addr".into(), pd_addr, "--addr".into(), addr]),
            Part::Pd => line.extend(["--role".into(), "pd".into(), "--pd-addr".into(), pd_addr]),
            Part::Store => line.extend(["--addr".into(), addr, "--join".into(), pds.join(",")]),
        }
        line.extend(launch.args.iter().cloned());
        let [pd_addr, addr, status] = host.listens;
        Node {
            part,
            pd_addr,
            addr,
            status,
            launch,
            name: format!("ferrite-{number}"),
            log_dir: dir.to_owned(),
            data_dir,
            line,
            process: None,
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

    /// Adds arguments for later starts.
    pub fn add_args(&mut self, args: &[&str]) {
        self.line.extend(args.iter().map(|arg| arg.to_string()));
    }

    /// Sets the data directory for later starts. The log stays in the cluster's directory.
    pub fn set_data_dir(&mut self, dir: &Path) {
        self.set_flag("--data-dir", dir);
        self.data_dir = dir.to_owned();
    }

    /// Replaces the path after `flag` for later starts.
    pub fn set_flag(&mut self, flag: &str, path: &Path) {
        let at = self.line.iter().position(|word| word == flag);
        self.line[at.expect("the command line has the flag") + 1] = path.display().to_string();
    }

    /// Returns the directory passed as `--data-dir`.
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Deletes the data of a stopped process.
    pub fn wipe(&mut self) {
        assert!(self.process.is_none(), "{} is running", self.name);
        std::fs::remove_dir_all(&self.data_dir).expect("its data can be removed");
    }

    /// Makes a copied data directory look like the original, as a snapshot of its volume does.
    pub fn accept_copy(&self) {
        let files = ["pd", "store"].map(|part| self.data_dir().join(part).join("FINGERPRINT"));
        for file in files.iter().filter(|file| file.exists()) {
            std::fs::remove_file(file).expect("remove the fingerprint");
        }
    }

    /// Starts the process; it is ready when [`Node::must_be_ready`] returns.
    #[track_caller]
    pub fn start(&mut self) {
        must(self.try_start());
    }

    /// Like [`Node::start`], but returns a failure.
    pub fn try_start(&mut self) -> Result<()> {
        self.try_start_with(&[])
    }

    /// Like [`Node::try_start`], with additional arguments for this start only.
    pub fn try_start_with(&mut self, args: &[&str]) -> Result<()> {
        ensure!(self.process.is_none(), "{} is already running", self.name);
        let mut command = Command::new(&self.line[0]);
        command.args(&self.line[1..]).args(args).env_remove("FERRITE_CONFIG");
        command.envs(self.launch.config.iter().map(|file| ("FERRITE_CONFIG", file)));
        command.envs(self.launch.timings_env());
        self.process = Some(Process::start(&self.name, &mut command, &self.log_dir)?);
        Ok(())
    }

    /// Waits until the process serves.
    #[track_caller]
    pub fn must_be_ready(&mut self) {
        must(self.wait_until_ready());
    }

    /// Waits until the status port reports that the process serves. Without that port, waits until the process listens.
    pub fn wait_until_ready(&mut self) -> Result<()> {
        let ready = wait_until(&format!("{} is ready", self.name), self.launch.timeout, || {
            let is_ready = if (self.launch.has_status_port)(self.part) {
                self.page("/ready").is_ok()
            } else {
                self.is_listening()
            };
            let has_exited = !is_ready && self.process_mut()?.try_wait()?.is_some();
            Ok((is_ready || has_exited).then_some(()))
        });
        ready.map_err(|error| self.with_log(error))?;
        self.check_alive()
    }

    /// Returns whether its store accepts connections, or its PD member if it has no store.
    pub fn is_listening(&self) -> bool {
        TcpStream::connect(if self.part == Part::Pd { self.pd_addr } else { self.addr }).is_ok()
    }

    /// Fails if the process is not running. If it has exited by itself, the error has the end of its log.
    pub fn check_alive(&mut self) -> Result<()> {
        self.process_mut()?.check_alive()
    }

    /// Returns the process, unless the node is stopped.
    pub fn process(&self) -> Result<&Process> {
        self.process.as_ref().with_context(|| format!("{} is stopped", self.name))
    }

    /// Returns the ID of the running process.
    #[track_caller]
    pub fn pid(&self) -> Pid {
        must(self.process()).pid()
    }

    /// Suspends the process with SIGSTOP.
    #[track_caller]
    pub fn pause(&self) {
        must(self.process().and_then(Process::pause));
    }

    /// Resumes the process with SIGCONT.
    #[track_caller]
    pub fn resume(&self) {
        must(self.process().and_then(Process::resume));
    }

    /// Sends SIGKILL, so the process cannot flush data or notify its peers. Does nothing if the node is stopped.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Sends SIGTERM, as a supervisor does, and waits for a graceful exit.
    #[track_caller]
    pub fn stop(&mut self) {
        must(self.process().and_then(|process| process.signal(Signal::TERM)));
        let status = must(self.wait_for_exit(STOP_TIMEOUT));
        assert!(status.success(), "{} exited ({status}):\n{}", self.name, self.log());
    }

    /// Waits until the process exits by itself.
    #[track_caller]
    pub fn must_exit(&mut self) -> ExitStatus {
        must(self.wait_for_exit(self.launch.timeout))
    }

    /// Returns the exit status if the process has exited. The node is then stopped.
    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        let status = self.process_mut()?.try_wait()?;
        self.process.take_if(|_| status.is_some());
        Ok(status)
    }

    /// Returns the CPU time of the process, or zero if the node is stopped.
    pub fn cpu(&self) -> Duration {
        self.process.as_ref().map(Process::cpu).unwrap_or_default()
    }

    /// Returns the peak resident memory of the process, in MiB.
    pub fn peak_memory_mib(&self) -> u64 {
        must(self.process().and_then(Process::rss_bytes_max)) >> 20
    }

    /// Returns the last log lines of the process.
    pub fn log(&self) -> String {
        log_tail(&Process::log_path(&self.name, &self.log_dir))
    }

    /// Returns a page of the status port.
    pub fn page(&self, path: &str) -> Result<String> {
        let response = get(self.status, path, &tls_flags(&self.line));
        let (code, body) = response.with_context(|| format!("GET {path}: the status port of {} does not respond", self.name))?;
        ensure!(code == 200, "GET {path}: {} returned {code}: {body}", self.name);
        Ok(body)
    }

    /// Returns a metric from the status port, or zero if it is absent. `name` includes the labels.
    pub fn metric(&self, name: &str) -> f64 {
        let page = must(self.page("/metrics"));
        let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.map_or(0.0, |value| value.parse().expect("a number"))
    }

    /// Returns the process's `/status` report.
    pub fn report(&self) -> Value {
        serde_json::from_str(&must(self.page("/status"))).expect("JSON")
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

    /// Returns the command line and the last log lines.
    pub(crate) fn describe(&self) -> String {
        format!("---- {:?} {} ----\n{}", self.part, self.line.join(" "), self.log())
    }

    fn store_status(&self, what: &str) -> u64 {
        self.report()["stores"][0][what].as_u64().expect("a store")
    }

    fn process_mut(&mut self) -> Result<&mut Process> {
        self.process.as_mut().with_context(|| format!("{} is stopped", self.name))
    }

    fn wait_for_exit(&mut self, timeout: Duration) -> Result<ExitStatus> {
        let exited = wait_until(&format!("{} exits", self.name), timeout, || self.try_wait());
        exited.map_err(|error| self.with_log(error))
    }

    fn with_log(&self, error: anyhow::Error) -> anyhow::Error {
        anyhow::anyhow!("{error:#}\n{}", self.describe())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("{}", self.describe());
        }
    }
}
