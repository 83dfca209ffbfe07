//! Runs a store's change feeds: it gives the [`Hub`] its events, and executes its effects.
//!
//! Appliers, sessions and tasks post events to the `Inbox`, which never makes them wait. One task steps the hub, on a thread that
//! may block unless the step is quick. `check` confirms leaders for resolved timestamps, `scans` runs incremental scans, `journal` maintains the raw
//! journal, and `breaks` maintains the breaks in history.

mod breaks;
mod check;
mod journal;
mod scans;
mod session;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::{ClusterId, RegionId, StoreId, Ts, WallTime, runtime};
use bytes::Bytes;
use engine::Engine;
use engine::kv::{self, Kv, Reply, Tap, feed_state};
use feed::{Effects, Event, Hub, Leadership, Quota, RawFormat};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use proto::ferrite_feed::Feed;
use proto::ferrite_read::{ProgressRequest, ProgressResponse};
use proto::kvrpcpb::LockInfo;

pub use self::session::Session;
use crate::ApiVersion;
use crate::inbox::Inbox;
use crate::raw::{Raw, api};
use crate::stamps::Stamper;
use crate::txn::Txn;
use crate::txn::sweep::Sweep;

/// The pause after a step with batches, unless the store has a watch. It lets a busy store handle many batches per wake-up and per message.
const STEP_PAUSE: Duration = Duration::from_millis(5);

/// A consumer that reads nothing of its backlog for this long loses its stream.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// How feeds reach Raft and other stores.
pub trait Replicas: Send + Sync + 'static {
    /// Returns what this store believes without asking a quorum. It does not wake the region.
    fn leadership(&self, region: RegionId) -> Option<Leadership>;
    fn is_hibernating(&self, region: RegionId) -> bool;
    /// Sends the request to the store that it names, which may be this one. A failure is an empty response.
    fn progress(&self, request: ProgressRequest) -> BoxFuture<'_, ProgressResponse>;
    /// Proposes the command, and replies once it is applied on this store.
    fn change_feed_state(&self, ctx: &kv::Context, change: feed_state::Change, reply: Reply<()>);
    /// Handles a lock as a read at `ts` would: releases it if its transaction has ended or expired, and otherwise pushes the
    /// transaction. Returns true if that can now commit only above `ts`.
    fn push_lock(&self, lock: LockInfo, ts: Ts) -> BoxFuture<'_, bool>;
}

/// What feeds run on.
pub struct Parts {
    pub cluster: ClusterId,
    pub store: StoreId,
    pub api: ApiVersion,
    /// The limit on unsent events. Tracked locks, and batches that wait for the hub, may each use as much again.
    pub memory_bytes: usize,
    pub kv: Arc<dyn Kv>,
    pub engine: Arc<dyn Engine>,
    pub tap: Arc<Tap>,
    pub replicas: Arc<dyn Replicas>,
    pub raw: Arc<Raw>,
    pub txn: Arc<Txn>,
}

/// The change feeds of one store.
pub struct Feeds {
    parts: Parts,
    hub: Mutex<Hub>,
    inbox: Arc<Inbox>,
    quota: Arc<Quota>,
    stamper: Arc<Stamper>,
    sessions: session::Sessions,
    scans: scans::Scans,
    /// The `start_ts` and a key of each lock that is being pushed.
    pushing: Mutex<BTreeSet<(u64, Bytes)>>,
}

impl Feeds {
    pub fn api(&self) -> ApiVersion {
        self.parts.api
    }

    /// Returns the store's sweep of expired keys, which shares the feeds' tap and their way to resolve locks.
    pub fn sweep(&self) -> Sweep {
        let replicas = self.parts.replicas.clone();
        let resolve_lock = move |lock: LockInfo, ts: Ts| -> BoxFuture<'static, ()> {
            let replicas = replicas.clone();
            Box::pin(async move {
                replicas.push_lock(lock, ts).await;
            })
        };
        Sweep {
            txn: self.parts.txn.clone(),
            tap: self.parts.tap.clone(),
            resolve_lock: Arc::new(resolve_lock),
        }
    }

    /// From this call on, the store timestamps its range deletions, ingestions and journaled writes. Call it before the store
    /// serves requests, and then poll [`Feeds::run`].
    pub fn new(parts: Parts) -> Arc<Feeds> {
        let (inbox, quota) = (Arc::new(Inbox::new(parts.memory_bytes)), Quota::new(parts.memory_bytes));
        parts.tap.set_observer(inbox.clone());
        let (timestamps, concurrency) = (parts.txn.timestamps().clone(), parts.txn.concurrency().clone());
        let stamper = Arc::new(Stamper::new(
            parts.tap.clone(),
            parts.kv.clone(),
            timestamps,
            concurrency,
            inbox.clone(),
        ));
        parts.raw.set_stamper(stamper.clone());
        parts.txn.set_stamper(stamper.clone());
        let hub = Hub::new(feed::Parts {
            store: parts.store,
            engine: parts.engine.clone(),
            tap: parts.tap.clone(),
            quota: quota.clone(),
            safe_point: parts.txn.concurrency().safe_point().clone(),
            min_commit_ts: parts.txn.min_commit_ts_cache().clone(),
            raw_format: raw_format(parts.api),
        });
        Arc::new(Feeds {
            hub: Mutex::new(hub),
            inbox,
            quota,
            stamper,
            sessions: session::Sessions::default(),
            scans: scans::Scans::default(),
            pushing: Mutex::default(),
            parts,
        })
    }

    /// Serves the feeds and trims the raw journal until aborted.
    pub async fn run(self: Arc<Self>) {
        tokio::join!(self.step_hub(), self.sweep_streams(), self.trim_journal());
    }

    /// Ends all streams, so that their consumers move to other stores.
    pub fn stop(&self) {
        self.inbox.close();
        self.hub.lock().close_streams(STOPPING);
    }

    /// Lists the feeds, those with the most lag first.
    pub fn list(&self) -> Vec<Feed> {
        self.hub.lock().list(runtime::wall())
    }

    async fn step_hub(self: &Arc<Self>) {
        let mut wake_at = None;
        loop {
            let (feeds, events) = (self.clone(), self.inbox.take(wake_at).await);
            let is_quick = feeds.hub.lock().is_quick(&events);
            let step = move || feeds.hub.lock().step(runtime::now(), events);
            let effects = if is_quick {
                Some(step())
            } else {
                runtime::unblock(step).await
            };
            let Some(effects) = effects else {
                // The step panicked, or the runtime is shutting down.
                return self.stop();
            };
            let may_pause = effects.may_pause;
            wake_at = effects.wake_at;
            self.apply_effects(effects);
            if may_pause {
                runtime::sleep(STEP_PAUSE).await;
            }
        }
    }

    async fn sweep_streams(&self) {
        loop {
            runtime::sleep(SWEEP_INTERVAL).await;
            self.inbox.post([Event::Sweep]);
        }
    }

    fn apply_effects(self: &Arc<Self>, effects: Effects) {
        effects.scans.into_iter().for_each(|job| self.queue_scan(job));
        if !effects.checks.is_empty() {
            runtime::spawn(self.clone().check(effects.checks));
        }
        if let Some(pass) = effects.pass {
            runtime::spawn(self.clone().run_pass(pass));
        }
        effects.stalled.into_iter().for_each(|lock| self.maybe_push(lock));
    }
}

const STOPPING: &str = "the store is shutting down";

fn raw_format(api: ApiVersion) -> RawFormat {
    // At time zero no value has expired.
    let decode = move |stored| {
        api::decode_value(api, stored, WallTime(0))
            .ok()?
            .map(|value| (value.user, value.expiry))
    };
    RawFormat {
        encodes_keys: api == ApiVersion::V2,
        decode_value: Arc::new(decode),
    }
}
