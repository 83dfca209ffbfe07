//! The value of a key: reading it from either side, comparing it, and the commands that write it.
//!
//! Collections are read in chunks, so that a large one does not stall the source. One that changes in between is read wrongly, and
//! the next pass corrects it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};

use super::connection::{Connection, Request, encode, request, scan_page, texts};
use super::stream::Stream;
use crate::resp::reply::Value as Reply;

/// The elements in one request or reply.
pub const CHUNK_ELEMENTS: usize = 1000;
/// The bytes of elements in one request, unless one element is larger.
const CHUNK_BYTES: usize = 256 << 10;
/// How far two expiry times may differ if one was computed from a remaining time.
pub const EXPIRY_TOLERANCE_MS: i64 = 2000;

pub struct Value {
    pub data: Data,
    /// Unix milliseconds.
    pub expires: Option<i64>,
    is_expiry_exact: bool,
}

#[derive(PartialEq)]
pub enum Data {
    String(Vec<u8>),
    List(Vec<Vec<u8>>),
    Set(BTreeSet<Vec<u8>>),
    Hash(BTreeMap<Vec<u8>, Vec<u8>>),
    SortedSet(BTreeMap<Vec<u8>, f64>),
    Stream(Box<Stream>),
    /// The type of a module, by name.
    Unsupported(String),
}

/// Reads the values of `keys`. The requests for different keys share their round trips.
pub async fn read(connection: &mut Connection, keys: &[Vec<u8>]) -> Result<Vec<Option<Value>>> {
    let is_expiry_exact = connection.has_expire_time;
    let expiry: &[u8] = if is_expiry_exact { b"PEXPIRETIME" } else { b"PTTL" };
    let requests = keys.iter().flat_map(|key| [request([b"TYPE", key]), request([expiry, key])]);
    let heads = connection.pipeline(requests.collect()).await?;
    let origin = if is_expiry_exact { 0 } else { connection.now_ms() };
    let mut values = Vec::new();
    // The index and the next request of each key that has more to read.
    let mut unfinished = Vec::new();
    for (key, [kind, expiry]) in keys.iter().zip(heads.as_chunks().0) {
        let data = match kind.text().context("expected the name of a type")? {
            "none" => None,
            "string" => Some(Data::String(Vec::new())),
            "list" => Some(Data::List(Vec::new())),
            "set" => Some(Data::Set(BTreeSet::new())),
            "hash" => Some(Data::Hash(BTreeMap::new())),
            "zset" => Some(Data::SortedSet(BTreeMap::new())),
            "stream" => Some(Data::Stream(Box::new(Stream::read(connection, key).await?))),
            other => Some(Data::Unsupported(other.into())),
        };
        let expiry = expiry.integer().context("expected an expiry")?;
        let value = data.filter(|_| expiry != -2).map(|data| Value {
            data,
            expires: (expiry >= 0).then_some(expiry.saturating_add(origin)),
            is_expiry_exact,
        });
        let first = value.as_ref().and_then(|value| value.data.chunk_request(key, b"0"));
        unfinished.extend(first.map(|request| (values.len(), request)));
        values.push(value);
    }
    while !unfinished.is_empty() {
        let (indexes, requests): (Vec<usize>, Vec<Request>) = std::mem::take(&mut unfinished).into_iter().unzip();
        for (index, reply) in indexes.into_iter().zip(connection.pipeline(requests).await?) {
            if let Some(value) = values[index].as_mut().filter(|_| reply != Reply::Null) {
                let cursor = value.data.add_chunk(reply)?;
                let next = cursor.and_then(|cursor| value.data.chunk_request(&keys[index], &cursor));
                unfinished.extend(next.map(|request| (index, request)));
            } else {
                values[index] = None;
            }
        }
    }
    Ok(values)
}

impl Data {
    fn chunk_request(&self, key: &[u8], cursor: &[u8]) -> Option<Request> {
        let scan = |name: &[u8]| request([name, key, cursor, b"COUNT", CHUNK_ELEMENTS.to_string().as_bytes()]);
        Some(match self {
            Data::String(_) => request([b"GET", key]),
            Data::List(items) => {
                let [first, last] = [items.len(), items.len() + CHUNK_ELEMENTS - 1].map(|index| index.to_string());
                request([b"LRANGE", key, first.as_bytes(), last.as_bytes()])
            }
            Data::Set(_) => scan(b"SSCAN"),
            Data::Hash(_) => scan(b"HSCAN"),
            Data::SortedSet(_) => scan(b"ZSCAN"),
            Data::Stream(_) | Data::Unsupported(_) => return None,
        })
    }

    /// Adds the reply to [`Data::chunk_request`], and returns the cursor if there is more.
    fn add_chunk(&mut self, reply: Reply) -> Result<Option<Vec<u8>>> {
        let (cursor, items) = match (&mut *self, reply) {
            (Data::String(data), Reply::Text(text)) => {
                *data = text;
                return Ok(None);
            }
            (Data::List(items), reply) => {
                let more = texts(reply)?;
                let is_full = more.len() == CHUNK_ELEMENTS;
                items.extend(more);
                return Ok(is_full.then(Vec::new));
            }
            (_, reply) => scan_page(reply)?,
        };
        let mut items = items.into_iter();
        while let Some(name) = items.next() {
            let mut value = || items.next().context("expected pairs in a reply");
            match self {
                Data::Set(members) => drop(members.insert(name)),
                Data::Hash(fields) => drop(fields.insert(name, value()?)),
                Data::SortedSet(scores) => drop(scores.insert(name, String::from_utf8(value()?)?.parse()?)),
                _ => anyhow::bail!("unexpected reply"),
            }
        }
        Ok(Some(cursor).filter(|cursor| cursor != b"0"))
    }
}

impl Value {
    pub fn is_copied_by(&self, copy: &Value) -> bool {
        let tolerance = if self.is_expiry_exact { 0 } else { EXPIRY_TOLERANCE_MS };
        let has_same_expiry = match (self.expires, copy.expires) {
            (Some(own), Some(other)) => (own - other).abs() <= tolerance,
            (own, other) => own == other,
        };
        has_same_expiry
            && match (&self.data, &copy.data) {
                (Data::Stream(own), Data::Stream(other)) => own.is_copied_by(other),
                (own, other) => own == other,
            }
    }

    /// Appends the requests that replace `key` with this value.
    pub fn write(&self, key: &[u8], out: &mut Vec<Request>) {
        if !matches!(self.data, Data::String(_)) {
            out.push(request([b"DEL", key]));
        }
        match &self.data {
            Data::String(data) => out.push(request([b"SET", key, data])),
            Data::List(items) => add_all(b"RPUSH", key, items.iter().map(|item| [&item[..]]), out),
            Data::Set(members) => add_all(b"SADD", key, members.iter().map(|member| [&member[..]]), out),
            Data::Hash(fields) => add_all(b"HSET", key, fields.iter().map(|(name, value)| [&name[..], value]), out),
            Data::SortedSet(scores) => {
                let texts: Vec<String> = scores.values().map(|score| format!("{score:e}")).collect();
                let pairs = texts.iter().zip(scores.keys());
                add_all(b"ZADD", key, pairs.map(|(score, member)| [score.as_bytes(), member]), out);
            }
            Data::Stream(stream) => stream.write(key, out),
            Data::Unsupported(_) => {}
        }
        out.extend(
            self.expires
                .map(|expires| request([b"PEXPIREAT", key, expires.to_string().as_bytes()])),
        );
    }
}

/// Appends as many requests as are needed to add all elements.
fn add_all<'a, const N: usize>(
    name: &'a [u8],
    key: &'a [u8],
    elements: impl Iterator<Item = [&'a [u8]; N]>,
    out: &mut Vec<Request>,
) {
    let mut elements = elements.peekable();
    while elements.peek().is_some() {
        let (mut args, mut bytes) = (vec![name, key], 0);
        while let Some(element) = elements.next_if(|_| bytes < CHUNK_BYTES && args.len() < N * CHUNK_ELEMENTS) {
            bytes += element.iter().map(|part| part.len()).sum::<usize>();
            args.extend(element);
        }
        out.push(encode(&args));
    }
}
