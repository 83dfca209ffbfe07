//! The JSON forms that all responses share. They follow `ferrite ctl --json`.

use std::fmt::Display;

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use client::Entry;
use serde::{Serialize, Serializer};

/// A key or a value: text if it is valid UTF-8, and otherwise `{"hex": ...}`.
#[derive(Debug)]
pub struct Data(pub Bytes);

/// A 64-bit number. It is a string, because JavaScript and jq would round it.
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

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match str::from_utf8(&self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => serializer.collect_map([("hex", hex::encode(&self.0))]),
        }
    }
}

impl<T: Display> Serialize for Digits<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl EntryView {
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

/// Returns one line of JSON. `data_bytes` estimates the size of its keys and values.
pub fn encode(value: &impl Serialize, data_bytes: usize) -> Vec<u8> {
    let mut line = Vec::with_capacity(data_bytes + 256);
    serde_json::to_writer(&mut line, value).expect("all field names are strings");
    line.push(b'\n');
    line
}

pub fn json(status: StatusCode, body: Bytes) -> Response {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    let content_type = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

/// Returns a successful response that has no keys or values.
pub fn small(value: &impl Serialize) -> Response {
    json(StatusCode::OK, encode(value, 0).into())
}
