//! Turborepo's status, event and query endpoints, and the format in which its artifacts are stored.
//!
//! An artifact is useless without the signature in its headers, and fails verification with that of another upload. Both are
//! therefore one blob: the length of the headers (4 bytes, little-endian), the headers as JSON, and the artifact.

use ::http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header};
use blob_store::{Content, Key};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use serde_json::{Map, Value, json};

use super::{Call, Service, json as json_response, status};
use crate::body::Body;
use crate::cache::{Cache, Download};
use crate::error::Error;
use crate::migrate;
use crate::name::{Target, TargetKind, team, turbo_key};
use crate::tier::Id;

/// The headers that are returned with an artifact: its signature, task duration, commit and hash of uncommitted changes.
const STORED_HEADERS: [HeaderName; 4] = [
    HeaderName::from_static("x-artifact-tag"),
    HeaderName::from_static("x-artifact-duration"),
    HeaderName::from_static("x-artifact-sha"),
    HeaderName::from_static("x-artifact-dirty-hash"),
];
/// The maximum body size of a query or an event report.
const BODY_MAX: usize = 1 << 20;
/// The maximum size of the stored headers. The router's limit on a request's headers keeps them below it.
pub(crate) const STORED_HEADERS_MAX: usize = 64 << 10;
/// The size of the field that holds the length of the headers.
const LEN: usize = 4;

/// An open entry, with the headers to return.
pub(crate) struct Artifact {
    pub blob: Download,
    /// Where the client's bytes start in the blob.
    pub offset: u64,
    pub headers: HeaderMap,
}

impl Artifact {
    /// Returns an entry whose blob holds only the client's bytes.
    pub(crate) fn whole(blob: Download, headers: HeaderMap) -> Artifact {
        Artifact {
            blob,
            offset: 0,
            headers,
        }
    }
}

impl Service {
    pub(super) async fn turbo<B>(&self, call: Call<'_, B>) -> Result<Response<Body>, Error>
    where
        B: http_body::Body<Data = Bytes> + Unpin + Send,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        call.caller.check_read()?;
        match (&call.target.what, call.request.method()) {
            (TargetKind::TurboStatus, &Method::GET) => Ok(json_response(StatusCode::OK, &json!({ "status": "enabled" }))),
            (TargetKind::TurboEvents, &Method::POST) => {
                self.small_body(call).await?;
                Ok(json_response(StatusCode::OK, &json!({})))
            }
            (TargetKind::TurboQuery, &Method::POST) => {
                let team = team(call.request.uri().query().unwrap_or_default());
                let target = call.target;
                let body = self.small_body(call).await?;
                self.turbo_query(target, &team, &body).await
            }
            _ => Ok(status(StatusCode::METHOD_NOT_ALLOWED)),
        }
    }

    async fn small_body<B>(&self, call: Call<'_, B>) -> Result<Bytes, Error>
    where
        B: http_body::Body<Data = Bytes> + Unpin + Send,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let body = http_body_util::Limited::new(call.request.into_body(), BODY_MAX);
        let body = self.cache.pace.next(call.start, 0, body.collect()).await?;
        Ok(body.map_err(Error::Body)?.to_bytes())
    }

    /// Handles `{"hashes": [..]}` by returning the metadata of each artifact.
    async fn turbo_query(&self, target: &Target, team: &str, body: &[u8]) -> Result<Response<Body>, Error> {
        const INVALID_QUERY: Error = Error::Malformed("invalid query: expected {\"hashes\": [..]}");
        let query: Value = serde_json::from_slice(body).map_err(|_| INVALID_QUERY)?;
        let hashes = query["hashes"].as_array().ok_or(INVALID_QUERY)?;
        let mut found = Map::new();
        for hash in hashes {
            let hash = hash.as_str().ok_or(INVALID_QUERY)?;
            let key = turbo_key(&target.instance, team, hash);
            let artifact = open(&self.cache, target.id(key, Content::Named)).await?;
            let info = artifact.map_or(Value::Null, |found| {
                info(found.blob.content_len() - found.offset, &found.headers)
            });
            found.insert(hash.to_owned(), info);
        }
        Ok(json_response(StatusCode::OK, &Value::Object(found)))
    }
}

/// Returns the key under which an artifact is stored together with its headers.
pub(super) fn bundle_key(artifact: Key) -> Key {
    Key::named(&["turbo-bundle", &artifact.to_string()])
}

/// Returns all keys that may hold a part of an artifact.
pub(crate) fn stored_keys(artifact: Key) -> [Key; 3] {
    [bundle_key(artifact), artifact, migrate::headers_key(artifact)]
}

/// Returns the bytes that precede an artifact that is uploaded with these headers.
pub(super) fn prefix(headers: &HeaderMap) -> Vec<u8> {
    let mut stored = Map::new();
    for name in &STORED_HEADERS {
        if let Some(value) = headers.get(name).and_then(|value| value.to_str().ok()) {
            stored.insert(name.to_string(), value.into());
        }
    }
    let text = Value::Object(stored).to_string();
    [&(text.len() as u32).to_le_bytes()[..], text.as_bytes()].concat()
}

/// Opens the artifact whose path gives `id`.
pub(super) async fn open(cache: &Cache, id: Id<'_>) -> Result<Option<Artifact>, Error> {
    let key = bundle_key(id.key);
    let Some(mut blob) = cache.open(Id { key, ..id }).await? else {
        return migrate::open_artifact(cache, id).await;
    };
    let start = blob.read_start(LEN).await?;
    let len = start.first_chunk::<LEN>().map(|len| u32::from_le_bytes(*len) as usize);
    let Some(len) = len.filter(|len| *len <= STORED_HEADERS_MAX) else {
        return Ok(None);
    };
    let start = blob.read_start(LEN + len).await?;
    Ok(start.get(LEN..LEN + len).map(|stored| Artifact {
        blob,
        offset: (LEN + len) as u64,
        headers: decode_headers(stored),
    }))
}

pub(crate) fn decode_headers(bytes: &[u8]) -> HeaderMap {
    let stored: Map<String, Value> = serde_json::from_slice(bytes).unwrap_or_default();
    let mut headers = HeaderMap::new();
    for name in &STORED_HEADERS {
        let value = stored.get(name.as_str()).and_then(Value::as_str);
        if let Some(value) = value.and_then(|value| HeaderValue::from_str(value).ok()) {
            headers.insert(name.clone(), value);
        }
    }
    headers
}

/// The response to `--preflight`. Turborepo sends its token only if `Authorization` is listed. There is no
/// `Access-Control-Allow-Origin`, so a browser's preflight still fails.
pub(super) fn preflight() -> Response<Body> {
    let headers = "Authorization, Content-Type, User-Agent, x-artifact-tag, x-artifact-duration, x-artifact-sha, \
                   x-artifact-dirty-hash, x-artifact-client-ci, x-artifact-client-interactive";
    let mut response = status(StatusCode::OK);
    response.headers_mut().extend([
        (header::ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static(headers)),
        (
            header::ACCESS_CONTROL_ALLOW_METHODS,
            HeaderValue::from_static("GET, HEAD, PUT, POST, OPTIONS"),
        ),
    ]);
    response
}

fn info(len: u64, headers: &HeaderMap) -> Value {
    let text = |name: &HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let duration = text(&STORED_HEADERS[1])
        .and_then(|value| value.parse::<u64>().ok())
        .unwrap_or(0);
    let mut info = json!({ "size": len, "taskDurationMs": duration });
    // The specification allows a string or no field, but not null.
    if let Some(tag) = text(&STORED_HEADERS[0]) {
        info["tag"] = tag.into();
    }
    info
}
