//! Converts between a stored stream and the form that `DUMP` and `RESTORE` exchange.

use super::group::Group;
use super::id::StreamId;
use super::{ENTRIES, decode_fields, encode_fields};
use crate::commands::rdb::{Stream, StreamGroup};
use crate::context::{Context, Outcome};
use crate::layout::Direction;
use crate::value::{Kind, Value};

pub fn load(cx: &mut Context<'_>, stream: &Value) -> Outcome<Stream> {
    let (mut entries, mut groups) = (Vec::new(), Vec::new());
    for (subkey, fields) in stream.entries(cx, StreamId::MIN, StreamId::MAX, Direction::Forward, usize::MAX)? {
        entries.push((StreamId::of(&subkey), decode_fields(fields)?));
    }
    for group in Group::all(cx, stream)? {
        let consumers = group.consumers(cx, stream)?.into_iter();
        groups.push(StreamGroup {
            consumers: consumers.map(|consumer| (consumer.name, consumer.seen_ms)).collect(),
            pending: group.pending_entries(cx, stream, StreamId::MIN..=StreamId::MAX, usize::MAX, |_| true)?,
            name: group.name,
            last_id: group.last_id,
            entries_read: group.entries_read,
        });
    }
    Ok(Stream {
        entries,
        last_id: stream.last_id(),
        max_deleted_id: stream.max_deleted_id(),
        entries_added: stream.entries_added(),
        groups,
    })
}

pub fn build(cx: &mut Context<'_>, source: Stream) -> Outcome<Value> {
    let mut stream = Value::new(Kind::Stream);
    stream.len = source.entries.len() as u64;
    stream.set_last_id(source.last_id);
    stream.set_max_deleted_id(source.max_deleted_id);
    stream.numbers[4] = source.entries_added;
    for (id, fields) in &source.entries {
        stream.put(cx, id.subkey(ENTRIES), encode_fields(fields))?;
    }
    for source in source.groups {
        let mut group = Group::new(source.name, source.last_id, source.entries_read);
        for entry in &source.pending {
            group.put_pending(cx, &mut stream, entry)?;
        }
        for (name, seen_ms) in &source.consumers {
            group.update_consumer(cx, &mut stream, name, |consumer| consumer.seen_ms = *seen_ms)?;
        }
        group.put(cx, &mut stream)?;
    }
    Ok(stream)
}
