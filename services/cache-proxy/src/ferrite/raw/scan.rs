//! `SCAN` on raw records, which returns keys in sorted order.

use std::collections::VecDeque;

use bytes::Bytes;
use client::{KeyRange, ScanOptions};
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use rand::Rng as _;
use rand::rngs::SmallRng;
use redis_model::glob_matches;

use super::string::{SYNTAX, integer};
use super::{Error, Item, Store};
use crate::resp::write;

/// The number of recent pages whose cursors stay valid.
const PAGES_MAX: usize = 4096;
/// The default and the maximum number of keys that one page examines.
const COUNT: (usize, usize) = (10, 10_000);

/// The open scans of a pool. Any connection on any thread can continue any of them.
pub struct Cursors(Mutex<RecentPages>);

struct RecentPages {
    /// The cursor of the next page. It starts at a random value, so that cursors from before a restart are rejected.
    next: u64,
    /// The last key of each recent page.
    latest: VecDeque<Bytes>,
}

impl Default for Cursors {
    fn default() -> Self {
        let next = (u64::from(rand::make_rng::<SmallRng>().next_u32()) << 16) | 1;
        Cursors(Mutex::new(RecentPages {
            next,
            latest: VecDeque::new(),
        }))
    }
}

impl Cursors {
    /// Returns a new cursor for a page that ended with `key`.
    fn insert(&self, key: Bytes) -> u64 {
        let mut pages = self.0.lock();
        if pages.latest.len() == PAGES_MAX {
            pages.latest.pop_front();
        }
        pages.latest.push_back(key);
        pages.next += 1;
        pages.next - 1
    }

    /// Returns the last key of the page with this cursor.
    fn find(&self, cursor: u64) -> Option<Bytes> {
        let pages = self.0.lock();
        let age = pages.next.checked_sub(cursor)?;
        let at = pages.latest.len().checked_sub(usize::try_from(age).ok()?)?;
        pages.latest.get(at).cloned()
    }
}

/// The options of `SCAN`.
#[derive(Debug, PartialEq, Eq)]
struct Options {
    pattern: Option<Bytes>,
    count: usize,
    /// True if `TYPE` names a type other than string.
    is_empty: bool,
}

impl Options {
    fn read(args: &[Bytes]) -> Result<Options, String> {
        let mut options = Options {
            pattern: None,
            count: COUNT.0,
            is_empty: false,
        };
        let (pairs, rest) = args.as_chunks::<2>();
        for [word, value] in pairs {
            match word.to_ascii_uppercase().as_slice() {
                b"MATCH" => options.pattern = Some(value.clone()),
                b"TYPE" => options.is_empty = !value.eq_ignore_ascii_case(b"string"),
                b"COUNT" => {
                    let count = integer(value)?;
                    let count = usize::try_from(count).ok().filter(|count| *count > 0);
                    options.count = count.ok_or(SYNTAX)?.min(COUNT.1);
                }
                _ => return Err(SYNTAX.into()),
            }
        }
        match rest {
            [] => Ok(options),
            _ => Err(SYNTAX.into()),
        }
    }
}

/// Runs `SCAN`. `args` start with the command name.
pub(super) async fn run(store: &Store, args: &[Bytes]) -> Result<Vec<u8>, Error> {
    let cursor = args
        .get(1)
        .and_then(|word| std::str::from_utf8(word).ok()?.parse::<u64>().ok());
    let after = match cursor.ok_or("ERR invalid cursor")? {
        0 => None,
        cursor => Some(
            store
                .shared
                .cursors
                .find(cursor)
                .ok_or("ERR invalid cursor: it is unknown or has expired, so restart the scan at 0")?,
        ),
    };
    let options = Options::read(args.get(2..).unwrap_or_default())?;
    if options.is_empty {
        return Ok(page(0, &[]));
    }
    let mut range = KeyRange::prefix(store.prefix.clone());
    if let Some(after) = after {
        // The smallest key after `after`.
        range.start = [&after[..], b"\0"].concat().into();
    }
    let limits = ScanOptions {
        limit: options.count,
        ..ScanOptions::default()
    };
    let mut pairs = store.client().await?.scan(range, limits);
    let (mut count, mut last, mut keys) = (0, None, Vec::new());
    while let Some((key, value)) = pairs.try_next().await? {
        // The returned key is a slice of the response and would keep its values in memory.
        let key = Bytes::copy_from_slice(&key);
        let name = key.slice(store.prefix.len().min(key.len())..);
        let is_live = Item::decode(&value).is_some_and(|item| item.is_live(base::WallTime::now().0));
        if is_live && options.pattern.as_ref().is_none_or(|pattern| glob_matches(pattern, &name)) {
            keys.push(name);
        }
        (count, last) = (count + 1, Some(key));
    }
    let next = match last {
        Some(last) if count == options.count => store.shared.cursors.insert(last),
        _ => 0,
    };
    Ok(page(next, &keys))
}

fn page(cursor: u64, keys: &[Bytes]) -> Vec<u8> {
    let mut out = Vec::new();
    write::array(&mut out, 2);
    write::bulk(&mut out, cursor.to_string().as_bytes());
    write::array(&mut out, keys.len());
    keys.iter().for_each(|key| write::bulk(&mut out, key));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_are_valid_until_evicted() {
        let cursors = Cursors::default();
        let first = cursors.insert(Bytes::from_static(b"a"));
        let second = cursors.insert(Bytes::from_static(b"b"));
        assert_eq!(cursors.find(first).as_deref(), Some(&b"a"[..]));
        assert_eq!(cursors.find(second).as_deref(), Some(&b"b"[..]));
        assert_eq!(cursors.find(second + 1), None);
        assert_eq!(cursors.find(7), None);
        let newest = (0..PAGES_MAX - 1).map(|_| cursors.insert(Bytes::new())).last();
        assert_eq!(newest.and_then(|newest| cursors.find(newest)), Some(Bytes::new()));
        assert_eq!(cursors.find(first), None);
        assert_eq!(cursors.find(second).as_deref(), Some(&b"b"[..]));
    }

    #[test]
    fn options_are_read() {
        let read = |words: &str| Options::read(&words.split(' ').map(|word| Bytes::from(word.to_owned())).collect::<Vec<_>>());
        let options = read("match a* COUNT 99999999 type STRING").expect("reads");
        assert_eq!(
            (options.pattern.as_deref(), options.count, options.is_empty),
            (Some(&b"a*"[..]), COUNT.1, false)
        );
        assert!(read("TYPE list").expect("reads").is_empty);
        for bad in ["COUNT 0", "COUNT x", "MATCH", "NOVALUES x"] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }
}
