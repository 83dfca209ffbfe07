//! `unsafe-recover`: recovers regions that have lost a majority of their voters or have forked, in a running cluster.

use std::io::Write;
use std::time::Duration;

use client::RawClient;
use recovery::unsafe_recovery::{Loss, Recovery, remainder};

use super::offline::recover::{LossArgs, print_notes};
use super::output::Output;

/// Recover regions that have permanently lost a majority of their replicas or have forked, while the other stores run.
///
/// Each region continues from the surviving replica with the most recent log. Writes that only the lost stores had are lost.
/// A replica on a rolled-back disk counts as lost, but can still be the one with the most recent log.
/// After a fork, a side is discarded only if it has no writes of its own, or if --keep-stores chooses another.
/// Prints the plan; --yes applies it and removes the lost stores. See docs/operate/recover.md.
#[derive(Debug, clap::Args)]
pub struct UnsafeRecoverArgs {
    #[command(flatten)]
    flags: LossArgs,
}

/// Runs the command. Returns true if nothing is left to do.
pub async fn run(
    client: &RawClient,
    out: &mut Output<impl Write>,
    args: &UnsafeRecoverArgs,
    time: Duration,
) -> anyhow::Result<bool> {
    let recovery = Recovery {
        pd: client.pd(),
        loss: &args.flags.loss(),
        timeout: time,
        notify: &|notice| eprintln!("{notice}"),
    };
    if !args.flags.show(&recovery.preview().await?, out)? {
        return Ok(!args.flags.yes);
    }
    if let Some(warning) = removal_warning(recovery.loss) {
        eprintln!("{warning}");
    }
    if !args.flags.yes {
        eprintln!("nothing was changed: pass --yes to confirm");
        return Ok(true);
    }
    let left = recovery.run().await?;
    print_notes(&left, out.form);
    let remainder = remainder(&left);
    match &remainder {
        Some(remainder) => eprintln!("unfinished: {remainder}"),
        None => eprintln!("done: PD restores the number of replicas once there are enough stores"),
    }
    Ok(remainder.is_none())
}

/// The stores are removed even if the plan has no step.
fn removal_warning(loss: &Loss) -> Option<String> {
    let stores: Vec<String> = loss.lost.iter().map(ToString::to_string).collect();
    let ids = stores.join(",");
    (!stores.is_empty()).then(|| format!("--yes removes the listed stores ({ids}): they can never rejoin, even with their data"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plan_warns_that_lost_stores_cannot_rejoin() {
        let warning = removal_warning(&Loss {
            lost: [5, 4].map(base::StoreId).into(),
            ..Loss::default()
        })
        .unwrap();
        assert!(warning.contains("(4,5): they can never rejoin"), "{warning}");
        assert_eq!(removal_warning(&Loss::default()), None);
    }
}
