//! Processes without Linux's scheduling policies, filters, adoption of orphans and `/proc`.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{io, thread};

use rustix::process::{Pid, Resource, Rlimit, Signal, getpid, getppid, getrlimit, kill_process, setrlimit};

use crate::Process;

/// Enough for the default number of connections.
const DESCRIPTORS_WANTED: u64 = 32_768;
/// macOS's `OPEN_MAX`, which it allows even if it rejects more.
const DESCRIPTORS_SAFE: u64 = 10_240;
const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// macOS starts with 256, and can reject its own hard limit, which is infinite. This never lowers the limit.
pub fn raise_descriptor_limit() -> io::Result<()> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raise = |wanted: u64| {
        let current = current.map(|current| wanted.min(maximum.unwrap_or(wanted)).max(current));
        setrlimit(Resource::Nofile, Rlimit { current, maximum })
    };
    Ok(raise(DESCRIPTORS_WANTED).or_else(|_| raise(DESCRIPTORS_SAFE))?)
}

/// `nice` would permanently slow down the whole process.
pub fn lower_thread_priority(_niceness: i32) {}

pub fn schedule_in_batches() -> io::Result<()> {
    Ok(())
}

pub fn forbid_inspection() -> io::Result<()> {
    Ok(())
}

pub fn skip_syncs() -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// After an upgrade, this names the new program.
pub fn own_program() -> io::Result<PathBuf> {
    std::env::current_exe()
}

/// Orphans go to the system's first process, so the caller must find them in the [`list`].
pub fn adopt_orphans() -> io::Result<()> {
    Ok(())
}

pub fn signal_at_parent_death(_command: &mut Command, _signal: Signal) {}

/// Starts a thread that sends `signal` to this process once `parent` is no longer its parent.
pub fn watch_parent(parent: Pid, signal: Signal) -> io::Result<()> {
    let watch = move || {
        while getppid() == Some(parent) {
            thread::sleep(PARENT_POLL_INTERVAL);
        }
        kill_process(getpid(), signal).expect("a process may signal itself");
    };
    thread::Builder::new().name("parent-watch".to_owned()).spawn(watch).map(drop)
}

/// Runs `ps`. No other thread may reap children meanwhile.
pub fn list() -> io::Result<Vec<Process>> {
    let mut command = Command::new("/bin/ps");
    command.args("-A -o pid= -o ppid= -o pgid= -o stat= -o lstart=".split(' '));
    // In its own group, it gets no signal that is meant for this one.
    command.process_group(0).stdin(Stdio::null()).stdout(Stdio::piped());
    let spawned = command.spawn();
    let ps = spawned.map_err(|error| io::Error::new(error.kind(), format!("run /bin/ps: {error}")))?;
    let (own_id, output) = (ps.id() as i32, ps.wait_with_output()?);
    if !output.status.success() {
        return Err(io::Error::other(format!("/bin/ps ended with {}", output.status)));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text
        .lines()
        .filter_map(parse)
        .filter(|process| process.id != own_id)
        .collect())
}

fn parse(line: &str) -> Option<Process> {
    let mut fields = line.split_whitespace();
    Some(Process {
        id: fields.next()?.parse().ok()?,
        parent: fields.next()?.parse().ok()?,
        group: fields.next()?.parse().ok()?,
        state: fields.next()?.chars().next()?,
        started: fields.collect(),
    })
}
