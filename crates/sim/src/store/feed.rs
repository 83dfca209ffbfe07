//! Runs a simulated store's change feeds, and implements [`Replicas`] for them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, RegionId, Ts, runtime};
use engine::kv::{Context, Range, Reply, Tap, feed_state};
use feed::{Leadership, Outbox};
use futures::channel::mpsc;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use proto::cdcpb::ChangeDataRequest;
use proto::ferrite_read::{ProgressRequest, ProgressResponse, ReplicaProgress, WakeCursor, WokenRegions};
use proto::kvrpcpb::LockInfo;
use raftstore::peer::{Activity, Event};
use storage::feed::{Feeds, Parts, Replicas};
use storage::raw::Raw;
use storage::txn::Txn;
use txn::command::{CheckTxnStatus, ResolveLock, TxnStatus};
use txn::{Command, Key, Output};

use super::host::{Action, Host, LOCATE_ID};
use super::service::call;
use super::{CLUSTER, Data, Out, Store, StoreOptions};
use crate::message::{Message, ReadMode, TxnAction, TxnReply, TxnRequest};
use crate::network::Node;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Small enough that a consumer which pauses for a while is congested.
const MEMORY_BYTES: usize = 64 << 10;

/// The feeds of a store, and what they know about hibernation.
pub struct FeedService {
    pub feeds: Arc<Feeds>,
    replicas: Arc<FeedHost>,
    /// The regions whose peers have woken, and a number that differs at each start.
    wakes: (Vec<u64>, u64),
}

/// A consumer's end of a stream. The stream breaks when this or the store is dropped.
pub struct FeedStream {
    pub requests: mpsc::UnboundedSender<ChangeDataRequest>,
    pub outbox: Arc<Outbox>,
}

struct FeedHost {
    host: Host,
    hibernating: Mutex<BTreeSet<RegionId>>,
}

impl FeedService {
    pub fn new(host: &Host, data: &Data, options: &StoreOptions, tap: Arc<Tap>, (raw, txn): (Arc<Raw>, Arc<Txn>)) -> FeedService {
        let replicas = Arc::new(FeedHost {
            host: host.clone(),
            hibernating: Mutex::default(),
        });
        let feeds = Feeds::new(Parts {
            cluster: CLUSTER,
            store: host.id(),
            api: options.api,
            memory_bytes: MEMORY_BYTES,
            kv: Arc::new(host.clone()),
            engine: data.engine.clone(),
            tap,
            replicas: replicas.clone(),
            raw,
            txn,
        });
        let wakes = (Vec::new(), host.next_id());
        FeedService { feeds, replicas, wakes }
    }

    pub fn on_activity(&mut self, region: RegionId, activity: Activity) {
        if activity == Activity::Hibernating {
            self.replicas.hibernating.lock().insert(region);
        } else {
            self.replicas.hibernating.lock().remove(&region);
            self.wakes.0.push(region.0);
        }
    }
}

impl Store {
    /// Opens a stream. Its requests are handled when the store's tasks next run.
    pub fn open_feed(&mut self) -> FeedStream {
        let session = self.feed_service().feeds.open("consumer".to_owned(), false);
        let mut session = session.expect("a run has few streams");
        // Bounded by the consumer's spans: it sends one registration for each, and one more request per poll.
        let ((requests, mut received), outbox) = (mpsc::unbounded(), session.outbox().clone());
        self.service.spawn(async move {
            while let Some(request) = received.next().await {
                session.on_request(request).await;
            }
        });
        FeedStream { requests, outbox }
    }

    /// Starts opting a raw range in. The consumer repeats it if it fails.
    pub fn enable_raw_feed(&mut self, now: MonoTime, ctx: Context, range: Range) {
        let (feeds, call) = (self.feed_service().feeds.clone(), call(self.options.api, now, ctx));
        self.service
            .spawn(async move { drop(feeds.set_raw_feed(&call, &range, true).await) });
    }

    pub(super) fn on_progress(&self, from: Node, id: u64, request: &ProgressRequest, out: &mut Out) {
        let (wakes, incarnation) = &self.feed_service().wakes;
        let report = |region_id: &u64| {
            let (region, peer) = (RegionId(*region_id), self.peer(RegionId(*region_id))?);
            Some(ReplicaProgress {
                region_id: *region_id,
                applied: self.applied(region),
                is_leader: self.service.host.delegate(region).is_some(),
                is_hibernating: peer.is_hibernating(),
            })
        };
        let since = request.woken_since.filter(|cursor| cursor.incarnation == *incarnation);
        let response = ProgressResponse {
            replicas: request.regions.iter().filter_map(report).collect(),
            resolved: Vec::new(),
            cursor: Some(WakeCursor {
                incarnation: *incarnation,
                sequence: wakes.len() as u64,
            }),
            woken: since.map(|cursor| WokenRegions {
                regions: wakes[cursor.sequence as usize..].to_vec(),
            }),
        };
        out.send.push((from, Message::Progress { id, response }));
    }

    fn feed_service(&self) -> &FeedService {
        self.service.feeds.as_ref().expect("the run has feeds")
    }
}

impl FeedHost {
    /// Runs a command on the leader of `key`, once.
    async fn run(&self, key: &Key, command: Command) -> Option<Output> {
        let (host, deadline) = (&self.host, runtime::now() + REQUEST_TIMEOUT);
        let locate = Message::Locate {
            key: key.encoded().clone(),
        };
        let Message::Located { region, leader } = host.ask(Node::Pd, LOCATE_ID, locate, deadline).await? else {
            return None;
        };
        // All lookups of a store share one ID, so this may answer another.
        engine::kv::view::check_key(&region, key.encoded()).ok()?;
        let id = host.next_id();
        let request = Message::TxnRequest(TxnRequest {
            id,
            ctx: Context {
                region: RegionId(region.id),
                epoch: region.region_epoch.unwrap_or_default(),
                ..Context::default()
            },
            action: TxnAction::Command(command),
            read_mode: ReadMode::Leader,
        });
        match host.ask(Node::Store(leader.store_id), id, request, deadline).await? {
            Message::TxnResponse(response) => match response.result {
                Ok(TxnReply::Output(output)) => Some(output),
                _ => None,
            },
            _ => None,
        }
    }

    /// Unlike a real client, this leaves async commits and missing primaries to the simulated clients.
    async fn push(&self, lock: LockInfo, ts: Ts) -> Option<bool> {
        let (key, primary, start_ts) = (
            Key::from_user(&lock.key),
            Key::from_user(&lock.primary_lock),
            Ts(lock.lock_version),
        );
        let check = Command::CheckTxnStatus(CheckTxnStatus {
            primary: primary.clone(),
            start_ts,
            caller_start_ts: ts,
            current_ts: ts,
            rollback_if_not_exist: false,
            force_sync_commit: false,
            resolving_pessimistic_lock: false,
            verify_is_primary: true,
            conflicts_after: Ts(0),
        });
        let commit_ts = match self.run(&primary, check).await? {
            Output::Status(TxnStatus::Locked { pushed, .. }) => {
                if pushed {
                    self.host.enqueue(Action::Count("feed_pushed_transaction"));
                }
                return Some(pushed);
            }
            Output::Status(TxnStatus::Committed { commit_ts }) => commit_ts,
            Output::Status(TxnStatus::RolledBack | TxnStatus::TtlExpired) => Ts(0),
            _ => return None,
        };
        let resolve = ResolveLock::Region {
            txns: vec![(start_ts, commit_ts)],
            found: Vec::new(),
            scan: Some(bytes::Bytes::new()),
        };
        self.run(&key, Command::ResolveLock(resolve)).await.map(|_| false)
    }
}

impl Replicas for FeedHost {
    fn leadership(&self, region: RegionId) -> Option<Leadership> {
        let delegate = self.host.delegate(region)?;
        Some(Leadership {
            region: delegate.region,
            term: delegate.term,
        })
    }

    fn is_hibernating(&self, region: RegionId) -> bool {
        self.hibernating.lock().contains(&region)
    }

    fn progress(&self, request: ProgressRequest) -> BoxFuture<'_, ProgressResponse> {
        let (id, store, deadline) = (
            self.host.next_id(),
            Node::Store(request.store_id),
            runtime::now() + REQUEST_TIMEOUT,
        );
        let response = self.host.ask(store, id, Message::AskProgress { id, request }, deadline);
        Box::pin(response.map(|response| match response {
            Some(Message::Progress { response, .. }) => response,
            _ => ProgressResponse::default(),
        }))
    }

    fn change_feed_state(&self, ctx: &Context, change: feed_state::Change, reply: Reply<()>) {
        let event = Event::FeedState {
            ctx: ctx.clone(),
            change: Box::new(change),
            reply: self.host.defer(reply),
        };
        self.host.enqueue(Action::Post(ctx.region, event));
    }

    fn push_lock(&self, lock: LockInfo, ts: Ts) -> BoxFuture<'_, bool> {
        self.push(lock, ts).map(|pushed| pushed == Some(true)).boxed()
    }
}
