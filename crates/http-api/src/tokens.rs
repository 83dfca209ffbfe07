//! Issues commit tokens before a write, and settles them after it (RFC 45).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::{CommitToken, Outcome};
use serde::Serialize;

use crate::call::Call;
use crate::failure::Failure;
use crate::response::{Digits, Reply};
use crate::sessions::Session;

/// A response waits this long for the next token, and otherwise has none.
const NEXT_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Serialize)]
struct Settled {
    outcome: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    commit_ts: Option<Digits>,
}

pub async fn issue(call: &Call, key: Bytes) -> Result<Reply, Failure> {
    let token = reserve(&call.session, key, call.left()).await?;
    Ok(call.format.small(&serde_json::json!({ "token": token.to_string() })))
}

/// Returns the template of a token for the caller's next write.
pub async fn next(session: &Arc<Session>) -> Option<String> {
    let token = Box::pin(reserve(session, Bytes::new(), NEXT_TIMEOUT)).await;
    token.ok().map(|token| token.template())
}

pub async fn outcome(call: &Call, token: CommitToken) -> Result<Reply, Failure> {
    call.session.runs.end_hold(&token);
    let (outcome, commit_ts) = match call.client().outcome(&token).await? {
        Outcome::Committed(commit_ts) => ("committed", Some(Digits(commit_ts.0))),
        Outcome::RolledBack => ("rolled_back", None),
        Outcome::TooOld => ("too_old", None),
    };
    Ok(call.format.small(&Settled { outcome, commit_ts }))
}

async fn reserve(session: &Arc<Session>, key: Bytes, timeout: Duration) -> Result<CommitToken, Failure> {
    let token = session
        .client(timeout)
        .await?
        .with_deadline(timeout)
        .reserve_token(key)
        .await?;
    session.on_issued(token.start_ts());
    Ok(token)
}
