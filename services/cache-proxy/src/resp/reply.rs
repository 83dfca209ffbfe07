//! Finds the ends of replies, and parses small ones.

use super::{Malformed, number, short_header};

/// The progress within one reply: the offset so far and the number of remaining elements. Nesting of any depth needs no more
/// state.
#[derive(Debug)]
pub struct ReplyScanner {
    at: usize,
    /// The bytes after `at` that were already searched for a line end.
    searched: usize,
    left: u64,
}

impl Default for ReplyScanner {
    fn default() -> Self {
        ReplyScanner {
            at: 0,
            searched: 0,
            left: 1,
        }
    }
}

/// The result of scanning for a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// A complete reply of this many bytes.
    Reply(usize),
    /// The reply is incomplete. Scanning can continue once the input has `needed` bytes.
    More { needed: usize },
}

impl ReplyScanner {
    /// Returns true if the scanner is between two replies.
    pub fn is_between(&self) -> bool {
        (self.at, self.searched, self.left) == (0, 0, 1)
    }

    /// Looks for a reply at the start of `bytes`. After an incomplete result, the next call must pass the same bytes with more
    /// appended.
    pub fn scan(&mut self, bytes: &[u8], bytes_max: usize) -> Result<Found, Malformed> {
        while self.left > 0 {
            let rest = bytes.get(self.at..).unwrap_or_default();
            let Some(element) = element(rest, self.searched)? else {
                // Simple strings and errors are lines that may be as long as any reply.
                if bytes.len() > bytes_max {
                    return Err(Malformed::Large);
                }
                self.searched = rest.len();
                return Ok(Found::More { needed: bytes.len() + 1 });
            };
            let end = self.at.saturating_add(element.bytes);
            if end > bytes_max {
                return Err(Malformed::Large);
            }
            if end > bytes.len() {
                return Ok(Found::More { needed: end });
            }
            (self.at, self.searched) = (end, 0);
            self.left = self.left - 1 + element.children;
        }
        let found = Found::Reply(self.at);
        *self = ReplyScanner::default();
        Ok(found)
    }
}

/// The fast path for the most common replies: a short bulk string, null or `OK`. On `None`, the caller must use the scanner.
#[inline]
pub fn short(bytes: &[u8], bytes_max: usize) -> Option<&[u8]> {
    let len = match bytes.first_chunk::<5>()? {
        b"+OK\r\n" | b"$-1\r\n" => 5,
        _ => short_header(bytes, 0, b'$').map(|(length, start)| start + length + 2)?,
    };
    bytes.get(..len).filter(|_| len <= bytes_max)
}

/// One element without its children.
struct Element {
    /// The length including the header and line end, even if not all of it has arrived.
    bytes: usize,
    /// The number of child elements that follow.
    children: u64,
}

/// Parses the element at the start of `bytes`. The first `searched` bytes are known to contain no line end.
fn element(bytes: &[u8], searched: usize) -> Result<Option<Element>, Malformed> {
    let Some(end) = memchr::memchr(b'\n', bytes.get(searched..).unwrap_or_default()) else {
        return match bytes.first() {
            Some(kind) if !is_kind(*kind) => Err(Malformed::Type),
            _ => Ok(None),
        };
    };
    let end = searched + end;
    let line = end + 1;
    let kind = bytes.first().copied().unwrap_or_default();
    let value = || {
        let digits = bytes.get(1..end).and_then(|digits| digits.strip_suffix(b"\r"));
        digits.and_then(number).ok_or(Malformed::Count)
    };
    let (bytes, children) = match kind {
        b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(' => match bytes.get(end.wrapping_sub(1)) {
            Some(b'\r') => (line, 0),
            _ => return Err(Malformed::Line),
        },
        b'$' | b'=' | b'!' => match value()? {
            -1 => (line, 0),
            length => {
                let length = usize::try_from(length).map_err(|_negative| Malformed::Bulk)?;
                (line.saturating_add(length).saturating_add(2), 0)
            }
        },
        b'*' | b'~' | b'>' => (line, value()?.max(0) as u64),
        b'%' => (line, 2 * pairs(value()?)?),
        // An attribute is followed by the reply that it belongs to.
        b'|' => (line, 2 * pairs(value()?)? + 1),
        _ => return Err(Malformed::Type),
    };
    if children > u64::from(u32::MAX) {
        return Err(Malformed::Count);
    }
    Ok(Some(Element { bytes, children }))
}

fn is_kind(kind: u8) -> bool {
    b"+-:_#,($=!*~>%|".contains(&kind)
}

fn pairs(count: i64) -> Result<u64, Malformed> {
    u64::try_from(count).map_err(|_negative| Malformed::Count)
}

/// Returns the length of the element at the start of `bytes`, including its children, or `None` if it is incomplete or malformed.
pub fn length(bytes: &[u8]) -> Option<usize> {
    match ReplyScanner::default().scan(bytes, usize::MAX) {
        Ok(Found::Reply(length)) => Some(length),
        _ => None,
    }
}

/// Returns the element count of the aggregate at the start of `bytes`, and the bytes after its header.
pub fn aggregate(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let (kind, rest) = bytes.split_first()?;
    if !matches!(kind, b'*' | b'~' | b'>' | b'%') {
        return None;
    }
    let end = memchr::memchr(b'\n', rest)?;
    let count = number(rest.get(..end)?.strip_suffix(b"\r")?)?;
    let count = usize::try_from(count).unwrap_or(0);
    Some((if *kind == b'%' { 2 * count } else { count }, rest.get(end + 1..)?))
}

/// Returns the content of the bulk string at the start of `bytes`, and the bytes after it.
pub fn bulk(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let rest = bytes.strip_prefix(b"$")?;
    let end = memchr::memchr(b'\n', rest)?;
    let len = usize::try_from(number(rest.get(..end)?.strip_suffix(b"\r")?)?).ok()?;
    let (content, after) = rest.get(end + 1..)?.split_at_checked(len)?;
    Some((content, after.get(2..)?))
}

/// A parsed reply, for the control plane: health checks, cluster slots and sentinels.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Text(Vec<u8>),
    Error(String),
    Integer(i64),
    List(Vec<Value>),
    Null,
}

/// The nesting limit of a parsed reply.
const DEPTH_MAX: usize = 16;

impl Value {
    /// Parses one complete reply.
    pub fn read(bytes: &[u8]) -> Option<Value> {
        let mut rest = bytes;
        read(&mut rest, DEPTH_MAX)
    }

    /// Returns the elements of a list, or an empty slice for any other value.
    pub fn list(&self) -> &[Value] {
        match self {
            Value::List(list) => list,
            _ => &[],
        }
    }

    /// Returns the value if it is UTF-8 text.
    pub fn text(&self) -> Option<&str> {
        match self {
            Value::Text(text) => std::str::from_utf8(text).ok(),
            _ => None,
        }
    }

    /// Returns the value of an integer, or of text that contains one.
    pub fn integer(&self) -> Option<i64> {
        match self {
            Value::Integer(value) => Some(*value),
            Value::Text(text) => number(text),
            _ => None,
        }
    }
}

fn read(rest: &mut &[u8], depth: usize) -> Option<Value> {
    if let Some((count, inner)) = aggregate(rest) {
        if rest.starts_with(b"*-1") {
            *rest = inner;
            return Some(Value::Null);
        }
        *rest = inner;
        let depth = depth.checked_sub(1)?;
        let list: Option<Vec<_>> = (0..count).map(|_| read(rest, depth)).collect();
        return list.map(Value::List);
    }
    let whole = rest.get(..length(rest)?)?;
    *rest = rest.get(whole.len()..)?;
    let line_end = memchr::memchr(b'\n', whole)?;
    let line = whole.get(1..line_end.checked_sub(1)?)?;
    Some(match whole.first()? {
        b'+' | b',' | b'#' | b'(' => Value::Text(line.to_vec()),
        b'-' => Value::Error(String::from_utf8_lossy(line).into_owned()),
        // `number` stops at 18 digits, and an expiry can have 19.
        b':' => Value::Integer(std::str::from_utf8(line).ok()?.parse().ok()?),
        b'_' => Value::Null,
        b'$' if line == b"-1" => Value::Null,
        b'$' => Value::Text(whole.get(line_end + 1..whole.len() - 2)?.to_vec()),
        b'=' => Value::Text(whole.get(line_end + 5..whole.len() - 2)?.to_vec()),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPLIES: &[&[u8]] = &[
        b"+OK\r\n",
        b"-ERR no\r\n",
        b":-5\r\n",
        b"$5\r\nab\r\nc\r\n",
        b"$-1\r\n",
        b"*-1\r\n",
        b"*0\r\n",
        b"*3\r\n$1\r\na\r\n*2\r\n:1\r\n:2\r\n$-1\r\n",
        b"%2\r\n+a\r\n:1\r\n+b\r\n~1\r\n#t\r\n",
        b"|1\r\n+ttl\r\n:3\r\n*1\r\n,1.5\r\n",
        b">2\r\n+message\r\n_\r\n",
        b"=7\r\ntxt:abc\r\n",
    ];

    #[test]
    fn ends_are_found_wherever_the_bytes_are_cut() {
        for reply in REPLIES {
            let mut bytes = reply.to_vec();
            bytes.extend_from_slice(b"+next\r\n");
            for cut in 0..reply.len() {
                let mut scanner = ReplyScanner::default();
                let first = scanner.scan(&bytes[..cut], 1 << 20);
                assert!(matches!(first, Ok(Found::More { needed }) if needed > cut), "{first:?} {cut}");
                assert_eq!(
                    scanner.scan(&bytes, 1 << 20),
                    Ok(Found::Reply(reply.len())),
                    "{}",
                    reply.escape_ascii()
                );
                assert_eq!(scanner.scan(&bytes[reply.len()..], 1 << 20), Ok(Found::Reply(7)));
            }
        }
    }

    #[test]
    fn invalid_replies_get_the_right_error() {
        let scan = |bytes: &[u8]| ReplyScanner::default().scan(bytes, 1 << 20);
        assert_eq!(scan(b"hello"), Err(Malformed::Type));
        assert_eq!(scan(b"$1073741824\r\n"), Err(Malformed::Large));
        assert_eq!(scan(b"$-2\r\n"), Err(Malformed::Bulk));
        assert_eq!(scan(b"*99999999999\r\n"), Err(Malformed::Count));
        assert_eq!(scan(b"%-3\r\n"), Err(Malformed::Count));
    }

    #[test]
    fn a_long_line_is_searched_only_once() {
        let bytes = [b"*1\r\n-", &[b'x'; 100_000][..], b"\r\n"].concat();
        let mut scanner = ReplyScanner::default();
        for cut in (1..bytes.len()).step_by(1000) {
            assert_eq!(scanner.scan(&bytes[..cut], 1 << 20), Ok(Found::More { needed: cut + 1 }));
            assert_eq!(scanner.at + scanner.searched, cut);
        }
        assert_eq!(scanner.scan(&bytes, 1 << 20), Ok(Found::Reply(bytes.len())));
        assert_eq!(ReplyScanner::default().scan(&bytes[..50_001], 50_000), Err(Malformed::Large));
    }

    /// Short replies bypass the scanner, unless it has already started on them.
    #[test]
    fn fast_path_and_scanner_alternate_at_every_split_point() {
        let replies = [
            "+OK\r\n",
            "$2\r\nab\r\n",
            ":5\r\n",
            "$-1\r\n",
            "*1\r\n:6\r\n",
            "+OK\r\n",
            ":7\r\n",
        ];
        let bytes = replies.concat().into_bytes();
        for cut in 1..bytes.len() {
            let (mut scanner, mut at, mut taken) = (ReplyScanner::default(), 0, Vec::new());
            for end in [cut, bytes.len()] {
                loop {
                    let rest = &bytes[at..end];
                    let whole = match short(rest, 1 << 20).filter(|_| scanner.is_between()) {
                        Some(reply) => reply.len(),
                        None => match scanner.scan(rest, 1 << 20) {
                            Ok(Found::Reply(len)) => len,
                            other => break assert!(matches!(other, Ok(Found::More { .. })), "{cut}: {other:?}"),
                        },
                    };
                    taken.push(str::from_utf8(&rest[..whole]).expect("text"));
                    at += whole;
                }
            }
            assert_eq!(taken, replies, "cut at {cut}");
        }
    }

    #[test]
    fn deep_nesting_does_not_recurse() {
        let mut bytes = b"*1\r\n".repeat(100_000);
        bytes.extend_from_slice(b":1\r\n");
        assert_eq!(length(&bytes), Some(bytes.len()));
        assert_eq!(Value::read(&bytes), None);
    }

    #[test]
    fn values() {
        let value = Value::read(b"*3\r\n$1\r\na\r\n*2\r\n:1\r\n+2\r\n$-1\r\n").expect("reads");
        assert_eq!(value.list()[0].text(), Some("a"));
        assert_eq!(value.list()[1].list()[1].integer(), Some(2));
        assert_eq!(value.list()[2], Value::Null);
        assert_eq!(Value::read(b"-ERR x\r\n"), Some(Value::Error("ERR x".into())));
    }
}
