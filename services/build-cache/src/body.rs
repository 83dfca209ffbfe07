//! Response bodies: empty, bytes in memory, a streamed or relayed blob, or gRPC.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use base::MonoTime;
use blob_store::{Cursor, Step};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt as _, StreamBody};
use tokio::task::JoinHandle;
use tonic::Status;

use crate::cache::Pace;
use crate::error::Error;
use crate::metrics::Meter;
use crate::tier;
use crate::wire::Loans;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A response body.
pub enum Body {
    Full(Option<Bytes>),
    Blob(BlobBody),
    /// A blob from a tier, and its length.
    Relayed(BoxStream<'static, Result<Bytes, BoxError>>, u64),
    Grpc(tonic::body::Body),
}

/// Streams a blob or a range of it.
pub struct BlobBody {
    source: Source,
    /// Remaining bytes, or `u64::MAX` if the length is unknown.
    left: u64,
    meter: Arc<Meter>,
    /// The connection's `sendfile` queue, if it has one.
    loans: Option<Loans>,
}

enum Source {
    Idle(Box<Cursor>),
    /// A blocking thread waits for the disk.
    Waiting(JoinHandle<(Box<Cursor>, Result<Step, blob_store::Error>)>),
    Finished,
}

impl Body {
    pub fn empty() -> Body {
        Body::Full(None)
    }

    pub fn text(text: impl Into<Bytes>) -> Body {
        Body::Full(Some(text.into()))
    }

    /// Streams the `len` bytes of `cursor`, through `loans` where possible.
    pub fn blob(cursor: Cursor, len: u64, meter: Arc<Meter>, loans: Option<Loans>) -> Body {
        Body::Blob(BlobBody {
            source: Source::Idle(Box::new(cursor)),
            left: len,
            meter,
            loans,
        })
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.get_mut() {
            Body::Full(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Body::Blob(blob) => blob.poll(cx).map(|step| step.map(|step| step.map(Frame::data))),
            Body::Relayed(pieces, _) => pieces.poll_next_unpin(cx).map_ok(Frame::data),
            Body::Grpc(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Body::Full(bytes) => bytes.as_ref().is_none_or(Bytes::is_empty),
            Body::Blob(blob) => blob.left == 0,
            Body::Relayed(_, len) => *len == 0,
            Body::Grpc(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Full(bytes) => SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64)),
            Body::Blob(blob) => SizeHint::with_exact(blob.left),
            Body::Relayed(_, len) => SizeHint::with_exact(*len),
            Body::Grpc(body) => body.size_hint(),
        }
    }
}

impl BlobBody {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, BoxError>>> {
        loop {
            let step = match std::mem::replace(&mut self.source, Source::Finished) {
                Source::Finished => return Poll::Ready(None),
                Source::Idle(mut cursor) => {
                    let step = self.step(&mut cursor);
                    if let Ok(Step::Wait) = step {
                        self.source = Source::Waiting(tokio::task::spawn_blocking(move || {
                            let step = cursor.next(true);
                            (cursor, step)
                        }));
                        continue;
                    }
                    self.source = Source::Idle(cursor);
                    step
                }
                Source::Waiting(mut handle) => {
                    let Poll::Ready(done) = Pin::new(&mut handle).poll(cx) else {
                        self.source = Source::Waiting(handle);
                        return Poll::Pending;
                    };
                    let (cursor, step) = done?;
                    self.source = Source::Idle(cursor);
                    step
                }
            };
            return Poll::Ready(self.handle_step(step));
        }
    }

    /// Returns the next piece without blocking on the disk.
    fn step(&self, cursor: &mut Cursor) -> Result<Step, blob_store::Error> {
        if let Some(loans) = &self.loans
            && let Some(loan) = cursor.lend()?
        {
            let is_last = loan.left() as u64 >= self.left;
            return Ok(Step::Data(loans.lend(loan, is_last)));
        }
        cursor.next(false)
    }

    fn handle_step(&mut self, step: Result<Step, blob_store::Error>) -> Option<Result<Bytes, BoxError>> {
        match step {
            Ok(Step::Data(piece)) if piece.len() as u64 <= self.left => {
                if self.left != u64::MAX {
                    self.left -= piece.len() as u64;
                }
                self.meter.bytes_out.inc_by(piece.len() as u64);
                Some(Ok(piece))
            }
            Ok(Step::End) if self.left == 0 || self.left == u64::MAX => {
                self.source = Source::Finished;
                None
            }
            // Abort the connection, so that the client never accepts a truncated or wrong response.
            Ok(_) => Some(Err("the blob length differs from the index".into())),
            Err(error) => {
                tracing::error!(error = %base::log::chain(&error), "failed to send a blob");
                self.source = Source::Finished;
                Some(Err(error.into()))
            }
        }
    }
}

/// Time limit for receiving one message, which is buffered until it is complete.
const MESSAGE_TIMEOUT: Duration = Duration::from_mins(5);

/// Wraps the body of a single message so that it fails if the client is too slow.
pub fn paced<B>(body: B, pace: Pace) -> impl http_body::Body<Data = Bytes, Error = Status> + Send
where
    B: http_body::Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<BoxError>,
{
    let start = MonoTime::now();
    StreamBody::new(futures::stream::try_unfold(
        (body, 0),
        move |(mut body, received)| async move {
            if MonoTime::now().since(start) > MESSAGE_TIMEOUT {
                return Err(Error::Slow.into());
            }
            let Some(frame) = pace.next(start, received, body.frame()).await? else {
                return Ok(None);
            };
            let frame = frame.map_err(|error| Status::from_error(error.into()))?;
            let received = received + frame.data_ref().map_or(0, |bytes| bytes.len() as u64);
            Ok(Some((frame, (body, received))))
        },
    ))
}

/// Streams a blob for gRPC. `len` is the total length, if known.
pub fn stream(
    cursor: Cursor,
    len: Option<u64>,
    meter: Arc<Meter>,
) -> impl futures::Stream<Item = Result<Bytes, BoxError>> + Send {
    let mut body = BlobBody {
        source: Source::Idle(Box::new(cursor)),
        left: len.unwrap_or(u64::MAX),
        meter,
        loans: None,
    };
    futures::stream::poll_fn(move |cx| Poll::Ready(ready!(body.poll(cx))))
}

/// Counts the pieces of a relayed blob as they are sent.
pub fn relayed(pieces: tier::Body, meter: Arc<Meter>) -> BoxStream<'static, Result<Bytes, BoxError>> {
    let counted = pieces.inspect_ok(move |piece| meter.bytes_out.inc_by(piece.len() as u64));
    counted.map_err(BoxError::from).boxed()
}
