//! `lock`: runs a command while it holds a lease, and stops the command if the lease is lost.

mod descendants;
pub mod supervisor;

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use base::TimeSpan;
use client::LeaseOptions;

use super::Args;
use super::output::Output;
use super::text::excerpt;

/// The longest time from SIGTERM to SIGKILL.
const GRACE_MAX: Duration = Duration::from_secs(2);

const HELP: &str = r#"The command gets these variables:
  FERRITE_LOCK_TOKEN    the fencing token, which is greater than that of every earlier holder
  FERRITE_LOCK_GUARD    what the lock's key holds; check it to write only while the lock is held

The lock is held until the command and all processes that it started have ended. SIGTERM, SIGINT, SIGQUIT and
SIGHUP reach all of them. The exit code is the command's, or 1 if the lock stayed taken for --wait.

If the lock is lost, they all get SIGTERM, and the exit code is 2. SIGKILL follows after a fifth of --ttl, and
at most 2 s. They are stopped in the same way if this process is killed.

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
    #[arg(long, value_name = "SPAN", default_value = "10s", value_parser = str::parse::<TimeSpan>)]
    ttl: TimeSpan,
    /// Give up after this time; 0 makes one attempt [default: never].
    #[arg(long, value_name = "SPAN", value_parser = str::parse::<TimeSpan>)]
    wait: Option<TimeSpan>,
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

pub async fn run(args: &Args, mut out: Output<impl Write>, lock: &LockArgs) -> Result<ExitCode> {
    let key = out.form.parse_key(&lock.name)?;
    let mut options = LeaseOptions::new(lock.ttl.0).value(out.form.parse(lock.value.as_deref().unwrap_or_default())?);
    if let Some(TimeSpan(wait)) = lock.wait {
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
    let variables = [
        ("FERRITE_LOCK_TOKEN", lease.token().0.to_string()),
        (
            "FERRITE_LOCK_GUARD",
            out.form.value(lease.record()).as_str().unwrap_or_default().to_owned(),
        ),
    ];
    // A lease that cannot be renewed counts as lost while more than this is left of it.
    let grace = GRACE_MAX.min(lock.ttl.0 / 5);
    let code = supervisor::run(&lock.command, variables, grace, lease.lost()).await;
    let was_held = lease.release().await.unwrap_or_else(|error| {
        eprintln!(
            "the lock stays taken for up to its TTL, because its release failed: {}",
            base::log::chain(&error)
        );
        true
    });
    let Some(code) = code? else {
        bail!(
            "lock {} was lost, so the command was stopped: check `ferrite ctl status`, or raise --ttl",
            excerpt(&key)
        );
    };
    ensure!(
        was_held,
        "lock {} was lost before the command ended, so another holder may have run too",
        excerpt(&key)
    );
    Ok(code)
}
