//! Runs the operation of a request, however that has arrived.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use client::Checkpoint;
use net::limits::Reservation;
use tokio::sync::watch::Receiver;
use tokio_util::sync::CancellationToken;

use crate::call::{Call, by_size};
use crate::failure::{Code, Failure};
use crate::request::{self, Operation, Parser};
use crate::response::{Format, Reply};
use crate::sessions::{Session, Sessions};
use crate::{locks, metrics, reads, runs, scans, tokens, watch, writes};

pub const PREFIX: &str = "/kv/v1/";
pub const DESCRIPTION_NAME: &str = "openapi.yaml";

/// What all requests of an entry port share.
pub struct Shared {
    pub sessions: Arc<Sessions>,
    pub is_cut_off: Receiver<bool>,
    pub stop: CancellationToken,
}

/// A request whose body has arrived.
pub struct Request {
    pub session: Arc<Session>,
    pub format: Format,
    pub parser: Parser,
    pub body: Bytes,
    pub memory: Option<Reservation>,
    pub timeout: Duration,
    /// The caller asks for the token of its next write.
    pub needs_token: bool,
    /// No proxy can have repeated the request.
    pub is_sent_once: bool,
    /// Where a watch resumes, whatever its body says.
    pub resumes_after: Option<Checkpoint>,
}

/// Returns an operation's label for the metrics, and its parser.
pub fn find(name: &[u8]) -> (&'static str, Result<Parser, Failure>) {
    match request::PARSERS.iter().find(|(known, _)| known.as_bytes() == name) {
        Some(&(name, parser)) => (name, Ok(parser)),
        None => {
            let message = format!("no such operation: GET {PREFIX}{DESCRIPTION_NAME} lists them");
            ("unknown", Err(Failure::new(Code::NotFound, message)))
        }
    }
}

/// Counts a request in the metrics, and returns its reply.
pub fn finish(name: &str, format: Format, outcome: Result<Reply, Failure>) -> Reply {
    let reply = outcome.unwrap_or_else(|failure| failure.into_reply(format));
    let status = match &reply {
        Reply::Whole(status, _) => *status,
        Reply::Stream(_) => StatusCode::OK,
    };
    metrics::REQUESTS.with_label_values(&[name, status.as_str()]).inc();
    reply
}

impl Shared {
    /// Returns the reply, and the template of the next token.
    pub async fn run(&self, request: Request) -> Result<(Reply, Option<String>), Failure> {
        let Request {
            format, parser, body, ..
        } = request;
        let mut operation = by_size(format, body.len(), move || request::parse(&body, format, parser)).await??;
        match &mut operation {
            Operation::Write(write) if request.is_sent_once => write.token = write.token.take().map(|token| token.into_spare()),
            Operation::Watch(_, options) if request.resumes_after.is_some() => {
                (options.after, options.snapshot) = (request.resumes_after, false);
            }
            _ => {}
        }
        if *self.is_cut_off.borrow() {
            return Err(cut_off());
        }
        let session = request.needs_token.then(|| request.session.clone());
        let call = Call::begin(request.session, format, request.timeout, request.memory).await?;
        let Some(session) = session else {
            return Ok((self.dispatch(call, operation).await?, None));
        };
        // A token from before a commit would conflict with it.
        if matches!(operation, Operation::Write(_)) {
            return Ok((self.dispatch(call, operation).await?, tokens::next(&session).await));
        }
        let (reply, token) = tokio::join!(Box::pin(self.dispatch(call, operation)), tokens::next(&session));
        Ok((reply?, token))
    }

    /// The rare paths are boxed, because a future is as large as its largest branch.
    async fn dispatch(&self, call: Call, operation: Operation) -> Result<Reply, Failure> {
        match operation {
            Operation::Timestamp => Box::pin(reads::timestamp(&call)).await,
            Operation::StaleSnapshot(keys) => Box::pin(reads::stale_snapshot(&call, keys)).await,
            Operation::Get { key, moment } => reads::get(&call, key, moment).await,
            Operation::BatchGet { keys, moment } => Box::pin(reads::batch_get(&call, keys, moment)).await,
            Operation::Scan(scan) => Box::pin(scans::page(&call, scan)).await,
            Operation::ScanAll(scan) => Box::pin(scans::stream(call, scan, self.stop.clone())).await,
            Operation::Write(write) => writes::write(call, write).await,
            Operation::Token(key) => Box::pin(tokens::issue(&call, key)).await,
            Operation::Outcome(token) => Box::pin(tokens::outcome(&call, token)).await,
            Operation::EndRun(id) => Box::pin(runs::end(&call, id)).await,
            Operation::AwaitLock { key, ticket, wait } => {
                Box::pin(self.while_in_service(locks::wait(call, key, ticket, wait))).await
            }
            Operation::Watch(range, options) => Box::pin(watch::start(call, range, options, self.stop.clone())).await,
        }
    }

    /// Sends the caller of a long wait to another node.
    async fn while_in_service(&self, wait: impl Future<Output = Result<Reply, Failure>>) -> Result<Reply, Failure> {
        let mut is_cut_off = self.is_cut_off.clone();
        tokio::select! {
            biased;
            reply = wait => reply,
            () = self.stop.cancelled() => Err(stopping()),
            _ = is_cut_off.wait_for(|is_cut_off| *is_cut_off) => Err(cut_off()),
        }
    }
}

pub fn stopping() -> Failure {
    Failure::new(Code::Unavailable, "the node is stopping: use another node")
}

fn cut_off() -> Failure {
    Failure::new(
        Code::Unavailable,
        "this entry node is cut off from its cluster: use another one",
    )
}
