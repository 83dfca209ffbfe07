//! `lock`: runs a command while it holds a lease, and stops the command if the lease is lost.

use std::ffi::OsString;
use std::io::{IsTerminal, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::Span;
use client::{Lease, LeaseOptions};
use rustix::process::{Pid, Signal, kill_process, kill_process_group, set_parent_process_death_signal};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

use super::Args;
use super::output::Output;
use super::text::{Form, excerpt};

/// The time from SIGTERM to SIGKILL. With the default TTL, a lease that cannot be renewed counts as lost 3 s before it expires.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

const HELP: &str = r#"The command gets these variables:
  FERRITE_LOCK_TOKEN    the fencing token, which is greater than that of every earlier holder
  FERRITE_LOCK_GUARD    what the lock's key holds; check it to write only while the lock is held

The exit code is the command's, or 1 if the lock stayed taken for --wait. If the lock is lost, the command gets
SIGTERM, and SIGKILL 2 s later, and the exit code is 2.

Examples:
  ferrite ctl lock report -- ./make-report.sh
  ferrite ctl lock report -- sh -c 'ferrite ctl apply if-value report "$FERRITE_LOCK_GUARD" add reports 1'
  ferrite ctl lock leader --value db-1 -- ./scheduler
  ferrite ctl lock leader --holder"#;

/// Wait for a lock, and hold it while a command runs.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub struct LockArgs {
    /// The lock's transactional key, which must not hold other data.
    name: String,
    /// How long the lock outlives this process if that dies, from 100ms to 24h.
    #[arg(long, value_name = "SPAN", default_value = "10s", value_parser = str::parse::<Span>)]
    ttl: Span,
    /// Give up after this time; 0 makes one attempt [default: never].
    #[arg(long, value_name = "SPAN", value_parser = str::parse::<Span>)]
    wait: Option<Span>,
    /// What --holder prints while the command runs, such as this machine's name.
    #[arg(long)]
    value: Option<String>,
    /// Only print the value of the current holder; exit code 1 if the lock is free.
    #[arg(long, conflicts_with_all = ["ttl", "wait", "value", "command"])]
    holder: bool,
    /// The program and its arguments.
    #[arg(last = true, required_unless_present = "holder")]
    command: Vec<OsString>,
}

/// The running command.
struct Job {
    child: Child,
    /// Its own process group, through which signals reach its children too. A command that may read the terminal must stay in
    /// our group instead.
    group: Option<Pid>,
}

pub async fn run(args: &Args, mut out: Output<impl Write>, lock: &LockArgs) -> Result<ExitCode> {
    let key = out.form.parse_key(&lock.name)?;
    let mut options = LeaseOptions::new(lock.ttl.0).value(out.form.parse(lock.value.as_deref().unwrap_or_default())?);
    if let Some(Span(wait)) = lock.wait {
        options = options.wait(wait);
    }
    let client = super::connect_txn(args).await?;
    if lock.holder {
        let holder = client.holder(key).await?;
        match &holder {
            Some(value) => out.row(vec![("value", out.form.value(value))])?,
            None => eprintln!("the lock is free"),
        }
        return super::finish(Ok(holder.is_some()), out);
    }
    let lease = match client.lock(key.clone(), options).await {
        Err(client::Error::Locked { .. }) => {
            eprintln!("not run: lock {} has another holder", excerpt(&key));
            return Ok(ExitCode::from(1));
        }
        acquired => acquired?,
    };
    let status = supervise(&lease, &lock.command, args.hex).await;
    let was_held = lease.release().await.unwrap_or_else(|error| {
        eprintln!(
            "the lock stays taken for up to its TTL, because its release failed: {}",
            base::log::chain(&error)
        );
        true
    });
    let status = status?;
    ensure!(
        was_held,
        "lock {} was lost before the command ended, so another holder may have run too",
        excerpt(&key)
    );
    // Shells report a signal in the same way.
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
    Ok(ExitCode::from(code as u8))
}

/// Runs the command to its end. It passes signals on, and keeps the lease while the command cleans up.
async fn supervise(lease: &Lease, words: &[OsString], is_hex: bool) -> Result<ExitStatus> {
    let handle = |kind| signal(kind).context("cannot handle signals");
    let (mut interrupts, mut terminations) = (handle(SignalKind::interrupt())?, handle(SignalKind::terminate())?);
    let mut command = Command::new(&words[0]);
    command
        .args(&words[1..])
        .env("FERRITE_LOCK_TOKEN", lease.token().0.to_string());
    command.env("FERRITE_LOCK_GUARD", Form::new(is_hex).print(lease.record()));
    let mut job = Job::start(command).with_context(|| format!("cannot run {}", words[0].display()))?;
    loop {
        tokio::select! {
            status = job.child.wait() => return status.context("wait for the command"),
            // Within our group, the command gets the terminal's Ctrl-C by itself.
            _ = interrupts.recv(), if job.group.is_some() => job.signal(Signal::INT),
            _ = terminations.recv() => job.signal(Signal::TERM),
            _ = lease.lost() => break,
        }
    }
    job.signal(Signal::TERM);
    let _in_time = tokio::time::timeout(STOP_TIMEOUT, job.child.wait()).await;
    job.signal(Signal::KILL);
    job.child.wait().await.context("wait for the command")?;
    bail!(
        "lock {} was lost, so the command was stopped: check `ferrite ctl status`, or raise --ttl",
        excerpt(lease.key())
    )
}

impl Job {
    #[allow(unsafe_code)] // only the child itself can ask to be stopped when this process is killed
    fn start(mut command: Command) -> std::io::Result<Job> {
        let has_group = !std::io::stdin().is_terminal();
        if has_group {
            command.process_group(0);
        }
        // SAFETY: the closure makes one system call, and neither allocates nor takes a lock.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::TERM))?)) };
        let child = command.spawn()?;
        let group = pid_of(&child).filter(|_| has_group);
        Ok(Job { child, group })
    }

    fn signal(&self, signal: Signal) {
        let _may_have_exited = match self.group {
            Some(group) => kill_process_group(group, signal),
            None => pid_of(&self.child).map_or(Ok(()), |pid| kill_process(pid, signal)),
        };
    }
}

/// Returns `None` once the child has been reaped.
fn pid_of(child: &Child) -> Option<Pid> {
    Pid::from_raw(child.id()?.try_into().ok()?)
}
