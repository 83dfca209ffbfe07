//! Combines the replies to a request that was split across servers.

use bytes::Bytes;

use crate::memcached::{binary, scan, stats};
use crate::out::OutBuffer;
use crate::resp::reply::{aggregate, length};
use crate::resp::{number, write};

/// How the parts are combined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinKind {
    /// Lists of values. The value of key `i` is the next element of part `order[i]`.
    List { order: Vec<u16> },
    /// The lists are concatenated.
    Concat,
    /// `OK` if every part is.
    Ok,
    /// `OK`, whatever the parts are.
    Barrier,
    /// Numbers are added.
    Sum,
    /// The first part, unless any part is an error. For RESP replies and binary memcached packets.
    First,
    /// Like `First`, but each integer in a list is the minimum over all parts. Failed parts are ignored unless all failed.
    Least,
    /// Memcached: items of all parts, one `END`. A part that fails with `SERVER_ERROR` counts as misses.
    Items,
    /// Memcached: the first part's line, unless another is an error.
    Line,
    /// Memcached: statistics are summed. The opaque is set if the client used the binary protocol.
    Stats(Option<u32>),
    /// Memcached: statistics are concatenated.
    StatsLists,
}

/// The parts of a reply.
#[derive(Debug)]
pub struct Join {
    kind: JoinKind,
    parts: Vec<Bytes>,
    left: u16,
}

impl Join {
    /// Creates a join of `count` parts, which must be at least one.
    pub fn new(kind: JoinKind, count: u16) -> Join {
        Join {
            kind,
            parts: vec![Bytes::new(); usize::from(count)],
            left: count,
        }
    }

    /// Stores a part and returns its size. A duplicate part is dropped and counts as 0.
    pub fn take(&mut self, part: u16, reply: Bytes) -> usize {
        match self.parts.get_mut(usize::from(part)) {
            Some(slot) if slot.is_empty() => {
                *slot = reply;
                self.left -= 1;
                slot.len()
            }
            _ => 0,
        }
    }

    /// Returns the size of the received parts.
    pub fn bytes(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }

    /// Returns true if all parts have arrived.
    pub fn is_complete(&self) -> bool {
        self.left == 0
    }

    /// Writes the combined reply. Returns true if it is an error.
    pub fn finish(&mut self, out: &mut OutBuffer) -> bool {
        if matches!(self.kind, JoinKind::Stats(_) | JoinKind::StatsLists | JoinKind::Least) {
            // Statistics matter most while a server is down, and scripts must still run on the others. A server that has missed a
            // script answers `NOSCRIPT`, and clients then load it again.
            let parts = std::mem::take(&mut self.parts).into_iter();
            let (failed, succeeded): (Vec<_>, Vec<_>) = parts.partition(|part| self.is_error(part));
            self.parts = if succeeded.is_empty() { failed } else { succeeded };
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
            JoinKind::Barrier => out.push(b"+OK\r\n"),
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
                    // The integers are 0 or 1, so comparing their lines as bytes gives the minimum.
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
            JoinKind::Stats(opaque) => out.push(&stats::encode(&stats::sum(&self.parts), *opaque)),
        }
        false
    }

    fn is_error(&self, part: &[u8]) -> bool {
        match self.kind {
            JoinKind::Barrier => false,
            JoinKind::Items => crate::memcached::is_error(part) && !part.starts_with(b"SERVER_ERROR"),
            JoinKind::Line | JoinKind::Stats(_) | JoinKind::StatsLists => crate::memcached::is_error(part),
            JoinKind::First if part.first() == Some(&binary::REPLY) => part.get(6..8).unwrap_or_default() != [0, 0],
            JoinKind::List { .. } | JoinKind::Concat => part.first() == Some(&b'-') || aggregate(part).is_none(),
            _ => part.first() == Some(&b'-'),
        }
    }
}

/// Returns the items of a reply to `get`, without the `END` or the error that follows them.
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

/// Writes the values in key order. If a part has too few values, which no server should cause, the missing ones are null.
fn list(out: &mut Vec<u8>, order: &[u16], parts: &[Bytes]) {
    let mut remaining: Vec<&[u8]> = parts
        .iter()
        .map(|part| aggregate(part).map_or(&[][..], |(_, items)| items))
        .collect();
    out.reserve(parts.iter().map(Bytes::len).sum());
    write::array(out, order.len());
    for part in order {
        let rest = remaining.get_mut(usize::from(*part));
        let value = rest.and_then(|rest| {
            let (value, after) = rest.split_at_checked(bulk_length(rest)?)?;
            *rest = after;
            Some(value)
        });
        out.extend_from_slice(value.unwrap_or(b"$-1\r\n"));
    }
}

/// Like `length`, with a fast path for bulk strings.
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
        let mut out = OutBuffer::default();
        join.finish(&mut out);
        out.to_vec()
    }

    #[test]
    fn values_are_joined_in_the_order_of_keys() {
        let kind = JoinKind::List { order: vec![1, 0, 1] };
        let parts: [&[u8]; 2] = [b"*1\r\n$1\r\na\r\n", b"*2\r\n$-1\r\n$10\r\n0123456789\r\n"];
        assert_eq!(joined(kind.clone(), &parts), b"*3\r\n$-1\r\n$1\r\na\r\n$10\r\n0123456789\r\n");
        assert_eq!(joined(kind.clone(), &[parts[0], b"-ERR x\r\n"]), b"-ERR x\r\n");
        // A part with too few values does not shift the values of other parts.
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
        assert_eq!(joined(JoinKind::Least, &[b"-ERR x\r\n", b"*1\r\n:1\r\n"]), b"*1\r\n:1\r\n");
        assert_eq!(joined(JoinKind::Least, &[b"-ERR x\r\n", b"-ERR y\r\n"]), b"-ERR x\r\n");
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
