//! Watch streams. Each watch polls the store for the changes after its last revision, and gets a response as soon as there are
//! any.
//!
//! Events that a client has not read stay in the store's history. A stream buffers a few responses, and polls again once they are
//! sent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{MonoTime, runtime};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use net::tenants::Caller;
use pd::etcd::{EtcdRange, EtcdRequest, EtcdResponse, Watch as StoreWatch};
use pd::{Handle, Reply, Request};
use proto::etcdserverpb::watch_create_request::FilterType;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::watch_server::Watch;
use proto::etcdserverpb::*;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Request as Call, Response, Status, Streaming};

use super::{Etcd, Outcome, error, local};

/// The most buffered responses. Each has up to a megabyte of events, plus the rest of its last revision.
const RESPONSES_MAX: usize = 4;
/// The most watches in one stream.
const WATCHES_MAX: usize = 10_000;
/// A watch with `progress_notify` gets a progress response after this long without events.
const PROGRESS_NOTIFY_EVERY: Duration = Duration::from_secs(600);
/// The interval between checks for due progress responses and for a leader.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A stream that requires a leader ends after this long without one.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);
/// The header with which a client requires a leader.
const NEEDS_LEADER: &str = "hasleader";
/// The watch id of a failed creation, and of a response about the whole stream.
const NO_WATCH: i64 = -1;

#[tonic::async_trait]
impl Watch for Etcd {
    async fn watch(&self, call: Call<Streaming<WatchRequest>>) -> Outcome<BoxStream<WatchResponse>> {
        let (sender, answers) = mpsc::channel(RESPONSES_MAX);
        let needs_leader = call.metadata().get(NEEDS_LEADER).is_some_and(|value| value == "true");
        let session = Session {
            service: self.clone(),
            caller: Caller::of(&call),
            sender,
            watches: BTreeMap::new(),
            next_id: 0,
            asked: FuturesUnordered::new(),
            progress: None,
            leader_seen: needs_leader.then(MonoTime::now),
        };
        runtime::spawn(session.run(call.into_inner()));
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }
}

/// One watch of a stream.
struct ActiveWatch {
    /// Its pending request to the store.
    pending: StoreWatch,
    /// The client has requested periodic progress responses.
    progress_notify: bool,
    /// The next response is sent even if it has no events.
    progress_due: bool,
    /// When the last response was sent.
    last_sent: MonoTime,
}

impl ActiveWatch {
    /// Makes the pending request return immediately.
    fn flush(&self, store: &Handle) {
        store.submit(Request::Etcd(EtcdRequest::Flush(self.pending.id)), Box::new(drop));
    }
}

/// The watch id, the request id, and the store's reply.
type WatchReply = (i64, u64, Result<Reply, pd::Error>);

/// The stream has ended: the client has disconnected or was sent an error.
struct StreamClosed;

/// The state of one watch stream.
struct Session {
    service: Etcd,
    caller: Caller,
    sender: mpsc::Sender<Result<WatchResponse, Status>>,
    watches: BTreeMap<i64, ActiveWatch>,
    /// Ids are never reused, because a client may still cancel a watch that has ended.
    next_id: i64,
    /// One request per watch, plus those of cancelled watches.
    asked: FuturesUnordered<BoxFuture<'static, WatchReply>>,
    progress: Option<Progress>,
    /// When a leader was last known, if the client requires one.
    leader_seen: Option<MonoTime>,
}

/// A pending request for the progress of all watches.
struct Progress {
    /// The watches that have not reached `revision` yet.
    missing: BTreeSet<i64>,
    /// The store's revision at the time of the request.
    revision: i64,
}

impl Session {
    async fn run(mut self, mut requests: Streaming<WatchRequest>) {
        let mut ticker = Box::pin(runtime::sleep(Duration::ZERO));
        let mut is_half_closed = false;
        loop {
            let done = tokio::select! {
                biased;
                () = self.sender.closed() => Err(StreamClosed),
                () = &mut ticker => {
                    ticker.set(runtime::sleep(CHECK_EVERY));
                    self.on_tick().await
                }
                request = requests.next(), if !is_half_closed => match request {
                    Some(Ok(WatchRequest { request_union: Some(request) })) => self.on_request(request).await,
                    Some(Ok(_)) => Ok(()),
                    Some(Err(_)) => Err(StreamClosed),
                    // As in etcd, existing watches outlive the request stream.
                    None => {
                        is_half_closed = true;
                        Ok(())
                    }
                },
                Some(completed) = self.asked.next() => self.on_reply(completed).await,
            };
            if done.is_err() {
                return;
            }
        }
    }

    async fn send(&mut self, revision: i64, answer: WatchResponse) -> Result<(), StreamClosed> {
        let header = self.service.header(revision);
        let sent = self.sender.send(Ok(WatchResponse { header, ..answer })).await;
        sent.map_err(|_| StreamClosed)
    }

    /// Ends the stream.
    async fn fail(&mut self, status: Status) -> StreamClosed {
        drop(self.sender.send(Err(status)).await);
        StreamClosed
    }

    async fn on_request(&mut self, request: RequestUnion) -> Result<(), StreamClosed> {
        let revision = match self.service.ask(EtcdRequest::Status).await {
            Ok(EtcdResponse::Status(status)) => status.header.map_or(0, |header| header.revision),
            Ok(other) => super::mismatch(other),
            Err(status) => return Err(self.fail(status).await),
        };
        match request {
            RequestUnion::CreateRequest(create) => self.create(revision, create).await,
            RequestUnion::CancelRequest(WatchCancelRequest { watch_id }) => {
                let Some(watch) = self.watches.remove(&watch_id) else {
                    return Ok(());
                };
                watch.flush(&self.service.handle);
                self.cancel(revision, watch_id, WatchResponse::default()).await
            }
            RequestUnion::ProgressRequest(WatchProgressRequest {}) => {
                let missing = self.watches.keys().copied().collect();
                self.progress = Some(Progress { missing, revision });
                self.watches.values().for_each(|watch| watch.flush(&self.service.handle));
                self.note_progress(NO_WATCH, revision).await
            }
        }
    }

    fn free_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    async fn create(&mut self, revision: i64, create: WatchCreateRequest) -> Result<(), StreamClosed> {
        let from_all = create.key.is_empty();
        let key = if from_all {
            Bytes::from_static(&[0])
        } else {
            create.key.clone()
        };
        let range = EtcdRange::new(&key, &create.range_end);
        let denial = crate::access::check(&self.caller, &create).err();
        let rejected = match create.watch_id {
            _ if denial.is_some() => denial.as_ref().map(Status::message),
            _ if range.is_empty() => Some("mvcc: watcher range is empty"),
            _ if self.watches.len() >= WATCHES_MAX => Some(error::TOO_MANY),
            id if self.watches.contains_key(&id) && id != 0 => Some("mvcc: duplicate watch ID provided on the WatchStream"),
            _ => None,
        };
        let watch_id = match create.watch_id {
            _ if rejected.is_some() => NO_WATCH,
            0 => self.free_id(),
            given => given,
        };
        let created = WatchResponse {
            watch_id,
            created: true,
            canceled: rejected.is_some(),
            cancel_reason: rejected.unwrap_or_default().to_owned(),
            ..WatchResponse::default()
        };
        self.send(revision, created).await?;
        if rejected.is_some() {
            return Ok(());
        }
        let is_out = |filter: FilterType| create.filters().any(|out| out == filter);
        let pending = StoreWatch {
            id: 0,
            range,
            from: if create.start_revision > 0 {
                create.start_revision
            } else {
                revision + 1
            },
            puts: !is_out(FilterType::Noput),
            deletes: !is_out(FilterType::Nodelete),
            prev_kv: create.prev_kv,
        };
        let watch = ActiveWatch {
            pending,
            progress_notify: create.progress_notify,
            progress_due: false,
            last_sent: MonoTime::now(),
        };
        self.watches.insert(watch_id, watch);
        self.ask(watch_id);
        Ok(())
    }

    /// Requests the next changes of a watch from the store.
    fn ask(&mut self, watch_id: i64) {
        let watch = self.watches.get_mut(&watch_id).expect("the watch exists");
        let asked = local::next_watch_id();
        watch.pending.id = asked;
        let (sender, receiver) = oneshot::channel();
        // Submit now, not when the future is first polled, because the request may be flushed before that.
        let request = Request::Etcd(EtcdRequest::Watch(watch.pending.clone()));
        let reply = Box::new(move |reply| drop(sender.send(reply)));
        self.service.handle.submit(request, reply);
        let completed = receiver.map(move |reply| (watch_id, asked, reply.unwrap_or(Err(pd::Error::Stopped))));
        self.asked.push(completed.boxed());
    }

    async fn on_reply(&mut self, (watch_id, asked, reply): WatchReply) -> Result<(), StreamClosed> {
        let Some(watch) = self.watches.get_mut(&watch_id).filter(|watch| watch.pending.id == asked) else {
            return Ok(()); // The watch was cancelled.
        };
        let changes = match reply {
            Ok(Reply::Etcd(answer)) => match *answer {
                EtcdResponse::Changes(changes) => changes,
                other => super::mismatch(other),
            },
            Ok(other) => unreachable!("unexpected reply type: {other:?}"),
            Err(rejected) => return Err(self.fail(error::to_status(rejected)).await),
        };
        if let Some(compacted) = changes.compacted {
            self.watches.remove(&watch_id);
            let cancellation = WatchResponse {
                compact_revision: compacted,
                cancel_reason: error::COMPACTED.to_owned(),
                ..WatchResponse::default()
            };
            return self.cancel(changes.revision, watch_id, cancellation).await;
        }
        let sent_to = changes.next - 1;
        watch.pending.from = changes.next;
        if std::mem::take(&mut watch.progress_due) || !changes.events.is_empty() {
            watch.last_sent = MonoTime::now();
            let answer = WatchResponse {
                watch_id,
                events: changes.events,
                ..WatchResponse::default()
            };
            self.send(changes.revision.min(sent_to), answer).await?;
        }
        self.ask(watch_id);
        self.note_progress(watch_id, sent_to).await
    }

    /// Reports that a watch has ended, with the details in `cancellation`.
    async fn cancel(&mut self, revision: i64, watch_id: i64, cancellation: WatchResponse) -> Result<(), StreamClosed> {
        let canceled = WatchResponse {
            watch_id,
            canceled: true,
            ..cancellation
        };
        self.send(revision, canceled).await?;
        self.note_progress(watch_id, i64::MAX).await
    }

    /// Records that a watch has sent all changes up to `sent_to`. Sends the progress response once all watches have caught up.
    async fn note_progress(&mut self, watch_id: i64, sent_to: i64) -> Result<(), StreamClosed> {
        let Some(progress) = &mut self.progress else {
            return Ok(());
        };
        if sent_to < progress.revision {
            // The watch has a new request pending, which must not wait for events.
            if let Some(watch) = self.watches.get(&watch_id) {
                watch.flush(&self.service.handle);
            }
            return Ok(());
        }
        progress.missing.remove(&watch_id);
        if !progress.missing.is_empty() {
            return Ok(());
        }
        let revision = progress.revision;
        self.progress = None;
        let answer = WatchResponse {
            watch_id: NO_WATCH,
            ..WatchResponse::default()
        };
        self.send(revision, answer).await
    }

    async fn on_tick(&mut self) -> Result<(), StreamClosed> {
        let now = MonoTime::now();
        if let Some(leader_seen) = &mut self.leader_seen {
            match self.service.handle.status().leader {
                Some(_) => *leader_seen = now,
                None if now.since(*leader_seen) > LEADERLESS_MAX => return Err(self.fail(error::no_leader()).await),
                None => {}
            }
        }
        for watch in self.watches.values_mut() {
            if watch.progress_notify && !watch.progress_due && now.since(watch.last_sent) >= PROGRESS_NOTIFY_EVERY {
                watch.progress_due = true;
                watch.flush(&self.service.handle);
            }
        }
        Ok(())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.watches.values().for_each(|watch| watch.flush(&self.service.handle));
    }
}
