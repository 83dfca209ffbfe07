//! `standby promote`.

use std::io::Write;

use anyhow::{Context, Result, bail, ensure};
use backup::Coverage;
use recovery::standby::{Promotion, unlisted};
use recovery::transfer::Error;

use super::fields::{key_fields, standby_fields};
use crate::Args;
use crate::output::Output;
use crate::transfer::print_notices;

/// Fail over: return a standby to its last snapshot of a lost source, and open it for writes; exit code 1 if there is no standby.
///
/// Stop `standby follow` first. The source may be unreachable. Without --yes, the command only prints the source's time that
/// each standby has reached, and the number of keys that it would undo. See docs/operate/fail-over.md.
#[derive(Debug, clap::Args)]
pub struct PromoteArgs {
    /// Promote only these jobs of `ferrite ctl job` [default: every standby].
    #[arg(value_name = "JOB")]
    ids: Vec<String>,
    /// Promote only the standbys whose jobs were lost with PD. Nothing is undone, so they may hold part of a transaction.
    #[arg(long, conflicts_with = "ids")]
    as_is: bool,
    /// Confirm that the source's later changes are given up.
    #[arg(long)]
    yes: bool,
    /// Promote although the source still responds. Both clusters then accept writes.
    #[arg(long)]
    force: bool,
    /// Promote a standby of TiKV that was not compared with its source, and may lack some changes.
    #[arg(long)]
    allow_uncompared: bool,
}

pub async fn run(global: &Args, out: &mut Output<impl Write>, args: &PromoteArgs) -> Result<bool> {
    if args.as_is {
        return promote_as_is(global, out, args.yes).await;
    }
    let promotion = Promotion {
        target: &crate::site(global),
        ids: &args.ids,
        notify: &print_notices(),
    };
    match Box::pin(promotion.check_source()).await {
        Err(error @ Error::SourceWorks { .. }) if args.force || !args.yes => eprintln!("warning: {error}"),
        Err(error @ Error::SourceWorks { .. }) => bail!(
            "nothing was promoted: {error}; run `ferrite ctl standby switch-over`, or pass --force if no application can write \
             to the source"
        ),
        checked => checked?,
    }
    let mut rows = Vec::new();
    if args.yes {
        if !args.allow_uncompared {
            Box::pin(promotion.check_compared()).await.context("nothing was promoted")?;
        }
        for (standby, count) in promotion.run().await? {
            rows.push([standby_fields(&standby), vec![("undone_keys", count.into())]].concat());
        }
    } else {
        for (standby, count) in promotion.preview().await? {
            rows.push([standby_fields(&standby), vec![("keys_to_undo", count.into())]].concat());
        }
    }
    if rows.is_empty() {
        eprintln!("this {} has no standby; see `ferrite ctl job`", scope(global));
        return Ok(false);
    }
    out.table(rows)?;
    out.flush()?;
    ensure!(
        args.yes,
        "nothing was promoted: pass --yes to give up the changes that the source has made after these times"
    );
    Ok(true)
}

async fn promote_as_is(global: &Args, out: &mut Output<impl Write>, is_confirmed: bool) -> Result<bool> {
    let (cluster, mut rows) = (crate::connect_for_job(global).await?, Vec::new());
    for span in unlisted::find(&cluster, crate::keyspace_id(global, &cluster).await?).await? {
        if is_confirmed {
            unlisted::open(&cluster, &span).await?;
        }
        rows.push(key_fields(&Coverage::of(cluster.api(), std::slice::from_ref(&span)), &span));
    }
    if rows.is_empty() {
        eprintln!(
            "this {} has no standby whose job was lost; see `ferrite ctl job`",
            scope(global)
        );
        return Ok(false);
    }
    out.table(rows)?;
    out.flush()?;
    ensure!(
        is_confirmed,
        "nothing was promoted: pass --yes to accept that these keys may be incomplete, or hold part of a transaction"
    );
    Ok(true)
}

fn scope(global: &Args) -> &'static str {
    if global.keyspace.is_some() { "keyspace" } else { "cluster" }
}
