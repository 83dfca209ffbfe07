//! Pub/sub across proxies. Messages travel through the cluster, so proxies need no connections to each other.
//!
//! A process with subscribers is a *member*, with a random ID. It keeps these keys in [`SYSTEM_DB`]:
//!
//! | Key | Type | Contents |
//! |---|---|---|
//! | `c` or `s`, and a channel | hash | The number of subscribers of each member. `s` is for sharded channels |
//! | `p` | hash | The same for patterns. A field is a member's ID and a pattern |
//! | `i` and an ID | stream | The member's *inbox*. It expires unless the member renews it |
//! | `t` and an ID | set | The member's topics, with which another member cleans up after it |
//! | `m` | set | The IDs of the members |
//! | `n` | string | The setting of keyspace notifications (`keyspace`), which all members share |
//! | `v`, `r` | string, stream | What all members need to survive a flashback or a restore (`rollback`) |
//!
//! `PUBLISH` appends its message to the inbox of each member that has a subscriber for it. That is part of the command's
//! transaction, so a message from a script or an `EXEC` is sent if and only if its writes commit. A [`Hub`] reads the inbox of its
//! process and passes the messages on.

mod hub;
pub(crate) mod keyspace;
mod member;
mod reader;
pub(crate) mod rollback;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

pub use self::hub::{Event, Events, Hub, Subscriber};
use self::rollback::{BEATS_KEY, LOG_KEY};
use crate::context::{Context, Failure, Outcome};
use crate::{Command, Protocol, Reply, SYSTEM_DB, glob_matches, parse_integer};

/// The largest message, with its channel. It must fit in an entry of a stream.
const MESSAGE_BYTES_MAX: usize = 6 << 20;
const ID_BYTES: usize = 16;
const PATTERNS_KEY: &[u8] = b"p";
const MEMBERS_KEY: &[u8] = b"m";

/// The kinds of subscription. They have separate names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Kind {
    Channel = b'c',
    Pattern = b'p',
    Sharded = b's',
}

/// What a client can subscribe to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Topic {
    pub kind: Kind,
    pub name: Bytes,
}

/// The ID of a member.
type Id = [u8; ID_BYTES];

impl Topic {
    fn encode(&self) -> Bytes {
        concat(&[self.kind as u8], &self.name)
    }

    fn decode(bytes: &Bytes) -> Option<Topic> {
        let kinds = [Kind::Channel, Kind::Pattern, Kind::Sharded];
        let kind = kinds.into_iter().find(|kind| bytes.first() == Some(&(*kind as u8)))?;
        let name = bytes.slice(1..);
        Some(Topic { kind, name })
    }

    /// Returns the key and the field of a member's number of subscribers.
    fn counter(&self, member: &Id) -> [Bytes; 2] {
        match self.kind {
            Kind::Pattern => [PATTERNS_KEY.into(), concat(member, &self.name)],
            Kind::Channel | Kind::Sharded => [self.encode(), concat(member, b"")],
        }
    }
}

fn inbox_key(member: &Id) -> Bytes {
    concat(b"i", member)
}

fn topics_key(member: &Id) -> Bytes {
    concat(b"t", member)
}

fn concat(first: &[u8], second: &[u8]) -> Bytes {
    [first, second].concat().into()
}

/// Builds a command on [`SYSTEM_DB`].
fn command(name: &'static str, args: impl IntoIterator<Item = Bytes>) -> Command {
    let args = std::iter::once(name.into()).chain(args).collect();
    Command::parse(args, SYSTEM_DB, Protocol::Resp2).expect("the command exists and has enough arguments")
}

/// Returns the strings of an array or a set.
fn strings(reply: Reply) -> Vec<Bytes> {
    let (Reply::Array(items) | Reply::Set(items)) = reply else {
        return Vec::new();
    };
    let string = |item| if let Reply::Bulk(string) = item { Some(string) } else { None };
    items.into_iter().filter_map(string).collect()
}

/// A field of a hash of subscribers.
struct Counter {
    member: Id,
    /// Empty in the hash of a channel.
    pattern: Bytes,
    subscribers: i64,
}

/// Reads a hash of subscribers. A concurrent change does not conflict with the transaction.
fn counters(cx: &mut Context<'_>, key: Bytes) -> Outcome<Vec<Counter>> {
    let parse = |pair: &(Reply, Reply)| match pair {
        (Reply::Bulk(field), Reply::Bulk(count)) => Some(Counter {
            member: *field.first_chunk()?,
            pattern: field.slice(ID_BYTES..),
            subscribers: parse_integer(count)?,
        }),
        _ => None,
    };
    let counters = match cx.peek(&command("hgetall", [key]))? {
        Reply::Map(pairs) => pairs.iter().map(parse).collect(),
        _ => None,
    };
    counters.ok_or_else(|| Failure::corrupt("table of subscribers"))
}

/// Like [`counters`], without those of members whose inbox has expired.
fn live_counters(cx: &mut Context<'_>, key: Bytes) -> Outcome<Vec<Counter>> {
    let mut live = Vec::new();
    for counter in counters(cx, key)? {
        if cx.peek(&command("exists", [inbox_key(&counter.member)]))? == Reply::Integer(1) {
            live.push(counter);
        }
    }
    Ok(live)
}

/// Runs `PUBLISH` or `SPUBLISH`.
pub(crate) fn publish(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let [name, channel, message] = args else {
        return Err("ERR wrong number of arguments for 'publish' command".into());
    };
    let bytes = channel.len() + message.len();
    if bytes > MESSAGE_BYTES_MAX {
        return Err(format!("ERR the message has {bytes} bytes, and the limit is {MESSAGE_BYTES_MAX}").into());
    }
    let is_sharded = name.eq_ignore_ascii_case(b"spublish");
    let topic = Topic {
        kind: if is_sharded { Kind::Sharded } else { Kind::Channel },
        name: channel.clone(),
    };
    // The events of earlier writes come first.
    cx.publish_events()?;
    Sender::new(cx, vec![topic.encode()], !is_sharded)?
        .send(cx, &topic, message)
        .map(Reply::Integer)
}

/// What all messages of one command need.
struct Sender {
    patterns: Vec<Counter>,
    /// True after a rollback, when members may be missing from the tables.
    is_logging: bool,
}

impl Sender {
    /// Reads the `tables` of some channels, and everything else that a message needs, in one round trip.
    fn new(cx: &mut Context<'_>, mut tables: Vec<Bytes>, has_patterns: bool) -> Outcome<Sender> {
        tables.extend([PATTERNS_KEY, BEATS_KEY, LOG_KEY].map(Bytes::from_static));
        cx.in_db(SYSTEM_DB, |cx| cx.prefetch(&tables))?;
        let patterns = has_patterns.then(|| counters(cx, PATTERNS_KEY.into())).transpose()?;
        Ok(Sender {
            patterns: patterns.unwrap_or_default(),
            is_logging: rollback::prepare_log(cx)?,
        })
    }

    /// Appends a message to the inboxes of the members that subscribe to its channel or to a matching pattern. Returns the number
    /// of subscribers.
    fn send(&self, cx: &mut Context<'_>, topic: &Topic, message: &Bytes) -> Outcome<i64> {
        let direct = counters(cx, topic.encode())?;
        let matches = |counter: &&Counter| glob_matches(&counter.pattern, &topic.name);
        let mut members = BTreeMap::<Id, i64>::new();
        for counter in direct.iter().chain(self.patterns.iter().filter(matches)) {
            *members.entry(counter.member).or_default() += counter.subscribers;
        }
        let fields = [topic.encode(), message.clone()];
        let (mut receivers, mut copies) = (0, Vec::new());
        for (member, subscribers) in members {
            // A member without an inbox is gone.
            if let Some(id) = append(cx, inbox_key(&member), fields.clone())? {
                receivers += subscribers;
                copies.extend([concat(&member, b""), id]);
            }
        }
        if self.is_logging {
            append(cx, LOG_KEY.into(), fields.into_iter().chain(copies))?;
        }
        Ok(receivers)
    }
}

/// Appends an entry to a stream, and returns its ID. Returns `None` if the stream does not exist.
fn append(cx: &mut Context<'_>, key: Bytes, fields: impl IntoIterator<Item = Bytes>) -> Outcome<Option<Bytes>> {
    let args = [key, "NOMKSTREAM".into(), "*".into()].into_iter().chain(fields);
    match cx.in_db(SYSTEM_DB, |cx| cx.call(&command("xadd", args)))? {
        Reply::Bulk(id) => Ok(Some(id)),
        Reply::Error(text) => Err(Failure::Reply(text)),
        _ => Ok(None),
    }
}

/// Runs `PUBSUB`, which reports the subscribers of all proxies.
pub(crate) fn pubsub(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let [_, subcommand, rest @ ..] = args else {
        return Err("ERR wrong number of arguments for 'pubsub' command".into());
    };
    match (&subcommand.to_ascii_lowercase()[..], rest) {
        (b"channels", [] | [_]) => channels(cx, Kind::Channel, rest.first()),
        (b"shardchannels", [] | [_]) => channels(cx, Kind::Sharded, rest.first()),
        (b"numsub", _) => subscriber_counts(cx, Kind::Channel, rest),
        (b"shardnumsub", _) => subscriber_counts(cx, Kind::Sharded, rest),
        (b"numpat", []) => {
            let counters = live_counters(cx, PATTERNS_KEY.into())?;
            let patterns: BTreeSet<_> = counters.into_iter().map(|counter| counter.pattern).collect();
            Ok(Reply::Integer(patterns.len() as i64))
        }
        (b"help", []) => {
            let lines = [
                "PUBSUB <subcommand> [<arg> ...]. Subcommands are:",
                "CHANNELS [<pattern>]",
                "NUMPAT",
                "NUMSUB [<channel> ...]",
                "SHARDCHANNELS [<pattern>]",
                "SHARDNUMSUB [<channel> ...]",
            ];
            Ok(Reply::Array(lines.map(Reply::status).into()))
        }
        _ => {
            let shown = String::from_utf8_lossy(subcommand);
            Err(format!("ERR unknown subcommand or wrong number of arguments for '{shown:.128}'. Try PUBSUB HELP.").into())
        }
    }
}

fn channels(cx: &mut Context<'_>, kind: Kind, pattern: Option<&Bytes>) -> Outcome {
    let pattern = concat(&[kind as u8], pattern.map_or(b"*", |pattern| pattern));
    let mut channels = Vec::new();
    for key in strings(cx.peek(&command("keys", [pattern]))?) {
        if !live_counters(cx, key.clone())?.is_empty() {
            channels.push(Reply::Bulk(key.slice(1..)));
        }
    }
    Ok(Reply::Array(channels))
}

fn subscriber_counts(cx: &mut Context<'_>, kind: Kind, channels: &[Bytes]) -> Outcome {
    let mut counts = Vec::new();
    for channel in channels {
        let counters = live_counters(cx, concat(&[kind as u8], channel))?;
        let subscribers = counters.iter().map(|counter| counter.subscribers).sum();
        counts.extend([Reply::Bulk(channel.clone()), Reply::Integer(subscribers)]);
    }
    Ok(Reply::Array(counts))
}
