//! [`Service`]: runs the `storage` crate on a simulated store, with one task per request.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId, Ts, runtime};
use client::simulator::StoreRequest;
use engine::Cf;
use engine::kv::{self, Context, Tap};
use futures::FutureExt;
use raftstore::peer::Event;
use storage::ApiVersion;
use storage::call::Call;
use storage::import::{self, Importer};
use storage::raw::Raw;
use storage::txn::{Parts, Txn, gc};
use txn::scheduler::{self, Detect};

use super::executor::Executor;
use super::feed::FeedService;
use super::host::{Action, Host};
use super::ingest::{self, Content};
use super::tables::{self, Services};
use super::{Data, Out, Store, StoreOptions, Timer, requests, wire};
use crate::message::{Message, RawAction, ReadMode, Request, Response, TxnRequest, TxnResponse};
use crate::network::Node;
use crate::placement::true_wall;
use crate::rng::Rng;
use crate::table_client::message::{TableRequest, TableResponse};

/// The deadline of every request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an operator waits for in-memory pessimistic locks to be written.
const STORE_LOCKS_TIMEOUT: Duration = Duration::from_secs(1);
/// Much shorter than in a real store, so that sweeps meet the faults and the writers of a run.
const SWEEP_INTERVAL: Duration = Duration::from_millis(700);

pub struct Service {
    pub host: Host,
    api: ApiVersion,
    actions: mpsc::Receiver<Action>,
    executor: Executor,
    /// The earliest [`Timer::Tasks`] that is scheduled.
    wake_at: Option<MonoTime>,
    /// Created on first use, because its latch table is large and stores restart often.
    raw: Option<Arc<Raw>>,
    txn: Arc<Txn>,
    /// Set in runs with ingestion.
    importer: Option<Arc<Importer>>,
    /// Set in runs with change feeds.
    pub feeds: Option<FeedService>,
}

impl Service {
    pub fn start(
        (host, actions): (Host, mpsc::Receiver<Action>),
        data: &Data,
        options: &StoreOptions,
        tap: &Arc<Tap>,
        now: MonoTime,
        rng: Rng,
    ) -> Service {
        let mut executor = Executor::new(now, rng);
        let _entered = executor.enter(now);
        let (shared, tso, ranges) = (Arc::new(host.clone()), host.clone(), host.clone());
        let txn = Arc::new(Txn::new(Parts {
            kv: shared.clone(),
            engine: data.engine.clone(),
            api: options.api,
            timestamps: Arc::new(move |deadline| tso.clone().timestamp(deadline).boxed()),
            timestamp_ranges: Arc::new(move |count, deadline| wire::timestamps(ranges.clone(), count, deadline).boxed()),
            detectors: shared.clone(),
            leaders: shared.clone(),
            scheduler: scheduler::Config {
                in_memory_pessimistic: options.pessimistic_in_memory,
                ..scheduler_config(host.id())
            },
            safe_point: Default::default(),
            scans: Default::default(),
            throttle: Default::default(),
        }));
        executor.spawn(gc::run(txn.clone(), shared.clone()));
        let raw = (options.ingests || options.feeds).then(|| Arc::new(Raw::new(shared.clone(), options.api)));
        let feeds = raw.clone().filter(|_| options.feeds);
        let feeds = feeds.map(|raw| FeedService::new(&host, data, options, tap.clone(), (raw, txn.clone())));
        if let Some(service) = &feeds {
            executor.spawn(service.feeds.clone().run());
            if options.sweeps {
                executor.spawn(service.feeds.sweep().run(shared.clone(), SWEEP_INTERVAL));
            }
        }
        let importer = raw.clone().filter(|_| options.ingests).map(|raw| {
            Arc::new(Importer::new(import::Parts {
                store: host.id(),
                api: options.api,
                kv: shared.clone(),
                engine: data.engine.clone(),
                staging: Arc::new(data.staging.clone()),
                replication: shared,
                raw,
                txn: txn.clone(),
            }))
        });
        if let Some(importer) = importer.clone() {
            executor.spawn(ingest::sweep(importer));
        }
        if let Some(raw) = raw.clone().filter(|_| storage::raw::api::has_ttl(options.api)) {
            executor.spawn(tables::sweep_expired(host.clone(), raw));
        }
        Service {
            host,
            api: options.api,
            actions,
            executor,
            wake_at: None,
            raw,
            importer,
            feeds,
            txn,
        }
    }

    pub fn on_raw_request(&mut self, now: MonoTime, from: Node, request: Request) {
        let Request { id, ctx, action } = request;
        let create = || Arc::new(Raw::new(Arc::new(self.host.clone()), self.api));
        let (raw, call) = (self.raw.get_or_insert_with(create).clone(), call(self.api, now, ctx));
        let (host, importer) = (self.host.clone(), self.importer.clone().filter(|_| id % 3 == 0));
        self.respond(from, async move {
            let result = match (importer, action) {
                (Some(importer), RawAction::Put { key, value }) => {
                    ingest::write(&host, &importer, &call, Content::pair(key, Some(value)))
                        .await
                        .map(|()| None)
                }
                (Some(importer), RawAction::Delete { key }) => ingest::write(&host, &importer, &call, Content::pair(key, None))
                    .await
                    .map(|()| None),
                (_, action) => requests::raw(&raw, &call, action).await,
            };
            Message::Response(Response { id, result })
        });
    }

    /// The request is cancelled at its deadline, as gRPC would do it.
    pub fn on_table_request(&mut self, now: MonoTime, from: Node, request: TableRequest) {
        if now >= request.deadline {
            return;
        }
        let call = Call {
            stale: request.is_stale_read,
            deadline: request.deadline,
            ..call(self.api, now, request.ctx)
        };
        let services = Services {
            host: self.host.clone(),
            raw: self.raw.clone().expect("the run has ingestion"),
            txn: self.txn.clone(),
            importer: self.importer.clone().expect("the run has ingestion"),
        };
        let (id, action) = (request.id, request.action);
        self.executor.spawn(async move {
            if let Some(result) = runtime::timeout_at(call.deadline, services.serve(&call, action)).await {
                services.host.send(from, Message::TableResponse(TableResponse { id, result }));
            }
        });
    }

    pub fn on_stage(&mut self, from: Node, id: u64, file: ingest::File) {
        let importer = self.importer.clone().expect("the run has ingestion");
        self.respond(from, async move {
            ingest::stage(&importer, file);
            Message::FileDone { id, ok: true }
        });
    }

    pub fn on_pin(&mut self, from: Node, id: u64, request: proto::ferrite_raft::PinRequest) {
        let importer = self.importer.clone().expect("the run has ingestion");
        self.respond(from, async move {
            let ok = importer.pin(request).await.is_ok();
            Message::FileDone { id, ok }
        });
    }

    pub fn on_txn_request(&mut self, now: MonoTime, from: Node, request: TxnRequest) {
        let TxnRequest {
            id,
            ctx,
            action,
            read_mode,
        } = request;
        let (txn, mut call) = (self.txn.clone(), call(self.api, now, ctx));
        call.stale = read_mode == ReadMode::Stale;
        let (host, importer) = (self.host.clone(), self.importer.clone());
        self.respond(from, async move {
            let result = requests::transactional(&host, &txn, importer.as_deref(), &call, action).await;
            Message::TxnResponse(TxnResponse { id, result })
        });
    }

    pub fn on_wire_request(&mut self, now: MonoTime, from: Node, id: u64, request: StoreRequest) {
        let (txn, call) = (self.txn.clone(), call(self.api, now, Context::default()));
        self.respond(from, async move {
            let response = wire::serve(&txn, call, request).await.map(Box::new);
            Message::WireResponse { id, response }
        });
    }

    pub fn on_read_index(&mut self, now: MonoTime, from: Node, id: u64, request: proto::kvrpcpb::ReadIndexRequest) {
        let context = request.context.as_deref().expect("a follower names the region");
        let ctx = Context {
            region: RegionId(context.region_id),
            epoch: context.region_epoch.unwrap_or_default(),
            peer: base::PeerId(context.peer.unwrap_or_default().id),
            ..Context::default()
        };
        let (txn, call) = (self.txn.clone(), call(self.api, now, ctx));
        self.respond(from, async move {
            let response = requests::read_index(&txn, &call, request).await;
            Message::ReadIndex { id, response }
        });
    }

    pub fn on_safe_ts(&mut self, now: MonoTime, from: Node, id: u64, request: proto::ferrite_read::SafeTsRequest) {
        let ctx = Context {
            region: RegionId(request.region_id),
            epoch: request.epoch.unwrap_or_default(),
            ..Context::default()
        };
        let (txn, call) = (self.txn.clone(), call(self.api, now, ctx));
        self.respond(from, async move {
            let response = requests::safe_ts(&txn, &call).await;
            Message::SafeTs { id, response }
        });
    }

    /// A store that is not the detector drops the message. The sender's scheduler repeats it.
    pub fn on_detect(&mut self, from: Node, detect: Detect) {
        let (txn, host) = (self.txn.clone(), self.host.clone());
        self.executor.spawn(async move {
            if let Ok(Some(deadlock)) = txn.deadlocks().detect(detect) {
                host.send(from, Message::Deadlock(deadlock));
            }
        });
    }

    /// Writes a region's in-memory pessimistic locks, and then posts `event`, which changes its leader or range.
    pub fn persist_locks_before(&mut self, now: MonoTime, region: Arc<proto::metapb::Region>, event: Event) {
        let (txn, host) = (self.txn.clone(), self.host.clone());
        self.executor.spawn(async move {
            txn.persist_locks(&region, now + STORE_LOCKS_TIMEOUT).await;
            host.enqueue(Action::Post(RegionId(region.id), event));
        });
    }

    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.executor.spawn(task);
    }

    fn respond(&mut self, to: Node, response: impl Future<Output = Message> + Send + 'static) {
        let host = self.host.clone();
        self.executor.spawn(response.map(move |response| host.send(to, response)));
    }
}

impl Store {
    /// Runs tasks and performs their actions until nothing more can happen at `now`.
    pub(super) fn run_tasks(&mut self, now: MonoTime, out: &mut Out) {
        let _entered = self.service.executor.enter(now);
        loop {
            self.service.executor.run(&mut self.counts);
            let Ok(action) = self.service.actions.try_recv() else { break };
            self.perform(now, action, out);
        }
        let scheduled = self.service.wake_at.filter(|&at| at > now);
        let next = self.service.executor.next_timer();
        let earlier = next.filter(|&next| scheduled.is_none_or(|at| next < at));
        out.wake.extend(earlier.map(|at| (at, Timer::Tasks)));
        self.service.wake_at = earlier.or(scheduled);
    }

    /// Passes a new safe point to GC. A compaction may then cover some of the keys, so replicas hold different garbage.
    pub(super) fn on_safe_point(&mut self, now: MonoTime, safe_point: Ts, out: &mut Out) {
        self.service.host.on_safe_point(safe_point);
        // GC installs the compaction filter.
        self.run_tasks(now, out);
        let share = *self.rng.pick(&[0.0, 0.7, 1.0]);
        let dropped = self.data.compact(Cf::Write, |_| self.rng.chance(share));
        self.counts.add_many("version_compacted_away", dropped as u64);
    }

    fn perform(&mut self, now: MonoTime, action: Action, out: &mut Out) {
        let full_store = match &action {
            Action::Post(region, event) => self.full_store(*region, event),
            _ => None,
        };
        match action {
            Action::Post(_, Event::Write { reply, .. } | Event::Ingest { reply, .. }) if full_store.is_some() => {
                self.counts.add("write_rejected_on_full_disk");
                let store = full_store.expect("the guard checked it").0;
                reply(Err(kv::Error::DiskFull { store }));
            }
            Action::Send(to, message) => out.send.push((to, message)),
            Action::Post(region, event) if self.peer(region).is_some() => self.post(now, region, event, out),
            Action::Post(region, Event::Read { reply, .. }) => reply(Err(kv::Error::RegionNotFound { region })),
            Action::Post(
                region,
                Event::Write { reply, .. }
                | Event::Ingest { reply, .. }
                | Event::Flashback { reply, .. }
                | Event::FeedState { reply, .. },
            ) => reply(Err(kv::Error::RegionNotFound { region })),
            Action::Post(..) => {}
            Action::Call(callback) => callback(),
            Action::Count(site) => self.counts.add(site),
            Action::CountLeaseRead(region) => {
                let hibernates = self.cells.get(&region).is_some_and(|cell| cell.peer.is_hibernating());
                self.counts.add("read_under_lease");
                self.counts.add_many("read_of_hibernated_region", u64::from(hibernates));
            }
            Action::OperatorEnded(region, is_done) => self.on_operator_ended(region, is_done),
        }
    }
}

pub(super) fn call(api: ApiVersion, now: MonoTime, ctx: Context) -> Call {
    Call {
        ctx,
        version: storage::raw::api::wire_version(api).into(),
        stale: false,
        now,
        wall: true_wall(now),
        deadline: now + REQUEST_TIMEOUT,
    }
}

/// Every other store has one stripe, and reports locks and conflicts immediately, so that clients still resolve live transactions
/// often.
fn scheduler_config(store: StoreId) -> scheduler::Config {
    let default = scheduler::Config::default();
    if !store.0.is_multiple_of(2) {
        return default;
    }
    scheduler::Config {
        stripes: 1,
        commit_wait_max: Duration::ZERO,
        conflict_delay_max: Duration::ZERO,
        ..default
    }
}
