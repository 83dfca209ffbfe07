//! The fast path of what nearly all requests are: a plain command with one key, of a client without state, for a pool that sends it on as it is.
//! Everything else goes the general way, [`Session::request`], which gives the same answers.

use super::Session;
use crate::ahead::{AHEAD, prefetch};
use crate::command::plain::{Plain, PlainCommands};
use crate::conn::Pending;
use crate::meter::Tally;
use crate::resp::{short_bulk, short_header};

/// A whole plain request.
pub(crate) struct Short<'a> {
    /// Of its command.
    pub index: u16,
    pub is_readonly: bool,
    pub key: &'a [u8],
    /// What lies from its key on, with what follows the request.
    pub from_key: &'a [u8],
    pub bytes: &'a [u8],
}

impl Session {
    /// Whether nothing about the client, its user and the pool asks for a closer look at each request. It holds until a request changes the
    /// client's state or the next turn begins.
    pub(super) fn has_fast_path(&self) -> bool {
        let is_free = match &self.user {
            Some(user) => user.is_unlimited(),
            None => self.view.plan.users.is_empty(),
        };
        is_free && self.view.is_plain && !self.has_private_state() && self.pool.mirror().is_none()
    }

    /// Sends on the requests at the front of `bytes` that can go the fast path, at most so many. Returns their bytes.
    pub(super) fn send_fast(&self, bytes: &[u8], requests_max: usize) -> usize {
        let commands = self.view.plan.table.plain();
        let bytes_max = self.view.config.request_max.as_usize();
        let (mut at, mut last) = (0, None);
        for _ in 0..requests_max {
            let rest = bytes.get(at..).unwrap_or_default();
            let Some(short) = read(commands, rest, &mut last).filter(|short| short.bytes.len() <= bytes_max) else {
                break;
            };
            // Those that follow are mostly as long.
            prefetch(rest.as_ptr(), AHEAD * short.bytes.len());
            prefetch(rest.as_ptr(), AHEAD * short.bytes.len() + 48);
            self.pool.meter.touch(short.key);
            let node = self.pool.find(&self.view, short.key);
            self.pool.meter.weigh(short.key, short.bytes.len());
            let tally = || Tally::new(short.index).with_key_of(short.key, short.from_key);
            let number = self.mailbox.expect_with(tally);
            let pending = || Pending {
                is_read: short.is_readonly,
                ..Pending::new(Some(&self.mailbox), number, 0)
            };
            let (purpose, lane) = (self.purpose(), self.mailbox.id);
            let node = self.view.nodes.get(usize::from(node));
            match node.and_then(|node| node.shared(&self.pool, purpose, lane)) {
                Some(conn) => conn.send_with(pending, |out| out.push(short.bytes)),
                None => self.pool.send(node, purpose, lane, short.bytes, pending()),
            }
            at += short.bytes.len();
        }
        at
    }
}

/// How a request begins, up to the content of its key. Most requests of a client begin as the one before did, so that this need not be read anew.
#[derive(Clone, Copy)]
pub(crate) struct Opening {
    /// Its first and its last 16 bytes, which are all there are.
    ends: (u128, u128),
    len: usize,
    command: Plain,
    /// Arguments, the name included.
    count: usize,
    key_len: usize,
}

impl Opening {
    fn read(commands: &PlainCommands, bytes: &[u8]) -> Option<Opening> {
        let (count, at) = short_header(bytes, 0, b'*')?;
        let (start, end) = short_bulk(bytes, at)?;
        let command = commands.find(bytes, start, end).filter(|command| command.takes(count))?;
        let (key_len, len) = short_header(bytes, end + 2, b'$')?;
        Some(Opening {
            ends: ends(bytes, len)?,
            len,
            command: *command,
            count,
            key_len,
        })
    }
}

/// The first and the last 16 of so many bytes. `None` if they are fewer, or more than both hold.
fn ends(bytes: &[u8], len: usize) -> Option<(u128, u128)> {
    let chunk = |at| Some(u128::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
    (len <= 32).then_some((chunk(0)?, chunk(len.checked_sub(16)?)?))
}

/// A request for one of `commands` at the front of `bytes`. `None` says nothing. `last` is how the one before began.
pub(crate) fn read<'a>(commands: &PlainCommands, bytes: &'a [u8], last: &mut Option<Opening>) -> Option<Short<'a>> {
    if last.is_none_or(|last| ends(bytes, last.len) != Some(last.ends)) {
        *last = Opening::read(commands, bytes);
    }
    let Opening {
        len: start,
        command,
        count,
        key_len,
        ..
    } = (*last)?;
    let mut end = start + key_len;
    let key = bytes.get(start..end)?;
    if bytes.get(end..)?.first_chunk()? != b"\r\n" {
        return None;
    }
    for _ in 2..count {
        (_, end) = short_bulk(bytes, end + 2)?;
    }
    Some(Short {
        index: command.index,
        is_readonly: command.is_readonly,
        key,
        from_key: bytes.get(start..)?,
        bytes: bytes.get(..end + 2)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Table;

    #[test]
    fn the_usual_requests_are_taken_and_others_are_not() {
        let table = Table::redis();
        let read =
            |bytes: &str| read(table.plain(), bytes.as_bytes(), &mut None).map(|short| (short.key.to_vec(), short.bytes.len()));
        let key = || b"key".to_vec();
        assert_eq!(read("*2\r\n$3\r\nGET\r\n$3\r\nkey\r\n*2\r\n"), Some((key(), 22)));
        assert_eq!(
            read("*3\r\n$3\r\nset\r\n$3\r\nkey\r\n$10\r\n0123456789\r\n"),
            Some((key(), 39))
        );
        for other in [
            "",
            "GET key\r\n",
            "*1\r\n$3\r\nGET\r\n",
            "*3\r\n$3\r\nGET\r\n$3\r\nkey\r\n$3\r\nkey\r\n",
            "*3\r\n$3\r\nset\r\n$3\r\nkey\r\n$10\r\n012345678",
            "*2\r\n$4\r\nMGET\r\n$3\r\nkey\r\n",
            "*2\r\n$6\r\nSELECT\r\n$1\r\n1\r\n",
        ] {
            assert_eq!(read(other), None, "{other:?}");
        }
    }
    #[test]
    fn what_came_before_changes_nothing() {
        let table = Table::redis();
        let requests = [
            "*2\r\n$3\r\nGET\r\n$3\r\nkey\r\n",
            "*2\r\n$3\r\nGET\r\n$3\r\nyek\r\n",
            "*2\r\n$3\r\nGET\r\n$3\r\nkeys\r\n",
            "*2\r\n$3\r\nGET\r\n$12\r\nlonger:key:1\r\n",
            "*2\r\n$3\r\nTTL\r\n$3\r\nkey\r\n",
            "*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$1\r\n1\r\n",
            "*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$2\r\n1\r\n",
            "*4\r\n$8\r\nSETRANGE\r\n$3\r\nkey\r\n$1\r\n1\r\n$1\r\n1\r\n",
            "*2\r\n$3\r\nGET\r\n$3\r\nke",
            "*2\r\n$3\r\nGET\r\n$1",
            "*2\r\n",
        ];
        let whole = |short: Short<'_>| (short.index, short.is_readonly, short.key.to_vec(), short.bytes.to_vec());
        for (first, second) in requests.iter().flat_map(|first| requests.map(|second| (first, second))) {
            let mut last = None;
            read(table.plain(), first.as_bytes(), &mut last);
            let after = read(table.plain(), second.as_bytes(), &mut last).map(whole);
            let alone = read(table.plain(), second.as_bytes(), &mut None).map(whole);
            assert_eq!(after, alone, "{first:?} {second:?}");
        }
    }
}
