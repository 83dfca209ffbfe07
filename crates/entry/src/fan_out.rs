//! Relays a request that names no store to all stores that it concerns, and returns one of their responses.
//!
//! Its client repeats it for each store, and each repetition may reach another entry port. Every one is therefore sent to all of
//! them. These requests are idempotent.

use std::sync::Arc;

use axum::http::Response;
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::{join, join_all};
use net::listen::MESSAGE_MAX;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::call::{self, BodySender, Call};
use crate::node::{Failure, Node};
use crate::unary::REQUEST_BYTES_MAX;
use crate::{responses, wire};

/// The field `region_id` of `SSTMeta`.
const META_REGION: u32 = 6;

/// A store's message, without its prefix.
type Outcome = Result<Bytes, Status>;

/// Succeeds only if every store does. A response that is not empty reports an error.
pub async fn to_all(call: Call, body: Body) -> Result<Response<Body>, Status> {
    let messages: Vec<Bytes> = ask_all(call, body).await?.into_iter().collect::<Result<_, _>>()?;
    respond(messages.into_iter().max_by_key(Bytes::len))
}

/// Returns the response with the lowest number in its first field.
pub async fn lowest(call: Call, body: Body) -> Result<Response<Body>, Status> {
    let messages = of_available(ask_all(call, body).await?)?;
    respond(messages.into_iter().min_by_key(|message| wire::number(message, 1)))
}

/// Streams a file to the replicas of the region in its first message. It skips those that are down, because the ingestion checks
/// that a majority has the file.
pub async fn to_replicas(mut call: Call, body: Body, meta_field: u32, error_field: u32) -> Result<Response<Body>, Status> {
    let mut messages = call.read_stream(body, MESSAGE_MAX)?;
    let first = messages.try_next().await?.ok_or_else(call::no_message)?;
    let region = wire::number(wire::nested(&first.message, meta_field).unwrap_or_default(), META_REGION);
    let (mut senders, mut asked) = (Vec::new(), Vec::new());
    for store in call.shared.directory.replicas(region).await? {
        if let Ok(store) = call.shared.directory.store(store) {
            let (sender, body) = BodySender::pair();
            senders.push(sender);
            asked.push(ask(&call, store, body));
        }
    }
    let copy = async move {
        let mut next = Some(first);
        while let Some(metered) = next {
            let framed = Bytes::from(wire::framed(&metered.message));
            drop(metered);
            for sender in &senders {
                sender.send(framed.clone()).await;
            }
            next = messages.try_next().await?;
        }
        for sender in senders {
            sender.finish().await;
        }
        Ok::<(), Status>(())
    };
    let (copied, outcomes) = join(copy, join_all(asked)).await;
    copied?;
    let messages = of_available(outcomes)?;
    let failed = messages.iter().find(|message| wire::nested(message, error_field).is_some());
    respond(failed.or(messages.first()).cloned())
}

async fn ask_all(mut call: Call, body: Body) -> Result<Vec<Outcome>, Status> {
    let (message, _memory) = call.read_unary(body, REQUEST_BYTES_MAX).await?.ok_or(Failure::Busy)?;
    let (framed, view) = (Bytes::from(wire::framed(&message)), call.shared.directory.view());
    let mut asked = Vec::new();
    for store in view.stores.values() {
        asked.push(ask(&call, store.clone(), call::whole(framed.clone())));
    }
    Ok(join_all(asked).await)
}

async fn ask(call: &Call, store: Arc<Node>, body: Body) -> Outcome {
    let messages = call.open(&store, body).await?;
    messages.only().await
}

/// Drops the outcomes of the stores that are unavailable, unless all are. Fails with any other error.
fn of_available(mut outcomes: Vec<Outcome>) -> Result<Vec<Bytes>, Status> {
    let is_available = |outcome: &Outcome| !outcome.as_ref().is_err_and(|status| status.code() == Code::Unavailable);
    if outcomes.iter().any(is_available) {
        outcomes.retain(is_available);
    }
    outcomes.into_iter().collect()
}

fn respond(message: Option<Bytes>) -> Result<Response<Body>, Status> {
    let message = message.ok_or_else(|| Status::unavailable("the entry port knows no store for this request"))?;
    Ok(responses::unary(&message))
}
