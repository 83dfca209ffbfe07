//! Commands that add, remove and list the entries of a stream.
//!
//! An entry's subkey is `e` and its ID, and its value has the fields and values. The head stores the last ID, the highest deleted
//! ID and the number of entries ever added. `group` describes the elements of consumer groups.

pub mod claim;
pub mod dump;
pub mod group;
pub mod id;
pub mod info;
pub mod read;

use bytes::Bytes;

use self::id::StreamId;
pub use self::read::{block_option, stream_options};
use super::args::{NO_SUCH_KEY, SYNTAX, integer, is, wrong_arity};
use super::members::save_removal;
use crate::Reply;
use crate::codec::{Decoder, put_bytes};
use crate::context::{Context, Failure, Outcome};
use crate::layout::Direction::{self, Backward, Forward};
use crate::layout::Span;
use crate::pubsub::keyspace::Event;
use crate::storage::Pair;
use crate::value::{Kind, Value};

const ENTRIES: &[u8] = b"e";
/// Trimming with `~` removes entries in runs of this many, as Redis removes whole nodes. Only `LIMIT` cuts a run short.
const TRIM_RUN: u64 = 100;
const TRIM_LIMIT_DEFAULT: u64 = 100 * TRIM_RUN;

impl Value {
    fn last_id(&self) -> StreamId {
        StreamId::new(self.numbers[0], self.numbers[1])
    }

    fn set_last_id(&mut self, id: StreamId) {
        (self.numbers[0], self.numbers[1]) = (id.ms, id.seq);
    }

    fn max_deleted_id(&self) -> StreamId {
        StreamId::new(self.numbers[2], self.numbers[3])
    }

    fn set_max_deleted_id(&mut self, id: StreamId) {
        (self.numbers[2], self.numbers[3]) = (id.ms, id.seq);
    }

    fn entries_added(&self) -> u64 {
        self.numbers[4]
    }

    /// Returns up to `count` entries with IDs from `first` to `last`.
    fn entries(
        &self,
        cx: &mut Context<'_>,
        first: StreamId,
        last: StreamId,
        direction: Direction,
        count: usize,
    ) -> Outcome<Vec<Pair>> {
        // The head alone answers a reader that has caught up.
        let count = if first > self.last_id() {
            0
        } else {
            count.min(self.len as usize)
        };
        self.slice(cx, &StreamId::span(ENTRIES, first, last), direction, 0, count)
    }

    /// Returns the first or the last entry.
    fn end_entry(&self, cx: &mut Context<'_>, direction: Direction) -> Outcome<Option<Pair>> {
        Ok(self.entries(cx, StreamId::MIN, StreamId::MAX, direction, 1)?.pop())
    }

    /// Returns the ID of the first or the last entry, or 0-0 if there is none.
    fn end_id(&self, cx: &mut Context<'_>, direction: Direction) -> Outcome<StreamId> {
        Ok(self
            .end_entry(cx, direction)?
            .map_or(StreamId::MIN, |(subkey, _)| StreamId::of(&subkey)))
    }

    fn entry(&self, cx: &mut Context<'_>, id: StreamId) -> Outcome<Option<Pair>> {
        let subkey = id.subkey(ENTRIES);
        Ok(self.get(cx, &subkey)?.map(|fields| (subkey, fields)))
    }
}

/// Returns the subkeys of all entries.
pub fn entry_span() -> Span {
    StreamId::span(ENTRIES, StreamId::MIN, StreamId::MAX)
}

fn encode_fields(fields: &[Bytes]) -> Bytes {
    let mut encoded = Vec::new();
    fields.iter().for_each(|field| put_bytes(&mut encoded, field));
    encoded.into()
}

fn decode_fields(encoded: Bytes) -> Outcome<Vec<Bytes>> {
    let fields = Decoder(encoded).all(Decoder::bytes);
    fields.ok_or_else(|| Failure::corrupt("stream entry"))
}

fn entry_reply((subkey, fields): Pair) -> Outcome {
    let fields = decode_fields(fields)?;
    Ok(Reply::Array(vec![StreamId::of(&subkey).into(), Reply::bulks(fields)]))
}

fn entries_reply(entries: Vec<Pair>) -> Outcome {
    entries.into_iter().map(entry_reply).collect::<Outcome<_>>().map(Reply::Array)
}

#[derive(Clone, Copy)]
enum Threshold {
    MaxLen(u64),
    MinId(StreamId),
}

/// The options of `XADD` and `XTRIM`.
#[derive(Default)]
struct Options {
    threshold: Option<Threshold>,
    is_approximate: bool,
    limit: Option<u64>,
    must_exist: bool,
    /// The ID for `XADD`, or its time if the sequence number is automatic, or `None` for `*`.
    id: Option<(u64, Option<u64>)>,
}

impl Options {
    /// Parses the options, and for `XADD` the ID. Returns the arguments that follow.
    fn parse(mut args: &[Bytes], is_xadd: bool) -> Outcome<(Options, &[Bytes])> {
        let mut options = Options::default();
        while let [word, rest @ ..] = args {
            args = rest;
            match rest {
                [_, ..] if is(word, "maxlen") || is(word, "minid") => args = options.parse_threshold(word, rest)?,
                [limit, rest @ ..] if is(word, "limit") => {
                    let limit = u64::try_from(integer(limit)?).map_err(|_| "ERR The LIMIT argument must be >= 0.")?;
                    (options.limit, args) = (Some(limit), rest);
                }
                _ if !is_xadd => return Err(SYNTAX.into()),
                _ if is(word, "nomkstream") => options.must_exist = true,
                _ => {
                    options.id = (word != "*").then(|| StreamId::parse_new(word)).transpose()?;
                    break;
                }
            }
        }
        let fault = match (options.threshold, options.limit) {
            (None, Some(1..)) => "LIMIT cannot be used without specifying a trimming strategy",
            (None, _) if !is_xadd => "XTRIM must be called with a trimming strategy",
            (_, Some(_)) if !options.is_approximate => "LIMIT cannot be used without the special ~ option",
            _ => return Ok((options, args)),
        };
        Err(format!("ERR syntax error, {fault}").into())
    }

    fn parse_threshold<'a>(&mut self, word: &[u8], args: &'a [Bytes]) -> Outcome<&'a [Bytes]> {
        if self.threshold.is_some() {
            return Err("ERR syntax error, MAXLEN and MINID options at the same time are not compatible".into());
        }
        let has_operator = args.len() > 1 && (args[0] == "~" || args[0] == "=");
        self.is_approximate = has_operator && args[0] == "~";
        let args = &args[usize::from(has_operator)..];
        self.threshold = Some(if is(word, "maxlen") {
            Threshold::MaxLen(u64::try_from(integer(&args[0])?).map_err(|_| "ERR The MAXLEN argument must be >= 0.")?)
        } else {
            Threshold::MinId(StreamId::parse(&args[0])?)
        });
        Ok(&args[1..])
    }

    fn trim(&self, cx: &mut Context<'_>, stream: &mut Value) -> Outcome<()> {
        let (count, below) = match self.threshold {
            None => return Ok(()),
            Some(Threshold::MaxLen(len)) => (stream.len.saturating_sub(len), None),
            Some(Threshold::MinId(id)) => (stream.len, Some(id)),
        };
        let len = stream.len;
        let whole_runs = |count: u64| {
            if self.is_approximate && count < len {
                count - count % TRIM_RUN
            } else {
                count
            }
        };
        let limit = match self.limit.unwrap_or(TRIM_LIMIT_DEFAULT) {
            limit @ 1.. if self.is_approximate => limit,
            _ => len,
        };
        // The limit applies after the rounding. Otherwise a limit below one run would never remove anything.
        let count = whole_runs(count).min(limit.next_multiple_of(TRIM_RUN));
        let mut span = entry_span();
        if let Some(id) = below {
            span.end = id.subkey(ENTRIES);
        }
        let mut subkeys = Vec::new();
        if count > 0 {
            stream.visit(cx, &span, Forward, count as usize, |_, (subkey, _)| {
                subkeys.push(Bytes::copy_from_slice(&subkey));
                Ok((subkeys.len() as u64) < count)
            })?;
        }
        subkeys.truncate(whole_runs(subkeys.len() as u64).min(limit) as usize);
        stream.len -= subkeys.len() as u64;
        subkeys.iter().try_for_each(|subkey| stream.remove(cx, subkey))
    }
}

pub fn xadd(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (options, fields) = Options::parse(&args[2..], true)?;
    if fields.is_empty() || fields.len() % 2 == 1 {
        return Err(wrong_arity(args));
    }
    if options.id == Some((0, Some(0))) {
        return Err("ERR The ID specified in XADD must be greater than 0-0".into());
    }
    let mut stream = match cx.open(&args[1], Kind::Stream)? {
        None if options.must_exist => return Ok(Reply::Null),
        stream => stream.unwrap_or_else(|| Value::new(Kind::Stream)),
    };
    let next = stream
        .last_id()
        .next()
        .ok_or("ERR The stream has exhausted the last possible ID, unable to add more items")?;
    let id = match options.id {
        None => next.max(StreamId::new(cx.now_ms(), 0)),
        Some((ms, None)) if ms == next.ms => next,
        Some((ms, seq)) => StreamId::new(ms, seq.unwrap_or(0)),
    };
    if id < next {
        return Err("ERR The ID specified in XADD is equal or smaller than the target stream top item".into());
    }
    stream.put(cx, id.subkey(ENTRIES), encode_fields(fields))?;
    stream.set_last_id(id);
    stream.len += 1;
    stream.numbers[4] += 1;
    let len = stream.len;
    options.trim(cx, &mut stream)?;
    let is_trimmed = stream.len < len;
    cx.save(&args[1], stream)?;
    if is_trimmed {
        cx.notify(Event::stream("xtrim"), &args[1])?;
    }
    Ok(id.into())
}

pub fn xtrim(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (options, _) = Options::parse(&args[2..], false)?;
    let mut stream = cx.open_or_new(&args[1], Kind::Stream)?;
    let len = stream.len;
    options.trim(cx, &mut stream)?;
    save_removal(cx, &args[1], stream, len)
}

pub fn xdel(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let Some(mut stream) = cx.open(&args[1], Kind::Stream)? else {
        return Ok(Reply::Integer(0));
    };
    let ids: Vec<StreamId> = args[2..].iter().map(|id| StreamId::parse(id)).collect::<Outcome<_>>()?;
    stream.prefetch(cx, ids.iter().map(|id| id.subkey(ENTRIES)))?;
    let len = stream.len;
    for id in ids {
        if let Some((subkey, _)) = stream.entry(cx, id)? {
            stream.remove(cx, &subkey)?;
            stream.set_max_deleted_id(id.max(stream.max_deleted_id()));
            stream.len -= 1;
        }
    }
    save_removal(cx, &args[1], stream, len)
}

/// `XRANGE` and `XREVRANGE`.
pub fn xrange(cx: &mut Context<'_>, args: &[Bytes], direction: Direction) -> Outcome {
    let (first, last) = if direction == Forward {
        (&args[2], &args[3])
    } else {
        (&args[3], &args[2])
    };
    let (first, last, mut count) = (StreamId::parse_start(first)?, StreamId::parse_end(last)?, usize::MAX);
    for option in args[4..].chunks(2) {
        match option {
            [word, value] if is(word, "count") => count = integer(value)?.max(0) as usize,
            _ => return Err(SYNTAX.into()),
        }
    }
    match cx.open(&args[1], Kind::Stream)? {
        None => Ok(Reply::Array(Vec::new())),
        Some(_) if count == 0 => Ok(Reply::NullArray),
        Some(stream) => entries_reply(stream.entries(cx, first, last, direction, count)?),
    }
}

pub fn xsetid(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (id, mut added, mut deleted) = (StreamId::parse(&args[2])?, None, StreamId::MIN);
    for option in args[3..].chunks(2) {
        match option {
            [word, value] if is(word, "entriesadded") => {
                added = Some(u64::try_from(integer(value)?).map_err(|_| "ERR entries_added must be positive")?);
            }
            [word, value] if is(word, "maxdeletedid") => deleted = StreamId::parse(value)?,
            _ => return Err(SYNTAX.into()),
        }
        if id < deleted {
            return Err("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id".into());
        }
    }
    let mut stream = cx.open(&args[1], Kind::Stream)?.ok_or(NO_SUCH_KEY)?;
    if id < stream.end_id(cx, Backward)? {
        return Err("ERR The ID specified in XSETID is smaller than the target stream top item".into());
    }
    if added.is_some_and(|added| added < stream.len) {
        return Err("ERR The entries_added specified in XSETID is smaller than the target stream length".into());
    }
    stream.set_last_id(id);
    stream.numbers[4] = added.unwrap_or(stream.entries_added());
    if deleted != StreamId::MIN {
        stream.set_max_deleted_id(deleted);
    }
    cx.save(&args[1], stream).map(|()| Reply::OK)
}
