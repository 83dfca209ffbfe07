//! `backup claim`.

use std::io::Write;

use anyhow::{Result, bail};
use backup::log;
use base::Ts;
use recovery::owner::{self, Authors, Takeover};
use recovery::schedules::Link;

use crate::Args;
use crate::backup_key::KeyArgs;
use crate::output::Output;

/// Make this cluster the only one that may write to a directory of backups.
///
/// Run it in the original after a copy of the cluster has written there, after a rollback of all disks, or after you have
/// deleted a local directory or its log. A schedule and `backup follow` claim a new directory by themselves.
/// See docs/operate/recover/copied-cluster.md.
#[derive(Debug, clap::Args)]
pub struct ClaimArgs {
    /// The directory that contains the backups. For a schedule, it ends with the schedule's name.
    url: String,
    #[command(flatten)]
    key: KeyArgs,
    /// Confirm that this cluster is the original.
    #[arg(long)]
    yes: bool,
}

pub async fn run(global: &Args, out: &mut Output<impl Write>, args: &ClaimArgs) -> Result<bool> {
    let (location, _) = args.key.location_to_read(&args.url)?;
    let link = Link::connect(&crate::site(global)).await?;
    let clock = link.connections.clock_map().await?;
    let authors = Authors::read(&link.connections, &location).await?;
    let of_copies = Vec::from_iter(authors.of_copies.iter().map(|(backup, _)| backup.to_string()));
    if let Some(error) = authors.unreadable.first() {
        let count = authors.unreadable.len();
        super::warn(&format!(
            "cannot check which cluster has taken {count} of the backups: {error}"
        ));
    }
    if !args.yes {
        let foreign = |files: &str| {
            format!("{files} will be foreign: those backups stay, but `restore --to-time` will use neither them nor that log")
        };
        let effect = match owner::plan_claim(&link.connections, &location).await? {
            Takeover::Uncontested | Takeover::Exclusive if !of_copies.is_empty() => Some(format!(
                "only this cluster will be able to write to {location}, and `restore --to-time` will ignore the backups of its \
                 copies: {}",
                of_copies.join(", ")
            )),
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
        ("foreign_backups", of_copies.into()),
    ])?;
    Ok(true)
}
