//! `migrate`: copies data from another cluster.

use std::io::Write;
use std::path::PathBuf;

use anyhow::Context;
use base::MonoTime;
use recovery::transfer::{Error, MigrateOptions, Migrated, Migration};

use super::{Selection, SourceArgs, comparison_fields, connect, print_notices, totals_fields};
use crate::kind::Kind;
use crate::output::{Field, Output};
use crate::text::excerpt;

const EXAMPLES: &str = "\
Examples:
  ferrite ctl data migrate --from old-pd:2379
  ferrite ctl data migrate --from tikv-pd:2379 --raw --prefix user:
  ferrite ctl data migrate --from old-pd:2379 --from-keyspace shop --keyspace shop
  ferrite ctl data migrate --from-profile old.profile --profile new.profile";

/// Copy data from a TiKV or Ferrite cluster into this one, then compare them; exit code 1 if they differ.
///
/// It copies both kinds of keys. Stop the source's writers first, because later writes count as differences. Run the same command
/// again to resume. To keep the writers running until you switch over, use `ferrite ctl standby`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct MigrateArgs {
    #[command(flatten)]
    selection: Selection,
    /// Copy from a cluster that enforces grants into an open one.
    #[arg(long)]
    skip_grants: bool,
    /// Copy from a cluster that encrypts into one that does not.
    #[arg(long)]
    allow_unencrypted: bool,
    /// The file that records progress. It is deleted at the end.
    #[arg(long, value_name = "FILE", default_value = "ferrite-migrate.json")]
    checkpoint: PathBuf,
    /// Copy into a range that is not empty, overwriting keys that exist in both clusters.
    #[arg(long)]
    yes: bool,
    /// Succeed even if the source has no data in the range.
    #[arg(long)]
    allow_empty: bool,
    #[command(flatten)]
    source: SourceArgs,
    /// Read this keyspace of an API V2 source [default: that of --from-profile, or API V1].
    #[arg(long, value_name = "NAME|ID", help_heading = "Source")]
    from_keyspace: Option<String>,
}

pub async fn run(global: &crate::Args, out: &mut Output<impl Write>, args: &MigrateArgs) -> anyhow::Result<bool> {
    let range = args.selection.keys.range(out.form)?;
    let (source, target) = (args.source.site(global, args.from_keyspace.as_deref())?, crate::site(global));
    let mut targets = vec![connect(&target, !args.selection.kind.raw).await?];
    let sources = args
        .selection
        .connect(&source, &range)
        .await
        .map_err(|error| match error.downcast::<client::Error>() {
            Ok(error) => Error::unreachable_source(error).into(),
            Err(error) => error,
        })?;
    if targets[0].is_txn() && sources.iter().any(|(kind, _)| *kind == Kind::Raw) {
        targets.push(connect(&target, false).await?);
    }
    let options = [0, 1].map(|step| MigrateOptions {
        range: range.clone(),
        ttl: args.selection.ttl(),
        checkpoint: if step == 0 {
            args.checkpoint.clone()
        } else {
            args.checkpoint.with_added_extension("raw")
        },
        // A repetition would otherwise find the target of the first step in use.
        keeps_checkpoint: step + 1 < sources.len(),
        overwrite: args.yes,
        allow_empty: args.allow_empty,
        skip_grants: args.skip_grants,
        allow_unencrypted: args.allow_unencrypted,
    });
    let notify = print_notices();
    let migrations = Vec::from_iter(sources.iter().zip(&options).map(|((kind, from), options)| {
        let to = targets
            .iter()
            .find(|to| to.is_txn() == from.is_txn())
            .expect("each kind has a target");
        (
            *kind,
            Migration {
                from,
                to,
                options,
                notify: &notify,
            },
        )
    }));
    for (_, later) in &migrations[1..] {
        later
            .check()
            .await
            .context("nothing was copied, because of the raw keys; pass --txn to leave them out")?;
    }
    let mut is_equal = true;
    for (kind, migration) in &migrations {
        let started = MonoTime::now();
        let migrated = migration.run().await?;
        is_equal &= migrated.comparison.differences == 0;
        out.card(summary(*kind, &migrated, started))?;
        out.flush()?;
    }
    if options[0].keeps_checkpoint && args.checkpoint.exists() {
        let removed = std::fs::remove_file(&args.checkpoint);
        removed.map_err(|error| anyhow::anyhow!("cannot delete {}: {error}", args.checkpoint.display()))?;
    }
    Ok(is_equal)
}

/// Also prints the first difference.
fn summary(kind: Kind, migrated: &Migrated, started: MonoTime) -> Vec<Field> {
    if let Some((key, difference)) = &migrated.comparison.first_difference {
        let cause = if migrated.resumed {
            "one of them may have changed since the interrupted run; "
        } else {
            ""
        };
        eprintln!(
            "the clusters differ: key {} {difference}; {cause}stop all writers and migrate into an empty range",
            excerpt(key)
        );
    }
    let mut summary = vec![("kind", kind.name().into())];
    summary.extend(totals_fields(migrated.totals, started));
    summary.push(("resumed", migrated.resumed.into()));
    summary.extend((kind == Kind::Txn).then(|| ("snapshot_ts", migrated.snapshot_ts.0.into())));
    summary.extend(comparison_fields(&migrated.comparison));
    summary
}
