//! Relays a request that names no store to all stores, and returns one of their responses.
//!
//! Its client repeats it for each store, and each repetition may reach another entry port. Every one is therefore sent to all of
//! them. These requests are idempotent.

use std::sync::Arc;

use axum::http::Response;
use bytes::Bytes;
use futures::future::join_all;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::call::{self, Call};
use crate::node::{Failure, Node};
use crate::unary::REQUEST_BYTES_MAX;
use crate::{responses, wire};

/// A store's message, without its prefix.
pub type Outcome = Result<Bytes, Status>;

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

async fn ask_all(mut call: Call, body: Body) -> Result<Vec<Outcome>, Status> {
    let (message, _memory) = call.read_unary(body, REQUEST_BYTES_MAX).await?.ok_or(Failure::Busy)?;
    let (framed, view) = (Bytes::from(wire::framed(&message)), call.shared.directory.view());
    let mut asked = Vec::new();
    for store in view.stores.values() {
        asked.push(ask(&call, store.clone(), call::whole(framed.clone())));
    }
    Ok(join_all(asked).await)
}

pub async fn ask(call: &Call, store: Arc<Node>, body: Body) -> Outcome {
    let messages = call.open(&store, body).await?;
    messages.only().await
}

/// Drops the outcomes of the stores that are unavailable, unless all are. Fails with any other error.
pub fn of_available(mut outcomes: Vec<Outcome>) -> Result<Vec<Bytes>, Status> {
    let is_available = |outcome: &Outcome| !outcome.as_ref().is_err_and(|status| status.code() == Code::Unavailable);
    if outcomes.iter().any(is_available) {
        outcomes.retain(is_available);
    }
    outcomes.into_iter().collect()
}

pub fn no_store() -> Status {
    Status::unavailable("the entry port knows no store for this request")
}

fn respond(message: Option<Bytes>) -> Result<Response<Body>, Status> {
    Ok(responses::unary(&message.ok_or_else(no_store)?))
}
