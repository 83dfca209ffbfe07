//! `XREAD` and `XREADGROUP`.

use bytes::Bytes;

use super::group::{Group, Pending};
use super::id::StreamId;
use super::{ENTRIES, entries_reply, entry_reply};
use crate::commands::args::{SYNTAX, integer, is, parse_integer, text};
use crate::context::{Context, Outcome};
use crate::layout::Direction;
use crate::value::{Kind, Value};
use crate::{Protocol, Reply};

struct Request<'a> {
    count: usize,
    blocks: bool,
    /// The group and the consumer.
    group: Option<(&'a Bytes, &'a Bytes)>,
    needs_ack: bool,
    keys: &'a [Bytes],
    ids: &'a [Bytes],
}

/// Returns the index of each option's keyword. `STREAMS` is the last.
pub fn stream_options(args: &[Bytes]) -> impl Iterator<Item = usize> {
    let next = |at: &usize| match &args[*at] {
        word if is(word, "streams") => None,
        word if is(word, "noack") => Some(at + 1),
        word if is(word, "group") => Some(at + 3),
        _ => Some(at + 2),
    };
    std::iter::successors(Some(1), move |at| next(at).filter(|at| *at < args.len()))
}

/// Returns the timeout that follows `BLOCK`.
pub fn block_option(args: &[Bytes]) -> Option<&Bytes> {
    args.get(stream_options(args).filter(|at| is(&args[*at], "block")).last()? + 1)
}

impl<'a> Request<'a> {
    fn parse(args: &'a [Bytes], has_group: bool) -> Outcome<Request<'a>> {
        let mut request = Request {
            count: usize::MAX,
            blocks: false,
            group: None,
            needs_ack: true,
            keys: &[],
            ids: &[],
        };
        let only_with_group =
            |option| format!("ERR The {option} option is only supported by XREADGROUP. You called XREAD instead.");
        for at in stream_options(args) {
            match (&args[at], &args[at + 1..]) {
                (word, [timeout, ..]) if is(word, "block") => {
                    if parse_integer(timeout).ok_or("ERR timeout is not an integer or out of range")? < 0 {
                        return Err("ERR timeout is negative".into());
                    }
                    request.blocks = true;
                }
                (word, [count, ..]) if is(word, "count") => {
                    request.count = usize::try_from(integer(count)?)
                        .ok()
                        .filter(|count| *count > 0)
                        .unwrap_or(usize::MAX);
                }
                (word, rest @ [_, ..]) if is(word, "streams") => {
                    if rest.len() % 2 == 1 {
                        return Err(
                            "ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.".into(),
                        );
                    }
                    (request.keys, request.ids) = rest.split_at(rest.len() / 2);
                }
                (word, [_, _, ..]) if is(word, "group") && !has_group => return Err(only_with_group("GROUP").into()),
                (word, [group, consumer, ..]) if is(word, "group") => request.group = Some((group, consumer)),
                (word, _) if is(word, "noack") && !has_group => return Err(only_with_group("NOACK").into()),
                (word, _) if is(word, "noack") => request.needs_ack = false,
                _ => return Err(SYNTAX.into()),
            }
        }
        if request.keys.is_empty() {
            return Err(SYNTAX.into());
        }
        Ok(request)
    }
}

pub fn xread(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let request = Request::parse(args, false)?;
    let (mut streams, mut retry_args) = (Vec::new(), args[..args.len() - request.ids.len()].to_vec());
    for (key, id) in request.keys.iter().zip(request.ids) {
        let stream = cx.open_or_new(key, Kind::Stream)?;
        let id = match &id[..] {
            b"$" => stream.last_id(),
            b">" => {
                return Err(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
                        .into(),
                );
            }
            id => StreamId::parse(id)?,
        };
        retry_args.push(id.to_text());
        streams.push((key, stream, id));
    }
    let mut found = Vec::new();
    for (key, stream, id) in streams {
        let Some(first) = id.next() else { continue };
        let entries = stream.entries(cx, first, StreamId::MAX, Direction::Forward, request.count)?;
        if !entries.is_empty() {
            found.push((Reply::Bulk(key.clone()), entries_reply(entries)?));
        }
    }
    Ok(reply(cx, &request, found, &retry_args))
}

pub fn xreadgroup(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let request = Request::parse(args, true)?;
    let (name, consumer) = request.group.ok_or("ERR Missing GROUP option for XREADGROUP")?;
    let open = |cx: &mut Context<'_>, key: &Bytes| -> Outcome<(Value, Group)> {
        let stream = cx.open_or_new(key, Kind::Stream)?;
        let missing = || {
            format!(
                "NOGROUP No such key '{}' or consumer group '{}' in XREADGROUP with GROUP option",
                text(key),
                text(name)
            )
        };
        let group = Group::open(cx, &stream, name)?.ok_or_else(missing)?;
        Ok((stream, group))
    };
    let mut starts = Vec::new();
    for (key, id) in request.keys.iter().zip(request.ids) {
        open(cx, key)?;
        starts.push(match &id[..] {
            b"$" => {
                return Err(
                    "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer \
                            by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty \
                            result set."
                        .into(),
                );
            }
            b">" => None,
            // The highest ID stands for `>`, as in Redis.
            id => StreamId::parse(id)?.next(),
        });
    }
    let mut found = Vec::new();
    for (key, start) in request.keys.iter().zip(starts) {
        // A key can repeat, so it is opened again.
        let (mut stream, mut group) = open(cx, key)?;
        let entries = match start {
            Some(start) => redeliver(cx, &mut stream, &mut group, consumer, start, request.count)?,
            None => deliver(cx, &mut stream, &mut group, consumer, &request)?,
        };
        let is_served = start.is_some() || !entries.is_empty();
        if (is_served && group.touch_consumer(cx, &mut stream, consumer)?) || !entries.is_empty() {
            group.save(cx, key, stream)?;
        }
        if is_served {
            found.push((Reply::Bulk(key.clone()), Reply::Array(entries)));
        }
    }
    Ok(reply(cx, &request, found, args))
}

/// Delivers entries that no consumer of the group has seen.
fn deliver(
    cx: &mut Context<'_>,
    stream: &mut Value,
    group: &mut Group,
    consumer: &Bytes,
    request: &Request<'_>,
) -> Outcome<Vec<Reply>> {
    let Some(first) = group.last_id.next() else {
        return Ok(Vec::new());
    };
    let entries = stream.entries(cx, first, StreamId::MAX, Direction::Forward, request.count)?;
    let ids: Vec<StreamId> = entries.iter().map(|(subkey, _)| StreamId::of(subkey)).collect();
    group.advance(cx, stream, &ids)?;
    if request.needs_ack {
        group.prefetch_pending(cx, stream, ids.iter().copied())?;
        for id in ids {
            let entry = Pending {
                id,
                consumer: consumer.clone(),
                delivered_ms: cx.now_ms(),
                deliveries: 1,
            };
            group.put_pending(cx, stream, &entry)?;
        }
    }
    entries.into_iter().map(entry_reply).collect()
}

/// Delivers a consumer's pending entries again. One that was deleted has no fields.
fn redeliver(
    cx: &mut Context<'_>,
    stream: &mut Value,
    group: &mut Group,
    consumer: &Bytes,
    first: StreamId,
    count: usize,
) -> Outcome<Vec<Reply>> {
    let count = count.min(
        group
            .consumer(cx, stream, consumer)?
            .map_or(0, |consumer| consumer.pending as usize),
    );
    let pending = group.pending_entries(cx, stream, first..=StreamId::MAX, count, |entry| entry.consumer == consumer)?;
    stream.prefetch(cx, pending.iter().map(|entry| entry.id.subkey(ENTRIES)))?;
    let mut replies = Vec::new();
    for mut entry in pending {
        replies.push(match stream.entry(cx, entry.id)? {
            Some(stored) => {
                (entry.delivered_ms, entry.deliveries) = (cx.now_ms(), entry.deliveries.saturating_add(1));
                group.put_pending(cx, stream, &entry)?;
                entry_reply(stored)?
            }
            None => Reply::Array(vec![entry.id.into(), Reply::NullArray]),
        });
    }
    Ok(replies)
}

fn reply(cx: &mut Context<'_>, request: &Request<'_>, found: Vec<(Reply, Reply)>, retry_args: &[Bytes]) -> Reply {
    match cx.protocol {
        _ if found.is_empty() && request.blocks => cx.block(retry_args, Reply::NullArray),
        _ if found.is_empty() => Reply::NullArray,
        Protocol::Resp2 => Reply::Array(
            found
                .into_iter()
                .map(|(key, entries)| Reply::Array(vec![key, entries]))
                .collect(),
        ),
        Protocol::Resp3 => Reply::Map(found),
    }
}
