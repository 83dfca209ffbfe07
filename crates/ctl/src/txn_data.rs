//! `get`, `put`, `del`, `del-range` and `scan` with `--txn`, and `outcome`. Each command is one transaction.

use std::io::Write;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use base::Ts;
use client::{CommitToken, Entry, ExactEntry, KeyRange, Mutation, Outcome, RunOptions, Snapshot, TxnClient};
use futures::TryStreamExt;
use serde_json::Value;

use super::data::{DelArgs, DelRangeArgs, GetArgs, PutArgs, ScanArgs, note_stale};
use super::output::{Field, Output};
use super::text::excerpt;
use super::{Args, other_kind};

/// Settle a commit whose outcome is unknown; exit code 1 if it is not committed.
///
/// Unless the transaction is already committed, this rolls it back permanently. The outcome is known until GC or a break in
/// history passes the transaction. After that, the exit code is 2.
#[derive(Debug, clap::Args)]
pub struct OutcomeArgs {
    /// The token of the error, from this program or from a client. Pass the --keyspace of the transaction too.
    token: String,
}

pub async fn get(ctl: &Args, client: &TxnClient, out: &mut Output<impl Write>, args: &GetArgs) -> anyhow::Result<bool> {
    let key = out.form.parse_key(&args.key)?;
    let snapshot = snapshot(client, KeyRange::key(key.clone()), args.stale).await?;
    let Some(ExactEntry {
        entry, expires_at_ms, ..
    }) = snapshot.get_exact_entry(key.clone()).await?
    else {
        eprintln!("not found");
        other_kind::suggest_raw(ctl, KeyRange::key(key)).await;
        return Ok(false);
    };
    let mut row = vec![("value", out.form.value(&entry.value))];
    if args.meta || out.is_json() {
        row.extend(meta_fields(Some(&entry)));
    }
    row.extend(exact_expiry_field(expires_at_ms).filter(|_| out.is_json()));
    out.row(row)?;
    Ok(true)
}

pub async fn put(client: &TxnClient, out: &Output<impl Write>, args: &PutArgs) -> anyhow::Result<bool> {
    let mut put = Mutation::put(out.form.parse_key(&args.key)?, args.value(out.form)?);
    if let Some(ttl) = args.ttl()? {
        put = put.with_ttl(ttl);
    }
    if let Some(ttl_ms) = args.ttl_ms {
        put = put.with_ttl_ms(ttl_ms);
    }
    write(client, if args.keep_ttl { put.keep_ttl() } else { put }).await
}

pub async fn del(ctl: &Args, client: &TxnClient, out: &Output<impl Write>, args: &DelArgs) -> anyhow::Result<bool> {
    let key = args.key(out.form)?;
    other_kind::suggest_raw_if_empty(ctl, client, KeyRange::key(key.clone())).await;
    write(client, Mutation::delete(key)).await
}

pub async fn del_range(
    ctl: &Args,
    client: &TxnClient,
    out: &mut Output<impl Write>,
    args: &DelRangeArgs,
) -> anyhow::Result<bool> {
    let range = args.range(out.form)?;
    ensure!(
        args.yes,
        "this deletes every transactional key in the range: pass --yes to confirm"
    );
    let run = client.run_with(run_options(ctl.timeout.0), async |txn| txn.delete_range(range.clone()).await);
    let (deleted, commit_ts) = run.await?;
    if deleted == 0 {
        other_kind::suggest_raw(ctl, range).await;
    }
    out.card(vec![("deleted", deleted.into()), commit_ts_field(commit_ts)])?;
    Ok(true)
}

pub async fn scan(ctl: &Args, client: &TxnClient, out: &mut Output<impl Write>, args: &ScanArgs) -> anyhow::Result<bool> {
    let (form, is_json) = (out.form, out.is_json());
    let range = args.range(form)?;
    let snapshot = snapshot(client, range.clone(), args.stale).await?;
    let entries = snapshot.scan_exact_entries(range.clone(), args.options());
    let rows = entries.map_ok(
        |ExactEntry {
             entry, expires_at_ms, ..
         }| {
            let mut row = args.row(form, &entry.key, &entry.value);
            if args.meta || is_json {
                row.extend(meta_fields(Some(&entry)));
            }
            row.extend(exact_expiry_field(expires_at_ms).filter(|_| is_json));
            row
        },
    );
    if args.print(out, rows).await? == 0 {
        other_kind::suggest_raw(ctl, range).await;
    }
    Ok(true)
}

pub async fn outcome(client: &TxnClient, out: &mut Output<impl Write>, args: &OutcomeArgs) -> anyhow::Result<bool> {
    let token: CommitToken = args.token.parse()?;
    let (name, commit_ts) = match client.outcome(&token).await? {
        Outcome::Committed(commit_ts) => ("committed", Some(commit_ts)),
        Outcome::RolledBack => ("rolled_back", None),
        Outcome::TooOld => bail!(
            "GC or a break in history may have removed the outcome of transaction {}: read its keys instead",
            token.start_ts()
        ),
    };
    out.card(vec![("outcome", name.into()), commit_ts_field(commit_ts)])?;
    Ok(commit_ts.is_some())
}

/// Retries a transaction for as long as `--timeout` allows.
pub fn run_options(timeout: Duration) -> RunOptions {
    RunOptions {
        deadline: timeout,
        ..RunOptions::default()
    }
}

pub fn commit_ts_field(commit_ts: Option<Ts>) -> Field {
    ("commit_ts", commit_ts.map_or(Value::Null, |ts| ts.0.into()))
}

/// Returns the commit timestamp and the expiry. An absent key has neither.
pub fn meta_fields(entry: Option<&Entry>) -> [Field; 2] {
    let commit_ts = entry.map(|entry| entry.commit_ts).filter(|ts| *ts != Ts(0));
    let expires_at = entry.and_then(|entry| entry.expires_at);
    [
        commit_ts_field(commit_ts),
        ("expires_at", expires_at.map_or(Value::Null, Value::from)),
    ]
}

/// Returns a field only if `expires_at` is rounded.
pub fn exact_expiry_field(expires_at_ms: Option<u64>) -> Option<Field> {
    expires_at_ms
        .filter(|ms| !ms.is_multiple_of(1000))
        .map(|ms| ("expires_at_ms", ms.into()))
}

pub fn integer<T: FromStr>(verb: &str, text: &str) -> anyhow::Result<T> {
    let number = text.parse::<T>().ok();
    number.with_context(|| format!("`{verb}` expects a 64-bit integer in decimal digits, not {}", excerpt(text)))
}

async fn snapshot(client: &TxnClient, range: KeyRange, accepts_stale: bool) -> anyhow::Result<Snapshot> {
    if !accepts_stale {
        return Ok(client.snapshot(client.timestamp().await?));
    }
    let snapshot = client.recovery_point(range).await?;
    note_stale(snapshot.stale_time_ms().map(base::WallTime));
    Ok(snapshot)
}

/// Uses a batch, which does not conflict with other writers of the key.
async fn write(client: &TxnClient, mutation: Mutation) -> anyhow::Result<bool> {
    let _committed = client.apply(Vec::new(), vec![mutation]).await?;
    Ok(true)
}
