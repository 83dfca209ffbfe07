//! `get`, `put`, `del`, `del-range`, `cas`, `scan`: raw keys.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use anyhow::{bail, ensure};
use base::{ByteSize, Span};
use bytes::Bytes;
use client::{KeyRange, RawClient, ScanOptions};
use futures::TryStreamExt;

use super::output::Output;
use super::text::Form;

/// More than this is never read from a file. The store's limit on the size of a write also applies.
const VALUE_BYTES_MAX: ByteSize = ByteSize::mib(64);

/// Delete all raw keys in a range.
#[derive(Debug, clap::Args)]
pub struct DelRangeArgs {
    /// First key; '' for unbounded.
    #[arg(required_unless_present = "prefix")]
    start: Option<String>,
    /// Exclusive end key; '' for unbounded.
    #[arg(required_unless_present = "prefix")]
    end: Option<String>,
    /// Delete the keys with this prefix.
    #[arg(long, conflicts_with_all = ["start", "end"])]
    prefix: Option<String>,
    /// Confirm the deletion.
    #[arg(long)]
    yes: bool,
}

/// Compare and swap: change a key only if it has the expected value; exit code 1 if not, with the current value.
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
    /// First key [default: unbounded].
    start: Option<String>,
    /// Exclusive end key [default: unbounded].
    end: Option<String>,
    /// Only keys with this prefix.
    #[arg(long, conflicts_with_all = ["start", "end"])]
    prefix: Option<String>,
    /// Maximum number of pairs; 0 for all.
    #[arg(long, default_value_t = 100)]
    limit: usize,
    /// Scan in descending order.
    #[arg(long)]
    reverse: bool,
    /// Omit the values.
    #[arg(long)]
    keys_only: bool,
}

pub async fn get(client: &RawClient, out: &mut Output<impl Write>, key: &str) -> anyhow::Result<bool> {
    let key = out.form.parse(key)?;
    let Some(value) = client.get(key).await? else {
        eprintln!("not found");
        return Ok(false);
    };
    out.row(vec![("value", out.form.value(&value))])?;
    Ok(true)
}

pub async fn put(
    client: &RawClient,
    out: &Output<impl Write>,
    key: &str,
    value: Bytes,
    ttl: Option<Span>,
) -> anyhow::Result<bool> {
    let key = out.form.parse(key)?;
    match ttl {
        None => client.put(key, value).await?,
        Some(ttl) if ttl.0.is_zero() => bail!("--ttl of zero: use `ferrite ctl del` to remove a key"),
        Some(ttl) => client.put_with_ttl(key, value, ttl.0).await?,
    }
    Ok(true)
}

pub async fn del(client: &RawClient, out: &Output<impl Write>, key: &str) -> anyhow::Result<bool> {
    client.delete(out.form.parse(key)?).await?;
    Ok(true)
}

/// Reads a whole file, or standard input for `-`.
pub fn read_value(path: &Path) -> anyhow::Result<Bytes> {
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
    let range = key_range(out.form, &args.start, &args.end, &args.prefix)?;
    ensure!(
        range.end.is_empty() || range.start < range.end,
        "the end key must be greater than the start key"
    );
    ensure!(
        args.yes,
        "this permanently deletes every raw key in the range: pass --yes to confirm"
    );
    client.delete_range(range).await?;
    Ok(true)
}

pub async fn cas(client: &RawClient, out: &mut Output<impl Write>, args: &CasArgs) -> anyhow::Result<bool> {
    let (expected, new) = (optional(out.form, &args.expect)?, optional(out.form, &args.value)?);
    let swap = client.compare_and_swap(out.form.parse(&args.key)?, expected, new).await?;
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

pub fn key_range(form: Form, start: &Option<String>, end: &Option<String>, prefix: &Option<String>) -> anyhow::Result<KeyRange> {
    Ok(match optional(form, prefix)? {
        Some(prefix) => KeyRange::prefix(prefix),
        None => KeyRange {
            start: optional(form, start)?.unwrap_or_default(),
            end: optional(form, end)?.unwrap_or_default(),
        },
    })
}

pub async fn scan(client: &RawClient, out: &mut Output<impl Write>, args: &ScanArgs) -> anyhow::Result<bool> {
    let range = key_range(out.form, &args.start, &args.end, &args.prefix)?;
    let limit = if args.limit == 0 { usize::MAX } else { args.limit };
    let mut pairs = client.scan(
        range,
        ScanOptions {
            limit,
            reverse: args.reverse,
            keys_only: args.keys_only,
        },
    );
    let mut count = 0;
    while let Some((key, value)) = pairs.try_next().await? {
        let mut row = vec![("key", out.form.value(&key))];
        if !args.keys_only {
            row.push(("value", out.form.value(&value)));
        }
        out.row(row)?;
        count += 1;
    }
    if count == limit {
        eprintln!("stopped after {limit} pairs; --limit 0 prints all");
    }
    Ok(true)
}
