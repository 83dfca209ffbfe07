//! Ends the streams that go on sending data after their check, when the result of that check may have changed.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::{HeaderMap, Response};
use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::Frame;
use tonic::Status;
use tonic::body::Body;

use super::Identity;

/// The status is UNAVAILABLE, so that the client opens the stream again and gets what it may still have.
const MESSAGE: &str = "a grant or the state of a keyspace has changed: open the stream again";

/// Completes when a stream that opens now must end.
pub(crate) struct Revocation(pub(super) BoxFuture<'static, ()>);

impl Revocation {
    /// `reads_keyspaces` also ends the stream when any keyspace is closed.
    pub fn of(identity: Arc<Identity>, reads_keyspaces: bool) -> Revocation {
        let generation = identity.registry.generation();
        Revocation(Box::pin(async move {
            let is_due = |rules: &super::Rules| {
                identity.has_lost_rights(rules, generation) || (reads_keyspaces && rules.closed_at > generation)
            };
            identity.registry.wait_for(is_due).await;
        }))
    }

    pub fn attach(self, response: Response<Body>) -> Response<Body> {
        response.map(|body| Body::new(Revocable(Some((body, self)))))
    }
}

/// `None` after the revocation.
struct Revocable(Option<(Body, Revocation)>);

impl hyper::body::Body for Revocable {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some((body, revocation)) = &mut self.0 else {
            return Poll::Ready(None);
        };
        if revocation.0.as_mut().poll(cx).is_pending() {
            return Pin::new(body).poll_frame(cx);
        }
        self.0 = None;
        let mut trailers = HeaderMap::new();
        let added = Status::unavailable(MESSAGE).add_header(&mut trailers);
        Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|(body, _)| body.is_end_stream())
    }
}
