//! `SCAN` on raw records, which returns keys in sorted order.

use std::collections::VecDeque;

use bytes::Bytes;
use client::{KeyRange, ScanOptions};
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngCore as _, SeedableRng as _};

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
        let next = (u64::from(SmallRng::from_os_rng().next_u32()) << 16) | 1;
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
        if is_live && options.pattern.as_ref().is_none_or(|pattern| matches(pattern, &name)) {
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

/// Matches `text` against a glob with `*`, `?`, `[a-z]`, `[^a]` and `\` escapes.
fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let (mut at, mut here) = (0, 0);
    // The pattern position after the last `*`, and the text position up to which that `*` matched in the last attempt.
    let mut star: Option<(usize, usize)> = None;
    loop {
        if pattern.get(at) == Some(&b'*') {
            at += 1;
            star = Some((at, here));
            continue;
        }
        let fits = match (pattern.get(at..), text.get(here)) {
            (None | Some([]), None) => return true,
            (Some(pattern), Some(byte)) => match_element(pattern, *byte),
            _ => None,
        };
        if let Some(taken) = fits {
            (at, here) = (at + taken, here + 1);
            continue;
        }
        match star {
            Some((after, tried)) if tried < text.len() => {
                (at, here) = (after, tried + 1);
                star = Some((after, tried + 1));
            }
            _ => return false,
        }
    }
}

/// Matches `byte` against the first element of `pattern`. Returns the length of that element if it matches.
fn match_element(pattern: &[u8], byte: u8) -> Option<usize> {
    match pattern {
        [] => None,
        [b'?', ..] => Some(1),
        [b'[', rest @ ..] => match_class(rest, byte).map(|taken| taken + 1),
        [b'\\', literal, ..] => (*literal == byte).then_some(2),
        [literal, ..] => (*literal == byte).then_some(1),
    }
}

/// Like [`match_element`], for the pattern after a `[`. An unclosed class extends to the end of the pattern.
fn match_class(pattern: &[u8], byte: u8) -> Option<usize> {
    let is_negated = pattern.first() == Some(&b'^');
    let mut at = usize::from(is_negated);
    let mut is_in = false;
    loop {
        match pattern.get(at..).unwrap_or_default() {
            [] => break,
            [b']', ..] => {
                at += 1;
                break;
            }
            [b'\\', literal, ..] => {
                is_in |= *literal == byte;
                at += 2;
            }
            [low, b'-', high, ..] => {
                let (low, high) = (low.min(high), low.max(high));
                is_in |= (*low..=*high).contains(&byte);
                at += 3;
            }
            [literal, ..] => {
                is_in |= *literal == byte;
                at += 1;
            }
        }
    }
    (is_in != is_negated).then_some(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn globs_match_as_in_redis() {
        for (pattern, yes, no) in [
            ("*", "", ""),
            ("a*c", "abbc", "abbd"),
            ("a*b*c", "axbybc", "axcyb"),
            ("h?llo", "hello", "hllo"),
            ("h[ae]llo", "hallo", "hillo"),
            ("h[^e]llo", "hallo", "hello"),
            ("h[a-c]llo", "hbllo", "hdllo"),
            ("a\\*c", "a*c", "abc"),
            ("[\\]]", "]", "x"),
            ("x[ab", "xa", "xc"),
            ("user:*:name", "user:7:name", "user:7:mail"),
        ] {
            assert!(matches(pattern.as_bytes(), yes.as_bytes()), "{pattern} {yes}");
            assert!(no.is_empty() || !matches(pattern.as_bytes(), no.as_bytes()), "{pattern} {no}");
        }
        // This would not finish if every `*` backtracked over every length.
        assert!(!matches(&[&b"a*".repeat(50)[..], b"b"].concat(), &[b'a'; 5000]));
    }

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
