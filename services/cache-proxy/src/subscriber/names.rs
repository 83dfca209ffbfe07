//! The channels and patterns of a subscriber, and the pub/sub frames that name them.

use std::collections::BTreeSet;

use crate::resp::reply::{aggregate, bulk};
use crate::resp::write::{self, Version};

/// The start of the channels of keyspace notifications, `__keyspace@` and `__keyevent@`.
pub const KEYSPACE_PREFIX: &[u8] = b"__key";
/// The approximate memory of a name in addition to its bytes.
const NAME_OVERHEAD: usize = 64;

/// What a subscription names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Channel,
    Pattern,
    /// A sharded channel, which is on one server like a key.
    Sharded,
}

impl Kind {
    /// Parses the name of a command or confirmation. The flag is true if it subscribes, and false if it unsubscribes.
    pub fn of_command(name: &[u8]) -> Option<(Kind, bool)> {
        Some(match name.strip_suffix(b"subscribe")? {
            b"" => (Kind::Channel, true),
            b"p" => (Kind::Pattern, true),
            b"s" => (Kind::Sharded, true),
            b"un" => (Kind::Channel, false),
            b"pun" => (Kind::Pattern, false),
            b"sun" => (Kind::Sharded, false),
            _ => return None,
        })
    }

    /// The inverse of [`Kind::of_command`].
    pub fn command(self, is_subscribe: bool) -> &'static [u8] {
        match (self, is_subscribe) {
            (Kind::Channel, true) => b"subscribe",
            (Kind::Pattern, true) => b"psubscribe",
            (Kind::Sharded, true) => b"ssubscribe",
            (Kind::Channel, false) => b"unsubscribe",
            (Kind::Pattern, false) => b"punsubscribe",
            (Kind::Sharded, false) => b"sunsubscribe",
        }
    }

    /// Returns false if a subscription to `name` cannot receive keyspace notifications.
    pub fn may_match_keyspace(self, name: &[u8]) -> bool {
        let wildcard = name.iter().position(|byte| b"*?[\\".contains(byte));
        match (self, wildcard.and_then(|at| name.get(..at))) {
            (Kind::Sharded, _) => false,
            (Kind::Pattern, Some(literal)) => literal.iter().zip(KEYSPACE_PREFIX).all(|(a, b)| a == b),
            _ => name.starts_with(KEYSPACE_PREFIX),
        }
    }
}

/// The subscriptions of a client.
#[derive(Default)]
pub struct Names {
    sets: [BTreeSet<Vec<u8>>; 3],
    bytes: usize,
}

impl Names {
    /// Returns the names of one kind.
    pub fn of(&self, kind: Kind) -> &BTreeSet<Vec<u8>> {
        &self.sets[kind as usize]
    }

    /// Returns true if there is no subscription of any kind.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Returns the approximate memory that the subscriptions would use together with `more`.
    pub fn bytes_with(&self, more: &[&[u8]]) -> usize {
        self.bytes + more.iter().map(|name| name.len() + NAME_OVERHEAD).sum::<usize>()
    }

    /// Adds a name. Returns true if it is new.
    pub fn insert(&mut self, kind: Kind, name: &[u8]) -> bool {
        let is_new = self.sets[kind as usize].insert(name.to_vec());
        self.bytes += usize::from(is_new) * (name.len() + NAME_OVERHEAD);
        is_new
    }

    /// Removes a name if it is present.
    pub fn remove(&mut self, kind: Kind, name: &[u8]) {
        if self.sets[kind as usize].remove(name) {
            self.bytes -= name.len() + NAME_OVERHEAD;
        }
    }

    /// Writes the confirmation of a change that has been applied. As in Redis, sharded channels are counted separately.
    pub fn confirm(&self, out: &mut Vec<u8>, version: Version, kind: Kind, is_subscribe: bool, name: Option<&[u8]>) {
        write::push(out, version, 3);
        write::bulk(out, kind.command(is_subscribe));
        match name {
            Some(name) => write::bulk(out, name),
            None => write::null(out, version),
        }
        let count = match kind {
            Kind::Sharded => self.of(Kind::Sharded).len(),
            Kind::Channel | Kind::Pattern => self.of(Kind::Channel).len() + self.of(Kind::Pattern).len(),
        };
        write::integer(out, count as i64);
    }
}

/// A frame on a subscribed connection.
#[derive(Debug, PartialEq, Eq)]
pub enum Frame<'a> {
    /// A message on `channel` for the subscription `name`, which differs from the channel for a pattern.
    Message {
        kind: Kind,
        name: &'a [u8],
        channel: &'a [u8],
    },
    /// The confirmation for one name, or for `MONITOR`.
    Confirmation,
    /// The end of a sharded subscription. A cluster node also sends it unasked, when the slot moves.
    ShardedEnd(&'a [u8]),
    Error,
    /// Anything else, such as a line of `MONITOR`.
    Other,
}

impl Frame<'_> {
    /// Classifies a complete frame without copying it.
    pub fn read(frame: &[u8]) -> Frame<'_> {
        match frame {
            b"+OK\r\n" => Frame::Confirmation,
            [b'-', ..] => Frame::Error,
            _ => Frame::read_list(frame).unwrap_or(Frame::Other),
        }
    }

    fn read_list(frame: &[u8]) -> Option<Frame<'_>> {
        let (word, rest) = bulk(aggregate(frame)?.1)?;
        let (name, rest) = bulk(rest)?;
        let (kind, channel) = match word {
            b"message" => (Kind::Channel, name),
            b"smessage" => (Kind::Sharded, name),
            b"pmessage" => (Kind::Pattern, bulk(rest)?.0),
            b"sunsubscribe" => return Some(Frame::ShardedEnd(name)),
            _ => return Kind::of_command(word).map(|_| Frame::Confirmation),
        };
        Some(Frame::Message { kind, name, channel })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_classified_whatever_their_names_contain() {
        let frame = b">4\r\n$8\r\npmessage\r\n$3\r\n\r\n*\r\n$9\r\nsubscribe\r\n$1\r\nx\r\n";
        let (kind, name, channel) = (Kind::Pattern, &b"\r\n*"[..], &b"subscribe"[..]);
        assert_eq!(Frame::read(frame), Frame::Message { kind, name, channel });
        assert_eq!(Frame::read(b"*3\r\n$9\r\nsubscribe\r\n$0\r\n\r\n:1\r\n"), Frame::Confirmation);
        assert_eq!(
            Frame::read(b"*3\r\n$12\r\nsunsubscribe\r\n$1\r\na\r\n:0\r\n"),
            Frame::ShardedEnd(b"a")
        );
        assert_eq!(Frame::read(b"-MOVED 1 a:1\r\n"), Frame::Error);
        assert_eq!(Frame::read(b"+1.5 [0 a:1] \"PING\"\r\n"), Frame::Other);
    }

    #[test]
    fn patterns_match_keyspace_channels_by_their_literal_start() {
        for pattern in ["*", "_*", "__key*__:*", "__keyevent@0__:expired", "[_]_key*"] {
            assert!(Kind::Pattern.may_match_keyspace(pattern.as_bytes()), "{pattern}");
        }
        for pattern in ["", "__", "news*", "_a*"] {
            assert!(!Kind::Pattern.may_match_keyspace(pattern.as_bytes()), "{pattern}");
        }
        assert!(Kind::Channel.may_match_keyspace(b"__keyspace@0__:a") && !Kind::Channel.may_match_keyspace(b"*"));
    }
}
