//! The operations that write, and the one that settles an unknown outcome.

use axum::response::Response;
use client::{Applied, CommitToken, Outcome};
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

pub async fn outcome(call: &Call, token: CommitToken) -> Result<Response, Failure> {
    Ok(response::small(&match call.client().outcome(&token).await? {
        Outcome::Committed(commit_ts) => json!({ "outcome": "committed", "commit_ts": Digits(commit_ts.0) }),
        Outcome::RolledBack => json!({ "outcome": "rolled_back" }),
        Outcome::TooOld => json!({ "outcome": "too_old" }),
    }))
}

async fn run(call: Call, write: Write) -> Result<Response, Failure> {
    let client = call.client();
    let applied = match write.reads {
        None => client.apply(write.checks, write.mutations).await,
        Some((ts, reads)) => Box::pin(client.apply_after_reads(ts, reads, write.checks, write.mutations)).await,
    };
    match applied.map_err(Failure::of_write)? {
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
