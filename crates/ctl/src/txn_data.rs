//! `get`, `put`, `del` and `scan` on transactional keys, and `outcome`. Each command is one transaction.

use std::io::Write;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, bail};
use base::Ts;
use bytes::Bytes;
use client::{Applied, Check, CommitToken, Entry, KeyRange, Mutation, Outcome, RunOptions, Snapshot, Swap, TxnClient};
use serde_json::Value;

use super::Args;
use super::data::{GetArgs, KeyWrite, note_stale};
use super::output::{Field, Output};
use super::text::excerpt;

/// Settle a commit whose outcome is unknown; exit code 1 if it is not committed.
///
/// Unless the transaction is already committed, this rolls it back permanently. The outcome is known until GC or a break in
/// history passes the transaction. After that, the exit code is 2.
#[derive(Debug, clap::Args)]
pub struct OutcomeArgs {
    /// The token of the error, from this program or from a client. Pass the --keyspace of the transaction too.
    token: String,
}

/// Returns false if the key does not exist.
pub async fn get(client: &TxnClient, out: &mut Output<impl Write>, key: Bytes, args: &GetArgs) -> anyhow::Result<bool> {
    let snapshot = snapshot(client, KeyRange::key(key.clone()), args.stale).await?;
    let Some(entry) = snapshot.get_entry(key).await? else {
        return Ok(false);
    };
    match meta(&entry, args.meta, out.is_json()) {
        meta if meta.is_empty() => out.value(&entry.value)?,
        meta => out.row([vec![("value", out.form.value(&entry.value))], meta].concat())?,
    }
    Ok(true)
}

/// Uses a batch, which does not conflict with other writers of the key.
pub async fn write(client: &TxnClient, write: KeyWrite) -> anyhow::Result<Swap> {
    let KeyWrite {
        key,
        value,
        ttl,
        keeps_ttl,
        expected,
    } = write;
    let check = expected.map(|expected| match expected {
        Some(value) => Check::value(key.clone(), value),
        None => Check::absent(key.clone()),
    });
    let mut mutation = match value {
        Some(value) => Mutation::put(key, value),
        None => Mutation::delete(key),
    };
    if let Some(ttl) = ttl {
        mutation = mutation.with_ttl(ttl);
    }
    let mutation = if keeps_ttl { mutation.keep_ttl() } else { mutation };
    Ok(match client.try_apply(Vec::from_iter(check), vec![mutation]).await? {
        Applied::Committed { .. } => Swap {
            done: true,
            previous: None,
        },
        Applied::CheckFailed { current, .. } => Swap {
            done: false,
            previous: current.map(|entry| entry.value),
        },
    })
}

pub async fn del_range(ctl: &Args, client: &TxnClient, out: &mut Output<impl Write>, range: KeyRange) -> anyhow::Result<()> {
    // A key that is added meanwhile just stays, so a busy range can be deleted too.
    let client = client.with_isolation(client::Isolation::Snapshot);
    let run = client.run_with(run_options(ctl.timeout.0), async |txn| txn.delete_range(range.clone()).await);
    let (deleted, commit_ts) = run.await?;
    Ok(out.card(vec![("deleted", deleted.into()), commit_ts_field(commit_ts)])?)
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
    let expires_at = entry.and_then(Entry::expires_at_ms).map(|ms| ms.div_ceil(1000));
    [
        commit_ts_field(commit_ts),
        ("expires_at", expires_at.map_or(Value::Null, Value::from)),
    ]
}

/// Returns the metadata that a row has beside its value.
pub fn meta(entry: &Entry, is_asked_for: bool, is_json: bool) -> Vec<Field> {
    let exact = exact_expiry_field(entry.expires_at_ms()).filter(|_| is_json);
    let fields = meta_fields(Some(entry)).into_iter().filter(|_| is_asked_for || is_json);
    fields.chain(exact).collect()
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

pub async fn snapshot(client: &TxnClient, range: KeyRange, accepts_stale: bool) -> anyhow::Result<Snapshot> {
    if !accepts_stale {
        return Ok(client.snapshot(client.timestamp().await?));
    }
    let snapshot = client.recovery_point(range).await?;
    note_stale(snapshot.stale_time_ms().map(base::WallTime));
    Ok(snapshot)
}
