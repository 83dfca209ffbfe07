//! Relays a request of one message to one store. The response passes through as it arrives.

use std::sync::Arc;

use axum::http::Response;
use bytes::Bytes;
use net::listen::MESSAGE_MAX;
use proto::incoming::Memory;
use tonic::Status;
use tonic::body::Body;

use crate::call::{self, Call};
use crate::node::{Failure, Node};
use crate::wire::{self, Target};
use crate::{metrics, responses};

/// The size of the largest unary request that a store accepts, which lists the ranges of a backup.
pub const REQUEST_BYTES_MAX: usize = 64 << 20;

/// A message, and the request memory that it holds.
type Received = (Bytes, Option<Memory>);

/// Sends a request to the store in its context. If it was not sent, the response has a region error in `error_field`.
pub async fn by_context(mut call: Call, body: Body, error_field: u32) -> Result<Response<Body>, Status> {
    let received = call.read_unary(body, MESSAGE_MAX).await?;
    let target = received.as_ref().map(|(message, _)| Target::of(message)).unwrap_or_default();
    let sent = match received {
        Some(received) => send(&call, store_of(&call, target).await, received).await,
        None => Err(Failure::Busy),
    };
    sent.or_else(|failure| {
        metrics::count(failure.outcome(), 1);
        match failure.region_error(target.region, false) {
            Some(error) => Ok(responses::unary(&wire::region_error(error_field, &error))),
            None => Err(failure.into()),
        }
    })
}

/// Sends each repetition of a request to another store, unless its context names one.
pub async fn in_turn(mut call: Call, body: Body) -> Result<Response<Body>, Status> {
    let received = call.read_unary(body, REQUEST_BYTES_MAX).await?.ok_or(Failure::Busy)?;
    let directory = &call.shared.directory;
    let named = call
        .path()
        .starts_with("/tikvpb.Tikv/")
        .then(|| Target::of(&received.0).store);
    // Not all of these requests start with a context, so an unknown store is no error.
    let named = named.filter(|store| directory.view().stores.contains_key(store));
    let store = directory.store(named.unwrap_or_else(|| directory.store_in_turn((call.path(), &received.0))));
    Ok(send(&call, store, received).await?)
}

async fn store_of(call: &Call, target: Target) -> Result<Arc<Node>, Failure> {
    let directory = &call.shared.directory;
    match (target.store, call.named_node()) {
        (0, Some(address)) => directory.node(address).await,
        (0, None) => directory.store(directory.store_in_turn(call.path())),
        (store, _) => directory.store(store),
    }
}

async fn send(call: &Call, store: Result<Arc<Node>, Failure>, received: Received) -> Result<Response<Body>, Failure> {
    let store = store?;
    let framed = store.enqueue(wire::framed(&received.0))?;
    // The request now counts against its store's queue alone, so a slow store cannot take the memory of other requests.
    drop(received);
    metrics::count(store.outcome(), 1);
    call.send(&store, call::whole(framed)).await
}
