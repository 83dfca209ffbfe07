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
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, wait};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use super::descendants::{Descendants, KILL_INTERVAL};

/// Makes the supervisor stop all processes. It also arrives if `ctl` dies.
const STOP: Signal = Signal::USR1;
/// How long processes may outlive the command before a message names them.
const NOTICE_DELAY: Duration = Duration::from_secs(1);
/// How often the POSIX path looks whether orphans have ended.
const ORPHAN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Run the command of `ferrite ctl lock`.
#[derive(Debug, clap::Args)]
pub struct SuperviseArgs {
    /// The time from SIGTERM to SIGKILL.
    #[arg(long)]
    grace_ms: u64,
    /// The process ID of `ctl`.
    #[arg(long, value_parser = clap::value_parser!(i32).range(1..))]
    parent: Option<i32>,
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
    let mut descendants = Descendants::adopt().context("cannot adopt the command's processes")?;
    let program = platform::process::own_program().context("cannot find this program")?;
    let mut command = Command::new(&program);
    command.arg0("ferrite").envs(variables);
    command.args(["supervise", "--grace-ms", &grace.as_millis().to_string()]);
    command.args(["--parent", &std::process::id().to_string(), "--"]).args(words);
    prepare(&mut command, STOP, true);
    let spawned = tokio::process::Command::from(command).spawn();
    let mut supervisor = spawned.with_context(|| format!("cannot run {} to supervise the command", program.display()))?;
    let id = supervisor
        .id()
        .and_then(|id| Pid::from_raw(id as i32))
        .expect("it is not reaped yet");
    descendants.follow_group(id);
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
    let mut descendants = Descendants::adopt().context("cannot adopt the command's processes")?;
    descendants.follow_group(getpid());
    if let Some(parent) = args.parent.and_then(Pid::from_raw) {
        platform::process::watch_parent(parent, STOP).context("cannot watch the parent process")?;
    }
    let mut command = Command::new(&args.command[0]);
    // On the POSIX path, `ctl` finds the workers of a killed supervisor by the supervisor's group.
    prepare(command.args(&args.command[1..]), Signal::TERM, platform::IS_LINUX);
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
                    print_notice(&descendants.running());
                    is_notice_due = false;
                }
            },
            Err(Errno::CHILD) => break,
            Err(error) => return Err(error).context("wait for the command"),
        }
    }
    if !platform::IS_LINUX {
        wait_for_orphans(descendants).await;
    }
    Ok(ExitCode::from(code.expect("the command was a child") as u8))
}

/// Waits for the descendants that another process has adopted.
async fn wait_for_orphans(descendants: &Descendants) {
    let mut notice_at = Some(Instant::now() + NOTICE_DELAY);
    while let running @ [_, ..] = &descendants.running()[..] {
        if notice_at.take_if(|at| *at <= Instant::now()).is_some() {
            print_notice(running);
        }
        sleep(ORPHAN_POLL_INTERVAL).await;
    }
}

fn print_notice(running: &[i32]) {
    let ids = Vec::from_iter(running.iter().map(i32::to_string)).join(", ");
    eprintln!("the command has ended; waiting for the processes that it started: {ids}");
}

/// Arranges that a child gets `on_death` when this process dies. A child that may read the terminal never gets its own group.
fn prepare(command: &mut Command, on_death: Signal, wants_group: bool) {
    if wants_group && !io::stdin().is_terminal() {
        command.process_group(0);
    }
    platform::process::signal_at_parent_death(command, on_death);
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
        if signal == Signal::HUP && platform::is_ignored(signal) {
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
