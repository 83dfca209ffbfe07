//! The plain HTTP protocols. They differ in their paths ([`crate::name`]) and in the responses that they expect.

mod dav;
pub(crate) mod headers;
mod rejection;
pub(crate) mod turbo;
mod upload;

use std::sync::Arc;

use ::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use base::MonoTime;
use blob_store::{Content, Encoding, Form};
use bytes::Bytes;

pub use self::rejection::reject;
use self::rejection::reject_for;
use self::turbo::Artifact;
use crate::access::Caller;
use crate::action;
use crate::body::{self, Body, BoxError};
use crate::cache::{self, Cache, Download};
use crate::error::Error;
use crate::metrics::{Meter, Meters, Op};
use crate::name::{self, Protocol, Target, TargetKind};
use crate::tier::Id;
use crate::wire::Loans;

/// Handles the requests of all HTTP protocols.
pub struct Service {
    pub cache: Cache,
    pub meters: Arc<Meters>,
}

/// A request whose path has been parsed.
struct Call<'a, B> {
    caller: &'a Caller,
    target: &'a Target,
    meter: Arc<Meter>,
    request: Request<B>,
    /// The connection's `sendfile` queue, if it has one.
    loans: Option<&'a Loans>,
    start: MonoTime,
}

impl Service {
    /// Handles a request for a path of [`crate::name`].
    pub async fn handle<B>(&self, caller: &Caller, request: Request<B>, loans: Option<&Loans>) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Unpin + Send,
        B::Error: Into<BoxError>,
    {
        let start = MonoTime::now();
        let target = match name::parse(request.uri().path(), request.uri().query().unwrap_or_default()) {
            Ok(target) => target,
            Err(error) => return reject(&error),
        };
        let call = Call {
            caller,
            target: &target,
            meter: self.meters.of(target.protocol, &target.instance),
            request,
            loans,
            start,
        };
        let (meter, method) = (call.meter.clone(), call.request.method().clone());
        let result = self.dispatch(call).await;
        let failure = result.as_ref().err().and_then(Error::failure);
        match method {
            Method::GET => meter.end(Op::Get, start, failure),
            Method::PUT => meter.end(Op::Put, start, failure),
            _ => meter.fail(failure),
        }
        result.unwrap_or_else(|error| {
            error.log();
            reject_for(target.protocol, &method, caller.check_read().is_ok(), &error)
        })
    }

    /// Rejects a request whose credentials are wrong, in the format of its protocol.
    pub async fn deny<B>(&self, request: Request<B>, error: &Error) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Unpin + Send,
    {
        let (head, body) = request.into_parts();
        if !head.headers.contains_key(header::EXPECT) {
            upload::drain(self.cache.pace, MonoTime::now(), 0, upload::DRAIN_MAX_UNAUTHORIZED, body).await;
        }
        match name::parse(head.uri.path(), "") {
            Ok(target) => reject_for(target.protocol, &head.method, false, error),
            Err(_) => reject(error),
        }
    }

    async fn dispatch<B>(&self, call: Call<'_, B>) -> Result<Response<Body>, Error>
    where
        B: http_body::Body<Data = Bytes> + Unpin + Send,
        B::Error: Into<BoxError>,
    {
        let method = call.request.method().clone();
        let is_tree = matches!(call.target.protocol, Protocol::Dav | Protocol::Ccache | Protocol::Maven);
        // A future is as large as its largest branch and is moved for every request, so everything but a plain read is boxed.
        match (&call.target.what, method) {
            (TargetKind::Blob { key, content, .. }, Method::GET | Method::HEAD) => {
                self.get(&call, call.target.id(*key, *content)).await
            }
            (TargetKind::Action(key), Method::GET | Method::HEAD) => {
                Box::pin(self.get_action(&call, call.target.id(*key, Content::Named))).await
            }
            (TargetKind::Blob { key, content, .. }, Method::PUT) => Box::pin(self.put(call, *key, *content)).await,
            (TargetKind::Action(key), Method::PUT) => Box::pin(self.put(call, *key, Content::Named)).await,
            (TargetKind::Blob { key, content, .. }, Method::DELETE) if is_tree => {
                Box::pin(self.delete(&call, call.target.id(*key, *content))).await
            }
            (_, Method::OPTIONS) if call.target.protocol == Protocol::Turbo => Ok(turbo::preflight()),
            (TargetKind::TurboStatus | TargetKind::TurboEvents | TargetKind::TurboQuery, _) => Box::pin(self.turbo(call)).await,
            (_, method) if is_tree => Box::pin(self.dav(&call, &method)).await,
            _ => Ok(status(StatusCode::METHOD_NOT_ALLOWED)),
        }
    }

    async fn get<B>(&self, call: &Call<'_, B>, id: Id<'_>) -> Result<Response<Body>, Error> {
        call.caller.check_read()?;
        if cache::is_empty_digest(&id.key) {
            call.meter.hits.inc();
            let mut response = typed(StatusCode::OK, "application/octet-stream", "");
            response.headers_mut().insert(header::CONTENT_LENGTH, 0.into());
            return Ok(response);
        }
        let found = match call.target.protocol {
            Protocol::Turbo => Box::pin(turbo::open(&self.cache, id)).await?,
            _ => self.cache.open(id).await?.map(|blob| Artifact::whole(blob, HeaderMap::new())),
        };
        let Some(Artifact { blob, offset, headers }) = found else {
            call.meter.misses.inc();
            return Err(Error::NotFound);
        };
        call.meter.hits.inc();
        let mut response = send(blob, offset, call);
        response.headers_mut().extend(headers);
        Ok(response)
    }

    /// Reports a miss if the result references missing blobs. A value that is not a result is served unchecked.
    async fn get_action<B>(&self, call: &Call<'_, B>, id: Id<'_>) -> Result<Response<Body>, Error> {
        call.caller.check_read()?;
        let Some(blob) = self.cache.open(id).await? else {
            call.meter.misses.inc();
            return Err(Error::NotFound);
        };
        if blob.content_len() > action::RESULT_MAX {
            call.meter.hits.inc();
            return Ok(send(blob, 0, call));
        }
        let value = blob.read_whole().await?.ok_or(Error::NotFound)?;
        let scope = action::Scope {
            instance: id.instance,
            content: Content::Sha256,
        };
        if !action::is_value_complete(&self.cache, scope, &value).await? {
            call.meter.misses.inc();
            return Err(Error::NotFound);
        }
        call.meter.hits.inc();
        call.meter.bytes_out.inc_by(value.len() as u64);
        let mut response = typed(StatusCode::OK, "application/octet-stream", "");
        response.headers_mut().insert(header::CONTENT_LENGTH, value.len().into());
        if call.request.method() == Method::GET {
            *response.body_mut() = Body::text(value);
        }
        Ok(response)
    }

    async fn delete<B>(&self, call: &Call<'_, B>, id: Id<'_>) -> Result<Response<Body>, Error> {
        call.caller.check_write(&call.target.instance)?;
        if self.cache.remove(id).await? {
            Ok(status(StatusCode::NO_CONTENT))
        } else {
            Err(Error::NotFound)
        }
    }
}

/// Responds with the content from `offset` on, or with the requested range of that. A whole blob is sent as zstd if it is stored
/// so and the client accepts it.
fn send<B>(download: Download, offset: u64, call: &Call<'_, B>) -> Response<Body> {
    let headers = call.request.headers();
    let whole = download.content_len() - offset;
    let range = headers
        .get(header::RANGE)
        .and_then(|value| headers::range(value.as_bytes(), whole));
    let wants_zstd = headers.get_all(header::ACCEPT_ENCODING).iter().any(headers::accepts_zstd);
    let mut response = status(if range.is_some() {
        StatusCode::PARTIAL_CONTENT
    } else {
        StatusCode::OK
    });
    let fields = response.headers_mut();
    fields.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    fields.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    fields.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
    let (start, end) = match range {
        Some(Err(())) => {
            fields.insert(header::CONTENT_RANGE, text_value(format!("bytes */{whole}")));
            *response.status_mut() = StatusCode::RANGE_NOT_SATISFIABLE;
            return response;
        }
        Some(Ok((start, end))) => {
            fields.insert(
                header::CONTENT_RANGE,
                text_value(format!("bytes {start}-{}/{whole}", end - 1)),
            );
            (start, end)
        }
        None => (0, whole),
    };
    let (meter, mut len) = (call.meter.clone(), end - start);
    let (start, end) = (start + offset, end + offset);
    let body = match download {
        Download::Stored(blob) if range.is_none() && offset == 0 && wants_zstd && blob.form() == Form::Zstd => {
            fields.insert(header::CONTENT_ENCODING, HeaderValue::from_static("zstd"));
            len = blob.zstd_len();
            meter.bytes_saved.inc_by(whole.saturating_sub(len));
            Body::blob(blob.from(0, Encoding::Zstd), len, meter, call.loans.cloned())
        }
        Download::Stored(blob) => Body::blob(blob.range(start, end), len, meter, call.loans.cloned()),
        Download::Relayed(relay) => Body::Relayed(body::relayed(relay.range(start, end), meter), len),
    };
    fields.insert(header::CONTENT_LENGTH, len.into());
    if call.request.method() == Method::GET {
        *response.body_mut() = body;
    }
    response
}

fn text_value(text: String) -> HeaderValue {
    HeaderValue::try_from(text).expect("digits and ASCII make a header")
}

/// Returns a response without a body.
pub fn status(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// Returns a JSON response.
pub fn json(status: StatusCode, value: &serde_json::Value) -> Response<Body> {
    typed(status, "application/json", value.to_string())
}

/// A response with a body of the given media type.
pub fn typed(status: StatusCode, media_type: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::text(body));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}
