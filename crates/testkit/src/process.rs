//! A child process that cannot outlive its owner.
//!
//! Dropping a [`Process`] kills it. If the owner dies without running destructors, for example when a test runner kills it after
//! a timeout, Linux kills the child instead. Other systems do not, and report no CPU time or memory here.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal};

use crate::wait_until;

/// The size of the end of a log that failures report.
const TAIL_LINES: usize = 60;
const TAIL_BYTES_MAX: u64 = 1 << 20;
/// A thread stops only after its current disk operation, which can be slow.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Killed when dropped.
pub struct Process {
    name: String,
    child: Child,
    log: Option<PathBuf>,
    /// Once this is set, the ID may belong to another process.
    exit: Option<ExitStatus>,
    /// Dropping this ends the thread that started the child.
    _parent: SyncSender<()>,
}

impl Process {
    /// Starts `command`, and appends its output to `<dir>/<name>.log`.
    pub fn start(name: &str, command: &mut Command, dir: &Path) -> Result<Process> {
        let log = Process::log_path(name, dir);
        let output = File::options().create(true).append(true).open(&log);
        let output = output.with_context(|| format!("open {}", log.display()))?;
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let mut process = Process::spawn(name, command)?;
        process.log = Some(log);
        Ok(process)
    }

    /// Starts `command` with the standard streams that the caller has set.
    pub fn spawn(name: &str, command: &mut Command) -> Result<Process> {
        // The kernel kills the child when the thread that started it ends, and the caller's thread may be short-lived.
        let (parent, dropped) = sync_channel::<()>(0);
        let (report, reported) = sync_channel(1);
        let mut lent = std::mem::replace(command, Command::new(""));
        std::thread::Builder::new().name("test-parent".to_owned()).spawn(move || {
            #[cfg(target_os = "linux")]
            kill_with_parent(&mut lent);
            let child = lent.spawn();
            drop(report.send((lent, child)));
            let _disconnected = dropped.recv();
        })?;
        let (returned, child) = reported.recv().expect("the thread reports before it ends");
        *command = returned;
        Ok(Process {
            name: name.to_owned(),
            child: child.with_context(|| format!("start {}", command.get_program().display()))?,
            log: None,
            exit: None,
            _parent: parent,
        })
    }

    /// Returns the file to which [`Process::start`] appends.
    pub fn log_path(name: &str, dir: &Path) -> PathBuf {
        dir.join(format!("{name}.log"))
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Returns the exit status if the process has exited.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.exit = self.child.try_wait()?;
        Ok(self.exit)
    }

    /// Waits until the process exits.
    pub fn wait(&mut self, timeout: Duration) -> Result<ExitStatus> {
        let what = format!("{} exits", self.name);
        wait_until(&what, timeout, || Ok(self.try_wait()?))
    }

    /// Fails with the end of the log if the process has exited.
    pub fn check_alive(&mut self) -> Result<()> {
        match (self.try_wait()?, &self.log) {
            (None, _) => Ok(()),
            (Some(status), None) => bail!("{} exited ({status})", self.name),
            (Some(status), Some(log)) => bail!("{} exited ({status}); its log ends with:\n{}", self.name, log_tail(log)),
        }
    }

    /// Sends SIGKILL unless the process has exited, and waits for it.
    pub fn kill(&mut self) {
        drop(self.child.kill());
        self.exit = self.child.wait().ok();
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        ensure!(self.exit.is_none(), "cannot send {signal:?}: {} has exited", self.name);
        rustix::process::kill_process(self.pid(), signal).with_context(|| format!("send {signal:?} to {}", self.name))
    }

    /// Sends SIGSTOP, and waits until every thread has stopped. Until then a thread may still serve a request.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)?;
        wait_until(&format!("{} is paused", self.name), PAUSE_TIMEOUT, || {
            Ok(self.thread_states().all(|state| "TtZX".contains(state)).then_some(()))
        })
    }

    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    pub fn is_paused(&self) -> bool {
        self.thread_states().any(|state| state == 'T')
    }

    /// Returns the user and system CPU time of all threads, or zero after the exit.
    pub fn cpu(&self) -> Duration {
        cpu(self.id()).filter(|_| self.exit.is_none()).unwrap_or_default()
    }

    /// Returns the resident memory.
    pub fn rss_bytes(&self) -> Result<u64> {
        self.memory_bytes("VmRSS:")
    }

    /// Returns the peak of the resident memory.
    pub fn rss_bytes_max(&self) -> Result<u64> {
        self.memory_bytes("VmHWM:")
    }

    fn memory_bytes(&self, field: &str) -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id())).unwrap_or_default();
        let kib = status.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix(" kB"));
        let kib = kib.with_context(|| format!("read {field} {} has exited", self.name))?;
        Ok(kib.trim().parse::<u64>()? << 10)
    }

    /// Yields the state letter of each thread that still exists.
    #[cfg(target_os = "linux")]
    fn thread_states(&self) -> impl Iterator<Item = char> {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.id()));
        threads.into_iter().flatten().flatten().filter_map(|thread| {
            let stat = std::fs::read_to_string(thread.path().join("stat")).ok()?;
            fields_after_name(&stat)?.next()?.chars().next()
        })
    }

    #[cfg(not(target_os = "linux"))]
    fn thread_states(&self) -> impl Iterator<Item = char> {
        state(self.id()).into_iter()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the last lines of a log, or nothing if it cannot be read.
pub fn log_tail(path: &Path) -> String {
    let read = || -> io::Result<Vec<u8>> {
        let (mut file, mut bytes) = (File::open(path)?, Vec::new());
        let start = file.metadata()?.len().saturating_sub(TAIL_BYTES_MAX);
        file.seek(SeekFrom::Start(start))?;
        file.read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = read().unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}

/// Returns the user and system CPU time of any process, or `None` if it does not exist.
pub fn cpu(pid: u32) -> Option<Duration> {
    cpu_of_stat(&std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

/// Returns the state letter of any process, or `None` if it does not exist.
#[cfg(any(test, not(target_os = "linux")))]
fn state(id: u32) -> Option<char> {
    let all = platform::process::list().expect("the processes can be listed");
    all.iter()
        .find(|process| process.id == id as i32)
        .map(|process| process.state)
}

/// Adds fields 14 and 15 of `/proc/PID/stat`, `utime` and `stime`. Their unit is 10 ms on every Linux system.
fn cpu_of_stat(stat: &str) -> Option<Duration> {
    let ticks = fields_after_name(stat)?
        .skip(11)
        .take(2)
        .map(|ticks| ticks.parse::<u64>().ok());
    Some(Duration::from_millis(10 * ticks.sum::<Option<u64>>()?))
}

/// The second field of a `stat` file is the program name in parentheses, which may contain anything.
fn fields_after_name(stat: &str) -> Option<impl Iterator<Item = &str>> {
    Some(stat.rsplit_once(')')?.1.split_whitespace())
}

#[cfg(target_os = "linux")]
#[allow(unsafe_code)] // the standard library has no safe way to set this between `fork` and `exec`
fn kill_with_parent(command: &mut Command) {
    use std::os::unix::process::CommandExt as _;
    let parent = rustix::process::getpid();
    let request = move || -> io::Result<()> {
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
        // The parent may have died before the request.
        if rustix::process::getppid() != Some(parent) {
            return Err(rustix::io::Errno::SRCH.into());
        }
        Ok(())
    };
    // SAFETY: the closure makes two system calls. It does not allocate or take a lock, so it may run after `fork`.
    unsafe { command.pre_exec(request) };
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn sleeper() -> Process {
        Process::spawn("sleeper", Command::new("sleep").arg("600")).unwrap()
    }

    /// An orphan stays a zombie in a container whose first process does not reap.
    fn is_running(id: u32) -> bool {
        state(id).is_some_and(|state| state != 'Z')
    }

    #[test]
    fn an_exit_is_reported_with_the_log_of_all_starts() {
        let dir = tempfile::tempdir().unwrap();
        let run = |script| {
            let mut process = Process::start("script", Command::new("sh").args(["-c", script]), dir.path()).unwrap();
            process.wait(TIMEOUT).unwrap();
            assert!(process.signal(Signal::TERM).is_err());
            process.check_alive().unwrap_err().to_string()
        };
        run("seq 100");
        let error = run("echo because >&2; exit 3");
        assert!(
            error.starts_with("script exited (exit status: 3); its log ends with:\n42\n"),
            "{error}"
        );
        assert!(error.ends_with("100\nbecause"), "{error}");
    }

    #[test]
    fn a_paused_process_resumes_or_is_killed_on_drop() {
        let mut process = sleeper();
        process.pause().unwrap();
        assert!(process.is_paused());
        process.resume().unwrap();
        assert!(!process.is_paused());
        assert!(process.wait(Duration::ZERO).is_err());
        process.pause().unwrap();
        let id = process.id();
        drop(process);
        assert!(!is_running(id));
    }

    #[test]
    fn a_process_outlives_the_thread_that_started_it() {
        let mut process = std::thread::scope(|scope| scope.spawn(sleeper).join().unwrap());
        process.pause().unwrap();
        process.check_alive().unwrap();
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_process_dies_with_its_killed_owner() {
        const IS_OWNER: &str = "TESTKIT_IS_OWNER";
        if std::env::var_os(IS_OWNER).is_some() {
            let mut process = sleeper();
            eprintln!("started {}.", process.id());
            process.wait(TIMEOUT).unwrap();
            return;
        }
        let (dir, mut command) = (tempfile::tempdir().unwrap(), Command::new(std::env::current_exe().unwrap()));
        command.args(["a_process_dies_with_its_killed_owner", "--nocapture"]);
        let mut owner = Process::start("owner", command.env(IS_OWNER, "1"), dir.path()).unwrap();
        let reported = || {
            let log = log_tail(&Process::log_path("owner", dir.path()));
            log.split_once("started ")?.1.split_once('.')?.0.parse::<u32>().ok()
        };
        let id = wait_until("the owner has started a process", TIMEOUT, || Ok(reported())).unwrap();
        assert!(is_running(id));
        owner.kill();
        wait_until("that process is gone", TIMEOUT, || Ok((!is_running(id)).then_some(()))).unwrap();
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn cpu_is_user_and_system_time() {
        let stat = "4242 (a) b) c) S 1 2 3 0 -1 4194560 100 0 0 0 150 50 0 0 20 0 4 0 100 0";
        assert_eq!(cpu_of_stat(stat), Some(Duration::from_secs(2)));
        assert!(cpu(std::process::id()).is_some());
    }
}
