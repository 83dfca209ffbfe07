//! The line protocol between the suite and its runners.
//!
//! A request is `<id> <operation> <name>=<value> ...`, separated by single spaces. Bytes are hexadecimal, pairs are `key:value`,
//! lists are separated by commas, numbers are decimal, and text is literal and has no spaces. Operations run concurrently. Each
//! responds on completion with `<id> ok ...` or `<id> error class=... retryable=... hint=... message=...`, where the hint and the
//! message are hexadecimal.
//!
//! | Operation | Arguments |
//! |---|---|
//! | `raw.connect`, `txns.connect` | `as endpoints options` |
//! | `raw.with_replica_reads` | `on as` |
//! | `raw.with_deadline`, `txns.with_deadline` | `on as deadline_ms` |
//! | `raw.get`, `raw.delete`, `raw.ttl` | `on key` |
//! | `raw.put` | `on key value [ttl_ms]` |
//! | `raw.batch_get`, `raw.batch_delete` | `on keys` |
//! | `raw.batch_put` | `on pairs [ttl_ms]` |
//! | `raw.delete_range`, `raw.checksum` | `on start end` |
//! | `raw.compare_and_swap` | `on key [expected] [new]`; an omitted value means an absent key |
//! | `raw.scan`, `snapshot.scan`, `txn.scan` | `on start end [prefix] [limit] [reverse] [keys_only] [stop] [leave]` |
//! | `raw.metrics`, `txns.metrics` | `on`; returns the text as a value |
//! | `txns.begin` | `on as options` |
//! | `txns.timestamp` | `on` |
//! | `txns.snapshot` | `on as [ts] [read_from]`, with `replica` or `stale`; without `ts` it gets a new timestamp |
//! | `snapshot.get`, `snapshot.batch_get`, `txn.get`, `txn.batch_get` | `on key`, `on keys` |
//! | `txn.get_for_update`, `txn.batch_get_for_update`, `txn.delete`, `txn.lock_keys` | `on key`, `on keys` |
//! | `txn.put` | `on key value [ttl_ms] [expires_at]` |
//! | `txn.put_keeping_ttl` | `on key value` |
//! | `snapshot.expiry`, `txn.expiry` | `on key`; returns the exact expiry of its entry in milliseconds, or 0 |
//! | `txns.lock` | `on as key [value] options`, with `ttl` and `wait` in `ms`; returns the fencing token |
//! | `txns.holder` | `on key` |
//! | `lease.is_held`, `lease.lost`, `lease.release` | `on`; returns the number 0 or 1 |
//! | `txn.guard` | `on lease`. In `txns.apply`, a `lease` adds its guard as the last check |
//! | `txn.insert` | `on key value` |
//! | `txn.delete_range` | `on start end`; returns the number of keys |
//! | `snapshot.get_entry`, `txn.get_entry`, `snapshot.batch_get_entries` | `on key`, `on keys`; returns `entries` |
//! | `snapshot.scan_entries` | `on start end [limit] [reverse]`; returns `entries` |
//! | `txns.run` | `on key [options] [conflicts] [then]`; returns the function's value, and the number of its calls |
//! | `txns.apply` | `on [checks] [mutations]`; returns the commit timestamp and `counters`. Its error can have `failed` and `entries` |
//! | `txns.try_apply` | The same; returns the `failed` index and `entries` instead of that error |
//! | `txns.stale_snapshot` | `on as prefix` |
//! | `snapshot.stale_time` | `on`; returns its time in milliseconds, or 0 on a primary |
//! | `txns.outcome` | `on token`; returns `outcome` (`committed`, `rolled_back` or `too_old`), and any commit timestamp |
//! | `txn.batch_put` | `on pairs` |
//! | `txn.start_ts`, `txn.savepoint` | `on`; returns a number |
//! | `txn.rollback_to` | `on savepoint` |
//! | `txn.commit`, `txn.rollback` | `on` |
//! | `raw.watch`, `txns.watch` | `on as match start end options`, with `range`, `prefix` or `key`; returns `checkpoint`, and its timestamp |
//! | `watch.next` | `on`; returns `changes`, `snapshot`, `checkpoint`, and its timestamp as a number |
//! | `raw.close`, `txns.close` | `on` |
//! | `drop` | `on`; frees the handle |
//! | `cancel` | `call`, the ID of an operation in flight; responds immediately |
//!
//! A scan with a `prefix` ignores `start` and `end`. It reads to the end, or until it has `stop` pairs. Languages that can
//! continue a scan in a second loop, such as C++ and Python, break out of the first one after `leave` pairs.
//!
//! A response can have `value` (omitted for an absent key), `pairs`, `swapped`, `ttl` (`missing`, `forever` or seconds) and
//! `number`. A change is `kind:key:end_key:value:old_value:commit_ts:start_ts:expires_at:is_expiry`, with
//! `-` for no old value and 0 for no expiry. An undetermined error can have a `token`, which is text.
//!
//! An entry is `key:value:commit_ts:expires_at`, a check is `kind:key:value:commit_ts`, and a mutation is
//! `kind:key:value:operand:ttl_ms:expires_at`. Expiries are in milliseconds, and the key of a single entry may be empty.
//! Unused fields are empty or 0. The bound of a check is its value.
//!
//! The function of `txns.run` reads the counter at `key` for update, and writes and returns the next number. In its first
//! `conflicts` calls, it also adds 100 to the key with a batch in between. With `then=fail` it finally fails with an error of its
//! own, to which the runner responds `ok` without a value. With `then=commit` it tries to commit the transaction itself.
//! With `then=run` it starts another run.
//!
//! `txns.connect` opens a database. It also has the reads of a snapshot, and `txns.put`, `txns.put_keeping_ttl` and `txns.delete`.
//! With `tuple=true`, the runner unpacks `key` or `prefix`, and passes the tuple. An error also has its code as `reason`.

use std::collections::BTreeMap;

use anyhow::{Context, Result};

/// A parsed request or response. `what` is the operation, `ok` or `error`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Line {
    pub id: u64,
    pub what: String,
    pub parts: BTreeMap<String, String>,
}

impl Line {
    pub fn new(id: u64, what: &str) -> Line {
        Line {
            id,
            what: what.to_owned(),
            parts: BTreeMap::new(),
        }
    }

    /// Adds a `name=value` part.
    pub fn with(mut self, name: &str, value: impl Into<String>) -> Line {
        self.parts.insert(name.to_owned(), value.into());
        self
    }

    pub fn parse(text: &str) -> Result<Line> {
        let mut words = text.trim_end().split(' ');
        let id = words
            .next()
            .unwrap_or_default()
            .parse()
            .context("a line begins with a number")?;
        let what = words.next().context("a line has a second word")?.to_owned();
        let mut parts = BTreeMap::new();
        for word in words {
            let (name, value) = word.split_once('=').with_context(|| format!("`{word}` is not name=value"))?;
            parts.insert(name.to_owned(), value.to_owned());
        }
        Ok(Line { id, what, parts })
    }

    /// Returns a part's text, which is empty if the part is absent.
    pub fn text(&self, name: &str) -> &str {
        self.parts.get(name).map_or("", String::as_str)
    }

    pub fn bytes(&self, name: &str) -> Result<Vec<u8>> {
        unhex(self.text(name))
    }

    pub fn optional_bytes(&self, name: &str) -> Result<Option<Vec<u8>>> {
        self.parts.get(name).map(|text| unhex(text)).transpose()
    }

    /// Returns a part's number, which is 0 if the part is absent.
    pub fn number(&self, name: &str) -> Result<u64> {
        match self.text(name) {
            "" => Ok(0),
            text => text.parse().with_context(|| format!("{name}={text}: not a number")),
        }
    }

    pub fn flag(&self, name: &str) -> bool {
        self.text(name) == "true"
    }

    pub fn keys(&self, name: &str) -> Result<Vec<Vec<u8>>> {
        list(self.text(name)).map(unhex).collect()
    }

    pub fn pairs(&self, name: &str) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let pair = |text: &str| -> Result<_> {
            let (key, value) = text.split_once(':').context("a pair has a colon")?;
            Ok((unhex(key)?, unhex(value)?))
        };
        list(self.text(name)).map(pair).collect()
    }
}

impl std::fmt::Display for Line {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.id, self.what)?;
        self.parts.iter().try_for_each(|(name, value)| write!(f, " {name}={value}"))
    }
}

/// Splits a comma-separated list.
pub fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').filter(|item| !item.is_empty())
}

pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// Formats pairs as a comma-separated list of `key:value`.
pub fn hex_pairs<'a>(pairs: impl IntoIterator<Item = (&'a [u8], &'a [u8])>) -> String {
    let pairs: Vec<String> = pairs
        .into_iter()
        .map(|(key, value)| format!("{}:{}", hex(key), hex(value)))
        .collect();
    pairs.join(",")
}

pub fn unhex(text: &str) -> Result<Vec<u8>> {
    hex::decode(text).with_context(|| format!("`{text}` is not hexadecimal"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_round_trip() {
        let line = Line::new(7, "raw.put")
            .with("key", hex(&[0, 255]))
            .with("pairs", hex_pairs([(&b"a"[..], &b""[..]), (b"b", b"2")]))
            .with("options", "pessimistic,lock-wait=no");
        let read = Line::parse(&line.to_string()).expect("reads");
        assert_eq!(read, line);
        assert_eq!(read.bytes("key").expect("bytes"), [0, 255]);
        assert_eq!(read.pairs("pairs").expect("pairs")[0], (b"a".to_vec(), vec![]));
        assert_eq!((read.number("none").expect("zero"), read.flag("none")), (0, false));
        assert_eq!(read.optional_bytes("none").expect("absent"), None);
    }

    #[test]
    fn malformed_lines_are_rejected() {
        for text in ["", "x ok", "1", "1 ok word"] {
            assert!(Line::parse(text).is_err(), "{text}");
        }
        assert!(unhex("abc").is_err() && unhex("zz").is_err() && unhex("é").is_err());
    }
}
