//! A store for tests of concurrent transactions, and builders of their commands.

use std::collections::VecDeque;
use std::future::ready;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};

use base::{MonoTime, Ts};
use bytes::Bytes;
use engine::kv::{Context, Kv, MemKv, Modify, Reply, SnapshotRef};
use futures::FutureExt;
use parking_lot::Mutex;
use proto::kvrpcpb::{Mutation, PrewriteRequest};
use proto::metapb::Region;
use txn::command::{Commit, Prewrite};
use txn::scheduler::Config;
use txn::{Command, Key};

use super::keys::Keys;
use super::{Txn, tests, wire};

type HeldWrite = (Context, Vec<Modify>, Reply<()>);

/// In-memory regions that order their writes, snapshots and range changes, as a Raft log does, and can delay writes.
pub struct OrderedKv {
    kv: Mutex<MemKv>,
    /// `None` while writes are applied immediately.
    held: Mutex<Option<VecDeque<HeldWrite>>>,
}

impl OrderedKv {
    pub fn set_regions(&self, regions: Vec<Region>) {
        self.kv.lock().set_regions(regions);
    }

    pub fn hold_writes(&self) {
        *self.held.lock() = Some(VecDeque::new());
    }

    pub fn held_writes(&self) -> usize {
        self.held.lock().as_ref().map_or(0, VecDeque::len)
    }

    /// Applies the oldest delayed write.
    pub fn release_write(&self) {
        let write = self.held.lock().as_mut().and_then(VecDeque::pop_front);
        self.apply(write.expect("a write is delayed"));
    }

    fn apply(&self, (ctx, changes, reply): HeldWrite) {
        reply(self.ordered(|kv, reply| kv.write(&ctx, changes, MonoTime(u64::MAX), reply)));
    }

    /// Returns the reply to `request`, so that the caller's reply does not run under the lock.
    fn ordered<T: Send + 'static>(&self, request: impl FnOnce(&MemKv, Reply<T>)) -> Result<T, engine::kv::Error> {
        let (sender, receiver) = mpsc::sync_channel(1);
        request(&self.kv.lock(), Box::new(move |result| drop(sender.send(result))));
        receiver.try_recv().expect("MemKv replies synchronously")
    }
}

impl Kv for OrderedKv {
    fn snapshot(&self, ctx: &Context, now: MonoTime, reply: Reply<SnapshotRef>) {
        reply(self.ordered(|kv, reply| kv.snapshot(ctx, now, reply)));
    }

    fn local_snapshot(&self, ctx: &Context, now: MonoTime) -> Option<SnapshotRef> {
        self.kv.lock().local_snapshot(ctx, now)
    }

    fn snapshot_at(&self, ctx: &Context, _index: u64, reply: Reply<SnapshotRef>) {
        self.snapshot(ctx, MonoTime(0), reply);
    }

    fn write(&self, ctx: &Context, changes: Vec<Modify>, _deadline: MonoTime, reply: Reply<()>) {
        let write = (ctx.clone(), changes, reply);
        if let Some(held) = &mut *self.held.lock() {
            return held.push_back(write);
        }
        self.apply(write);
    }
}

pub struct Store {
    pub txn: Txn,
    pub kv: Arc<OrderedKv>,
    tso: Arc<AtomicU64>,
}

impl Store {
    /// Creates a store with region 1 over all keys.
    pub async fn start(config: Config) -> Store {
        let memory = MemKv::whole();
        let engine = memory.engine().clone();
        let kv = Arc::new(OrderedKv {
            kv: Mutex::new(memory),
            held: Mutex::default(),
        });
        let tso = Arc::new(AtomicU64::new(1));
        let source = tso.clone();
        let timestamps = Arc::new(move |_| ready(Some(Ts(source.fetch_add(1, Ordering::SeqCst)))).boxed());
        let txn = tests::configured(engine, kv.clone(), timestamps, config);
        // Afterwards, no request waits for the validation of its timestamp.
        txn.check_issued(Ts(2)).await.expect("the TSO responds");
        Store { txn, kv, tso }
    }

    pub fn timestamp(&self) -> Ts {
        Ts(self.tso.fetch_add(1, Ordering::SeqCst))
    }
}

/// Builds an optimistic 2PC prewrite of one key.
pub fn put(key: &'static str, value: impl Into<Bytes>, start_ts: Ts) -> Prewrite {
    let request = PrewriteRequest {
        mutations: vec![Mutation {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        }],
        primary_lock: key.into(),
        start_version: start_ts.0,
        lock_ttl: 3000,
        txn_size: 1,
        ..Default::default()
    };
    wire::prewrite(request, Keys::All, false).expect("the request is valid")
}

pub fn commit(key: &str, start_ts: Ts, commit_ts: Ts) -> Command {
    Command::Commit(Commit {
        keys: vec![Key::from_user(key.as_bytes())],
        start_ts,
        commit_ts,
    })
}
