//! `migrate`: copies data from another cluster.

use std::io::Write;
use std::path::PathBuf;

use base::MonoTime;
use recovery::standby::{FollowOptions, Scope};
use recovery::transfer::{Error, Keys, MigrateOptions, Migration};

use super::{Selection, SourceArgs, comparison_fields, connect, print_notices, totals_fields};
use crate::output::Output;
use crate::standby::follow;
use crate::text::excerpt;

const EXAMPLES: &str = "\
Examples:
  ferrite ctl data migrate --from old-pd:2379 --txn
  ferrite ctl data migrate --from old-pd:2379 --prefix user:
  ferrite ctl data migrate --from old-pd:2379 --from-keyspace shop --keyspace shop
  ferrite ctl data migrate --from-profile old.profile --profile new.profile --txn";

/// Copy data from a TiKV or Ferrite cluster into this one, then compare them; exit code 1 if they differ.
///
/// Stop the source's writers first, because later writes count as differences. Run the same command again to resume.
/// To keep the writers running until you switch over, use `ferrite ctl standby`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct MigrateArgs {
    #[command(flatten)]
    selection: Selection,
    /// The released spelling of `standby follow`.
    #[arg(long, hide = true, group = "standby", conflicts_with = "checkpoint")]
    follow: bool,
    /// The released spelling of `standby compare`.
    #[arg(long, hide = true, group = "standby", conflicts_with_all = ["follow", "checkpoint", "yes"])]
    compare: bool,
    /// With --follow or --compare, select a whole Ferrite cluster: the raw and transactional keys of all present and future
    /// keyspaces.
    #[arg(long, hide = true, requires = "standby", conflicts_with_all = ["txn", "start", "end", "prefix", "ttl", "from_keyspace"])]
    all: bool,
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
    let (started, range, is_txn) = (MonoTime::now(), args.selection.range(out.form)?, args.selection.txn);
    let (source, target) = (args.source.site(global, args.from_keyspace.as_deref())?, crate::site(global));
    let (ttl, overwrite, allow_empty) = (args.selection.ttl(), args.yes, args.allow_empty);
    if args.follow || args.compare {
        let scope = if args.all {
            Scope::All
        } else {
            Scope::Keys(Keys { is_txn, range })
        };
        if args.compare {
            return Box::pin(follow::compare(&source, &target, &scope, out)).await;
        }
        let options = FollowOptions {
            scope,
            ttl,
            skip_grants: args.skip_grants,
            allow_unencrypted: args.allow_unencrypted,
            overwrite,
            allow_empty,
            ..FollowOptions::default()
        };
        let followed = Box::pin(follow::follow(&source, &target, &options, out)).await;
        return followed.map_err(|error| args.selection.explain(error));
    }
    let migration = Migration {
        to: &connect(&target, is_txn).await?,
        from: &connect(&source, is_txn).await.map_err(Error::unreachable_source)?,
        options: &MigrateOptions {
            range,
            ttl,
            checkpoint: args.checkpoint.clone(),
            overwrite,
            allow_empty,
            skip_grants: args.skip_grants,
            allow_unencrypted: args.allow_unencrypted,
        },
        notify: &print_notices(),
    };
    let migrated = migration.run().await.map_err(|error| args.selection.explain(error.into()))?;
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
    let mut summary = totals_fields(migrated.totals, started);
    summary.push(("resumed", migrated.resumed.into()));
    summary.extend(args.selection.txn.then(|| ("snapshot_ts", migrated.snapshot_ts.0.into())));
    summary.extend(comparison_fields(&migrated.comparison));
    out.card(summary)?;
    Ok(migrated.comparison.differences == 0)
}
