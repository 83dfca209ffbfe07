//! The forms that all responses share. Their JSON follows `ferrite ctl --json`.

use std::fmt::Display;

use axum::http::StatusCode;
use bytes::Bytes;
use client::{Checkpoint, Entry};
use futures::stream::BoxStream;
use serde::{Serialize, Serializer};

/// The encoding of a request and its response. Both have the same fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Json,
    MessagePack,
}

/// What an operation returns.
pub enum Reply {
    Whole(StatusCode, Bytes),
    Stream(BoxStream<'static, Event>),
}

/// One message of a stream.
pub enum Event {
    /// The checkpoint is absent within a snapshot.
    Changes(Option<Checkpoint>, Bytes),
    Page(Bytes),
    /// The stream ends with it.
    Error(Bytes),
}

/// A key or a value. In JSON it is text if it is valid UTF-8, and otherwise `{"hex": ...}`.
#[derive(Debug)]
pub struct Data(pub Bytes);

/// A 64-bit number. In JSON it is a string, because JavaScript and jq would round it.
#[derive(Debug)]
pub struct Digits<T = u64>(pub T);

#[derive(Debug, Serialize)]
pub struct EntryView {
    pub key: Data,
    value: Data,
    commit_ts: Digits,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
}

impl Format {
    /// Returns one line of JSON, or one map. `data_bytes` estimates the size of its keys and values.
    pub fn encode(self, value: &impl Serialize, data_bytes: usize) -> Vec<u8> {
        let mut body = Vec::with_capacity(data_bytes + 256);
        match self {
            Format::Json => {
                serde_json::to_writer(&mut body, value).expect("all field names are strings");
                body.push(b'\n');
            }
            Format::MessagePack => rmp_serde::encode::write_named(&mut body, value).expect("a vector takes any write"),
        }
        body
    }

    /// Returns a successful reply that has no values.
    pub fn small(self, value: &impl Serialize) -> Reply {
        Reply::Whole(StatusCode::OK, self.encode(value, 0).into())
    }
}

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !serializer.is_human_readable() {
            return serializer.serialize_bytes(&self.0);
        }
        match str::from_utf8(&self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => serializer.collect_map([("hex", hex::encode(&self.0))]),
        }
    }
}

impl<T: Display + Serialize> Serialize for Digits<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(&self.0)
        } else {
            self.0.serialize(serializer)
        }
    }
}

impl EntryView {
    /// The field names and numbers of an entry take about this much.
    pub const OVERHEAD_BYTES: usize = 40;

    /// Returns the size of the key and the value.
    pub fn bytes(&self) -> usize {
        self.key.0.len() + self.value.0.len()
    }
}

impl From<Entry> for EntryView {
    fn from(entry: Entry) -> EntryView {
        EntryView {
            expires_at_ms: entry.expires_at_ms(),
            key: Data(entry.key),
            value: Data(entry.value),
            commit_ts: Digits(entry.commit_ts.0),
        }
    }
}

pub fn is_false(flag: &bool) -> bool {
    !flag
}
