//! `backup claim`.

use std::io::Write;

use anyhow::{Result, bail};
use backup::{Location, log};
use base::Ts;
use recovery::owner::{self, Takeover};
use recovery::schedules::Link;

use crate::Args;
use crate::output::Output;

/// Make this cluster the only one that may write to a directory of backups.
///
/// Run it in the original after a copy of the cluster has written there, or after a rollback of all disks. A schedule and
/// `backup follow` claim a new directory by themselves. See docs/operate/recover/copied-cluster.md.
#[derive(Debug, clap::Args)]
pub struct ClaimArgs {
    /// The directory that contains the backups. For a schedule, it ends with the schedule's name.
    url: String,
    /// Confirm that this cluster is the original.
    #[arg(long)]
    yes: bool,
}

pub async fn run(global: &Args, out: &mut Output<impl Write>, args: &ClaimArgs) -> Result<bool> {
    let location = Location::parse(&args.url)?;
    let link = Link::connect(&crate::site(global)).await?;
    let clock = link.connections.clock_map().await?;
    if !args.yes {
        let foreign = |files: &str| {
            format!("{files} will be foreign: those backups stay, but `restore --to-time` will use neither them nor that log")
        };
        let effect = match owner::plan_claim(&link.connections, &location).await? {
            Takeover::Uncontested => None,
            Takeover::Exclusive => Some(format!("no other copy of this cluster will be able to write to {location}")),
            Takeover::Fork(Ts(0)) => Some(foreign(&format!("everything in {location}"))),
            Takeover::Fork(ts) => Some(foreign(&format!(
                "what {location} has received after {}",
                log::time(&clock, ts)
            ))),
        };
        if let Some(effect) = effect {
            bail!("nothing was changed: pass --yes if this cluster is the original; {effect}");
        }
    }
    let fork = match owner::claim(&link.connections, &location).await? {
        Takeover::Fork(ts) => Some(log::time(&clock, ts)),
        Takeover::Uncontested | Takeover::Exclusive => None,
    };
    link.retry_failed(&location).await?;
    out.card(vec![
        ("location", location.to_string().into()),
        ("foreign_after", fork.into()),
    ])?;
    Ok(true)
}
