//! [`Calls`]: a pipe that passes gRPC calls to the listener's handler without HTTP/2.
//!
//! The handler runs in the task that reads its response, so a request to the store of this process needs no other task. The pipe
//! ends when a connection would: after a change of the caller's roles, a revocation or a shutdown. The next call opens a new one.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::{Request, Response};
use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::Frame;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Status;
use tonic::body::Body;
use tower::BoxError;

use super::Pipes;
use crate::inline_wake::Poller;
use crate::listen::cancelled::Cancelled;
use crate::listen::close_after;
use crate::listen::http::Http;
use crate::rpcs;

const CLOSED: &str = "the entry port has closed the connection";

pub struct Calls {
    pipes: Pipes,
    open: Mutex<Option<Arc<Open>>>,
}

/// What a connection would have. It lives until its last response has ended.
struct Open {
    http: Http,
    stop: CancellationToken,
    abort: CancellationToken,
    _aborts: DropGuard,
}

struct ResponseBody {
    body: Body,
    aborted: Cancelled,
    poller: Poller,
    _open: Arc<Open>,
}

impl Calls {
    pub fn new(pipes: Pipes) -> Calls {
        let open = Mutex::default();
        Calls { pipes, open }
    }

    fn open(&self) -> io::Result<Arc<Open>> {
        let mut current = self.open.lock();
        if let Some(open) = current
            .as_ref()
            .filter(|open| !(open.stop.is_cancelled() || open.abort.is_cancelled()))
        {
            return Ok(open.clone());
        }
        let (port, source) = (self.pipes.port()?, &self.pipes.source);
        let (policy, certificate) = (&port.served.policy, source.certificate.clone());
        let revoked = policy.tenants.revoked().clone();
        if certificate.as_ref().is_some_and(|certificate| revoked.contains(certificate)) {
            return Err(io::Error::new(io::ErrorKind::ConnectionRefused, "the certificate is revoked"));
        }
        let permissions = policy.permissions(port.address.ip(), source.names());
        let (stop, abort) = (CancellationToken::new(), port.abort.child_token());
        if let Some(names) = source.names() {
            let closed = close_after(
                policy.roles_changed(names.to_vec(), &permissions),
                stop.clone(),
                abort.clone(),
            );
            let (aborts, closed) = (abort.clone().drop_guard(), abort.clone().run_until_cancelled_owned(closed));
            let lifetime = Box::pin(async move {
                closed.await;
                drop(aborts);
            });
            tokio::spawn(async move { revoked.guard(certificate, lifetime).await });
        }
        let open = Open {
            http: port.http_of(source.certificate.as_deref(), source.peer(), permissions, None),
            stop,
            _aborts: abort.clone().drop_guard(),
            abort,
        };
        Ok(current.insert(Arc::new(open)).clone())
    }
}

impl tls::Network for Calls {
    fn call(&self, _address: &str, request: Request<Body>) -> BoxFuture<'static, Result<Response<Body>, BoxError>> {
        let open = self.open();
        Box::pin(async move {
            let (open, rpc) = (open?, rpcs::find(request.uri().path()));
            let answer = open.abort.run_until_cancelled(open.http.answer(request, rpc, &open.stop));
            let Ok(response) = answer.await.ok_or_else(|| Status::unavailable(CLOSED))?;
            Ok(response.map(|body| {
                Body::new(ResponseBody {
                    body,
                    aborted: Cancelled::new(open.abort.clone()),
                    poller: Poller::default(),
                    _open: open,
                })
            }))
        })
    }
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let ResponseBody {
            body, aborted, poller, ..
        } = self.get_mut();
        if aborted.poll(cx).is_ready() {
            return Poll::Ready(Some(Err(Status::unavailable(CLOSED))));
        }
        poller.poll(cx, |cx| Pin::new(&mut *body).poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
