//! [`Network`]: passes gRPC calls to the services of other processes, without sockets or HTTP/2.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use http::{Request, Response, Uri};
use http_body::Frame;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::{BoxError, ServiceExt as _};

use crate::process::{Process, below};

/// Timestamps are half of all messages, and a job that is interrupted at one might as well be at its next call.
const TSO: &str = "/pdpb.PD/Tso";
/// The only stream whose requests are carried one by one. The others start with their call.
const BATCH: &str = "/tikvpb.Tikv/BatchCommands";
/// A method whose name starts like this changes nothing that outlasts its caller.
const READS: &[&str] = &[
    "Get",
    "List",
    "Scan",
    "BatchScan",
    "Is",
    "Describe",
    "Check",
    "Probe",
    "Range",
    "Tso",
    "LeaseKeepAlive",
    "EventFeed",
    "BatchCommands",
];
/// A server waits while its client has this many messages to read.
const WINDOW: usize = 16;

/// A part of a response, or `None` at its regular end.
type Part = Option<Result<Frame<Bytes>, Status>>;

/// The servers by address. Clones share them.
#[derive(Clone, Default)]
pub struct Network(Arc<Mutex<BTreeMap<String, (Process, Routes)>>>);

impl Network {
    /// Serves `address` in the current process, until that is killed.
    pub fn listen(&self, address: &str, routes: Routes) {
        self.0
            .lock()
            .insert(address.to_owned(), (Process::current(), routes.prepare()));
    }

    /// Drops all servers, whose channels would keep the network alive.
    pub fn close(&self) {
        self.0.lock().clear();
    }

    async fn exchange(self, address: String, request: Request<Body>) -> Result<Response<Body>, BoxError> {
        let (client, uri) = (Process::current(), request.uri().clone());
        let method = uri.path().rsplit('/').next().unwrap_or_default();
        let may_change = !READS.iter().any(|start| method.starts_with(start));
        if !client.transmit(may_change, || format!("the request {address}{uri}")).await {
            return Err(reset().into());
        }
        let found = self.0.lock().get(&address).cloned();
        let Some((server, routes)) = found.filter(|(server, _)| server.is_alive()) else {
            return Err(tonic::ConnectError(io::Error::from(io::ErrorKind::ConnectionRefused).into()).into());
        };
        let request = if uri.path() == BATCH {
            request.map(|body| carry(client, body))
        } else {
            request
        };
        let ((mut head_sender, head), (sender, mut parts)) = (oneshot::channel(), mpsc::channel(WINDOW));
        // A real server may or may not notice in time that its client has left.
        let notices_hangup = below(2) == 0;
        server.spawn(async move {
            let Ok(response) = tokio::select! {
                biased;
                () = head_sender.closed(), if notices_hangup => return,
                response = routes.oneshot(request) => response,
            };
            let (head, body) = response.into_parts();
            drop(head_sender.send(head));
            tokio::select! {
                biased;
                () = sender.closed() => {}
                () = respond(client, &uri, body, &sender) => {}
            }
        });
        let head = head.await.map_err(|_| reset())?;
        let frames = futures::stream::poll_fn(move |context| {
            parts
                .poll_recv(context)
                .map(|part| part.unwrap_or_else(|| Some(Err(reset()))))
        });
        Ok(Response::from_parts(head, Body::new(StreamBody::new(frames.fuse()))))
    }
}

impl tls::Network for Network {
    fn call(&self, address: &str, request: Request<Body>) -> BoxFuture<'static, Result<Response<Body>, BoxError>> {
        self.clone().exchange(address.to_owned(), request).boxed()
    }
}

/// Passes a stream of requests on. The loss of a message breaks it.
fn carry(client: Process, body: Body) -> Body {
    let frames = BodyStream::new(body).then(move |frame| async move {
        let is_delivered = client.transmit(true, || format!("a request of {BATCH}")).await && client.is_alive();
        if is_delivered { frame } else { Err(reset()) }
    });
    Body::new(StreamBody::new(frames))
}

/// Passes a response on. The loss of a message breaks its stream.
async fn respond(client: Process, uri: &Uri, mut body: Body, sender: &mpsc::Sender<Part>) {
    while let Some(frame) = body.frame().await {
        let is_message = frame.as_ref().is_ok_and(Frame::is_data) && uri.path() != TSO;
        if is_message && !client.transmit(false, || format!("a response of {uri}")).await {
            return;
        }
        drop(sender.send(Some(frame)).await);
    }
    drop(sender.send(None).await);
}

fn reset() -> Status {
    Status::unavailable("the connection was reset")
}
