//! Turborepo's status, event and query endpoints, and the headers that are stored with its artifacts.

use ::http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header};
use blob_store::{Content, Key};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use serde_json::{Map, Value, json};

use super::{Call, Service, json as json_response, status};
use crate::body::Body;
use crate::cache::Coding;
use crate::error::Error;
use crate::name::{Target, TargetKind, team, turbo_key};

/// The headers that are returned with an artifact: its signature, task duration, commit and hash of uncommitted changes.
const STORED_HEADERS: [HeaderName; 4] = [
    HeaderName::from_static("x-artifact-tag"),
    HeaderName::from_static("x-artifact-duration"),
    HeaderName::from_static("x-artifact-sha"),
    HeaderName::from_static("x-artifact-dirty-hash"),
];
/// The maximum body size of a query or an event report.
const BODY_MAX: usize = 1 << 20;
/// The maximum total size of the stored headers.
const STORED_HEADERS_MAX: u64 = 16 << 10;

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
            let id = target.id(key, Content::Named);
            let len = self.cache.renew(&[id]).await?.into_iter().next().flatten();
            let info = match (len, self.turbo_headers(target, key).await?) {
                (Some(len), Some(headers)) => info(len, &headers),
                _ => Value::Null,
            };
            found.insert(hash.to_owned(), info);
        }
        Ok(json_response(StatusCode::OK, &Value::Object(found)))
    }

    /// Stores the headers of an artifact as a separate blob.
    pub(super) async fn store_turbo_headers(&self, artifact: Key, target: &Target, headers: &HeaderMap) -> Result<(), Error> {
        let mut stored = Map::new();
        for name in &STORED_HEADERS {
            if let Some(value) = headers.get(name).and_then(|value| value.to_str().ok()) {
                stored.insert(name.to_string(), value.into());
            }
        }
        let bytes = Bytes::from(Value::Object(stored).to_string());
        let id = target.id(headers_key(&artifact), Content::Named);
        self.cache.put(id, bytes, Coding::Identity).await.map(drop)
    }

    /// Returns the stored headers of an artifact. `None` means that they are gone, which makes the artifact unusable because they
    /// include its signature.
    pub(super) async fn turbo_headers(&self, target: &Target, artifact: Key) -> Result<Option<HeaderMap>, Error> {
        let id = target.id(headers_key(&artifact), Content::Named);
        let Some(bytes) = self.cache.read(id, STORED_HEADERS_MAX).await? else {
            return Ok(None);
        };
        let stored: Map<String, Value> = serde_json::from_slice(&bytes).unwrap_or_default();
        let mut headers = HeaderMap::new();
        for name in &STORED_HEADERS {
            let value = stored.get(name.as_str()).and_then(Value::as_str);
            if let Some(value) = value.and_then(|value| HeaderValue::from_str(value).ok()) {
                headers.insert(name.clone(), value);
            }
        }
        Ok(Some(headers))
    }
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

fn headers_key(artifact: &Key) -> Key {
    Key::named(&["turbo-headers", &artifact.to_string()])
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
