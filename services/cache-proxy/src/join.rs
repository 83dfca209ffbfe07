//! One reply made of several: requests that were split over servers.

use bytes::Bytes;

use crate::memcached::{binary, scan, stats};
use crate::out::Out;
use crate::resp::reply::{aggregate, length};
use crate::resp::{number, write};

/// How parts become one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinKind {
    /// Lists of values; the value of key `i` is the next of the part that `order[i]` names.
    List { order: Vec<u16> },
    /// Lists one behind the other.
    Concat,
    /// `OK`, if all say so.
    Ok,
    /// Numbers are added.
    Sum,
    /// The first part's, unless another is an error. Of RESP, or packets of memcached.
    First,
    /// The same, but of numbers in lists the least of each.
    Least,
    /// Memcached: items of all parts, one `END`. A part that fails with `SERVER_ERROR` counts as misses.
    Items,
    /// Memcached: the first part's line, unless another is an error.
    Line,
    /// Memcached: statistics, added up, for a client that asked in text or, with this opaque, in binary.
    Stats(Option<u32>),
    /// Memcached: statistics, one behind the other.
    StatsLists,
}

/// Parts of a reply.
#[derive(Debug)]
pub struct Join {
    kind: JoinKind,
    parts: Vec<Bytes>,
    left: u16,
}

impl Join {
    /// Awaits `count` parts, at least one.
    pub fn new(kind: JoinKind, count: u16) -> Join {
        Join {
            kind,
            parts: vec![Bytes::new(); usize::from(count)],
            left: count,
        }
    }

    /// Puts a part into its place; a second one for the same place is dropped. Returns by how many bytes it grew.
    pub fn take(&mut self, part: u16, reply: Bytes) -> usize {
        match self.parts.get_mut(usize::from(part)) {
            Some(place) if place.is_empty() => {
                *place = reply;
                self.left -= 1;
                place.len()
            }
            _ => 0,
        }
    }

    /// Bytes of the parts that came.
    pub fn bytes(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }

    /// Whether nothing is missing.
    pub fn is_complete(&self) -> bool {
        self.left == 0
    }

    /// Writes the whole reply; true if it is an error.
    pub fn finish(&mut self, out: &mut Out) -> bool {
        if matches!(self.kind, JoinKind::Stats(_) | JoinKind::StatsLists) {
            // They are wanted most while a server is down.
            let parts = std::mem::take(&mut self.parts).into_iter();
            let (failed, told): (Vec<_>, Vec<_>) = parts.partition(|part| self.is_error(part));
            self.parts = if told.is_empty() { failed } else { told };
        }
        if let Some(error) = self.parts.iter().find(|part| self.is_error(part)) {
            match self.kind {
                JoinKind::Stats(Some(opaque)) => out.push(&stats::failure(error, opaque)),
                _ => out.push(error),
            }
            return true;
        }
        match &self.kind {
            JoinKind::List { order } => out.with(|out| list(out, order, &self.parts)),
            JoinKind::Concat => {
                let lists: Vec<_> = self.parts.iter().filter_map(|part| aggregate(part)).collect();
                out.with(|out| {
                    write::array(out, lists.iter().map(|(count, _)| count).sum());
                    lists.iter().for_each(|(_, items)| out.extend_from_slice(items));
                });
            }
            JoinKind::Sum => {
                let value = |part: &Bytes| number(part.get(1..)?.strip_suffix(b"\r\n")?);
                let sum = self.parts.iter().filter_map(value).sum();
                out.with(|out| write::integer(out, sum));
            }
            JoinKind::Ok | JoinKind::First | JoinKind::Line => {
                if let Some(first) = self.parts.first() {
                    out.push(first);
                }
            }
            JoinKind::Least => {
                let mut lines = self.parts.iter().map(|part| part.split(|byte| *byte == b'\n'));
                let first = lines.next().into_iter().flatten();
                let mut others: Vec<_> = lines.collect();
                let mut text = Vec::new();
                for line in first {
                    // Of one length, since they are ones and zeros.
                    let others = others.iter_mut().filter_map(Iterator::next);
                    let least = others.filter(|other| other.first() == Some(&b':')).fold(line, <&[u8]>::min);
                    text.push(least);
                }
                out.push(&text.join(&b'\n'));
            }
            JoinKind::Items => {
                for part in &self.parts {
                    out.push(items(part));
                }
                out.push(b"END\r\n");
            }
            JoinKind::StatsLists => {
                for part in &self.parts {
                    out.push(part.strip_suffix(b"END\r\n").unwrap_or(part));
                }
                out.push(b"END\r\n");
            }
            JoinKind::Stats(opaque) => out.push(&stats::answer(&stats::sum(&self.parts), *opaque)),
        }
        false
    }

    fn is_error(&self, part: &[u8]) -> bool {
        match self.kind {
            JoinKind::Items => crate::memcached::is_error(part) && !part.starts_with(b"SERVER_ERROR"),
            JoinKind::Line | JoinKind::Stats(_) | JoinKind::StatsLists => crate::memcached::is_error(part),
            JoinKind::First if part.first() == Some(&binary::REPLY) => part.get(6..8).unwrap_or_default() != [0, 0],
            JoinKind::List { .. } | JoinKind::Concat => part.first() == Some(&b'-') || aggregate(part).is_none(),
            _ => part.first() == Some(&b'-'),
        }
    }
}

/// The items of a reply to `get`, without the `END` or the error that follows them.
fn items(reply: &[u8]) -> &[u8] {
    if let Some(items) = reply.strip_suffix(b"END\r\n") {
        return items;
    }
    let mut len = 0;
    while let Some((_key, item)) = reply.get(len..).and_then(scan::item) {
        len += item.len();
    }
    reply.get(..len).unwrap_or_default()
}

/// Values in the order of keys. A part that has too few (no server does that) gives nulls.
fn list(out: &mut Vec<u8>, order: &[u16], parts: &[Bytes]) {
    let mut rests: Vec<&[u8]> = parts
        .iter()
        .map(|part| aggregate(part).map_or(&[][..], |(_, items)| items))
        .collect();
    out.reserve(parts.iter().map(Bytes::len).sum());
    write::array(out, order.len());
    for part in order {
        let rest = rests.get_mut(usize::from(*part));
        let value = rest.and_then(|rest| {
            let (value, after) = rest.split_at_checked(bulk_length(rest)?)?;
            *rest = after;
            Some(value)
        });
        out.extend_from_slice(value.unwrap_or(b"$-1\r\n"));
    }
}

/// As `length`, with a short way for the usual value.
fn bulk_length(bytes: &[u8]) -> Option<usize> {
    let mut value = 0usize;
    if bytes.first() != Some(&b'$') {
        return length(bytes);
    }
    for (at, byte) in bytes.iter().enumerate().skip(1).take(10) {
        match byte {
            b'0'..=b'9' => value = value * 10 + usize::from(byte - b'0'),
            b'\r' if at > 1 => return Some(at + 2 + value + 2),
            _ => break,
        }
    }
    length(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joined(kind: JoinKind, parts: &[&[u8]]) -> Vec<u8> {
        let mut join = Join::new(kind, parts.len() as u16);
        for (at, part) in parts.iter().enumerate().rev() {
            assert!(!join.is_complete());
            join.take(at as u16, Bytes::copy_from_slice(part));
        }
        assert!(join.is_complete());
        let mut out = Out::default();
        join.finish(&mut out);
        out.to_vec()
    }

    #[test]
    fn values_are_joined_in_the_order_of_keys() {
        let kind = JoinKind::List { order: vec![1, 0, 1] };
        let parts: [&[u8]; 2] = [b"*1\r\n$1\r\na\r\n", b"*2\r\n$-1\r\n$10\r\n0123456789\r\n"];
        assert_eq!(joined(kind.clone(), &parts), b"*3\r\n$-1\r\n$1\r\na\r\n$10\r\n0123456789\r\n");
        assert_eq!(joined(kind.clone(), &[parts[0], b"-ERR x\r\n"]), b"-ERR x\r\n");
        // Too few values never shift those of others.
        assert_eq!(
            joined(kind, &[parts[0], b"*1\r\n$1\r\nb\r\n"]),
            b"*3\r\n$1\r\nb\r\n$1\r\na\r\n$-1\r\n"
        );
    }

    #[test]
    fn a_failed_part_of_a_multi_get_counts_as_misses() {
        let parts: [&[u8]; 3] = [
            b"SERVER_ERROR down\r\n",
            b"VALUE a 0 1\r\nx\r\nSERVER_ERROR out of memory\r\n",
            b"VALUE b 0 1\r\ny\r\nEND\r\n",
        ];
        assert_eq!(
            joined(JoinKind::Items, &parts),
            b"VALUE a 0 1\r\nx\r\nVALUE b 0 1\r\ny\r\nEND\r\n"
        );
        assert_eq!(
            joined(JoinKind::Items, &[parts[2], b"CLIENT_ERROR x\r\n"]),
            b"CLIENT_ERROR x\r\n"
        );
    }

    #[test]
    fn the_other_kinds() {
        assert_eq!(joined(JoinKind::Sum, &[b":1\r\n", b":41\r\n"]), b":42\r\n");
        assert_eq!(
            joined(JoinKind::Least, &[b"*2\r\n:1\r\n:1\r\n", b"*2\r\n:1\r\n:0\r\n"]),
            b"*2\r\n:1\r\n:0\r\n"
        );
        assert_eq!(joined(JoinKind::Least, &[b"$2\r\nab\r\n", b"$2\r\nab\r\n"]), b"$2\r\nab\r\n");
        assert_eq!(joined(JoinKind::Ok, &[b"+OK\r\n", b"-ERR x\r\n"]), b"-ERR x\r\n");
        assert_eq!(
            joined(JoinKind::Concat, &[b"*1\r\n$1\r\na\r\n", b"*0\r\n", b"*1\r\n:1\r\n"]),
            b"*2\r\n$1\r\na\r\n:1\r\n"
        );
        let [done, failed] = [0, binary::STATUS_FAILED].map(|status| binary::packet(8, status, 7, b""));
        assert_eq!(joined(JoinKind::First, &[&done, &done]), done);
        assert_eq!(joined(JoinKind::First, &[&done, &failed]), failed);
        let parts: [&[u8]; 2] = [b"VALUE a 0 1\r\nx\r\nEND\r\n", b"END\r\n"];
        assert_eq!(joined(JoinKind::Items, &parts), b"VALUE a 0 1\r\nx\r\nEND\r\n");
        let parts: [&[u8]; 2] = [
            b"STAT pid 7\r\nSTAT version 1.6\r\nSTAT curr_items 2\r\nEND\r\n",
            b"STAT pid 8\r\nSTAT version 1.5\r\nSTAT curr_items 3\r\nEND\r\n",
        ];
        assert_eq!(
            joined(JoinKind::Stats(None), &parts),
            b"STAT pid 7\r\nSTAT version 1.6\r\nSTAT curr_items 5\r\nEND\r\n"
        );
        // One server that is down does not hide the others.
        let down = &b"SERVER_ERROR x\r\n"[..];
        for kind in [JoinKind::Stats(None), JoinKind::StatsLists] {
            assert_eq!(joined(kind.clone(), &[down, parts[1]]), parts[1]);
            assert_eq!(joined(kind, &[down, down]), down);
        }
    }
}
