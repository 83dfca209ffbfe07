//! Consumer groups: their stored form, `XGROUP` and `XACK`.
//!
//! | Subkey | Value |
//! |---|---|
//! | `g`, group | The last delivered ID, the number of entries read, and the number of pending entries |
//! | `c`, the group's digest, consumer | When the consumer was last seen, and its number of pending entries |
//! | `p`, the group's digest, ID | A pending entry: when and how often it was delivered, and to whom |

use std::cell::Cell;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use super::id::StreamId;
use crate::Reply;
use crate::codec::{Decoder, put_number};
use crate::commands::args::{SYNTAX, integer, is, text};
use crate::context::{Context, Failure, Outcome};
use crate::layout::{Direction, Span};
use crate::pubsub::keyspace::Event;
use crate::storage::Pair;
use crate::value::{Kind, Value};

const DIGEST_BYTES: usize = 16;
/// A consumer that only polls rewrites the time at which it was seen at most this often.
const SEEN_RESOLUTION_MS: u64 = 1000;

/// A consumer group. Changes of its fields take effect with [`Group::save`].
pub struct Group {
    pub name: Bytes,
    pub last_id: StreamId,
    /// How many entries were ever added up to `last_id`, if that is known.
    pub entries_read: Option<u64>,
    pub pending: u64,
    digest: [u8; DIGEST_BYTES],
    /// True if a consumer was created, which is a keyspace event.
    has_new_consumer: Cell<bool>,
}

pub struct Consumer {
    pub name: Bytes,
    pub seen_ms: u64,
    pub pending: u64,
}

/// An entry that was delivered but not acknowledged.
pub struct Pending {
    pub id: StreamId,
    pub consumer: Bytes,
    pub delivered_ms: u64,
    pub deliveries: u64,
}

fn encode<const N: usize>(numbers: [u64; N], rest: &[u8]) -> Bytes {
    let mut out = Vec::new();
    numbers.into_iter().for_each(|number| put_number(&mut out, number));
    out.extend_from_slice(rest);
    out.into()
}

fn decode<const N: usize>(value: Bytes) -> Outcome<([u64; N], Bytes)> {
    let (mut input, mut numbers) = (Decoder(value), [0; N]);
    for number in &mut numbers {
        *number = input.number().ok_or_else(|| Failure::corrupt("consumer group"))?;
    }
    Ok((numbers, input.0))
}

impl Pending {
    fn decode((subkey, value): Pair) -> Outcome<Pending> {
        let ([delivered_ms, deliveries], consumer) = decode(value)?;
        Ok(Pending {
            id: StreamId::of(&subkey),
            consumer,
            delivered_ms,
            deliveries,
        })
    }
}

impl Consumer {
    fn decode(name: Bytes, value: Bytes) -> Outcome<Consumer> {
        let ([seen_ms, pending], _) = decode(value)?;
        Ok(Consumer { name, seen_ms, pending })
    }
}

impl Group {
    pub fn new(name: Bytes, last_id: StreamId, entries_read: Option<u64>) -> Group {
        Group {
            digest: *Sha256::digest(&name).first_chunk().expect("a digest has 32 bytes"),
            name,
            last_id,
            entries_read,
            pending: 0,
            has_new_consumer: Cell::new(false),
        }
    }

    fn decode(name: Bytes, value: Bytes) -> Outcome<Group> {
        let ([ms, seq, entries_read, pending], _) = decode(value)?;
        Ok(Group {
            pending,
            ..Group::new(name, StreamId::new(ms, seq), entries_read.checked_sub(1))
        })
    }

    pub fn open(cx: &mut Context<'_>, stream: &Value, name: &Bytes) -> Outcome<Option<Group>> {
        let value = stream.get(cx, &[b"g", &name[..]].concat())?;
        value.map(|value| Group::decode(name.clone(), value)).transpose()
    }

    /// Returns the stream and the group that `args[1]` and `args[2]` name.
    pub fn require(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome<(Value, Group)> {
        let stream = cx.open_or_new(&args[1], Kind::Stream)?;
        let missing = || {
            format!(
                "NOGROUP No such key '{}' or consumer group '{}'",
                text(&args[1]),
                text(&args[2])
            )
        };
        let group = Group::open(cx, &stream, &args[2])?.ok_or_else(missing)?;
        Ok((stream, group))
    }

    pub fn all(cx: &mut Context<'_>, stream: &Value) -> Outcome<Vec<Group>> {
        let groups = stream.range(cx, &Span::new("g", "h"))?.into_iter();
        groups
            .map(|(subkey, value)| Group::decode(subkey.slice(1..), value))
            .collect()
    }

    /// Stores the group and its stream.
    pub fn save(&self, cx: &mut Context<'_>, key: &Bytes, mut stream: Value) -> Outcome<()> {
        self.put(cx, &mut stream)?;
        let event = self.has_new_consumer.take().then_some(Event::stream("xgroup-createconsumer"));
        cx.save_as(key, stream, event)
    }

    /// Stores the group in a stream that the caller saves.
    pub fn put(&self, cx: &mut Context<'_>, stream: &mut Value) -> Outcome<()> {
        let numbers = [
            self.last_id.ms,
            self.last_id.seq,
            self.entries_read.map_or(0, |read| read + 1),
            self.pending,
        ];
        stream.put(cx, [b"g", &self.name[..]].concat().into(), encode(numbers, &[]))
    }

    pub fn consumer(&self, cx: &mut Context<'_>, stream: &Value, name: &Bytes) -> Outcome<Option<Consumer>> {
        let value = stream.get(cx, &self.subkey(b'c', name))?;
        value.map(|value| Consumer::decode(name.clone(), value)).transpose()
    }

    pub fn consumers(&self, cx: &mut Context<'_>, stream: &Value) -> Outcome<Vec<Consumer>> {
        let consumers = stream.range(cx, &Span::prefix(self.subkey(b'c', &[])))?.into_iter();
        consumers
            .map(|(subkey, value)| Consumer::decode(subkey.slice(1 + DIGEST_BYTES..), value))
            .collect()
    }

    /// Creates a consumer, or notes that it was seen. Returns true if that changed the stream.
    pub fn touch_consumer(&self, cx: &mut Context<'_>, stream: &mut Value, name: &Bytes) -> Outcome<bool> {
        let now_ms = cx.now_ms();
        let is_stale = self
            .consumer(cx, stream, name)?
            .is_none_or(|consumer| consumer.seen_ms + SEEN_RESOLUTION_MS <= now_ms);
        if is_stale {
            self.update_consumer(cx, stream, name, |consumer| consumer.seen_ms = now_ms)?;
        }
        Ok(is_stale)
    }

    pub fn pending_entry(&self, cx: &mut Context<'_>, stream: &Value, id: StreamId) -> Outcome<Option<Pending>> {
        let subkey = self.pending_subkey(id);
        stream
            .get(cx, &subkey)?
            .map(|value| Pending::decode((subkey, value)))
            .transpose()
    }

    pub fn prefetch_pending(&self, cx: &mut Context<'_>, stream: &Value, ids: impl Iterator<Item = StreamId>) -> Outcome<()> {
        stream.prefetch(cx, ids.map(|id| self.pending_subkey(id)))
    }

    /// Returns up to `count` pending entries with IDs in `ids` that `select` accepts.
    pub fn pending_entries(
        &self,
        cx: &mut Context<'_>,
        stream: &Value,
        ids: std::ops::RangeInclusive<StreamId>,
        count: usize,
        select: impl Fn(&Pending) -> bool,
    ) -> Outcome<Vec<Pending>> {
        let (span, mut found) = (StreamId::span(&self.subkey(b'p', &[]), *ids.start(), *ids.end()), Vec::new());
        let count = count.min(self.pending as usize);
        if count > 0 {
            stream.visit(cx, &span, Direction::Forward, count, |_, pair| {
                found.extend(Some(Pending::decode(pair)?).filter(&select));
                Ok(found.len() < count)
            })?;
        }
        Ok(found)
    }

    /// Returns the ID of the first or the last pending entry.
    pub fn pending_end(&self, cx: &mut Context<'_>, stream: &Value, direction: Direction) -> Outcome<Option<StreamId>> {
        let end = stream.first(cx, &Span::prefix(self.subkey(b'p', &[])), direction)?;
        Ok(end.map(|(subkey, _)| StreamId::of(&subkey)))
    }

    /// Adds a pending entry or replaces it, and keeps the counts of the group and its consumers.
    pub fn put_pending(&mut self, cx: &mut Context<'_>, stream: &mut Value, entry: &Pending) -> Outcome<()> {
        match self.pending_entry(cx, stream, entry.id)? {
            Some(old) => self.update_consumer(cx, stream, &old.consumer, |consumer| consumer.pending -= 1)?,
            None => self.pending += 1,
        }
        let now_ms = cx.now_ms();
        self.update_consumer(cx, stream, &entry.consumer, |consumer| {
            (consumer.pending, consumer.seen_ms) = (consumer.pending + 1, now_ms);
        })?;
        stream.put(
            cx,
            self.pending_subkey(entry.id),
            encode([entry.delivered_ms, entry.deliveries], &entry.consumer),
        )
    }

    pub fn remove_pending(&mut self, cx: &mut Context<'_>, stream: &mut Value, entry: &Pending) -> Outcome<()> {
        self.pending -= 1;
        self.update_consumer(cx, stream, &entry.consumer, |consumer| consumer.pending -= 1)?;
        stream.remove(cx, &self.pending_subkey(entry.id))
    }

    /// Returns how many entries the group has yet to read, if that is known. `first_id` is the ID of the stream's first entry.
    pub fn lag(&self, stream: &Value, first_id: StreamId) -> Option<i64> {
        let read = self
            .entries_read
            .filter(|_| stream.entries_added() > 0 && !has_deletion_from(stream, first_id, self.last_id));
        Some(
            stream
                .entries_added()
                .wrapping_sub(read.or_else(|| position(stream, first_id, self.last_id))?) as i64,
        )
    }

    /// Notes that the entries `ids` were delivered, which follow the group's last ID.
    pub fn advance(&mut self, cx: &mut Context<'_>, stream: &Value, ids: &[StreamId]) -> Outcome<()> {
        let is_counting = self.entries_read.is_some() && stream.max_deleted_id() == StreamId::MIN;
        let first_id = if is_counting || ids.is_empty() {
            StreamId::MIN
        } else {
            stream.end_id(cx, Direction::Forward)?
        };
        for &id in ids {
            self.entries_read = match self.entries_read {
                Some(read) if !has_deletion_from(stream, first_id, id) => Some(read.saturating_add(1).min(i64::MAX as u64)),
                _ => position(stream, first_id, id),
            };
            self.last_id = id;
        }
        Ok(())
    }

    /// Changes a consumer, and creates it if necessary.
    pub fn update_consumer(
        &self,
        cx: &mut Context<'_>,
        stream: &mut Value,
        name: &Bytes,
        update: impl FnOnce(&mut Consumer),
    ) -> Outcome<()> {
        let existing = self.consumer(cx, stream, name)?;
        self.has_new_consumer.set(self.has_new_consumer.get() || existing.is_none());
        let mut consumer = existing.unwrap_or_else(|| Consumer {
            name: name.clone(),
            seen_ms: cx.now_ms(),
            pending: 0,
        });
        update(&mut consumer);
        stream.put(cx, self.subkey(b'c', name), encode([consumer.seen_ms, consumer.pending], &[]))
    }

    fn remove_consumer(&mut self, cx: &mut Context<'_>, stream: &mut Value, consumer: &Consumer) -> Outcome<()> {
        let is_own = |entry: &Pending| entry.consumer == consumer.name;
        for entry in self.pending_entries(cx, stream, StreamId::MIN..=StreamId::MAX, consumer.pending as usize, is_own)? {
            self.remove_pending(cx, stream, &entry)?;
        }
        stream.remove(cx, &self.subkey(b'c', &consumer.name))
    }

    fn destroy(self, cx: &mut Context<'_>, stream: &mut Value) -> Outcome<()> {
        for tag in *b"pc" {
            for (subkey, _) in stream.range(cx, &Span::prefix(self.subkey(tag, &[])))? {
                stream.remove(cx, &subkey)?;
            }
        }
        stream.remove(cx, &[b"g", &self.name[..]].concat())
    }

    fn pending_subkey(&self, id: StreamId) -> Bytes {
        id.subkey(&self.subkey(b'p', &[]))
    }

    fn subkey(&self, tag: u8, rest: &[u8]) -> Bytes {
        [&[tag], &self.digest[..], rest].concat().into()
    }
}

/// Returns true if `XDEL` has left a hole in the stream at or after `id`.
fn has_deletion_from(stream: &Value, first_id: StreamId, id: StreamId) -> bool {
    let deleted = stream.max_deleted_id();
    stream.len > 0 && deleted != StreamId::MIN && first_id <= deleted && id <= deleted
}

/// Returns how many entries were ever added up to `id`, if that follows from the stream's counters.
fn position(stream: &Value, first_id: StreamId, id: StreamId) -> Option<u64> {
    let (added, last_id, deleted) = (stream.entries_added(), stream.last_id(), stream.max_deleted_id());
    if added == 0 || id == last_id || (stream.len == 0 && id < last_id) {
        return Some(added);
    }
    let has_no_hole = deleted == StreamId::MIN || deleted < first_id;
    (id < last_id && id <= first_id && has_no_hole).then(|| added - stream.len + u64::from(id == first_id))
}

pub fn no_such_group(key: &[u8], group: &[u8]) -> String {
    format!(
        "NOGROUP No such consumer group '{}' for key name '{}'",
        text(group),
        text(key)
    )
}

pub fn subcommand_syntax(args: &[Bytes]) -> Failure {
    let (command, subcommand) = (text(&args[0]).to_ascii_uppercase(), text(&args[1]));
    format!("ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} HELP.").into()
}

pub fn xgroup(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let [_, subcommand, key, name, rest @ ..] = args else {
        return Ok(crate::commands::table::help("xgroup"));
    };
    let (is_create, is_setid) = (is(subcommand, "create"), is(subcommand, "setid"));
    let (mut creates_stream, mut entries_read, mut options) = (false, None, rest.iter().skip(1));
    while let Some(word) = options.next() {
        if is(word, "mkstream") && is_create {
            creates_stream = true;
            continue;
        }
        let value = options
            .next()
            .filter(|_| is(word, "entriesread"))
            .ok_or_else(|| subcommand_syntax(args))?;
        entries_read = match integer(value)? {
            ..-1 => return Err("ERR value for ENTRIESREAD must be positive or -1".into()),
            read => u64::try_from(read).ok(),
        };
    }
    let mut stream = cx.open(key, Kind::Stream)?.or_else(|| creates_stream.then(|| Value::new(Kind::Stream))).ok_or(
        "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to \
         create an empty stream automatically.",
    )?;
    let existing = Group::open(cx, &stream, name)?;
    if is(subcommand, "destroy") {
        let Some(group) = existing else { return Ok(Reply::Integer(0)) };
        group.destroy(cx, &mut stream)?;
        cx.save_as(key, stream, Some(Event::stream("xgroup-destroy")))?;
        return Ok(Reply::Integer(1));
    }
    let operand = rest.first().ok_or(SYNTAX)?;
    if is_create {
        if rest.len() > 4 {
            return Err(subcommand_syntax(args));
        }
        let id = if operand == "$" {
            stream.last_id()
        } else {
            StreamId::parse(operand)?
        };
        if existing.is_some() {
            return Err("BUSYGROUP Consumer Group name already exists".into());
        }
        Group::new(name.clone(), id, entries_read).save(cx, key, stream)?;
        return cx.notify(Event::stream("xgroup-create"), key).map(|()| Reply::OK);
    }
    let mut group = existing.ok_or_else(|| no_such_group(key, name))?;
    let reply = if is_setid {
        if rest.len() > 3 {
            return Err(subcommand_syntax(args));
        }
        group.last_id = if operand == "$" {
            stream.last_id()
        } else {
            StreamId::parse_bound(operand, 0)?
        };
        group.entries_read = entries_read;
        cx.notify(Event::stream("xgroup-setid"), key)?;
        Reply::OK
    } else {
        match (group.consumer(cx, &stream, operand)?, is(subcommand, "createconsumer")) {
            (None, true) => group.touch_consumer(cx, &mut stream, operand).map(Reply::count)?,
            (Some(consumer), false) => {
                group.remove_consumer(cx, &mut stream, &consumer)?;
                cx.notify(Event::stream("xgroup-delconsumer"), key)?;
                Reply::count(consumer.pending)
            }
            _ => return Ok(Reply::Integer(0)),
        }
    };
    group.save(cx, key, stream).map(|()| reply)
}

pub fn xack(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let mut stream = cx.open_or_new(&args[1], Kind::Stream)?;
    let Some(mut group) = Group::open(cx, &stream, &args[2])? else {
        return Ok(Reply::Integer(0));
    };
    let ids: Vec<StreamId> = args[3..].iter().map(|id| StreamId::parse(id)).collect::<Outcome<_>>()?;
    group.prefetch_pending(cx, &stream, ids.iter().copied())?;
    let pending = group.pending;
    for id in ids {
        if let Some(entry) = group.pending_entry(cx, &stream, id)? {
            group.remove_pending(cx, &mut stream, &entry)?;
        }
    }
    if group.pending < pending {
        group.save(cx, &args[1], stream)?;
    }
    Ok(Reply::count(pending - group.pending))
}
