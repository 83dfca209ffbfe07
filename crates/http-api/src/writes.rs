//! The operations that write.

use client::{Applied, RemoteCommit};
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use crate::call::{Call, by_size};
use crate::failure::{Code, Failure};
use crate::request::Write;
use crate::response::{Digits, Reply};
use crate::runs;

#[derive(Serialize)]
struct Committed {
    commit_ts: Digits,
    counters: Vec<Digits<i64>>,
}

/// Runs the write as a task, because a request's future is dropped when its caller disconnects.
pub async fn write(call: Call, write: Write) -> Result<Reply, Failure> {
    let has_left = CancellationToken::new();
    let _caller = has_left.clone().drop_guard();
    let ended = tokio::spawn(Box::pin(run(call, write, has_left))).await;
    let message = "the node stopped during the write: read before writing again";
    ended.map_err(|_| Failure::new(Code::Undetermined, message))?
}

async fn run(call: Call, write: Write, has_left: CancellationToken) -> Result<Reply, Failure> {
    let (format, token) = (call.format, write.token.clone().or(write.hold.clone()));
    match apply(&call, write, &has_left)
        .await
        .map_err(|failure| failure.with_callers_token(token.as_ref()))?
    {
        // Nothing may fail from here on, so this response takes no budget. It is about as large as its request.
        Applied::Committed { commit_ts, counters } => Ok(format.small(&Committed {
            commit_ts: Digits(commit_ts.0),
            counters: counters.into_iter().map(Digits).collect(),
        })),
        Applied::CheckFailed { index, current } => {
            let bytes = current.as_ref().map_or(0, |entry| entry.value.len());
            let body = by_size(format, bytes, move || Failure::check_failed(index, current).encode(format)).await?;
            let body = call.try_count(body).map_err(|_| call.session.shares.responses.busy())?;
            Ok(Reply::Whole(Code::CheckFailed.status(), body))
        }
    }
}

async fn apply(call: &Call, write: Write, has_left: &CancellationToken) -> Result<Applied, Failure> {
    let (token, reads) = (write.token.as_ref(), write.reads.filter(|_| !write.mutations.is_empty()));
    let run = write.attempt.map(|attempt| (runs::take(call, attempt.run), attempt));
    if let Some(token) = token {
        call.check_past(token.start_ts(), "token").await?;
    }
    if let Some((ts, _)) = &reads {
        call.check_past(*ts, "ts").await?;
    }
    let ((mut run, attempt), (read_ts, reads)) = match (run, reads) {
        (Some(run), Some(reads)) => (run, reads),
        (_, reads) => {
            let applied = call.client().apply_with(write.checks, write.mutations, reads, token).await;
            return applied.map_err(Failure::of_write);
        }
    };
    if write.hold.is_some() && write.hold.as_ref() != run.hold() {
        let message = "this node does not have the hold: settle it with `outcome`";
        return Err(Failure::new(Code::Undetermined, message));
    }
    let commit = RemoteCommit {
        checks: write.checks,
        mutations: write.mutations,
        read_ts,
        reads,
        reversed: attempt.reversed,
        token: token.or(write.hold.as_ref()),
        took: attempt.took,
    };
    let applied = Box::pin(run.commit(&call.client(), commit)).await;
    applied.map_err(Failure::of_write).map_err(|failure| {
        // Dropping the run passes on the turn that it has got for its next attempt.
        if failure.code() != Code::Conflict || has_left.is_cancelled() {
            return failure;
        }
        let failure = failure.with_next_attempt(&run);
        runs::keep(call, attempt.run, run);
        failure
    })
}
