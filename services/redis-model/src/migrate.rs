//! Data that earlier releases stored.
//!
//! # Raw records
//!
//! Releases 0.1.0 and 0.2.0 stored each string as a [raw record](Item::encode) under the prefix and the name, and a pool with the
//! raw layout still does. A [`Database`] does not read those. [`check`] finds out whether a pool has any, and [`convert`] moves
//! them to database 0 while no proxy serves the pool.
//!
//! A conversion takes a page of records at a time. It commits the copies, reads them back in another transaction, and only then
//! deletes the records. An interruption leaves two equal copies, so repeating the conversion completes it.
//!
//! Releases 0.3.0 to 0.6.0 converted a key in the same order, before they wrote or deleted it. A key that they changed therefore
//! has no raw record. If a record differs from its key, proxies of both layouts have written the key, or a restore has brought
//! the record back. Nothing shows which value is the later one, so both stay until the operator [chooses](Prefer).
//!
//! A raw record does not name its pool: `app2x` is the key `2x` of the prefix `app`, and the key `x` of `app2`. Another
//! application's value can also look like a record. [`Ownership`] holds what the operator has said about that.
//!
//! # Forms that need no conversion
//!
//! | Form | Written by | How it is read |
//! |---|---|---|
//! | A sorted set whose rank index has another stamp than its head | 0.3.0, which did not update the index | As a set without an index. The next writes build one |
//! | Pages of a sorted set whose head does not announce them | 0.3.0 and 0.4.0 | They are ignored, and their slots are used again |
//! | A string of up to 1 MiB in its head | 0.3.0 and 0.4.0 | As any other. The next write moves it to chunks |
//! | Records with the tag `m`, and one under `\0p` and the prefix | 0.4.0 to 0.6.0, for the backups of those releases | Nothing reads them |

use std::collections::BTreeSet;

use bytes::Bytes;
use client::KeyRange;

use crate::context::{Abort, Context, Failure, Outcome};
use crate::database::Shared;
use crate::layout::successor;
use crate::storage::cluster::{Clients, Cluster};
use crate::storage::{Pair, Storage};
use crate::{Database, Error, Item, Options};

/// [`check`] gives up after it has passed this many raw records that are not items, or this many bytes of them.
pub(crate) const FOREIGN_RECORDS_MAX: usize = 16 * PAGE_RECORDS;
const FOREIGN_BYTES_MAX: usize = 64 << 20;
const PAGE_RECORDS: usize = 1024;
/// The attempts to copy a page. The locks of a conversion that was killed cause conflicts for some seconds.
const ATTEMPTS_MAX: usize = 100;

/// Whose the raw records under a pool's prefix are.
#[derive(Clone, Debug, Default)]
pub struct Ownership {
    /// The records under these prefixes belong to others. They are not even read.
    pub foreign: Vec<Bytes>,
    /// The records under these prefixes may belong to others. They are counted, but not converted.
    pub ambiguous: Vec<Bytes>,
}

/// What [`check`] has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    /// The pool can be served.
    NoRecords,
    Records,
    /// So many raw records of another application are in the way that the search has ended early.
    TooManyForeign,
}

/// Which value a key keeps if its raw record differs from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prefer {
    /// The raw record, which is the value that releases 0.3.0 to 0.6.0 served.
    Raw,
    Converted,
}

/// What [`convert`] has done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conversion {
    /// The records that are keys now.
    pub converted: u64,
    /// The records that were only deleted, because they had expired.
    pub expired: u64,
    /// The records that were only deleted, because of [`Prefer::Converted`].
    pub superseded: u64,
    /// The records that were left, because they are [`Ownership::ambiguous`].
    pub ambiguous: Left,
    /// The records that were left, because their keys have other values.
    pub conflicting: Left,
    /// The records that were left, because something wrote them during the conversion.
    pub changed: Left,
}

/// Raw records that a conversion has left.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Left {
    pub count: u64,
    /// The key of the first one, with the prefix.
    pub first: Bytes,
}

/// A raw record that holds an item.
struct Record {
    pair: Pair,
    name: Bytes,
    item: Item,
}

/// What becomes of a record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Converted,
    Expired,
    Superseded,
    Conflicting,
}

/// Reads the raw records under a prefix, except for those under the foreign prefixes.
struct Scan<'a> {
    storage: &'a dyn Storage,
    /// The ranges that remain, in descending order.
    ranges: Vec<KeyRange>,
}

/// Looks for a raw record that the pool may own. It only reads, and ignores the records under the `foreign` prefixes.
pub async fn check(options: Options, foreign: Vec<Bytes>) -> Result<Finding, Error> {
    on_thread(move || {
        let cluster = Cluster::new(Clients::new(options.endpoints, options.client)).map_err(unavailable)?;
        check_in(&cluster, &options.prefix, &foreign)
    })
    .await
}

/// Converts the pool's raw records. Without `prefer`, it leaves those that differ from their keys. After an error, some records may
/// be converted, and none is lost.
pub async fn convert(options: Options, ownership: Ownership, prefer: Option<Prefer>) -> Result<Conversion, Error> {
    on_thread(move || {
        let options = Options {
            // A value that is too large for a client must be verified too.
            reply_bytes_max: usize::MAX,
            ..options
        };
        convert_in(Database::open(options).map_err(unavailable)?.shared(), &ownership, prefer)
    })
    .await
}

pub(crate) fn check_in(storage: &dyn Storage, prefix: &Bytes, foreign: &[Bytes]) -> Result<Finding, Error> {
    let (mut scan, mut records, mut bytes) = (Scan::new(storage, prefix, foreign), 0, 0);
    while let Some(page) = scan.next_page()? {
        for (key, value) in page {
            if Item::decode(&value).is_some() {
                return Ok(Finding::Records);
            }
            (records, bytes) = (records + 1, bytes + key.len() + value.len());
            if records > FOREIGN_RECORDS_MAX || bytes > FOREIGN_BYTES_MAX {
                return Ok(Finding::TooManyForeign);
            }
        }
    }
    Ok(Finding::NoRecords)
}

pub(crate) fn convert_in(shared: &Shared, ownership: &Ownership, prefer: Option<Prefer>) -> Result<Conversion, Error> {
    let (storage, prefix) = (&*shared.storage, shared.layout.prefix());
    let mut conversion = Conversion::default();
    let mut scan = Scan::new(storage, prefix, &ownership.foreign);
    while let Some(page) = scan.next_page()? {
        let (ambiguous, own) = ownership.divide(prefix, page);
        ambiguous.iter().for_each(|record| conversion.ambiguous.add(record));
        if own.is_empty() {
            continue;
        }
        let fates = repeat(|| copy(shared, &own, prefer))?;
        repeat(|| verify(shared, &own, &fates))?;
        let mut done = Vec::new();
        for (record, fate) in own.into_iter().zip(fates) {
            match fate {
                Fate::Converted => conversion.converted += 1,
                Fate::Expired => conversion.expired += 1,
                Fate::Superseded => conversion.superseded += 1,
                Fate::Conflicting => {
                    conversion.conflicting.add(&record);
                    continue;
                }
            }
            done.push(record.pair);
        }
        storage.raw_remove(done).map_err(Abort::into_error)?;
    }
    // With conflicts, the conversion is unfinished anyway, and its repetition makes this check.
    if conversion.conflicting.count == 0 {
        let mut scan = Scan::new(storage, prefix, &ownership.foreign);
        while let Some(page) = scan.next_page()? {
            let (_, own) = ownership.divide(prefix, page);
            own.iter().for_each(|record| conversion.changed.add(record));
        }
    }
    Ok(conversion)
}

/// Copies records to their keys in one transaction, and returns the fate of each.
fn copy(shared: &Shared, records: &[Record], prefer: Option<Prefer>) -> Outcome<Vec<Fate>> {
    let mut cx = begin(shared, records)?;
    let mut fates = Vec::new();
    for Record { name, item, .. } in records {
        cx.begin_step();
        let is_copied = cx.item(name)?.as_ref() == Some(item);
        let differs = !is_copied && cx.get(name)?.is_some();
        let fate = match prefer {
            None if differs => Fate::Conflicting,
            Some(Prefer::Converted) if differs => Fate::Superseded,
            _ if item.is_live(cx.now_ms()) => Fate::Converted,
            _ => Fate::Expired,
        };
        if !is_copied && matches!(fate, Fate::Converted | Fate::Expired) {
            cx.save_as(name, item.clone().into_value(), None)?;
        }
        cx.end_job();
        fates.push(fate);
    }
    cx.commit()?;
    Ok(fates)
}

/// Fails unless a client would now read from each key what it read from the record.
fn verify(shared: &Shared, records: &[Record], fates: &[Fate]) -> Outcome<()> {
    let mut cx = begin(shared, records)?;
    for (Record { name, item, .. }, fate) in records.iter().zip(fates) {
        let expected = Some(item).filter(|item| item.is_live(cx.now_ms()));
        if matches!(fate, Fate::Converted | Fate::Expired) && cx.item(name)?.as_ref() != expected {
            let name = name.escape_ascii();
            let text = format!("the key \"{name}\" differs from the raw record that was copied to it, so the record was kept");
            return Err(Abort::from(Error::Unavailable(text)).into());
        }
    }
    Ok(())
}

/// Begins a transaction, and reads the keys of `records`.
fn begin<'a>(shared: &'a Shared, records: &[Record]) -> Outcome<Context<'a>> {
    let mut cx = Context::new(
        shared,
        Some(shared.storage.begin(&BTreeSet::new(), client::Isolation::Snapshot, &[])?),
    );
    cx.prefetch(&Vec::from_iter(records.iter().map(|record| record.name.clone())))?;
    Ok(cx)
}

/// Repeats a transaction after a conflict or an unknown outcome. It must do nothing if its work is already done.
fn repeat<T>(attempt: impl Fn() -> Outcome<T>) -> Result<T, Error> {
    let mut attempts = (0..ATTEMPTS_MAX).map(|_| attempt().map_err(Failure::into_abort));
    let last = attempts.find(|outcome| !matches!(outcome, Err(Abort::Conflict(_) | Abort::Failed(Error::Undetermined))));
    last.ok_or(Error::Contended)?.map_err(Abort::into_error)
}

/// Runs `work` on a thread of its own, because the storage blocks.
async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> Result<T, Error> + Send + 'static) -> Result<T, Error> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    base::thread::spawn("redis-migrate", move || drop(sender.send(work())));
    receiver.await.unwrap_or(Err(Error::Undetermined))
}

fn unavailable(error: std::io::Error) -> Error {
    Error::Unavailable(error.to_string())
}

impl Ownership {
    /// Returns the ambiguous items of a page, and the pool's own.
    fn divide(&self, prefix: &Bytes, page: Vec<Pair>) -> (Vec<Record>, Vec<Record>) {
        let records = page.into_iter().filter_map(|pair| {
            Some(Record {
                name: pair.0.slice(prefix.len()..),
                item: Item::decode(&pair.1)?,
                pair,
            })
        });
        records.partition(|record| self.ambiguous.iter().any(|other| record.pair.0.starts_with(other)))
    }
}

impl Left {
    fn add(&mut self, record: &Record) {
        if self.count == 0 {
            self.first = Bytes::copy_from_slice(&record.pair.0);
        }
        self.count += 1;
    }
}

impl<'a> Scan<'a> {
    fn new(storage: &'a dyn Storage, prefix: &Bytes, foreign: &[Bytes]) -> Scan<'a> {
        let mut ranges = vec![KeyRange::prefix(prefix.clone())];
        for skipped in foreign.iter().cloned().map(KeyRange::prefix) {
            ranges = ranges.iter().flat_map(|range| range.without(&skipped)).collect();
        }
        ranges.reverse();
        Scan { storage, ranges }
    }

    fn next_page(&mut self) -> Result<Option<Vec<Pair>>, Error> {
        let Some(range) = self.ranges.pop() else { return Ok(None) };
        let (page, is_complete) = self
            .storage
            .raw_scan(range.clone(), PAGE_RECORDS)
            .map_err(Abort::into_error)?;
        if let Some((last, _)) = page.last().filter(|_| !is_complete) {
            self.ranges.extend(range.intersection(&(successor(last)..).into()));
        }
        Ok(Some(page))
    }
}
