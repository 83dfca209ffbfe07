//! `PUT` requests of all HTTP protocols.

use ::http::{HeaderMap, HeaderValue, Response, StatusCode, Version, header};
use base::MonoTime;
use blob_store::{Content, Key};
use bytes::Bytes;
use http_body_util::BodyExt as _;

use super::{Call, Service, json, status, turbo};
use crate::access::Caller;
use crate::body::{Body, BoxError};
use crate::cache::{Coding, Incoming, Pace};
use crate::error::Error;
use crate::name::{Protocol, Target, TargetKind};
use crate::tier::Id;
use crate::{action, parts};

/// How much of a rejected body is discarded. Most clients read the status only after they have sent everything, and treat a
/// closed connection as a network error.
const DRAIN_MAX: u64 = 64 << 30;
/// The same limit for callers without any permission.
pub(super) const DRAIN_MAX_UNAUTHORIZED: u64 = 64 << 20;
/// Action results up to this size are buffered and validated before they are stored. Larger ones are validated when read.
const BUFFERED_RESULT_MAX: usize = 256 << 10;

impl Service {
    pub(super) async fn put<B>(&self, mut call: Call<'_, B>, key: Key, content: Content) -> Result<Response<Body>, Error>
    where
        B: http_body::Body<Data = Bytes> + Unpin + Send,
        B::Error: Into<BoxError>,
    {
        let target = call.target;
        let headers = std::mem::take(call.request.headers_mut());
        let mut bytes_read = 0;
        let stored = match self.begin(call.caller, target, &headers, target.id(key, content)).await {
            Ok(mut incoming) => {
                let prefix_len = incoming.received();
                let received = self.receive(&mut call, &mut incoming).await;
                bytes_read = incoming.received() - prefix_len;
                call.meter.bytes_in.inc_by(bytes_read);
                match received {
                    Ok(()) => incoming.finish().await,
                    Err(error) => Err(error),
                }
            }
            // Reading the body would send `100 Continue` (RFC 9110, section 10.1.1).
            Err(error) if headers.contains_key(header::EXPECT) => return Err(error),
            Err(error) => Err(error),
        };
        if let Err(error) = stored {
            let max = call.caller.check_read().map_or(DRAIN_MAX_UNAUTHORIZED, |()| DRAIN_MAX);
            drain(self.cache.pace, call.start, bytes_read, max, call.request.into_body()).await;
            return Err(error);
        }
        call.meter.stored.inc();
        Ok(match target.protocol {
            Protocol::Bazel | Protocol::Gradle | Protocol::Nx | Protocol::Reapi => status(StatusCode::OK),
            Protocol::Dav | Protocol::Ccache | Protocol::Maven => status(StatusCode::CREATED),
            Protocol::Turbo => json(StatusCode::ACCEPTED, &serde_json::json!({ "urls": [] })),
        })
    }

    async fn begin(&self, caller: &Caller, target: &Target, headers: &HeaderMap, id: Id<'_>) -> Result<Incoming, Error> {
        caller.check_write(&target.instance)?;
        let coding = match headers.get(header::CONTENT_ENCODING).map(HeaderValue::as_bytes) {
            None | Some(b"identity") => Coding::Identity,
            Some(b"zstd") => Coding::Zstd,
            // A named entry is opaque, so the tool gets the same bytes back.
            Some(_) if id.content == Content::Named => Coding::Identity,
            Some(_) => return Err(Error::Malformed("unsupported Content-Encoding: use zstd or none")),
        };
        let declared = headers
            .get(header::CONTENT_LENGTH)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        let len = declared.filter(|_| coding == Coding::Identity);
        match target.protocol {
            Protocol::Nx => self.cache.upload_once(id, len, coding).await,
            Protocol::Turbo => self.begin_artifact(id, len, coding, turbo::prefix(headers)).await,
            _ => self.cache.upload(id, len, coding),
        }
    }

    /// Starts the upload of a Turborepo artifact, and writes the `prefix` that holds its headers.
    async fn begin_artifact(&self, id: Id<'_>, len: Option<u64>, coding: Coding, prefix: Vec<u8>) -> Result<Incoming, Error> {
        let key = turbo::bundle_key(id.key);
        let len = len.map(|len| len.saturating_add(prefix.len() as u64));
        let mut incoming = self.cache.upload(Id { key, ..id }, len, coding)?;
        let prefix = match coding {
            Coding::Identity => prefix,
            // A zstd stream may have several frames.
            Coding::Zstd => zstd::bulk::compress(&prefix, 1).map_err(|_| Error::Compression)?,
        };
        incoming.write(prefix.into()).await?;
        Ok(incoming)
    }

    /// Streams the request body into `incoming`, and checks that it may be published.
    async fn receive<B>(&self, call: &mut Call<'_, B>, incoming: &mut Incoming) -> Result<(), Error>
    where
        B: http_body::Body<Data = Bytes> + Unpin,
        B::Error: Into<BoxError>,
    {
        let is_action = matches!(call.target.what, TargetKind::Action(_));
        let mut buffered = (is_action && !incoming.is_compressed()).then(Vec::new);
        while let Some(frame) = incoming
            .next(call.start, incoming.received(), call.request.body_mut().frame())
            .await?
        {
            let frame = frame.map_err(|error| Error::Body(error.into()))?;
            let Ok(bytes) = frame.into_data() else { continue };
            buffered = buffered.filter(|buffer| buffer.len() + bytes.len() <= BUFFERED_RESULT_MAX);
            if let Some(buffer) = &mut buffered {
                buffer.extend_from_slice(&bytes);
            }
            incoming.write(bytes).await?;
        }
        // A stream that is reset with NO_ERROR otherwise looks complete (RFC 9113, section 8.1).
        if call.request.version() == Version::HTTP_2 && !call.request.body().is_end_stream() {
            return Err(Error::Body("the stream was reset".into()));
        }
        // ccache and moon store other formats under `/ac/`, so a value that is not protobuf is accepted.
        if let Some(mut result) = buffered.and_then(|buffer| parts::decode(buffer.into()).ok()) {
            let scope = action::Scope {
                instance: &call.target.instance,
                content: Content::Sha256,
            };
            action::admit(&self.cache, scope, &mut result).await?;
        }
        Ok(())
    }
}

/// Discards up to `max` more bytes of a body that began at `start` and has delivered `bytes_read` bytes.
pub(super) async fn drain<B>(pace: Pace, start: MonoTime, mut bytes_read: u64, max: u64, mut body: B)
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let end = bytes_read.saturating_add(max);
    while bytes_read <= end
        && let Ok(Some(Ok(frame))) = pace.next(start, bytes_read, body.frame()).await
    {
        bytes_read += frame.data_ref().map_or(0, |bytes| bytes.len() as u64);
    }
}
