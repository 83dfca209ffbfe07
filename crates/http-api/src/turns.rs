//! The operations with which competing transactions take turns (RFC 46). A store has the queue, so any node serves them.

use std::time::Duration;

use axum::response::Response;
use base::Ts;
use bytes::Bytes;
use serde_json::json;

use crate::call::Call;
use crate::failure::Failure;
use crate::response::{self, Digits};

pub async fn request(call: &Call, key: Bytes, ticket: Option<Ts>, term: Duration) -> Result<Response, Failure> {
    let reply = call.client().request_turn(key, ticket, term).await?;
    let body = json!({ "ticket": Digits(reply.ticket.0), "granted": reply.is_granted, "waited": reply.has_waited });
    Ok(response::small(&body))
}

pub async fn end(call: &Call, key: Bytes, ticket: Ts) -> Result<Response, Failure> {
    call.client().end_turn(key, ticket).await?;
    Ok(response::small(&json!({})))
}
