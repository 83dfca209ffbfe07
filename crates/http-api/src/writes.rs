//! The operations that write.

use axum::response::Response;
use client::Applied;
use serde_json::json;

use crate::call::{Call, by_size};
use crate::failure::{Code, Failure};
use crate::request::Write;
use crate::response::{self, Digits};

/// Runs the write as a task, because a request's future is dropped when its caller disconnects.
pub async fn write(call: Call, write: Write) -> Result<Response, Failure> {
    let ended = tokio::spawn(run(call, write)).await;
    ended.map_err(|_| {
        Failure::new(
            Code::Undetermined,
            "the node stopped during the write: read before writing again",
        )
    })?
}

async fn run(call: Call, write: Write) -> Result<Response, Failure> {
    let token = write.token.as_ref();
    let reads = write.reads.filter(|_| !write.mutations.is_empty());
    if let Some(token) = token {
        call.check_past(token.start_ts(), "token").await?;
    }
    if let Some((ts, _)) = &reads {
        call.check_past(*ts, "ts").await?;
    }
    let applied = match &write.hold {
        None => call.client().apply_with(write.checks, write.mutations, reads, token).await,
        Some(hold) => {
            let missing = || {
                Failure::new(
                    Code::Undetermined,
                    "this node does not have the hold: settle it with `outcome`",
                )
            };
            let held = call
                .session
                .holds
                .take(hold)
                .ok_or_else(|| missing().with_callers_token(Some(hold)))?;
            Box::pin(call.client().apply_held(write.checks, write.mutations, reads, held)).await
        }
    };
    let token = token.or(write.hold.as_ref());
    match applied.map_err(|error| Failure::of_write(error).with_callers_token(token))? {
        // Nothing may fail from here on, so this response takes no budget. It is about as large as its request.
        Applied::Committed { commit_ts, counters } => {
            let counters = Vec::from_iter(counters.into_iter().map(Digits));
            Ok(response::small(
                &json!({ "commit_ts": Digits(commit_ts.0), "counters": counters }),
            ))
        }
        Applied::CheckFailed { index, current } => {
            let bytes = current.as_ref().map_or(0, |entry| entry.value.len());
            let body = by_size(bytes, move || Failure::check_failed(index, current).encode()).await?;
            let body = call.try_count(body).map_err(|_| call.session.shares.responses.busy())?;
            Ok(response::json(Code::CheckFailed.status(), body))
        }
    }
}
