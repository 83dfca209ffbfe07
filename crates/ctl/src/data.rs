//! `get`, `put`, `del` and `scan`: their arguments, and their work on raw keys. `txn_data` has that on transactional keys.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{bail, ensure};
use base::{ByteSize, TimeSpan, WallTime};
use bytes::Bytes;
use client::{KeyRange, RawClient, ScanOptions, Swap};
use futures::{Stream, TryStreamExt};

use super::kind::{Keys, KindFlags};
use super::output::{Field, Output};
use super::range::RangeFlags;
use super::text::Form;
use super::{Args, txn_data};

/// More than this is never read from a file. The store's limit on the size of a write also applies.
const VALUE_BYTES_MAX: ByteSize = ByteSize::mib(64);
const NO_TRANSACTIONS: &str = "a flag is only for transactional keys, which API V1TTL lacks: omit it";
/// The default limit of a scan whose output is a terminal.
const TERMINAL_PAIRS: usize = 100;

/// Print the value of a key; exit code 1 if there is none.
///
/// A pipe or a file gets the exact bytes, without a line break after them.
#[derive(Debug, clap::Args)]
pub struct GetArgs {
    key: String,
    #[command(flatten)]
    kind: KindFlags,
    /// Also print the commit timestamp, and the expiry in Unix seconds. JSON always has them.
    #[arg(long, conflicts_with = "raw")]
    pub meta: bool,
    /// On a standby or a fenced cluster, read its recovery point. Other reads fail there.
    #[arg(long)]
    pub stale: bool,
}

/// Write a key.
#[derive(Debug, clap::Args)]
pub struct PutArgs {
    key: String,
    #[arg(required_unless_present = "value_file")]
    value: Option<String>,
    /// Read the value from this file, or from standard input for `-`. The bytes are stored as they are.
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    value_file: Option<PathBuf>,
    /// Time to live, such as 90s or 1500ms. For a raw key, it is rounded up to seconds, and requires API V1TTL or V2.
    #[arg(long, value_name = "SPAN", value_parser = str::parse::<TimeSpan>)]
    ttl: Option<TimeSpan>,
    /// The time to live in milliseconds, for a transactional key.
    #[arg(long, value_name = "N", conflicts_with_all = ["raw", "ttl"])]
    ttl_ms: Option<u64>,
    /// Keep the expiry of an existing transactional key. A TTL then applies only to a new key.
    #[arg(long, conflicts_with = "raw")]
    pub keep_ttl: bool,
    #[command(flatten)]
    kind: KindFlags,
    /// Write the key only if it has this value; exit code 1 if not, with the current value.
    #[arg(long, value_name = "VALUE", conflicts_with_all = ["ttl", "ttl_ms", "keep_ttl"])]
    expect: Option<String>,
    /// Like --expect, but the key must not exist.
    #[arg(long, conflicts_with_all = ["expect", "ttl", "ttl_ms", "keep_ttl"])]
    expect_absent: bool,
}

/// Delete a key, or all keys in a range.
///
/// A transactional range is deleted in one transaction, which a flashback can undo. It holds all the keys in memory.
#[derive(Debug, clap::Args)]
#[command(mut_arg("start", |arg| arg.requires("end").help("First key; '' for unbounded")))]
#[command(mut_arg("end", |arg| arg.requires("start").help("Exclusive end key; '' for unbounded")))]
pub struct DelArgs {
    #[arg(required_unless_present_any = ["start", "end", "prefix"], conflicts_with_all = ["start", "end", "prefix"])]
    key: Option<String>,
    #[command(flatten)]
    range: RangeFlags,
    #[command(flatten)]
    kind: KindFlags,
    /// Delete the key only if it has this value; exit code 1 if not, with the current value.
    #[arg(long, value_name = "VALUE", conflicts_with_all = ["start", "end", "prefix"])]
    expect: Option<String>,
    /// Confirm the deletion of a range.
    #[arg(long)]
    yes: bool,
}

/// List key-value pairs in key order, separated by a tab.
#[derive(Debug, clap::Args)]
pub struct ScanArgs {
    #[command(flatten)]
    keys: RangeFlags,
    /// Maximum number of pairs; 0 for all [default: 100 on a terminal, and otherwise all].
    #[arg(long)]
    limit: Option<usize>,
    /// Scan in descending order.
    #[arg(long)]
    reverse: bool,
    /// Omit the values.
    #[arg(long)]
    keys_only: bool,
    #[command(flatten)]
    kind: KindFlags,
    /// Also print the commit timestamps, and the expiries in Unix seconds. JSON always has them.
    #[arg(long, conflicts_with = "raw")]
    pub meta: bool,
    /// On a standby or a fenced cluster, read its recovery point. Other reads fail there.
    #[arg(long)]
    pub stale: bool,
}

impl GetArgs {
    pub async fn run(&self, ctl: &Args, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
        let key = out.form.parse_key(&self.key)?;
        let is_found = match self.kind.connect(ctl).await? {
            Keys::Txn(client) => {
                txn_data::get(&client, out, key.clone(), self).await?
                    || self.kind.check(ctl, &KeyRange::key(key)).await.map(|()| false)?
            }
            Keys::Raw(client) => {
                ensure!(!self.meta, NO_TRANSACTIONS);
                if self.stale {
                    note_stale(client.accept_stale(KeyRange::key(key.clone())).await?);
                }
                client.get(key).await?.map(|value| out.value(&value)).transpose()?.is_some()
            }
        };
        if !is_found {
            eprintln!("not found");
        }
        Ok(is_found)
    }
}

impl PutArgs {
    pub async fn run(&self, ctl: &Args, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
        let key = out.form.parse_key(&self.key)?;
        let value = match &self.value_file {
            Some(path) => read_value(path)?,
            None => out.form.parse(self.value.as_deref().unwrap_or_default())?,
        };
        let ttl = self.ttl.map(|ttl| ttl.0).or(self.ttl_ms.map(Duration::from_millis));
        ensure!(
            ttl != Some(Duration::ZERO),
            "--ttl of zero: use `ferrite ctl del` to remove a key"
        );
        let expected = optional(out.form, &self.expect)?
            .map(Some)
            .or(self.expect_absent.then_some(None));
        let write = KeyWrite {
            key,
            value: Some(value),
            ttl,
            keeps_ttl: self.keep_ttl,
            expected,
        };
        write.run(ctl, self.kind, out).await
    }
}

impl DelArgs {
    pub async fn run(&self, ctl: &Args, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
        if let Some(key) = &self.key {
            let (key, expected) = (out.form.parse_key(key)?, optional(out.form, &self.expect)?.map(Some));
            let write = KeyWrite {
                key,
                value: None,
                ttl: None,
                keeps_ttl: false,
                expected,
            };
            return write.run(ctl, self.kind, out).await;
        }
        let range = self.range.range(out.form)?;
        ensure!(self.yes, "this deletes every key in the range: pass --yes to confirm");
        match self.kind.connect(ctl).await? {
            Keys::Txn(client) => {
                self.kind.check(ctl, &range).await?;
                let done = txn_data::del_range(ctl, &client, out, range).await;
                client.settled().await;
                done?;
            }
            Keys::Raw(client) => client.delete_range(range).await?,
        }
        Ok(true)
    }
}

impl ScanArgs {
    pub async fn run(&self, ctl: &Args, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
        let (form, range) = (out.form, self.keys.range(out.form)?);
        let limit = match self.limit {
            None if out.is_terminal => TERMINAL_PAIRS,
            None | Some(0) => usize::MAX,
            Some(limit) => limit,
        };
        // One more pair shows whether the limit has left any out.
        let options = ScanOptions {
            limit: limit.saturating_add(1),
            reverse: self.reverse,
            keys_only: self.keys_only,
        };
        match self.kind.connect(ctl).await? {
            Keys::Txn(client) => {
                let entries = txn_data::snapshot(&client, range.clone(), self.stale)
                    .await?
                    .scan_entries(range.clone(), options);
                let is_json = out.is_json();
                let rows = entries.map_ok(|entry| {
                    [
                        self.row(form, &entry.key, &entry.value),
                        txn_data::meta(&entry, self.meta, is_json),
                    ]
                    .concat()
                });
                if print_rows(out, rows, limit).await? == 0 {
                    self.kind.check(ctl, &range).await?;
                }
            }
            Keys::Raw(client) => {
                ensure!(!self.meta, NO_TRANSACTIONS);
                if self.stale {
                    note_stale(client.accept_stale(range.clone()).await?);
                }
                let rows = client
                    .scan(range, options)
                    .map_ok(|(key, value)| self.row(form, &key, &value));
                print_rows(out, rows, limit).await?;
            }
        }
        Ok(true)
    }

    fn row(&self, form: Form, key: &[u8], value: &[u8]) -> Vec<Field> {
        let mut row = vec![("key", form.key(key))];
        if !self.keys_only {
            row.push(("value", form.value(value)));
        }
        row
    }
}

/// A put or a delete of one key.
pub struct KeyWrite {
    pub key: Bytes,
    pub value: Option<Bytes>,
    pub ttl: Option<Duration>,
    pub keeps_ttl: bool,
    /// The value that the key must have, or `Some(None)` if it must be absent.
    pub expected: Option<Option<Bytes>>,
}

impl KeyWrite {
    async fn run(self, ctl: &Args, kind: KindFlags, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
        let keys = kind.connect(ctl).await?;
        let swap = match &keys {
            Keys::Txn(client) => {
                kind.check(ctl, &KeyRange::key(self.key.clone())).await?;
                txn_data::write(client, self).await
            }
            Keys::Raw(client) => self.write_raw(client).await,
        };
        keys.settled().await;
        let swap = swap?;
        match swap.previous {
            _ if swap.done => {}
            None => eprintln!("not changed: the key does not exist"),
            Some(value) => {
                eprintln!("not changed: the key has another value");
                out.value(&value)?;
            }
        }
        Ok(swap.done)
    }

    async fn write_raw(self, client: &RawClient) -> anyhow::Result<Swap> {
        ensure!(!self.keeps_ttl, NO_TRANSACTIONS);
        match (self.expected, self.value, self.ttl) {
            (Some(expected), value, _) => return Ok(client.compare_and_swap(self.key, expected, value).await?),
            (None, Some(value), None) => client.put(self.key, value).await?,
            (None, Some(value), Some(ttl)) => client.put_with_ttl(self.key, value, ttl).await?,
            (None, None, _) => client.delete(self.key).await?,
        }
        Ok(Swap {
            done: true,
            previous: None,
        })
    }
}

/// Returns the number of printed rows.
async fn print_rows(
    out: &mut Output<impl Write>,
    mut rows: impl Stream<Item = Result<Vec<Field>, client::Error>> + Unpin,
    limit: usize,
) -> anyhow::Result<usize> {
    let mut count = 0;
    while let Some(row) = rows.try_next().await? {
        if count == limit {
            out.flush()?;
            eprintln!("stopped after {count} pairs; --limit 0 prints all");
            break;
        }
        out.row(row)?;
        count += 1;
    }
    Ok(count)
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

fn optional(form: Form, text: &Option<String>) -> anyhow::Result<Option<Bytes>> {
    text.as_deref().map(|text| form.parse(text)).transpose()
}
