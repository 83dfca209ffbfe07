//! Redis commands on raw records.

use std::sync::Arc;

use base::{ByteSize, WallTime};
use bytes::Bytes;
use redis_model::{Command, Protocol};

use super::string::{self, SYNTAX, Set};
use super::{Error, Item, Store};
use crate::resp::write::{self, Version};

/// How a command uses the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    /// `GET`: returns the value of one key.
    Get,
    /// `MGET`: returns the values of several keys.
    GetMany,
    /// Counts the keys that exist.
    Count,
    /// Computes its reply from one key.
    Inspect,
    /// Reads and modifies one key.
    Update,
    /// Writes one key, and reads it first if its options require that.
    Set,
    SetMany,
    Delete,
    Flush,
    Scan,
}

/// The supported commands, sorted, apart from those that the proxy answers itself.
const COMMANDS: &[(&str, Access)] = &[
    ("append", Access::Update),
    ("decr", Access::Update),
    ("decrby", Access::Update),
    ("del", Access::Delete),
    ("exists", Access::Count),
    ("expire", Access::Update),
    ("expireat", Access::Update),
    ("expiretime", Access::Inspect),
    ("flushall", Access::Flush),
    ("flushdb", Access::Flush),
    ("get", Access::Get),
    ("getdel", Access::Update),
    ("getex", Access::Update),
    ("getrange", Access::Inspect),
    ("getset", Access::Update),
    ("incr", Access::Update),
    ("incrby", Access::Update),
    ("incrbyfloat", Access::Update),
    ("mget", Access::GetMany),
    ("mset", Access::SetMany),
    ("persist", Access::Update),
    ("pexpire", Access::Update),
    ("pexpireat", Access::Update),
    ("pexpiretime", Access::Inspect),
    ("psetex", Access::Set),
    ("pttl", Access::Inspect),
    ("scan", Access::Scan),
    ("set", Access::Set),
    ("setex", Access::Set),
    ("setnx", Access::Update),
    ("setrange", Access::Update),
    ("strlen", Access::Inspect),
    ("substr", Access::Inspect),
    ("touch", Access::Count),
    ("ttl", Access::Inspect),
    ("type", Access::Inspect),
    ("unlink", Access::Delete),
];

/// A supported command with a valid number of arguments.
pub struct Call {
    name: &'static str,
    access: Access,
    version: Version,
    /// Starts with the command name.
    args: Vec<Bytes>,
}

/// Returns true if a pool that stores raw records supports the command.
pub fn serves(name: &str) -> bool {
    find(name).is_some()
}

fn find(name: &str) -> Option<(&'static str, Access)> {
    let at = COMMANDS.binary_search_by_key(&name, |(name, _)| name).ok()?;
    Some(COMMANDS[at])
}

impl Call {
    /// Returns `None` for a command that raw records do not support.
    pub fn of(command: &Command) -> Option<Call> {
        let (name, access) = find(command.spec().name).filter(|_| command.db == 0)?;
        Some(Call {
            name,
            access,
            version: match command.protocol {
                Protocol::Resp2 => Version::Resp2,
                Protocol::Resp3 => Version::Resp3,
            },
            args: command.args().to_vec(),
        })
    }

    /// Returns the keys if the command only reads them.
    pub fn read_keys(&self) -> Option<&[Bytes]> {
        match self.access {
            Access::Get | Access::GetMany | Access::Count => self.args.get(1..),
            Access::Inspect => self.args.get(1..2),
            Access::Update | Access::Set | Access::SetMany | Access::Delete | Access::Flush | Access::Scan => None,
        }
    }

    /// Computes the reply of a read from the items of its [`Call::read_keys`].
    pub fn read_reply(&self, items: &[Option<Item>], now: u64) -> Result<Vec<u8>, Error> {
        let mut out = Vec::new();
        match self.access {
            Access::Get | Access::GetMany => {
                if self.access == Access::GetMany {
                    write::array(&mut out, items.len());
                }
                items
                    .iter()
                    .for_each(|item| string::value(&mut out, self.version, item.as_ref()));
            }
            Access::Count => out = count_reply(items.iter().flatten().count()),
            _ => out = string::single(self.name, &self.args, items.iter().flatten().next(), now, self.version)?.reply,
        }
        Ok(out)
    }
}

pub async fn run(store: &Store, call: &Arc<Call>) -> Result<Vec<u8>, Error> {
    let rest = call.args.get(1..).unwrap_or_default();
    match call.access {
        Access::Get | Access::GetMany => call.read_reply(&store.read(rest, store.reply_max).await?, WallTime::now().0),
        Access::Inspect => {
            // The reply need not contain the value, so `reply-max` does not limit the read.
            let items = store.read(call.read_keys().unwrap_or_default(), ByteSize(u64::MAX)).await?;
            call.read_reply(&items, WallTime::now().0)
        }
        Access::Count => Ok(count_reply(store.count(rest).await?)),
        // A single key is deleted by compare-and-swap, so that exactly one client counts it as deleted.
        Access::Delete if rest.len() > 1 => Ok(count_reply(store.delete(rest).await?)),
        Access::Delete | Access::Update => {
            let (key, call) = (rest.first().ok_or(SYNTAX)?, Arc::clone(call));
            let plan = move |old: Option<&Item>, now| string::single(call.name, &call.args, old, now, call.version);
            store.update(key, Box::new(plan)).await
        }
        Access::Set => {
            let (key, version) = (rest.first().ok_or(SYNTAX)?, call.version);
            let set = Set::parse(call.name, &call.args, WallTime::now().0)?;
            match set.unconditional() {
                Some(item) => store.put([(key, item)]).await.map(ok_reply),
                None => {
                    store
                        .update(key, Box::new(move |old, _now| Ok(set.apply(old, version))))
                        .await
                }
            }
        }
        Access::SetMany => {
            let (pairs, []) = rest.as_chunks::<2>() else {
                return Err("ERR wrong number of arguments for 'mset' command".into());
            };
            let items = pairs.iter().map(|[key, value]| (key, Item::new(value.clone())));
            store.put(items).await.map(ok_reply)
        }
        Access::Flush => match rest {
            [] => store.clear().await.map(ok_reply),
            [mode] if mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async") => {
                store.clear().await.map(ok_reply)
            }
            _ => Err(SYNTAX.into()),
        },
        Access::Scan => super::scan::run(store, &call.args).await,
    }
}

fn ok_reply((): ()) -> Vec<u8> {
    b"+OK\r\n".to_vec()
}

fn count_reply(count: usize) -> Vec<u8> {
    let mut out = Vec::new();
    write::integer(&mut out, count as i64);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_sorted_and_match_the_command_table() {
        assert!(COMMANDS.is_sorted_by_key(|(name, _)| name));
        let table = crate::command::Table::redis();
        for (name, access) in COMMANDS {
            let (_, command) = table.named(name).expect("is a Redis command");
            let is_read = matches!(
                access,
                Access::Get | Access::GetMany | Access::Count | Access::Inspect | Access::Scan
            );
            assert_eq!(command.is_readonly(), is_read, "{name}");
        }
    }
}
