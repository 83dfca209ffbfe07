//! `watch`: prints the changes of a range as JSON lines.

use std::io::Write;
use std::time::Duration;

use base::{TimeSpan, Ts, WallTime};
use client::{Change, ChangeBatch, ChangeKind, Checkpoint, KeyRange, WatchError, WatchOptions};
use futures::TryStreamExt;
use serde_json::Value;

use super::Args;
use super::kind::{Keys, KindFlags};
use super::output::{self, Field, Output};
use super::point_in_time::{self, PointInTime};
use super::range::RangeFlags;
use super::text::Form;
use super::txn_data::exact_expiry_field;

/// A watch that reports no progress for this long, beyond its progress interval, causes a warning.
const STALLED_AFTER: Duration = Duration::from_secs(10);

/// Print the changes of a key, prefix or range in commit order, one JSON object per line.
///
/// To resume without gaps, pass the `checkpoint_ts` of the last line that you handled to --after. Raw keys need `ferrite ctl feed
/// enable` first.
#[derive(Debug, clap::Args)]
pub struct WatchArgs {
    #[command(flatten)]
    keys: RangeFlags,
    /// Only this key.
    #[arg(long, conflicts_with_all = ["start", "end", "prefix"])]
    key: Option<String>,
    #[command(flatten)]
    kind: KindFlags,
    /// Start after this checkpoint or timestamp, or a time with a zone such as '2026-12-28 14:03:07Z' [default: now].
    #[arg(long, value_name = "TIME", value_parser = parse_after)]
    after: Option<(PointInTime, u64)>,
    /// First print the values at the start.
    #[arg(long)]
    snapshot: bool,
    /// Print the previous value with each change.
    #[arg(long, conflicts_with = "raw")]
    old_values: bool,
    /// Continue if a range deletion has erased changes that were not printed yet, instead of failing.
    #[arg(long, conflicts_with = "raw")]
    skip_erased: bool,
    /// Watch those keys of TiKV whose changes it can omit, instead of failing.
    #[arg(long)]
    accept_omissions: bool,
    /// Print a checkpoint after this time without a change, such as 5s.
    #[arg(long, value_name = "SPAN", value_parser = str::parse::<TimeSpan>)]
    progress: Option<TimeSpan>,
    /// Exit after this many changes; 0 for never.
    #[arg(long, default_value_t = 0)]
    limit: usize,
    /// The watch's name on the dashboard.
    #[arg(long, default_value = "ferrite ctl watch")]
    name: String,
}

pub async fn run(args: &Args, out: &mut Output<impl Write>, watch_args: &WatchArgs) -> anyhow::Result<bool> {
    out.use_json();
    let range = match &watch_args.key {
        Some(key) => KeyRange::key(out.form.parse_key(key)?),
        None => watch_args.keys.range(out.form)?,
    };
    let defaults = WatchOptions::default();
    let progress_interval = watch_args.progress.map_or(defaults.progress_interval, |span| span.0);
    let mut options = WatchOptions {
        snapshot: watch_args.snapshot,
        old_values: watch_args.old_values,
        progress_interval,
        // Each line has its own checkpoint, so batches are not visible.
        split_transactions: true,
        skip_erased: watch_args.skip_erased,
        accept_omissions: watch_args.accept_omissions,
        all_keyspaces: is_of_all_keyspaces(args, watch_args, &range),
        name: watch_args.name.clone(),
        ..defaults
    };
    let keys = watch_args.kind.connect(args).await?;
    if let Some((time, cluster_id)) = watch_args.after {
        options.after = point_in_time::resolve(Some(time), keys.pd())
            .await?
            .map(|ts| Checkpoint { ts, cluster_id });
    }
    let opened = match keys {
        Keys::Txn(client) => {
            watch_args.kind.check(args, &range).await?;
            client.watch(range, options).await
        }
        Keys::Raw(client) => client.watch(range, options).await,
    };
    let mut watch = opened.map_err(unwrap_client_error)?;
    if !watch_args.snapshot {
        eprintln!("watching after {}", watch.checkpoint());
    }
    let mut left = if watch_args.limit == 0 { usize::MAX } else { watch_args.limit };
    let mut progressed = WallTime::now();
    while left > 0 {
        let Ok(next) = tokio::time::timeout(progress_interval.saturating_add(STALLED_AFTER), watch.try_next()).await else {
            match watch.checkpoint().ts {
                Ts(0) => eprintln!("waiting for the cluster: see `ferrite ctl status`"),
                _ => eprintln!(
                    "no progress since {}: see `ferrite ctl status`",
                    output::clock_time(progressed)
                ),
            }
            continue;
        };
        let Some(batch) = next.map_err(unwrap_client_error)? else {
            break;
        };
        progressed = WallTime::now();
        if batch.changes.is_empty() && watch_args.progress.is_some() {
            out.row(vec![("kind", "progress".into()), checkpoint_field(batch.checkpoint)])?;
        }
        for (index, change) in batch.changes.iter().enumerate().take(left) {
            let mut row = fields(out.form, change, watch_args.old_values && !batch.snapshot);
            row.extend(exact_expiry_field(change.expires_at_ms()));
            row.extend(change.is_expiry.then_some(("is_expiry", true.into())));
            row.extend((change.value_ts != change.commit_ts).then(|| ("value_ts", change.value_ts.0.into())));
            row.push(checkpoint_field(Checkpoint {
                ts: checkpoint_after(&batch, index),
                ..batch.checkpoint
            }));
            row.extend(batch.snapshot.then_some(("snapshot", true.into())));
            out.row(row)?;
        }
        left = left.saturating_sub(batch.changes.len());
        out.flush()?;
    }
    Ok(true)
}

/// Also returns the cluster of a checkpoint, or zero.
fn parse_after(text: &str) -> Result<(PointInTime, u64), String> {
    match text.parse::<Checkpoint>() {
        Ok(Checkpoint { ts, cluster_id }) => Ok((PointInTime::Ts(ts), cluster_id)),
        Err(_) => Ok((point_in_time::parse(text)?, 0)),
    }
}

/// Within a snapshot it is "0", because nothing can resume from there.
fn checkpoint_field(checkpoint: Checkpoint) -> Field {
    (
        "checkpoint_ts",
        if checkpoint.ts.is_some() {
            checkpoint.to_string()
        } else {
            "0".to_owned()
        }
        .into(),
    )
}

/// Returns true if the watch covers every keyspace, so that disabling one must not end it. A snapshot cannot read a disabled one.
fn is_of_all_keyspaces(args: &Args, watch_args: &WatchArgs, range: &KeyRange) -> bool {
    args.keyspace.is_none() && !watch_args.snapshot && range.start.is_empty() && range.end.is_empty()
}

/// The caller adds advice to the client's errors.
fn unwrap_client_error(error: WatchError) -> anyhow::Error {
    match error {
        WatchError::Client(error) => error.into(),
        error => error.into(),
    }
}

fn fields(form: Form, change: &Change, has_old_value: bool) -> Vec<Field> {
    let mut fields = vec![("kind", change.kind.name().into()), ("key", form.key(&change.key))];
    match change.kind {
        ChangeKind::Put => fields.push(("value", form.value(&change.value))),
        ChangeKind::Delete => {}
        ChangeKind::DeleteRange | ChangeKind::Ingest => fields.push(("end_key", form.key(&change.end_key))),
    }
    if has_old_value && !change.kind.is_range() {
        let old_value = change.old_value.as_ref().map_or(Value::Null, |value| form.value(value));
        fields.push(("old_value", old_value));
    }
    fields.extend(change.expires_at_ms().map(|ms| ("expires_at", ms.div_ceil(1000).into())));
    fields.push(("commit_ts", change.commit_ts.0.into()));
    fields.push(("start_ts", change.start_ts.0.into()));
    fields
}

/// Returns the checkpoint of a consumer that has handled the batch up to the change at `index`.
fn checkpoint_after(batch: &ChangeBatch, index: usize) -> Ts {
    match batch.changes.get(index + 1) {
        None => batch.checkpoint.ts,
        Some(_) if batch.snapshot => Ts(0),
        Some(next) => Ts(next.commit_ts.0 - 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watch_without_a_keyspace_or_bounds_is_of_all_keyspaces() {
        for (flags, expected) in [
            ("--txn", true),
            ("--prefix=", true),
            ("--keyspace shop", false),
            ("--prefix x", false),
            ("--snapshot", false),
        ] {
            let args = crate::tests::parse(&format!("watch {flags}")).expect(flags);
            let crate::Command::Watch(watch) = &args.command else {
                panic!("{flags} is not a watch")
            };
            let range = watch.keys.range(Form::Escaped).expect("a range");
            assert_eq!(is_of_all_keyspaces(&args, watch, &range), expected, "{flags}");
        }
    }

    #[test]
    fn checkpoint_passes_a_transaction_only_with_its_last_change() {
        let change = |ts| Change::new(ChangeKind::Delete, "k".into(), Ts(ts));
        let checkpoints = |snapshot| {
            let batch = ChangeBatch {
                changes: [20, 20, 30].map(change).into(),
                checkpoint: Ts(40).into(),
                snapshot,
            };
            [0, 1, 2].map(|index| checkpoint_after(&batch, index).0)
        };
        assert_eq!(checkpoints(false), [19, 29, 40]);
        assert_eq!(checkpoints(true), [0, 0, 40]);
    }
}
