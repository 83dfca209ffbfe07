//! `get`, `put`, `del`, `del-range`, `cas`, `scan`: their arguments, and their work on raw keys. `txn_data` serves `--txn`.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{bail, ensure};
use base::{ByteSize, Span};
use bytes::Bytes;
use client::{KeyRange, RawClient, ScanOptions};
use futures::{Stream, TryStreamExt};

use super::output::{Field, Output};
use super::range::{RangeArgs, RequiredRangeArgs};
use super::text::Form;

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
    #[arg(long, value_name = "SPAN", value_parser = str::parse::<Span>)]
    ttl: Option<Span>,
    /// An exact time to live in milliseconds, for a transactional key.
    #[arg(long, value_name = "N", requires = "txn", conflicts_with = "ttl")]
    pub ttl_ms: Option<u64>,
    /// Keep the expiry of an existing transactional key. A TTL then applies only to a new key.
    #[arg(long, requires = "txn")]
    pub keep_ttl: bool,
    /// Write a transactional key [default: a raw key].
    #[arg(long)]
    pub txn: bool,
}

/// Delete a key if it exists.
#[derive(Debug, clap::Args)]
pub struct DelArgs {
    pub key: String,
    /// Delete a transactional key [default: a raw key].
    #[arg(long)]
    pub txn: bool,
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

    pub async fn print(
        &self,
        out: &mut Output<impl Write>,
        mut rows: impl Stream<Item = Result<Vec<Field>, client::Error>> + Unpin,
    ) -> anyhow::Result<bool> {
        let mut count = 0;
        while let Some(row) = rows.try_next().await? {
            out.row(row)?;
            count += 1;
        }
        if count == self.options().limit {
            eprintln!("stopped after {count} pairs; --limit 0 prints all");
        }
        Ok(true)
    }
}

pub async fn get(client: &RawClient, out: &mut Output<impl Write>, args: &GetArgs) -> anyhow::Result<bool> {
    let key = out.form.parse_key(&args.key)?;
    let Some(value) = client.get(key).await? else {
        eprintln!("not found");
        return Ok(false);
    };
    out.row(vec![("value", out.form.value(&value))])?;
    Ok(true)
}

pub async fn put(client: &RawClient, out: &Output<impl Write>, args: &PutArgs) -> anyhow::Result<bool> {
    let (key, value) = (out.form.parse_key(&args.key)?, args.value(out.form)?);
    match args.ttl()? {
        None => client.put(key, value).await?,
        Some(ttl) => client.put_with_ttl(key, value, ttl).await?,
    }
    Ok(true)
}

pub async fn del(client: &RawClient, out: &Output<impl Write>, args: &DelArgs) -> anyhow::Result<bool> {
    client.delete(out.form.parse_key(&args.key)?).await?;
    Ok(true)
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

pub async fn del_range(client: &RawClient, out: &Output<impl Write>, args: &DelRangeArgs) -> anyhow::Result<bool> {
    let range = args.range(out.form)?;
    ensure!(
        args.yes,
        "this permanently deletes every raw key in the range: pass --yes to confirm"
    );
    client.delete_range(range).await?;
    Ok(true)
}

pub async fn cas(client: &RawClient, out: &mut Output<impl Write>, args: &CasArgs) -> anyhow::Result<bool> {
    let (expected, new) = (optional(out.form, &args.expect)?, optional(out.form, &args.value)?);
    let swap = client.compare_and_swap(out.form.parse_key(&args.key)?, expected, new).await?;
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

pub async fn scan(client: &RawClient, out: &mut Output<impl Write>, args: &ScanArgs) -> anyhow::Result<bool> {
    let form = out.form;
    let pairs = client.scan(args.range(form)?, args.options());
    args.print(out, pairs.map_ok(|(key, value)| args.row(form, &key, &value)))
        .await
}
