//! Parses a value in the RDB encoding. Every function returns `None` if the input is malformed.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;

use super::packed::{decompress, intset, listpack, ziplist};
use super::{Budget, ENTRY_DELETED, ENTRY_SAME_FIELDS, Object, Stream, StreamGroup, integer_text, tag, take};
use crate::codec::Decoder;
use crate::commands::args::{parse_integer, parse_lenient_float};
use crate::commands::stream::group::Pending;
use crate::commands::stream::id::StreamId;
use crate::storage::Pair;

/// A node of a list holds one large item, or a listpack.
const NODE_PLAIN: u64 = 1;
const NODE_PACKED: u64 = 2;

type Unpack = fn(Bytes, &mut Budget) -> Option<Vec<Bytes>>;

struct Reader<'a> {
    input: Decoder,
    budget: &'a mut Budget,
}

pub fn object(body: Bytes, budget: &mut Budget) -> Option<Object> {
    let input = Decoder(body);
    let mut reader = Reader { input, budget };
    reader.object().filter(is_valid)
}

impl Reader<'_> {
    fn object(&mut self) -> Option<Object> {
        Some(match self.input.byte()? {
            tag::STRING => Object::String(self.string()?),
            tag::LIST => Object::List(self.many(Self::string)?),
            tag::LIST_ZIPLIST => Object::List(self.packed(ziplist)?),
            tag::LIST_ZIPLISTS => Object::List(self.many(|reader| reader.packed(ziplist))?.concat()),
            tag::LIST_LISTPACKS => Object::List(self.many(Self::list_node)?.concat()),
            tag::SET => Object::Set(self.many(Self::string)?),
            tag::SET_INTSET => Object::Set(self.packed(intset)?),
            tag::SET_LISTPACK => Object::Set(self.packed(listpack)?),
            tag::HASH => Object::Hash(self.many(|reader| Some((reader.string()?, reader.string()?)))?),
            tag::HASH_ZIPLIST => Object::Hash(pairs(&self.packed(ziplist)?)?),
            tag::HASH_LISTPACK => Object::Hash(pairs(&self.packed(listpack)?)?),
            tag::ZSET => Object::SortedSet(self.many(|reader| Some((reader.string()?, reader.binary_score()?)))?),
            tag::ZSET_TEXT => Object::SortedSet(self.many(|reader| Some((reader.string()?, reader.text_score()?)))?),
            tag::ZSET_ZIPLIST => Object::SortedSet(scored(&self.packed(ziplist)?)?),
            tag::ZSET_LISTPACK => Object::SortedSet(scored(&self.packed(listpack)?)?),
            version @ (tag::STREAM_1 | tag::STREAM_2 | tag::STREAM_3) => Object::Stream(self.stream(version)?),
            _ => return None,
        })
    }

    fn number(&mut self) -> Option<u64> {
        match self.input.byte()? {
            first @ 0..0x40 => Some(first.into()),
            first @ 0x40..0x80 => Some(u16::from_be_bytes([first & 0x3f, self.input.byte()?]).into()),
            0x80 => Some(u32::from_be_bytes(self.input.array()?).into()),
            0x81 => Some(u64::from_be_bytes(self.input.array()?)),
            _ => None,
        }
    }

    fn length(&mut self) -> Option<usize> {
        usize::try_from(self.number()?).ok()
    }

    fn string(&mut self) -> Option<Bytes> {
        self.budget.spend(0)?;
        if *self.input.0.first()? < 0xc0 {
            let len = self.length()?;
            return take(&mut self.input, len);
        }
        match self.input.byte()? {
            first @ 0xc0..0xc3 => integer_text(&mut self.input, 1 << (first - 0xc0)),
            0xc3 => {
                let (compressed, len) = (self.length()?, self.length()?);
                self.budget.spend(len)?;
                decompress(take(&mut self.input, compressed)?, len)
            }
            _ => None,
        }
    }

    /// Reads a count and as many items.
    fn many<T>(&mut self, mut item: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = Vec::new();
        for _ in 0..self.number()? {
            self.budget.spend(0)?;
            items.push(item(self)?);
        }
        Some(items)
    }

    fn packed(&mut self, unpack: Unpack) -> Option<Vec<Bytes>> {
        let data = self.string()?;
        unpack(data, self.budget)
    }

    fn list_node(&mut self) -> Option<Vec<Bytes>> {
        match self.number()? {
            NODE_PLAIN => Some(vec![self.string()?]),
            NODE_PACKED => self.packed(listpack),
            _ => None,
        }
    }

    fn binary_score(&mut self) -> Option<f64> {
        Some(f64::from_le_bytes(self.input.array()?)).filter(|score| !score.is_nan())
    }

    fn text_score(&mut self) -> Option<f64> {
        match self.input.byte()? {
            253 => None,
            254 => Some(f64::INFINITY),
            255 => Some(f64::NEG_INFINITY),
            len => parse_lenient_float(&take(&mut self.input, len.into())?),
        }
    }

    fn id(&mut self) -> Option<StreamId> {
        Some(StreamId::new(self.number()?, self.number()?))
    }

    fn raw_id(&mut self) -> Option<StreamId> {
        Some(StreamId::of(&self.input.array::<16>()?))
    }

    fn time_ms(&mut self) -> Option<u64> {
        Some(i64::from_le_bytes(self.input.array()?).max(0) as u64)
    }

    fn stream(&mut self, version: u8) -> Option<Stream> {
        let entries = self.many(Self::stream_node)?.concat();
        let (len, last_id) = (self.number().filter(|len| *len == entries.len() as u64)?, self.id()?);
        let (max_deleted_id, entries_added) = if version == tag::STREAM_1 {
            (StreamId::MIN, len)
        } else {
            let _first_id = self.id()?;
            (self.id()?, self.number()?)
        };
        Some(Stream {
            entries,
            last_id,
            max_deleted_id,
            entries_added,
            groups: self.many(|reader| reader.group(version))?,
        })
    }

    /// Reads a run of entries. Their IDs are relative to that of the node, and they can share its field names.
    fn stream_node(&mut self) -> Option<Vec<(StreamId, Vec<Bytes>)>> {
        let base = StreamId::of(&self.string().filter(|id| id.len() == 16)?);
        let mut items = self.packed(listpack)?.into_iter();
        let (_count, _deleted) = (items.next()?, items.next()?);
        let shared = counted(&mut items, 1)?;
        let (_end_of_names, mut entries) = (items.next()?, Vec::new());
        while let Some(flags) = items.next() {
            let flags = parse_integer(&flags)?;
            let (ms, seq) = (parse_integer(&items.next()?)?, parse_integer(&items.next()?)?);
            let fields = if flags & ENTRY_SAME_FIELDS == 0 {
                counted(&mut items, 2)?
            } else {
                let mut fields = Vec::new();
                for name in &shared {
                    self.budget.spend(name.len())?;
                    fields.extend([name.clone(), items.next()?]);
                }
                fields
            };
            let _item_count = items.next()?;
            if flags & ENTRY_DELETED == 0 {
                let id = StreamId::new(base.ms.wrapping_add_signed(ms), base.seq.wrapping_add_signed(seq));
                entries.push((id, fields));
            }
        }
        Some(entries)
    }

    /// The group lists its pending entries, and each consumer lists the IDs of its own. Every entry must have one consumer.
    fn group(&mut self, version: u8) -> Option<StreamGroup> {
        let (name, last_id) = (self.string()?, self.id()?);
        let entries_read = if version == tag::STREAM_1 { u64::MAX } else { self.number()? };
        let listed = self.many(|reader| Some((reader.raw_id()?, (reader.time_ms()?, reader.number()?))))?;
        let (mut unowned, mut pending) = (BTreeMap::from_iter(listed), Vec::new());
        let consumers = self.many(|reader| {
            let (consumer, seen_ms) = (reader.string()?, reader.time_ms()?);
            if version == tag::STREAM_3 {
                let _active_ms = reader.time_ms()?;
            }
            for id in reader.many(Self::raw_id)? {
                let (delivered_ms, deliveries) = unowned.remove(&id)?;
                pending.push(Pending {
                    id,
                    consumer: consumer.clone(),
                    delivered_ms,
                    deliveries,
                });
            }
            Some((consumer, seen_ms))
        })?;
        unowned.is_empty().then_some(StreamGroup {
            name,
            last_id,
            entries_read: Some(entries_read).filter(|read| i64::try_from(*read).is_ok()),
            consumers,
            pending,
        })
    }
}

/// Takes a count, and `width` items for each.
fn counted(items: &mut impl Iterator<Item = Bytes>, width: usize) -> Option<Vec<Bytes>> {
    let count = usize::try_from(parse_integer(&items.next()?)?).ok()?.checked_mul(width)?;
    let taken: Vec<Bytes> = items.take(count).collect();
    (taken.len() == count).then_some(taken)
}

fn pairs(items: &[Bytes]) -> Option<Vec<Pair>> {
    let (pairs, []) = items.as_chunks::<2>() else { return None };
    Some(pairs.iter().map(|[first, second]| (first.clone(), second.clone())).collect())
}

fn scored(items: &[Bytes]) -> Option<Vec<(Bytes, f64)>> {
    let parse = |(member, score): Pair| Some((member, parse_lenient_float(&score)?));
    pairs(items)?.into_iter().map(parse).collect()
}

/// Returns true if commands could have built the value.
fn is_valid(object: &Object) -> bool {
    match object {
        Object::String(_) => true,
        Object::List(items) => !items.is_empty(),
        Object::Set(members) => !members.is_empty() && are_distinct(members.iter()),
        Object::Hash(fields) => !fields.is_empty() && are_distinct(fields.iter().map(|(field, _)| field)),
        Object::SortedSet(members) => !members.is_empty() && are_distinct(members.iter().map(|(member, _)| member)),
        Object::Stream(stream) => is_valid_stream(stream),
    }
}

fn is_valid_stream(stream: &Stream) -> bool {
    let Stream { entries, groups, .. } = stream;
    entries.is_sorted_by(|a, b| a.0 < b.0)
        && entries.iter().all(|(id, fields)| *id <= stream.last_id && !fields.is_empty())
        && (entries.len() as u64..=i64::MAX as u64).contains(&stream.entries_added)
        && are_distinct(groups.iter().map(|group| &group.name))
        && groups
            .iter()
            .all(|group| are_distinct(group.consumers.iter().map(|(name, _)| name)))
}

fn are_distinct<'a>(mut names: impl Iterator<Item = &'a Bytes>) -> bool {
    let mut seen = HashSet::new();
    names.all(|name| seen.insert(name))
}
