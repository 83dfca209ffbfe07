//! Stages a file on all replicas of its region, for `ImportSST.Write`, `RawWrite` and `Download`.
//!
//! The client makes the same call once per replica, and names none of them. The calls may reach different entry ports, so each
//! port must cover all replicas. The calls that reach one port share an [`Upload`], so a replica gets the file from it once.
//!
//! No call can own the upload, because TiDB ends a stream only after the previous one has its response. Each message is instead
//! taken from the call that delivers it first, and the first call that ends completes the upload. A digest of the messages so far
//! ensures that a file never mixes calls that differ, and that only a call with the same messages gets its response.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use axum::http::Response;
use base::MonoTime;
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::{join, join_all};
use net::listen::MESSAGE_MAX;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tonic::Status;
use tonic::body::Body;

use crate::call::{self, BodySender, Call};
use crate::{fan_out, responses, wire};

/// The field `region_id` of `SSTMeta`.
const META_REGION: u32 = 6;
/// Beyond this number or this age, an upload is forgotten, and a further call sends its file again.
const RECENT_MAX: usize = 4096;
const LIFETIME: Duration = Duration::from_secs(600);

/// The uploads that still expect calls.
#[derive(Default)]
pub struct Uploads {
    /// Oldest first.
    recent: Mutex<VecDeque<Upload>>,
    hasher: RandomState,
}

struct Upload {
    /// The digest of the method and the first message, which has the file's UUID.
    key: u64,
    /// One per replica. A call after those is a retry, for which the file may have to be staged again.
    calls_left: usize,
    expires: MonoTime,
    steps: mpsc::Sender<Step>,
    /// Each call holds a receiver. The upload is cancelled when none is left.
    outcome: watch::Sender<Outcome>,
}

/// How far a call has come.
#[derive(Clone, Copy, Default, PartialEq)]
struct Position {
    messages: u64,
    digest: u64,
}

/// A call's next message, or `None` at its end.
struct Step {
    from: Position,
    to: Position,
    message: Option<Bytes>,
}

/// `None` while the upload runs.
type Outcome = Option<Result<Uploaded, Status>>;

#[derive(Clone)]
struct Uploaded {
    end: Position,
    /// Without its prefix.
    response: Bytes,
    has_error: bool,
}

/// Relays a call whose first message has an `SSTMeta` in `meta_field`, and whose response has its error in `error_field`.
pub async fn relay(mut call: Call, body: Body, meta_field: u32, error_field: u32) -> Result<Response<Body>, Status> {
    let mut messages = call.read_stream(body, MESSAGE_MAX)?.map_ok(|metered| metered.message);
    let first = messages.try_next().await?.ok_or_else(call::no_message)?;
    let region = wire::number(wire::nested(&first, meta_field).unwrap_or_default(), META_REGION);
    let shared = call.shared.clone();
    let stores = shared.directory.replicas(region).await?;
    let (steps, mut outcome) = shared.uploads.join_or_start(call, &first, stores, error_field);

    let (mut position, mut next) = (Position::default(), Some(first));
    loop {
        let (from, is_end) = (position, next.is_none());
        if let Some(message) = &next {
            position.messages += 1;
            position.digest = shared.uploads.hasher.hash_one((from.digest, message));
        }
        let (to, message) = (position, next);
        // The rest of a call is read even if the upload has ended. Go clients would report an early response as "EOF".
        drop(steps.send(Step { from, to, message }).await);
        if is_end {
            break;
        }
        next = messages.try_next().await?;
    }
    let outcome = outcome
        .wait_for(Option::is_some)
        .await
        .ok()
        .and_then(|outcome| outcome.clone());
    let uploaded = outcome.ok_or_else(|| Status::unavailable("the entry node is shutting down"))??;
    if uploaded.end != position {
        return Err(calls_differ());
    }
    Ok(responses::unary(&uploaded.response))
}

impl Uploads {
    fn join_or_start(
        &self,
        call: Call,
        first: &Bytes,
        stores: Vec<u64>,
        error_field: u32,
    ) -> (mpsc::Sender<Step>, watch::Receiver<Outcome>) {
        let (key, now) = (self.hasher.hash_one((call.path(), first)), MonoTime::now());
        let mut recent = self.recent.lock();
        while recent.len() >= RECENT_MAX || recent.front().is_some_and(|upload| upload.expires <= now) {
            recent.pop_front();
        }
        let found = recent.iter().rposition(|upload| upload.key == key);
        if let Some(upload) = found.map(|index| &mut recent[index]).filter(|upload| upload.is_joinable()) {
            upload.calls_left -= 1;
            return (upload.steps.clone(), upload.outcome.subscribe());
        }
        let ((steps, incoming), (outcome, receiver)) = (mpsc::channel(1), watch::channel(None));
        recent.push_back(Upload {
            key,
            calls_left: stores.len().saturating_sub(1),
            expires: now + LIFETIME,
            steps: steps.clone(),
            outcome: outcome.clone(),
        });
        tokio::spawn(async move {
            let result = tokio::select! {
                result = upload(call, stores, incoming, error_field) => result,
                () = outcome.closed() => Err(Status::unavailable("an earlier call for this file was cancelled")),
            };
            outcome.send_replace(Some(result));
        });
        (steps, receiver)
    }
}

impl Upload {
    fn is_joinable(&self) -> bool {
        let is_usable = match &*self.outcome.borrow() {
            None => !self.outcome.is_closed(),
            Some(result) => result.as_ref().is_ok_and(|uploaded| !uploaded.has_error),
        };
        is_usable && self.calls_left > 0
    }
}

/// Skips the replicas that are down, because the ingestion checks that a majority has the file.
async fn upload(call: Call, stores: Vec<u64>, steps: mpsc::Receiver<Step>, error_field: u32) -> Result<Uploaded, Status> {
    let (mut senders, mut asked) = (Vec::new(), Vec::new());
    for store in stores {
        if let Ok(store) = call.shared.directory.store(store) {
            let (sender, body) = BodySender::pair();
            senders.push(sender);
            asked.push(fan_out::ask(&call, store, body));
        }
    }
    let (end, outcomes) = join(copy(steps, senders), join_all(asked)).await;
    let (end, messages) = (end?, fan_out::of_available(outcomes)?);
    let failed = messages.iter().find(|message| wire::nested(message, error_field).is_some());
    Ok(Uploaded {
        end,
        // It would otherwise keep the connection's buffer.
        response: Bytes::copy_from_slice(failed.or(messages.first()).ok_or_else(fan_out::no_store)?),
        has_error: failed.is_some(),
    })
}

/// Sends each message to all replicas once, and returns the position at which a call has ended.
async fn copy(mut steps: mpsc::Receiver<Step>, senders: Vec<BodySender>) -> Result<Position, Status> {
    let mut sent = Position::default();
    while let Some(Step { from, to, message }) = steps.recv().await {
        match message {
            Some(_) if from.messages < sent.messages => {}
            _ if from != sent => break,
            Some(message) => {
                let framed = Bytes::from(wire::framed(&message));
                for sender in &senders {
                    sender.send(framed.clone()).await;
                }
                sent = to;
            }
            None => {
                for sender in senders {
                    sender.finish().await;
                }
                return Ok(sent);
            }
        }
    }
    Err(calls_differ())
}

fn calls_differ() -> Status {
    Status::aborted("calls with the same UUID sent different files through an entry port: use a new UUID for each file")
}
