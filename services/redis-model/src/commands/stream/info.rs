//! `XINFO`.

use bytes::Bytes;

use super::group::{Consumer, Group, Pending, no_such_group, subcommand_syntax};
use super::id::StreamId;
use super::{entries_reply, entry_reply};
use crate::Reply;
use crate::commands::args::{NO_SUCH_KEY, integer, is};
use crate::context::{Context, Outcome};
use crate::layout::Direction::{Backward, Forward};
use crate::value::{Kind, Value};

/// The entries and pending entries that `FULL` lists by default.
const FULL_COUNT: usize = 10;

type Fields = Vec<(&'static str, Reply)>;

pub fn xinfo(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let [_, subcommand, key, rest @ ..] = args else {
        return Ok(crate::commands::table::help("xinfo"));
    };
    let stream = cx.open(key, Kind::Stream)?.ok_or(NO_SUCH_KEY)?;
    match rest {
        [name] if is(subcommand, "consumers") => {
            let group = Group::open(cx, &stream, name)?.ok_or_else(|| no_such_group(key, name))?;
            let now_ms = cx.now_ms();
            let describe = |consumer: Consumer| {
                let (pending, idle) = (
                    Reply::count(consumer.pending),
                    Reply::count(now_ms.saturating_sub(consumer.seen_ms)),
                );
                map(vec![
                    ("name", Reply::Bulk(consumer.name)),
                    ("pending", pending),
                    ("idle", idle),
                ])
            };
            Ok(Reply::Array(
                group.consumers(cx, &stream)?.into_iter().map(describe).collect(),
            ))
        }
        [] if is(subcommand, "groups") => groups(cx, &stream),
        [] => {
            let mut fields = stream_fields(cx, &stream)?;
            fields.push(("groups", Reply::count(Group::all(cx, &stream)?.len())));
            for (name, direction) in [("first-entry", Forward), ("last-entry", Backward)] {
                fields.push((name, stream.end_entry(cx, direction)?.map_or(Ok(Reply::Null), entry_reply)?));
            }
            Ok(map(fields))
        }
        [word] if is(word, "full") => full(cx, &stream, FULL_COUNT),
        [word, option, count] if is(word, "full") && is(option, "count") => match integer(count)? {
            ..0 => full(cx, &stream, FULL_COUNT),
            0 => full(cx, &stream, usize::MAX),
            count => full(cx, &stream, count as usize),
        },
        _ => Err(subcommand_syntax(args)),
    }
}

fn groups(cx: &mut Context<'_>, stream: &Value) -> Outcome {
    let (first_id, mut replies) = (stream.end_id(cx, Forward)?, Vec::new());
    for group in Group::all(cx, stream)? {
        let mut fields = vec![
            ("name", Reply::Bulk(group.name.clone())),
            ("consumers", Reply::count(group.consumers(cx, stream)?.len())),
            ("pending", Reply::count(group.pending)),
        ];
        fields.extend(progress(stream, first_id, &group));
        replies.push(map(fields));
    }
    Ok(Reply::Array(replies))
}

fn full(cx: &mut Context<'_>, stream: &Value, count: usize) -> Outcome {
    let (first_id, mut groups) = (stream.end_id(cx, Forward)?, Vec::new());
    for group in Group::all(cx, stream)? {
        // Lists the pending entries of the group with their consumers, or those of one consumer.
        let list = |cx: &mut Context<'_>, owner: Option<&Bytes>| -> Outcome {
            let select = |entry: &Pending| owner.is_none_or(|owner| entry.consumer == owner);
            let describe = |entry: Pending| {
                let consumer = owner.is_none().then_some(Reply::Bulk(entry.consumer));
                let counts = [Reply::count(entry.delivered_ms), Reply::count(entry.deliveries)];
                Reply::Array([entry.id.into()].into_iter().chain(consumer).chain(counts).collect())
            };
            let entries = group.pending_entries(cx, stream, StreamId::MIN..=StreamId::MAX, count, select)?;
            Ok(Reply::Array(entries.into_iter().map(describe).collect()))
        };
        let mut consumers = Vec::new();
        for consumer in group.consumers(cx, stream)? {
            consumers.push(map(vec![
                ("name", Reply::Bulk(consumer.name.clone())),
                ("seen-time", Reply::count(consumer.seen_ms)),
                ("pel-count", Reply::count(consumer.pending)),
                ("pending", list(cx, Some(&consumer.name))?),
            ]));
        }
        let mut fields = vec![("name", Reply::Bulk(group.name.clone()))];
        fields.extend(progress(stream, first_id, &group));
        fields.extend([
            ("pel-count", Reply::count(group.pending)),
            ("pending", list(cx, None)?),
            ("consumers", Reply::Array(consumers)),
        ]);
        groups.push(map(fields));
    }
    let mut fields = stream_fields(cx, stream)?;
    let entries = entries_reply(stream.entries(cx, StreamId::MIN, StreamId::MAX, Forward, count)?)?;
    fields.extend([("entries", entries), ("groups", Reply::Array(groups))]);
    Ok(map(fields))
}

fn stream_fields(cx: &mut Context<'_>, stream: &Value) -> Outcome<Fields> {
    Ok(vec![
        ("length", Reply::count(stream.len)),
        // There is no radix tree, but clients expect its fields.
        ("radix-tree-keys", Reply::Integer(0)),
        ("radix-tree-nodes", Reply::Integer(0)),
        ("last-generated-id", stream.last_id().into()),
        ("max-deleted-entry-id", stream.max_deleted_id().into()),
        ("entries-added", Reply::count(stream.entries_added())),
        ("recorded-first-entry-id", stream.end_id(cx, Forward)?.into()),
    ])
}

fn progress(stream: &Value, first_id: StreamId, group: &Group) -> Fields {
    vec![
        ("last-delivered-id", group.last_id.into()),
        ("entries-read", group.entries_read.map_or(Reply::Null, Reply::count)),
        ("lag", group.lag(stream, first_id).map_or(Reply::Null, Reply::Integer)),
    ]
}

fn map(fields: Fields) -> Reply {
    Reply::Map(fields.into_iter().map(|(name, value)| (Reply::bulk(name), value)).collect())
}
