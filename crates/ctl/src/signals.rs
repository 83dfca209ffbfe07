//! Stops a command that follows a change feed at SIGINT or SIGTERM.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use recovery::follower::{DRAIN_TIMEOUT, Stop};
use tokio::signal::unix::{SignalKind, signal};

/// The time for recording the result in PD, which may be unreachable.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(8);

/// Runs `work`. The first signal requests `stop`, and the second one cancels the work.
pub async fn stop_at_signal<T>(stop: &Stop, work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut next_signal = signals()?;
    let give_up = async {
        next_signal().await;
        eprintln!("stopping after the changes up to now; repeat the signal to stop at once");
        stop.request();
        let _either_way = tokio::time::timeout(DRAIN_TIMEOUT + CLEANUP_TIMEOUT, next_signal()).await;
    };
    tokio::select! {
        outcome = work => outcome,
        () = give_up => bail!("stopped before the latest changes were copied; repeat the command to resume"),
    }
}

/// Handles SIGINT and SIGTERM from now on. Each call of the result waits for one of them.
pub fn signals() -> Result<impl AsyncFnMut()> {
    let handle = |kind| signal(kind).context("cannot handle signals");
    let (mut interrupts, mut terminations) = (handle(SignalKind::interrupt())?, handle(SignalKind::terminate())?);
    Ok(async move || {
        tokio::select! {
            _ = interrupts.recv() => {}
            _ = terminations.recv() => {}
        }
    })
}
