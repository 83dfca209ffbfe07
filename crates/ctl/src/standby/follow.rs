//! `standby follow` and `standby compare`.

use std::io::{self, Write};

use anyhow::{Result, ensure};
use client::{Api, KeyRange};
use recovery::Site;
use recovery::follower::Stop;
use recovery::standby::{self, FollowOptions, Follower, Scope, Standby};
use recovery::transfer::{Keys, TtlPolicy};

use super::fields::{data_field, point_fields};
use crate::Args;
use crate::output::{Field, Output};
use crate::range::RangeFlags;
use crate::signals::{signals, stop_at_signal};
use crate::text::Form;
use crate::transfer::{SourceArgs, comparison_fields, print_notices};

/// Copy the source and apply its changes in this process, until SIGINT, SIGTERM or a switchover; exit code 1 if it stops
/// before it has caught up.
///
/// The default is the whole cluster, with its present and future keyspaces, grants and quotas. The same command resumes on any
/// machine.
#[derive(Debug, clap::Args)]
pub struct FollowArgs {
    /// Do not copy the source's grants and quotas. In an open cluster, every client can then use the keys.
    #[arg(long)]
    skip_grants: bool,
    /// Start although the source encrypts its data, and this cluster does not.
    #[arg(long)]
    allow_unencrypted: bool,
    /// Follow without the admin role, or into TiKV. The standby may then lose other clients' writes, and gets no grants or revoked
    /// certificates.
    #[arg(long)]
    allow_unprotected: bool,
    /// With --raw, copy the keys without their TTLs.
    #[arg(long, requires = "raw", conflicts_with = "txn")]
    skip_ttls: bool,
    /// Start even if the source has none of the selected keys.
    #[arg(long)]
    allow_empty: bool,
    /// Make a target that is not empty equal to the source, which overwrites and deletes keys.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

/// Compare a running, stopped or promoted standby with its source; exit code 1 if they differ.
///
/// Select the same keys as for `standby follow`. Raw data is compared as it is, so stop its writers first.
#[derive(Debug, clap::Args)]
pub struct CompareArgs {
    #[command(flatten)]
    scope: ScopeArgs,
}

// The flags that select a standby's source and keys.
#[derive(Debug, clap::Args)]
struct ScopeArgs {
    /// Select the transactional keys of one keyspace or range [default: the whole cluster].
    #[arg(long)]
    txn: bool,
    /// Select the raw keys of one keyspace or range.
    #[arg(long, conflicts_with = "txn")]
    raw: bool,
    #[command(flatten)]
    keys: RangeFlags,
    #[command(flatten)]
    source: SourceArgs,
    /// Read this keyspace of an API V2 source [default: that of --from-profile, or API V1].
    #[arg(long, value_name = "NAME|ID", help_heading = "Source")]
    from_keyspace: Option<String>,
}

impl FollowArgs {
    pub async fn run(&self, global: &Args, out: &mut Output<impl Write>) -> Result<bool> {
        let (source, scope) = self.scope.parse(global, out.form)?;
        let options = FollowOptions {
            scope,
            ttl: self.skip_ttls.then_some(TtlPolicy::Drop),
            skip_grants: self.skip_grants,
            overwrite: self.yes,
            allow_empty: self.allow_empty,
            allow_unencrypted: self.allow_unencrypted,
            allow_unprotected: self.allow_unprotected,
        };
        follow(&source, &crate::site(global), &options, out).await
    }
}

impl CompareArgs {
    pub async fn run(&self, global: &Args, out: &mut Output<impl Write>) -> Result<bool> {
        let (source, scope) = self.scope.parse(global, out.form)?;
        compare(&source, &crate::site(global), &scope, out).await
    }
}

impl ScopeArgs {
    fn parse(&self, global: &Args, form: Form) -> Result<(Site, Scope)> {
        let source = self.source.site(global, self.from_keyspace.as_deref())?;
        let (is_txn, range) = (self.txn, self.keys.range(form)?);
        if self.txn || self.raw {
            return Ok((source, Scope::Keys(Keys { is_txn, range })));
        }
        ensure!(
            range == KeyRange::default() && global.keyspace.is_none() && matches!(source.options.api, Api::V1),
            "a flag or a profile selects a keyspace or a key range, whose standby has one kind of data: pass --txn or --raw"
        );
        Ok((source, Scope::All))
    }
}

/// Returns true if all standbys had caught up when they stopped.
async fn follow(source: &Site, target: &Site, options: &FollowOptions, out: &mut Output<impl Write>) -> Result<bool> {
    let follower = Follower {
        source,
        target,
        options,
        stop: &Stop::default(),
        notify: &print_notices(),
    };
    let work = async { Ok(follower.run().await?) };
    let (mut rows, mut is_success) = (Vec::new(), true);
    for stopped in stop_at_signal(follower.stop, Box::pin(work)).await? {
        let (mut is_caught_up, mut compared) = (stopped.is_caught_up, Vec::new());
        if stopped.needs_verification {
            let mut next_signal = signals()?;
            eprintln!("comparing all data; repeat the signal to skip that");
            let comparison = Box::pin(follower.verify(&stopped, next_signal())).await?;
            (is_caught_up, compared) = (comparison.differences == 0, comparison_fields(&comparison));
        }
        is_success &= is_caught_up;
        rows.push((stopped.standby, [vec![("caught_up", is_caught_up.into())], compared].concat()));
    }
    print(out, &options.scope, rows)?;
    Ok(is_success)
}

/// Returns true if the clusters are equal.
async fn compare(source: &Site, target: &Site, scope: &Scope, out: &mut Output<impl Write>) -> Result<bool> {
    let results = standby::compare(source, target, scope, &print_notices()).await?;
    let is_equal = results.iter().all(|(_, comparison)| comparison.differences == 0);
    let rows = results
        .into_iter()
        .map(|(standby, comparison)| (standby, comparison_fields(&comparison)));
    print(out, scope, rows.collect())?;
    Ok(is_equal)
}

/// Prints a table for a whole cluster, and a card for a single standby.
fn print(out: &mut Output<impl Write>, scope: &Scope, results: Vec<(Standby, Vec<Field>)>) -> io::Result<()> {
    let is_all = matches!(scope, Scope::All);
    let mut rows = results.into_iter().map(|(standby, fields)| {
        let data = Vec::from_iter(is_all.then(|| data_field(&standby.span)));
        [data, point_fields(&standby.state), fields].concat()
    });
    if is_all {
        out.table(rows.collect())
    } else {
        rows.try_for_each(|row| out.card(row))
    }
}
