//! The fast path for almost all requests: a single-key command from a client without state, in a pool that forwards it unchanged.
//! Everything else takes the general path, [`Session::request`], which gives the same replies.

use super::Session;
use crate::command::plain::{Plain, PlainCommands};
use crate::conn::Pending;
use crate::meter::RequestRecord;
use crate::prefetch::{AHEAD, prefetch};
use crate::resp::{short_bulk, short_header};

/// A complete request that qualifies for the fast path.
pub(crate) struct Short<'a> {
    /// The index of its command.
    pub index: u16,
    pub is_readonly: bool,
    pub key: &'a [u8],
    /// The input from the start of the key, including the bytes after the request.
    pub from_key: &'a [u8],
    pub bytes: &'a [u8],
}

impl Session {
    /// Returns true if the client, its user and the pool need no per-request checks. The result is valid until a request changes
    /// the client's state or the next poll starts.
    pub(super) fn has_fast_path(&self) -> bool {
        let is_free = match &self.user {
            Some(user) => user.is_unlimited(),
            None => self.view.plan.users.is_empty(),
        };
        is_free && self.view.is_plain && !self.has_dedicated_state() && self.pool.mirror().is_none()
    }

    /// Forwards up to `requests_max` qualifying requests from the start of `bytes`. Returns their total length.
    pub(super) fn send_fast(&self, bytes: &[u8], requests_max: usize) -> usize {
        let commands = self.view.plan.table.plain();
        let bytes_max = self.view.config.request_max.as_usize();
        let (mut at, mut last) = (0, None);
        for _ in 0..requests_max {
            let rest = bytes.get(at..).unwrap_or_default();
            let Some(short) = read(commands, rest, &mut last).filter(|short| short.bytes.len() <= bytes_max) else {
                break;
            };
            // The following requests usually have the same length.
            prefetch(rest.as_ptr(), AHEAD * short.bytes.len());
            prefetch(rest.as_ptr(), AHEAD * short.bytes.len() + 48);
            self.pool.meter.touch(short.key);
            let node = self.pool.find(&self.view, short.key);
            self.pool.meter.check_size(short.key, short.bytes.len());
            let record = || RequestRecord::new(short.index).with_key_of(short.key, short.from_key);
            let number = self.mailbox.expect_with(record);
            let pending = || Pending {
                is_read: short.is_readonly,
                ..Pending::new(Some(&self.mailbox), number, 0)
            };
            let (settings, lane) = (self.settings(), self.mailbox.id);
            let node = self.view.nodes.get(usize::from(node));
            match node.and_then(|node| node.shared(&self.pool, settings, lane)) {
                Some(conn) => conn.send_with(pending, |out| out.forward(short.bytes)),
                None => self.pool.send(node, settings, lane, short.bytes, pending()),
            }
            at += short.bytes.len();
        }
        at
    }
}

/// The parsed prefix of a request, up to the content of its key. Most requests have the same prefix as the previous one, so it
/// need not be parsed again.
#[derive(Clone, Copy)]
pub(crate) struct Prefix {
    /// Its first and last 16 bytes, which together cover all of it.
    ends: (u128, u128),
    len: usize,
    command: Plain,
    /// The number of arguments, including the name.
    count: usize,
    key_len: usize,
}

impl Prefix {
    fn read(commands: &PlainCommands, bytes: &[u8]) -> Option<Prefix> {
        let (count, at) = short_header(bytes, 0, b'*')?;
        let (start, end) = short_bulk(bytes, at)?;
        let command = commands
            .find(bytes, start, end)
            .filter(|command| command.accepts_arg_count(count))?;
        let (key_len, len) = short_header(bytes, end + 2, b'$')?;
        Some(Prefix {
            ends: ends(bytes, len)?,
            len,
            command: *command,
            count,
            key_len,
        })
    }
}

/// Returns the first and last 16 bytes of `bytes[..len]`, or `None` unless `len` is 16 to 32.
fn ends(bytes: &[u8], len: usize) -> Option<(u128, u128)> {
    let chunk = |at| Some(u128::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
    (len <= 32).then_some((chunk(0)?, chunk(len.checked_sub(16)?)?))
}

/// Parses a request for one of `commands` at the start of `bytes`. On `None`, the caller must use the general path. `last` caches
/// the prefix of the previous request.
pub(crate) fn read<'a>(commands: &PlainCommands, bytes: &'a [u8], last: &mut Option<Prefix>) -> Option<Short<'a>> {
    if last.is_none_or(|last| ends(bytes, last.len) != Some(last.ends)) {
        *last = Prefix::read(commands, bytes);
    }
    let Prefix {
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
    fn only_simple_requests_take_the_fast_path() {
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
    fn the_cached_prefix_does_not_change_the_result() {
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
