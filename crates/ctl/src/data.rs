//! `get`, `put`, `del`, `del-range`, `cas`, `scan`: their arguments, and their work on raw keys. `txn_data` serves `--txn`.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{bail, ensure};
use base::{ByteSize, TimeSpan, WallTime};
use bytes::Bytes;
use client::{KeyRange, RawClient, ScanOptions};
use futures::{Stream, TryStreamExt};

use super::output::{Field, Output};
use super::range::{RangeArgs, RangeFlags, RequiredRangeArgs};
use super::text::Form;
use super::{Args, other_kind};

/// More than this is never read from a file. The store's limit on the size of a write also applies.
const VALUE_BYTES_MAX: ByteSize = ByteSize::mib(64);

/// Print the value of a key; exit code 1 if there is none.
#[derive(Debug, clap::Args)]
pub struct GetArgs {
    pub key: String,
    /// Read a transactional key [default: a raw key].
    #[arg(long)]
    pub txn: bool,
    /// Also print the commit timestamp, and the expiry in Unix seconds. JSON always has them with --txn.
    #[arg(long, requires = "txn")]
    pub meta: bool,
    /// On a standby or a fenced cluster, read its recovery point. Other reads fail there.
    #[arg(long)]
    pub stale: bool,
}

/// Write a key.
#[derive(Debug, clap::Args)]
pub struct PutArgs {
    pub key: String,
    #[arg(required_unless_present = "value_file")]
    value: Option<String>,
    /// Read the value from this file, or from standard input for `-`. The bytes are stored as they are.
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    value_file: Option<PathBuf>,
    /// Time to live in whole seconds, such as 90s or 1h. For a raw key, it requires API V1TTL or V2.
    #[arg(long, value_name = "SPAN", value_parser = str::parse::<TimeSpan>)]
    ttl: Option<TimeSpan>,
    /// An exact time to live in milliseconds, for a transactional key.
    #[arg(long, value_name = "N", requires = "txn", conflicts_with = "ttl")]
    pub ttl_ms: Option<u64>,
    /// Keep the expiry of an existing transactional key. A TTL then applies only to a new key.
    #[arg(long, requires = "txn")]
    pub keep_ttl: bool,
    /// Write a transactional key [default: a raw key].
    #[arg(long)]
    pub txn: bool,
    /// Write a raw key only if it has this value; exit code 1 if not, with the current value. For transactional keys, use `apply`.
    #[arg(long, value_name = "VALUE", conflicts_with_all = ["txn", "ttl", "ttl_ms", "keep_ttl"])]
    expect: Option<String>,
    /// Like --expect, but the key must not exist.
    #[arg(long, conflicts_with_all = ["expect", "txn", "ttl", "ttl_ms", "keep_ttl"])]
    expect_absent: bool,
}

/// Delete a key, or all keys in a range.
#[derive(Debug, clap::Args)]
#[command(mut_arg("start", |arg| arg.requires("end").help("First key; '' for unbounded")))]
#[command(mut_arg("end", |arg| arg.requires("start").help("Exclusive end key; '' for unbounded")))]
pub struct DelArgs {
    #[arg(required_unless_present_any = ["start", "end", "prefix"], conflicts_with_all = ["start", "end", "prefix"])]
    key: Option<String>,
    #[command(flatten)]
    range: RangeFlags,
    /// Delete transactional keys [default: raw keys]. A range is deleted in one transaction, which a flashback can undo. It holds
    /// all the keys in memory, and must commit within --timeout.
    #[arg(long)]
    pub txn: bool,
    /// Delete a raw key only if it has this value; exit code 1 if not, with the current value.
    #[arg(long, value_name = "VALUE", conflicts_with_all = ["txn", "start", "end", "prefix"])]
    expect: Option<String>,
    /// Confirm the deletion of a range.
    #[arg(long)]
    yes: bool,
}

/// Delete all keys in a range.
#[derive(Debug, clap::Args)]
pub struct DelRangeArgs {
    #[command(flatten)]
    keys: RequiredRangeArgs,
    /// Delete transactional keys [default: raw keys]. They are deleted in one transaction, which a flashback can undo. It holds
    /// all the keys in memory, and must commit within --timeout.
    #[arg(long)]
    pub txn: bool,
    /// Confirm the deletion.
    #[arg(long)]
    pub yes: bool,
}

/// Compare and swap: change a raw key only if it has the expected value; exit code 1 if not, with the current value.
#[derive(Debug, clap::Args)]
pub struct CasArgs {
    key: String,
    /// The new value.
    #[arg(required_unless_present = "delete")]
    value: Option<String>,
    /// The value that the key must have.
    #[arg(long, value_name = "VALUE", required_unless_present = "expect_absent")]
    expect: Option<String>,
    /// The key must not exist.
    #[arg(long, conflicts_with = "expect")]
    expect_absent: bool,
    /// Delete the key instead of writing a value.
    #[arg(long, conflicts_with = "value")]
    delete: bool,
}

/// List key-value pairs in key order, separated by a tab.
#[derive(Debug, clap::Args)]
pub struct ScanArgs {
    #[command(flatten)]
    keys: RangeArgs,
    /// Maximum number of pairs; 0 for all.
    #[arg(long, default_value_t = 100)]
    limit: usize,
    /// Scan in descending order.
    #[arg(long)]
    reverse: bool,
    /// Omit the values.
    #[arg(long)]
    keys_only: bool,
    /// List a snapshot of the transactional keys [default: raw keys].
    #[arg(long)]
    pub txn: bool,
    /// Also print the commit timestamps, and the expiries in Unix seconds. JSON always has them with --txn.
    #[arg(long, requires = "txn")]
    pub meta: bool,
    /// On a standby or a fenced cluster, read its recovery point. Other reads fail there.
    #[arg(long)]
    pub stale: bool,
}

impl PutArgs {
    pub fn value(&self, form: Form) -> anyhow::Result<Bytes> {
        match &self.value_file {
            Some(path) => read_value(path),
            None => form.parse(self.value.as_deref().unwrap_or_default()),
        }
    }

    pub fn ttl(&self) -> anyhow::Result<Option<Duration>> {
        let ttl = self.ttl.map(|ttl| ttl.0);
        ensure!(
            ttl != Some(Duration::ZERO),
            "--ttl of zero: use `ferrite ctl del` to remove a key"
        );
        Ok(ttl)
    }
}

impl DelArgs {
    pub fn is_range(&self) -> bool {
        self.key.is_none()
    }

    pub fn key(&self, form: Form) -> anyhow::Result<Bytes> {
        form.parse_key(self.key.as_deref().expect("a range runs as `DelRangeArgs`"))
    }
}

impl From<DelArgs> for DelRangeArgs {
    fn from(DelArgs { range, txn, yes, .. }: DelArgs) -> DelRangeArgs {
        let keys = range.into();
        DelRangeArgs { keys, txn, yes }
    }
}

impl DelRangeArgs {
    pub fn range(&self, form: Form) -> anyhow::Result<KeyRange> {
        self.keys.range(form)
    }
}

impl ScanArgs {
    pub fn range(&self, form: Form) -> anyhow::Result<KeyRange> {
        self.keys.range(form)
    }

    pub fn options(&self) -> ScanOptions {
        ScanOptions {
            limit: if self.limit == 0 { usize::MAX } else { self.limit },
            reverse: self.reverse,
            keys_only: self.keys_only,
        }
    }

    pub fn row(&self, form: Form, key: &[u8], value: &[u8]) -> Vec<Field> {
        let mut row = vec![("key", form.key(key))];
        if !self.keys_only {
            row.push(("value", form.value(value)));
        }
        row
    }

    /// Returns the number of rows.
    pub async fn print(
        &self,
        out: &mut Output<impl Write>,
        mut rows: impl Stream<Item = Result<Vec<Field>, client::Error>> + Unpin,
    ) -> anyhow::Result<usize> {
        let mut count = 0;
        while let Some(row) = rows.try_next().await? {
            out.row(row)?;
            count += 1;
        }
        if count == self.options().limit {
            eprintln!("stopped after {count} pairs; --limit 0 prints all");
        }
        Ok(count)
    }
}

pub async fn get(ctl: &Args, client: &RawClient, out: &mut Output<impl Write>, args: &GetArgs) -> anyhow::Result<bool> {
    let key = out.form.parse_key(&args.key)?;
    if args.stale {
        note_stale(client.accept_stale(KeyRange::key(key.clone())).await?);
    }
    let Some(value) = client.get(key.clone()).await? else {
        eprintln!("not found");
        other_kind::suggest_txn(ctl, KeyRange::key(key)).await;
        return Ok(false);
    };
    out.row(vec![("value", out.form.value(&value))])?;
    Ok(true)
}

pub async fn put(client: &RawClient, out: &mut Output<impl Write>, args: &PutArgs) -> anyhow::Result<bool> {
    let (key, value) = (out.form.parse_key(&args.key)?, args.value(out.form)?);
    let expected = optional(out.form, &args.expect)?;
    if expected.is_some() || args.expect_absent {
        return swap(client, out, key, expected, Some(value)).await;
    }
    match args.ttl()? {
        None => client.put(key, value).await?,
        Some(ttl) => client.put_with_ttl(key, value, ttl).await?,
    }
    Ok(true)
}

pub async fn del(ctl: &Args, client: &RawClient, out: &mut Output<impl Write>, args: &DelArgs) -> anyhow::Result<bool> {
    let (key, expected) = (args.key(out.form)?, optional(out.form, &args.expect)?);
    other_kind::suggest_txn_if_empty(ctl, client, KeyRange::key(key.clone())).await;
    if expected.is_some() {
        return swap(client, out, key, expected, None).await;
    }
    client.delete(key).await?;
    Ok(true)
}

/// Says how old a recovery point is.
pub fn note_stale(time: Option<WallTime>) {
    if let Some(time) = time {
        eprintln!("this is the data of {}", backup::log::clock::format(time));
    }
}

/// Reads a whole file, or standard input for `-`.
fn read_value(path: &Path) -> anyhow::Result<Bytes> {
    let mut value = Vec::new();
    let mut read = |input: &mut dyn Read| input.take(VALUE_BYTES_MAX.0 + 1).read_to_end(&mut value);
    let outcome = if path == Path::new("-") {
        read(&mut io::stdin())
    } else {
        File::open(path).and_then(|mut file| read(&mut file))
    };
    if let Err(error) = outcome {
        bail!("cannot read --value-file {}: {error}", path.display());
    }
    ensure!(
        value.len() as u64 <= VALUE_BYTES_MAX.0,
        "--value-file {} exceeds {VALUE_BYTES_MAX}",
        path.display()
    );
    Ok(value.into())
}

pub async fn del_range(ctl: &Args, client: &RawClient, out: &Output<impl Write>, args: &DelRangeArgs) -> anyhow::Result<bool> {
    let range = args.range(out.form)?;
    ensure!(
        args.yes,
        "this permanently deletes every raw key in the range: pass --yes to confirm"
    );
    other_kind::suggest_txn_if_empty(ctl, client, range.clone()).await;
    client.delete_range(range).await?;
    Ok(true)
}

pub async fn cas(client: &RawClient, out: &mut Output<impl Write>, args: &CasArgs) -> anyhow::Result<bool> {
    let (expected, new) = (optional(out.form, &args.expect)?, optional(out.form, &args.value)?);
    let key = out.form.parse_key(&args.key)?;
    swap(client, out, key, expected, new).await
}

async fn swap(
    client: &RawClient,
    out: &mut Output<impl Write>,
    key: Bytes,
    expected: Option<Bytes>,
    new: Option<Bytes>,
) -> anyhow::Result<bool> {
    let swap = client.compare_and_swap(key, expected, new).await?;
    match swap.previous {
        _ if swap.done => {}
        None => eprintln!("not changed: the key does not exist"),
        Some(value) => {
            eprintln!("not changed: the key has another value");
            out.row(vec![("value", out.form.value(&value))])?;
        }
    }
    Ok(swap.done)
}

fn optional(form: Form, text: &Option<String>) -> anyhow::Result<Option<Bytes>> {
    text.as_deref().map(|text| form.parse(text)).transpose()
}

pub async fn scan(ctl: &Args, client: &RawClient, out: &mut Output<impl Write>, args: &ScanArgs) -> anyhow::Result<bool> {
    let form = out.form;
    let range = args.range(form)?;
    if args.stale {
        note_stale(client.accept_stale(range.clone()).await?);
    }
    let pairs = client.scan(range.clone(), args.options());
    let rows = pairs.map_ok(|(key, value)| args.row(form, &key, &value));
    if args.print(out, rows).await? == 0 {
        other_kind::suggest_txn(ctl, range).await;
    }
    Ok(true)
}
