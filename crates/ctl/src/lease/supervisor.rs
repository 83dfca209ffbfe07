//! The process between `ctl lock` and its command, which lives exactly as long as the command and all its descendants.
//!
//! ```text
//! ferrite ctl lock        renews the lease, and releases it when the supervisor has exited
//!   ferrite supervise     adopts orphans, passes signals on, and exits with the command's code
//!     sh -c ...
//!       worker
//! ```
//!
//! There are two processes so that either can stop the workers if the other is killed.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures::stream::{self, Stream, StreamExt};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpid, getppid, kill_process, set_parent_process_death_signal, wait};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use super::descendants::{Descendants, KILL_INTERVAL};

/// Makes the supervisor stop all processes. The kernel sends it if `ctl` dies.
const STOP: Signal = Signal::USR1;
/// How long processes may outlive the command before a message names them.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// Run the command of `ferrite ctl lock`.
#[derive(Debug, clap::Args)]
pub struct SuperviseArgs {
    /// The time from SIGTERM to SIGKILL.
    #[arg(long)]
    grace_ms: u64,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Runs `words` under a supervisor until all its processes have ended. Returns `None` if it stopped them because of `stop`.
pub async fn run(
    words: &[OsString],
    variables: [(&str, String); 2],
    grace: Duration,
    stop: impl Future,
) -> Result<Option<ExitCode>> {
    let mut signals = signals_to_forward()?;
    let descendants = Descendants::adopt().context("cannot adopt the command's processes")?;
    // This path still works after an upgrade has replaced the file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("ferrite").envs(variables);
    command.args(["supervise", "--grace-ms", &grace.as_millis().to_string(), "--"]);
    command.args(words);
    prepare(&mut command, STOP);
    let spawned = tokio::process::Command::from(command).spawn();
    let mut supervisor = spawned.context("cannot run /proc/self/exe to supervise the command")?;
    let id = supervisor
        .id()
        .and_then(|id| Pid::from_raw(id as i32))
        .expect("it is not reaped yet");
    let (mut stop, mut is_stopped) = (std::pin::pin!(stop), false);
    let status = loop {
        let signal = tokio::select! {
            status = supervisor.wait() => break status.context("wait for the command")?,
            Some(signal) = signals.next() => signal,
            _ = &mut stop, if !is_stopped => STOP,
        };
        is_stopped |= signal == STOP;
        let _may_have_exited = kill_process(id, signal);
    };
    // A supervisor that has failed or was killed can leave workers behind.
    while !descendants.running().is_empty() {
        descendants.signal(Signal::KILL);
        sleep(KILL_INTERVAL).await;
    }
    let Some(code) = status.code() else {
        bail!("the command was killed, because its supervisor ended with {status}");
    };
    Ok((!is_stopped).then(|| ExitCode::from(code as u8)))
}

/// The main function of the supervisor.
pub async fn supervise(args: SuperviseArgs) -> Result<ExitCode> {
    let (mut signals, mut stops, exits) = (signals_to_forward()?, listen(STOP)?, listen(Signal::CHILD)?);
    let descendants = Descendants::adopt().context("cannot adopt the command's processes")?;
    let mut command = Command::new(&args.command[0]);
    prepare(command.args(&args.command[1..]), Signal::TERM);
    let spawned = command.spawn().map(|child| Pid::from_child(&child));
    let id = spawned.with_context(|| format!("cannot run {}", args.command[0].display()))?;
    let mut reaped = std::pin::pin!(reap_all(id, &descendants, exits));
    loop {
        tokio::select! {
            code = &mut reaped => return code,
            Some(signal) = signals.next() => descendants.signal(signal),
            _ = stops.next() => break,
        }
    }
    let (mut signal, mut patience) = (Signal::TERM, Duration::from_millis(args.grace_ms));
    loop {
        descendants.signal(signal);
        if let Ok(code) = timeout(patience, &mut reaped).await {
            return code;
        }
        (signal, patience) = (Signal::KILL, KILL_INTERVAL);
    }
}

/// Waits until this process has no child left, and returns the exit code of `command`.
async fn reap_all(command: Pid, descendants: &Descendants, mut exits: impl Stream + Unpin) -> Result<ExitCode> {
    let (mut code, mut is_notice_due) = (None, false);
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((id, status))) if id == command && code.is_none() => {
                // Shells report a signal in the same way.
                code = status
                    .exit_status()
                    .or(status.terminating_signal().map(|signal| 128 + signal));
                is_notice_due = true;
            }
            Ok(Some(_)) => {}
            Ok(None) => tokio::select! {
                _ = exits.next() => {}
                () = sleep(NOTICE_DELAY), if is_notice_due => {
                    let ids = Vec::from_iter(descendants.running().iter().map(i32::to_string)).join(", ");
                    eprintln!("the command has ended; waiting for the processes that it started: {ids}");
                    is_notice_due = false;
                }
            },
            Err(Errno::CHILD) => return Ok(ExitCode::from(code.expect("the command was a child") as u8)),
            Err(error) => return Err(error).context("wait for the command"),
        }
    }
}

/// Arranges that a child gets `on_death` when this process dies. It gets its own process group too, unless it may read the terminal.
#[allow(unsafe_code)] // only the child itself can ask for that signal
fn prepare(command: &mut Command, on_death: Signal) {
    if !io::stdin().is_terminal() {
        command.process_group(0);
    }
    let parent = getpid();
    let watch_parent = move || -> io::Result<()> {
        set_parent_process_death_signal(Some(on_death))?;
        if getppid() == Some(parent) {
            Ok(())
        } else {
            Err(Errno::SRCH.into())
        }
    };
    // SAFETY: the closure makes two system calls, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(watch_parent) };
}

/// Handles the signals that would end this process, and yields those that its children do not get by themselves.
fn signals_to_forward() -> Result<impl Stream<Item = Signal> + Unpin> {
    if !io::stdin().is_terminal() {
        // Ctrl-Z would pause the renewals, but not the command, which has its own process group.
        drop(listen(Signal::TSTP)?);
    }
    let mut streams = Vec::new();
    for signal in [Signal::TERM, Signal::INT, Signal::QUIT, Signal::HUP] {
        // `nohup` must keep protecting the command.
        if signal == Signal::HUP && is_ignored(signal) {
            continue;
        }
        // The handler outlives its stream. A terminal sends Ctrl-C and Ctrl-\ to the whole process group.
        let stream = listen(signal)?;
        if !(io::stdin().is_terminal() && [Signal::INT, Signal::QUIT].contains(&signal)) {
            streams.push(stream);
        }
    }
    Ok(stream::select_all(streams))
}

fn listen(kind: Signal) -> Result<impl Stream<Item = Signal> + Unpin> {
    let mut received = signal(SignalKind::from_raw(kind.as_raw())).context("cannot handle signals")?;
    Ok(stream::poll_fn(move |context| received.poll_recv(context)).map(move |()| kind))
}

fn is_ignored(signal: Signal) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal.as_raw() - 1)) != 0)
}
