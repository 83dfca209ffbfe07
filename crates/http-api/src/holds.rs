//! Keeps the locks that a caller has asked for until its commit arrives, so that a transaction with many conflicts gets through.

use std::collections::HashMap;
use std::time::Duration;

use axum::response::Response;
use base::Ts;
use bytes::Bytes;
use client::{CommitToken, Hold};
use parking_lot::Mutex;
use serde_json::json;

use crate::call::Call;
use crate::failure::Failure;
use crate::response;

/// The holds of a session, by the timestamps of their tokens. Each counts as a request in flight.
#[derive(Default)]
pub struct Holds(Mutex<HashMap<Ts, (Hold, Call)>>);

impl Holds {
    /// Returns `None` if the hold has ended, or another node has it.
    pub fn take(&self, token: &CommitToken) -> Option<Hold> {
        let removed = self.0.lock().remove(&token.start_ts());
        removed.map(|(hold, _)| hold).filter(|hold| hold.token == *token)
    }
}

pub async fn begin(call: Call, keys: Vec<Bytes>, term: Duration) -> Result<Response, Failure> {
    let hold = call.client().hold(&keys, term).await?;
    let (session, token) = (call.session.clone(), hold.token.clone());
    let response = response::small(&json!({ "hold": token.to_string() }));
    session.holds.0.lock().insert(token.start_ts(), (hold, call));
    tokio::spawn(async move {
        tokio::time::sleep(term).await;
        session.holds.take(&token);
    });
    Ok(response)
}
