//! The content of a string. A long one is stored in chunks, so that a small change rewrites little, and no record is too large.
//!
//! A chunk that is missing or short stands for zeros, so a sparse bitmap takes little space.

use std::ops::Range;

use bytes::Bytes;

use crate::context::Context;
use crate::error::{Failure, Outcome};
use crate::layout::{Direction, Span};
use crate::value::{Body, Kind, Value};

/// Redis's `proto-max-bulk-len`.
pub(crate) const STRING_BYTES_MAX: u64 = 512 << 20;
const CHUNK_BYTES: u64 = 32 << 10;
/// A string stays in its head up to this length, so that `GET` takes one request. Every command on a key loads its head, including
/// `TTL` and `UNLINK`. A stored head can be [longer](crate::migrate).
const HEAD_BYTES_MAX: u64 = 2 * CHUNK_BYTES;

fn subkey(chunk: u64) -> Bytes {
    [&b"c"[..], &(chunk as u32).to_be_bytes()].concat().into()
}

impl Value {
    pub fn from_string(data: Bytes) -> Value {
        Value {
            len: data.len() as u64,
            body: Body::Bytes(data),
            ..Value::new(Kind::String)
        }
    }

    /// Replaces the content of a string, and keeps its expiry and flags.
    pub fn set_string(&mut self, data: Bytes) {
        (self.len, self.body) = (data.len() as u64, Body::Bytes(data));
    }

    /// Returns the whole string.
    pub fn string(&self, cx: &mut Context<'_>) -> Outcome<Bytes> {
        self.substring(cx, 0..self.len)
    }

    /// Returns a part of the string. Bytes beyond its end are zeros.
    pub fn substring(&self, cx: &mut Context<'_>, range: Range<u64>) -> Outcome<Bytes> {
        let len = (range.end - range.start) as usize;
        cx.check_reply_size(len)?;
        if let Body::Bytes(data) = &self.body
            && range.end <= self.len
        {
            return Ok(data.slice(range.start as usize..range.end as usize));
        }
        let mut out = vec![0; len];
        self.visit_stored(cx, range.clone(), |offset, part| {
            out[(offset - range.start) as usize..][..part.len()].copy_from_slice(part);
            true
        })?;
        Ok(out.into())
    }

    /// Calls `visit` with the offset and the bytes of each stored part of `range`, until it returns false. The rest is zeros.
    pub fn visit_stored(
        &self,
        cx: &mut Context<'_>,
        range: Range<u64>,
        mut visit: impl FnMut(u64, &[u8]) -> bool,
    ) -> Outcome<()> {
        let mut clip = |offset: u64, data: &[u8]| {
            let (start, end) = (range.start.max(offset), range.end.min(offset + data.len() as u64));
            start >= end || visit(start, &data[(start - offset) as usize..(end - offset) as usize])
        };
        if let Body::Bytes(data) = &self.body {
            clip(0, data);
            return Ok(());
        }
        let chunks = range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES);
        let span = Span::new(subkey(chunks.start), subkey(chunks.end));
        self.visit(cx, &span, Direction::Forward, chunks.count(), |_, (subkey, data)| {
            let chunk = subkey.last_chunk().ok_or_else(|| Failure::corrupt("string"))?;
            Ok(clip(u64::from(u32::from_be_bytes(*chunk)) * CHUNK_BYTES, &data))
        })
    }

    /// Overwrites the string from `offset` on. It grows as necessary, and is padded with zeros.
    pub fn write_at(&mut self, cx: &mut Context<'_>, offset: u64, data: &[u8]) -> Outcome<()> {
        let end = offset + data.len() as u64;
        self.len = self.len.max(end);
        if let Body::Bytes(old) = &self.body {
            if self.len <= HEAD_BYTES_MAX {
                self.body = Body::Bytes(overwrite(old, offset as usize, data));
                return Ok(());
            }
            self.split(cx)?;
        }
        for chunk in offset / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES) {
            let base = chunk * CHUNK_BYTES;
            let (from, to) = (offset.max(base), end.min(base + CHUNK_BYTES));
            let old = if to - from == CHUNK_BYTES {
                None
            } else {
                self.get(cx, &subkey(chunk))?
            };
            let part = &data[(from - offset) as usize..(to - offset) as usize];
            self.put(
                cx,
                subkey(chunk),
                overwrite(&old.unwrap_or_default(), (from - base) as usize, part),
            )?;
        }
        Ok(())
    }

    pub fn is_too_long_for_head(&self) -> bool {
        matches!(self.body, Body::Bytes(_)) && self.len > HEAD_BYTES_MAX
    }

    /// Moves a string from its head into chunks.
    pub fn split(&mut self, cx: &mut Context<'_>) -> Outcome<()> {
        let Body::Bytes(data) = &self.body else { return Ok(()) };
        let chunks = (0..).zip(data.chunks(CHUNK_BYTES as usize));
        let pairs = chunks.map(|(chunk, part)| (subkey(chunk), data.slice_ref(part))).collect();
        self.spill(cx, pairs).map(drop)
    }
}

fn overwrite(old: &[u8], offset: usize, data: &[u8]) -> Bytes {
    let mut new = old.to_vec();
    new.resize(new.len().max(offset + data.len()), 0);
    new[offset..][..data.len()].copy_from_slice(data);
    new.into()
}
