//! Streams of watches: each watch asks the store for what happened since it last heard, and is told as soon as something has.
//!
//! What a client does not read stays in the store's history: a stream holds a few answers, and asks for more once they have left.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use pd::etcd::{Answer, Ask, KeyRange, Watch as Question};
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

/// Answers that wait for a client to read them; each holds a megabyte of events, and the rest of the last one's revision.
const ANSWERS_MAX: usize = 4;
/// Watches of one stream.
const WATCHES_MAX: usize = 10_000;
/// After so long without events a client that wants to is told how far its watch is.
const SIGN_EVERY: Duration = Duration::from_secs(600);
/// How often the above is looked at, and whether somebody leads.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Without a leader for so long, a stream that needs one ends.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);
/// By this header clients say that it does.
const NEEDS_LEADER: &str = "hasleader";
/// Stands for a watch that was not created, and for all of a stream.
const NO_WATCH: i64 = -1;

#[tonic::async_trait]
impl Watch for Etcd {
    async fn watch(&self, call: Call<Streaming<WatchRequest>>) -> Outcome<BoxStream<WatchResponse>> {
        let (sender, answers) = mpsc::channel(ANSWERS_MAX);
        let needs_leader = call.metadata().get(NEEDS_LEADER).is_some_and(|value| value == "true");
        let session = Session {
            service: self.clone(),
            sender,
            watches: BTreeMap::new(),
            next_id: 0,
            asked: FuturesUnordered::new(),
            progress: None,
            led: needs_leader.then(MonoTime::now),
        };
        tokio::spawn(session.run(call.into_inner()));
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }
}

/// One watch of a stream.
struct Following {
    /// Its next question to the store, which stands there.
    question: Question,
    /// The client wants to hear of it now and then though nothing happens.
    wants_signs: bool,
    /// The next answer goes to the client even if nothing happened.
    sign_due: bool,
    /// When the client last heard of it.
    told: MonoTime,
}

impl Following {
    /// Its question is answered at once.
    fn rouse(&self, store: &Handle) {
        store.submit(Request::Etcd(Ask::Rouse(self.question.id)), Box::new(drop));
    }
}

/// What the store answered to the question of a watch.
type Heard = (i64, u64, Result<Reply, pd::Error>);

/// The stream is over: the client is gone, or has been told why.
struct Over;

/// See the module.
struct Session {
    service: Etcd,
    sender: mpsc::Sender<Result<WatchResponse, Status>>,
    watches: BTreeMap<i64, Following>,
    /// None is given twice: a client may still cancel one that is over.
    next_id: i64,
    /// One question for each watch, and those of canceled ones.
    asked: FuturesUnordered<BoxFuture<'static, Heard>>,
    progress: Option<Progress>,
    /// When somebody last led, if the client cares.
    led: Option<MonoTime>,
}

/// The client asked how far all its watches are.
struct Progress {
    /// They have not come there yet.
    missing: BTreeSet<i64>,
    /// Of the store when it was asked.
    revision: i64,
}

impl Session {
    async fn run(mut self, mut requests: Streaming<WatchRequest>) {
        let mut look = tokio::time::interval(LOOK_EVERY);
        let mut is_half_closed = false;
        loop {
            let done = tokio::select! {
                request = requests.next(), if !is_half_closed => match request {
                    Some(Ok(WatchRequest { request_union: Some(request) })) => self.on_request(request).await,
                    Some(Ok(_)) => Ok(()),
                    Some(Err(_)) => Err(Over),
                    // As in etcd, existing watches outlive the request stream.
                    None => {
                        is_half_closed = true;
                        Ok(())
                    }
                },
                () = self.sender.closed() => Err(Over),
                Some(heard) = self.asked.next() => self.on_heard(heard).await,
                _ = look.tick() => self.look().await,
            };
            if done.is_err() {
                return;
            }
        }
    }

    async fn send(&mut self, revision: i64, answer: WatchResponse) -> Result<(), Over> {
        let header = self.service.header(revision);
        let sent = self.sender.send(Ok(WatchResponse { header, ..answer })).await;
        sent.map_err(|_| Over)
    }

    /// Ends the stream.
    async fn fail(&mut self, status: Status) -> Over {
        drop(self.sender.send(Err(status)).await);
        Over
    }

    async fn on_request(&mut self, request: RequestUnion) -> Result<(), Over> {
        let revision = match self.service.ask(Ask::Status).await {
            Ok(Answer::Status(status)) => status.header.map_or(0, |header| header.revision),
            Ok(other) => super::mismatch(other),
            Err(status) => return Err(self.fail(status).await),
        };
        match request {
            RequestUnion::CreateRequest(create) => self.create(revision, create).await,
            RequestUnion::CancelRequest(WatchCancelRequest { watch_id }) => {
                let Some(watch) = self.watches.remove(&watch_id) else {
                    return Ok(());
                };
                watch.rouse(&self.service.handle);
                self.cancel(revision, watch_id, WatchResponse::default()).await
            }
            RequestUnion::ProgressRequest(WatchProgressRequest {}) => {
                let missing = self.watches.keys().copied().collect();
                self.progress = Some(Progress { missing, revision });
                self.watches.values().for_each(|watch| watch.rouse(&self.service.handle));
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

    async fn create(&mut self, revision: i64, create: WatchCreateRequest) -> Result<(), Over> {
        let from_all = create.key.is_empty();
        let key = if from_all {
            Bytes::from_static(&[0])
        } else {
            create.key.clone()
        };
        let range = KeyRange::new(&key, &create.range_end);
        let refused = match create.watch_id {
            _ if range.is_empty() => Some("mvcc: watcher range is empty"),
            _ if self.watches.len() >= WATCHES_MAX => Some(error::TOO_MANY),
            id if self.watches.contains_key(&id) && id != 0 => Some("mvcc: duplicate watch ID provided on the WatchStream"),
            _ => None,
        };
        let watch_id = match create.watch_id {
            _ if refused.is_some() => NO_WATCH,
            0 => self.free_id(),
            given => given,
        };
        let created = WatchResponse {
            watch_id,
            created: true,
            canceled: refused.is_some(),
            cancel_reason: refused.unwrap_or_default().to_owned(),
            ..WatchResponse::default()
        };
        self.send(revision, created).await?;
        if refused.is_some() {
            return Ok(());
        }
        let is_out = |filter: FilterType| create.filters().any(|out| out == filter);
        let question = Question {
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
        let watch = Following {
            question,
            wants_signs: create.progress_notify,
            sign_due: false,
            told: MonoTime::now(),
        };
        self.watches.insert(watch_id, watch);
        self.ask(watch_id);
        Ok(())
    }

    /// Has the store say what happens next in a watch.
    fn ask(&mut self, watch_id: i64) {
        let watch = self.watches.get_mut(&watch_id).expect("only watches that are there ask");
        let asked = local::next_watch_id();
        watch.question.id = asked;
        let (sender, receiver) = oneshot::channel();
        // Now, not when the answer is first looked for: it may be roused before that.
        let request = Request::Etcd(Ask::Watch(watch.question.clone()));
        let reply = Box::new(move |reply| drop(sender.send(reply)));
        self.service.handle.submit(request, reply);
        let heard = receiver.map(move |reply| (watch_id, asked, reply.unwrap_or(Err(pd::Error::Stopped))));
        self.asked.push(heard.boxed());
    }

    async fn on_heard(&mut self, (watch_id, asked, reply): Heard) -> Result<(), Over> {
        let Some(watch) = self.watches.get_mut(&watch_id).filter(|watch| watch.question.id == asked) else {
            return Ok(()); // It was canceled meanwhile.
        };
        let changes = match reply {
            Ok(Reply::Etcd(answer)) => match *answer {
                Answer::Changes(changes) => changes,
                other => super::mismatch(other),
            },
            Ok(other) => unreachable!("unexpected reply type: {other:?}"),
            Err(refused) => return Err(self.fail(error::to_status(refused)).await),
        };
        if let Some(compacted) = changes.compacted {
            self.watches.remove(&watch_id);
            let why = WatchResponse {
                compact_revision: compacted,
                cancel_reason: error::COMPACTED.to_owned(),
                ..WatchResponse::default()
            };
            return self.cancel(changes.revision, watch_id, why).await;
        }
        let told = changes.next - 1;
        watch.question.from = changes.next;
        if std::mem::take(&mut watch.sign_due) || !changes.events.is_empty() {
            watch.told = MonoTime::now();
            let answer = WatchResponse {
                watch_id,
                events: changes.events,
                ..WatchResponse::default()
            };
            self.send(changes.revision.min(told), answer).await?;
        }
        self.ask(watch_id);
        self.note_progress(watch_id, told).await
    }

    /// Tells that a watch is over, `why` besides.
    async fn cancel(&mut self, revision: i64, watch_id: i64, why: WatchResponse) -> Result<(), Over> {
        let canceled = WatchResponse {
            watch_id,
            canceled: true,
            ..why
        };
        self.send(revision, canceled).await?;
        self.note_progress(watch_id, i64::MAX).await
    }

    /// A watch has told every change up to `told`. Once all have come to where the store was, the client hears of it.
    async fn note_progress(&mut self, watch_id: i64, told: i64) -> Result<(), Over> {
        let Some(progress) = &mut self.progress else {
            return Ok(());
        };
        if told < progress.revision {
            // It has asked for more by now, and is not to wait for it.
            if let Some(watch) = self.watches.get(&watch_id) {
                watch.rouse(&self.service.handle);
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

    async fn look(&mut self) -> Result<(), Over> {
        let now = MonoTime::now();
        if let Some(led) = &mut self.led {
            match self.service.handle.status().leader {
                Some(_) => *led = now,
                None if now.since(*led) > LEADERLESS_MAX => return Err(self.fail(error::no_leader()).await),
                None => {}
            }
        }
        for watch in self.watches.values_mut() {
            if watch.wants_signs && !watch.sign_due && now.since(watch.told) >= SIGN_EVERY {
                watch.sign_due = true;
                watch.rouse(&self.service.handle);
            }
        }
        Ok(())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.watches.values().for_each(|watch| watch.rouse(&self.service.handle));
    }
}
