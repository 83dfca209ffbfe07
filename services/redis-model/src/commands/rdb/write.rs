//! Writes a value in the RDB encoding, without compression.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::packed::Listpack;
use super::{ENTRY_SAME_FIELDS, Object, Stream, StreamGroup, tag};
use crate::commands::stream::id::StreamId;

/// The entries in one node of a stream, as in Redis by default.
const NODE_ENTRIES: usize = 100;

struct Writer(Vec<u8>);

pub fn object(object: &Object) -> Vec<u8> {
    let mut out = Writer(vec![match object {
        Object::String(_) => tag::STRING,
        Object::List(_) => tag::LIST,
        Object::Set(_) => tag::SET,
        Object::Hash(_) => tag::HASH,
        Object::SortedSet(_) => tag::ZSET,
        Object::Stream(_) => tag::STREAM_2,
    }]);
    match object {
        Object::String(string) => out.string(string),
        Object::List(items) | Object::Set(items) => out.many(items, |out, item| out.string(item)),
        Object::Hash(fields) => out.many(fields, |out, (field, value)| {
            out.string(field);
            out.string(value);
        }),
        Object::SortedSet(members) => out.many(members, |out, (member, score)| {
            out.string(member);
            out.0.extend(score.to_le_bytes());
        }),
        Object::Stream(stream) => out.stream(stream),
    }
    out.0
}

impl Writer {
    fn number(&mut self, number: u64) {
        match number {
            0..0x40 => self.0.push(number as u8),
            0x40..0x4000 => self.0.extend((number as u16 | 0x4000).to_be_bytes()),
            0x4000..0x1_0000_0000 => {
                self.0.push(0x80);
                self.0.extend((number as u32).to_be_bytes());
            }
            _ => {
                self.0.push(0x81);
                self.0.extend(number.to_be_bytes());
            }
        }
    }

    fn string(&mut self, string: &[u8]) {
        self.number(string.len() as u64);
        self.0.extend_from_slice(string);
    }

    /// Writes the number of `items`, and then each of them.
    fn many<T>(&mut self, items: &[T], write: impl Fn(&mut Writer, &T)) {
        self.number(items.len() as u64);
        items.iter().for_each(|item| write(self, item));
    }

    fn id(&mut self, id: StreamId) {
        self.number(id.ms);
        self.number(id.seq);
    }

    fn raw_id(&mut self, id: StreamId) {
        self.0.extend_from_slice(&id.subkey(&[]));
    }

    fn stream(&mut self, stream: &Stream) {
        let nodes: Vec<_> = stream.entries.chunks(NODE_ENTRIES).collect();
        self.many(&nodes, |out, entries| {
            out.string(&entries[0].0.subkey(&[]));
            out.string(&stream_node(entries));
        });
        self.number(stream.entries.len() as u64);
        self.id(stream.last_id);
        self.id(stream.entries.first().map_or(StreamId::MIN, |(id, _)| *id));
        self.id(stream.max_deleted_id);
        self.number(stream.entries_added);
        self.many(&stream.groups, Writer::group);
    }

    fn group(&mut self, group: &StreamGroup) {
        self.string(&group.name);
        self.id(group.last_id);
        self.number(group.entries_read.unwrap_or(u64::MAX));
        self.many(&group.pending, |out, entry| {
            out.raw_id(entry.id);
            out.0.extend(entry.delivered_ms.to_le_bytes());
            out.number(entry.deliveries);
        });
        let mut owned = BTreeMap::<&Bytes, Vec<StreamId>>::new();
        for entry in &group.pending {
            owned.entry(&entry.consumer).or_default().push(entry.id);
        }
        self.many(&group.consumers, |out, (name, seen_ms)| {
            out.string(name);
            out.0.extend(seen_ms.to_le_bytes());
            let ids = owned.get(name).map(Vec::as_slice).unwrap_or_default();
            out.many(ids, |out, id| out.raw_id(*id));
        });
    }
}

/// Returns the listpack of some entries. Their IDs are relative to the first one, and they can share its field names.
fn stream_node(entries: &[(StreamId, Vec<Bytes>)]) -> Vec<u8> {
    let ((base, first), mut node) = (&entries[0], Listpack::default());
    let shared = || first.iter().step_by(2);
    for number in [entries.len(), 0, shared().count()] {
        node.integer(number as i64);
    }
    shared().for_each(|name| node.string(name));
    node.integer(0);
    for (id, fields) in entries {
        let (is_same, count) = (fields.iter().step_by(2).eq(shared()), fields.len() as i64 / 2);
        node.integer(if is_same { ENTRY_SAME_FIELDS } else { 0 });
        node.integer(id.ms.wrapping_sub(base.ms) as i64);
        node.integer(id.seq.wrapping_sub(base.seq) as i64);
        // An entry ends with the number of its items, so that Redis can read backwards.
        if is_same {
            fields.iter().skip(1).step_by(2).for_each(|value| node.string(value));
            node.integer(3 + count);
        } else {
            node.integer(count);
            fields.iter().for_each(|field| node.string(field));
            node.integer(4 + 2 * count);
        }
    }
    node.finish()
}
