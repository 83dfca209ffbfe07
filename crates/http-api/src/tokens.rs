//! Issues commit tokens before a write, and settles them after it (RFC 45).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::response::Response;
use bytes::Bytes;
use client::{CommitToken, Outcome};
use serde_json::json;

use crate::call::Call;
use crate::failure::Failure;
use crate::response::{self, Digits};
use crate::sessions::Session;

/// A request with this header gets a token in the same header of its response, which saves the next write a round trip.
pub const NEXT_HEADER: &str = "ferrite-next-token";
/// A response waits this long for that token, and otherwise has none.
const NEXT_TIMEOUT: Duration = Duration::from_millis(250);

pub async fn issue(call: &Call, key: Bytes) -> Result<Response, Failure> {
    let token = reserve(&call.session, key, call.left()).await?;
    Ok(response::small(&json!({ "token": token.to_string() })))
}

/// Call this after the operation. A token from before a commit would conflict with it.
pub async fn add_next(session: &Arc<Session>, response: &mut Response) {
    if let Ok(token) = reserve(session, Bytes::new(), NEXT_TIMEOUT).await {
        let template = token.template().try_into().expect("a token is ASCII");
        response.headers_mut().insert(NEXT_HEADER, template);
    }
}

pub async fn outcome(call: &Call, token: CommitToken) -> Result<Response, Failure> {
    call.session.holds.take(&token);
    Ok(response::small(&match call.client().outcome(&token).await? {
        Outcome::Committed(commit_ts) => json!({ "outcome": "committed", "commit_ts": Digits(commit_ts.0) }),
        Outcome::RolledBack => json!({ "outcome": "rolled_back" }),
        Outcome::TooOld => json!({ "outcome": "too_old" }),
    }))
}

async fn reserve(session: &Arc<Session>, key: Bytes, timeout: Duration) -> Result<CommitToken, Failure> {
    let token = session
        .client(timeout)
        .await?
        .with_deadline(timeout)
        .reserve_token(key)
        .await?;
    session.newest_ts.fetch_max(token.start_ts().0, Ordering::Relaxed);
    Ok(token)
}
