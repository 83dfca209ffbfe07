//! [`Regions`]: stands in for Raft. It orders the entries of all regions in one queue, and runs the real appliers on them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use base::{PeerId, RegionId, StoreId, runtime};
use bytes::Bytes;
use engine::kv::{Context, Error, FeedState, Reply, feed_state};
use engine::staging::MemStaging;
use engine::{Engine, MemEngine};
use feed::Leadership;
use kv_server::pd_client::{PdEvent, PdLink, StorePd, deadline};
use parking_lot::Mutex;
use pd::{Operator, RegionInfo};
use proto::metapb::Region;
use raftstore::apply::{Applier, ApplyTask, Committed, Outcome};
use raftstore::log::INITIAL;
use raftstore::region::{self, split};
use raftstore::registry::Registry;
use raftstore::snapshot::MemSnapshots;
use storage::import::Importer;
use tokio::sync::{mpsc, oneshot};

/// How long an entry is in flight, so that other requests and faults can overtake it.
const COMMIT_TIME: Duration = Duration::from_millis(1);

/// The regions of a cluster. A store is named by its index in `members`, which is also that of its peer in each region.
pub(super) struct Regions {
    pub members: Vec<Member>,
    groups: Mutex<BTreeMap<RegionId, Group>>,
    term: Arc<AtomicU64>,
    /// Bounded by the requests in flight.
    proposals: mpsc::UnboundedSender<Proposal>,
}

/// What the replicas of one store share.
pub(super) struct Member {
    pub id: StoreId,
    pub engine: Arc<MemEngine>,
    pub link: Arc<StorePd>,
    pub registry: Arc<Registry>,
    pub staging: Arc<MemStaging>,
    pub importer: OnceLock<Weak<Importer>>,
}

struct Group {
    region: Arc<Region>,
    leader: usize,
    term: u64,
    appliers: Vec<Applier>,
}

struct Proposal {
    region: RegionId,
    term: u64,
    data: Bytes,
    reply: Reply<()>,
}

impl Member {
    pub fn open(id: StoreId, engine: Arc<MemEngine>, link: Arc<StorePd>) -> engine::Result<Member> {
        let registry = Arc::new(Registry::default());
        let breaks = FeedState::read(&*engine.snapshot(), feed_state::STORE)?;
        registry.tap().publish(feed_state::STORE, &Arc::new(breaks));
        Ok(Member {
            id,
            engine,
            link,
            registry,
            staging: Arc::default(),
            importer: OnceLock::new(),
        })
    }

    /// No log is kept, so the applied index starts over.
    fn applier(&self, region: &Region) -> Applier {
        let me = *region::peer_on(region, self.id).expect("every store has a replica");
        self.registry.hold(RegionId(region.id), PeerId(me.id), Some(region.clone()));
        let (engine, staging, registry) = (self.engine.clone(), self.staging.clone(), self.registry.clone());
        let mut applier = Applier::new(
            me,
            region.clone(),
            INITIAL,
            engine,
            Arc::new(MemSnapshots::default()),
            staging,
            registry,
        );
        drop(must_run(&mut applier, ApplyTask::Begin { region: region.clone() }));
        drop(must_run(&mut applier, ApplyTask::Entries(Vec::new())));
        applier
    }
}

impl Regions {
    /// Spreads the leaders of the `stored` regions over the stores, and follows PD's `events`.
    pub fn start(
        members: Vec<Member>,
        stored: Vec<Region>,
        term: Arc<AtomicU64>,
        mut events: mpsc::UnboundedReceiver<PdEvent>,
    ) -> Arc<Regions> {
        // Bounded by the requests in flight.
        let (proposals, mut proposed) = mpsc::unbounded_channel();
        let regions = Arc::new(Regions {
            members,
            groups: Mutex::default(),
            term,
            proposals,
        });
        for region in stored {
            regions.add(&mut regions.groups.lock(), region);
        }
        let (applying, operating) = (regions.clone(), regions.clone());
        runtime::spawn(async move {
            let mut batch = Vec::new();
            while proposed.recv_many(&mut batch, usize::MAX).await > 0 {
                runtime::sleep(COMMIT_TIME).await;
                batch.drain(..).for_each(|proposal| applying.commit(proposal));
            }
        });
        runtime::spawn(async move {
            while let Some(event) = events.recv().await {
                operating.on_pd_event(event).await;
            }
        });
        regions
    }

    pub fn count(&self) -> usize {
        self.groups.lock().len()
    }

    pub fn led_by(&self, store: usize) -> Vec<Leadership> {
        let groups = self.groups.lock();
        groups
            .values()
            .filter(|group| group.leader == store)
            .map(Group::leadership)
            .collect()
    }

    /// Fails unless `store` leads the region.
    pub fn leadership(&self, store: usize, region: RegionId) -> Result<Leadership, Error> {
        let groups = self.groups.lock();
        let group = groups.get(&region).ok_or(Error::RegionNotFound { region })?;
        let leader = Some(group.region.peers[group.leader]);
        (group.leader == store)
            .then(|| group.leadership())
            .ok_or(Error::NotLeader { region, leader })
    }

    /// Also fails if the request has an old term or epoch.
    pub fn check(&self, store: usize, ctx: &Context) -> Result<Leadership, Error> {
        let led = self.leadership(store, ctx.region)?;
        if ctx.term != 0 && ctx.term != led.term {
            return Err(Error::StaleCommand);
        }
        self.check_replica(store, ctx)
    }

    /// Checks the epoch of a request that a follower may serve.
    pub fn check_replica(&self, store: usize, ctx: &Context) -> Result<Leadership, Error> {
        let led = self.groups.lock().get(&ctx.region).map(Group::leadership);
        let led = led.ok_or(Error::RegionNotFound { region: ctx.region })?;
        region::check_context(&led.region, PeerId(led.region.peers[store].id), ctx)?;
        Ok(led)
    }

    /// Proposes the entry that `encode` returns for the current region, and replies once all stores have applied it.
    pub fn propose(
        &self,
        store: usize,
        ctx: &Context,
        reply: Reply<()>,
        encode: impl FnOnce(&Leadership) -> Result<Vec<u8>, Error>,
    ) {
        let region = ctx.region;
        match self.check(store, ctx).and_then(|led| Ok((led.term, encode(&led)?.into()))) {
            // Sending fails only while the stores stop.
            Ok((term, data)) => drop(self.proposals.send(Proposal {
                region,
                term,
                data,
                reply,
            })),
            Err(error) => reply(Err(error)),
        }
    }

    /// Returns the resulting regions in key order.
    pub async fn split(&self, store: usize, ctx: Context, keys: Vec<Bytes>) -> Result<Vec<Region>, Error> {
        let region = self.check(store, &ctx)?.region;
        let keys = split::split_keys(&region, keys)?;
        if keys.is_empty() {
            return Ok(vec![(*region).clone()]);
        }
        let count = split::ids_needed(&region, keys.len()) as u32;
        let first = self.members[store].link.alloc_ids(count, deadline()).await;
        let (new, epoch) = (
            split::new_regions(&region, keys, first.or(Err(Error::Deadline))?),
            region::epoch(&region),
        );
        let parts = split::split(&region, epoch, &new).expect("the keys are in the region");
        let (sender, applied) = oneshot::channel();
        self.propose(store, &ctx, Box::new(|result| drop(sender.send(result))), |_| {
            Ok(split::encode(epoch, new))
        });
        applied.await.or(Err(Error::Shutdown))??;
        // The appliers reject a split that another one has overtaken.
        if !self.groups.lock().contains_key(&RegionId(parts.children[0].id)) {
            return Err(Error::StaleCommand);
        }
        Ok(parts.children.into_iter().chain([parts.region]).collect())
    }

    fn add(&self, groups: &mut BTreeMap<RegionId, Group>, region: Region) {
        let group = Group {
            appliers: self.members.iter().map(|member| member.applier(&region)).collect(),
            leader: groups.len() % self.members.len(),
            term: self.next_term(),
            region: Arc::new(region),
        };
        self.report(&group);
        groups.insert(RegionId(group.region.id), group);
    }

    fn commit(&self, proposal: Proposal) {
        let Proposal {
            region,
            term,
            data,
            reply,
        } = proposal;
        let mut groups = self.groups.lock();
        let Some(group) = groups.get_mut(&region).filter(|group| group.term == term) else {
            drop(groups);
            return reply(Err(Error::StaleCommand));
        };
        let outcome = group.apply(&data, reply);
        if *group.appliers[0].region() != *group.region {
            group.region = Arc::new(group.appliers[0].region().clone());
            self.report(group);
        }
        for created in outcome.created {
            self.add(&mut groups, created.region);
        }
        // A reply may start the next request.
        drop(groups);
        for result in outcome.write_results {
            result.complete(runtime::now(), runtime::now());
        }
    }

    async fn on_pd_event(&self, event: PdEvent) {
        match event {
            PdEvent::Operator {
                region,
                epoch,
                leader,
                operator: Operator::Split(keys),
            } => {
                let ctx = Context {
                    region,
                    epoch,
                    ..Context::default()
                };
                // PD repeats an operator that has failed, in response to a heartbeat.
                if self.split(self.index_of(leader.store_id), ctx, keys).await.is_err() {
                    self.report(&self.groups.lock()[&region]);
                }
            }
            PdEvent::Operator {
                region,
                operator: Operator::TransferLeader(peer),
                ..
            } => {
                let mut groups = self.groups.lock();
                let group = groups.get_mut(&region).expect("regions never merge");
                (group.leader, group.term) = (self.index_of(peer.store_id), self.next_term());
                self.report(group);
            }
            // Replicas stay where they are, and regions never merge.
            PdEvent::Operator { .. } | PdEvent::Balancing(_) => {}
            PdEvent::ReportRegion(region) => self.report(&self.groups.lock()[&region]),
            PdEvent::ReportAllRegions => self.groups.lock().values().for_each(|group| self.report(group)),
        }
    }

    pub fn index_of(&self, store_id: u64) -> usize {
        let index = self.members.iter().position(|member| member.id.0 == store_id);
        index.expect("the store belongs to this cluster")
    }

    fn next_term(&self) -> u64 {
        self.term.fetch_add(1, Relaxed) + 1
    }

    fn report(&self, group: &Group) {
        self.members[group.leader].link.region_heartbeat(RegionInfo {
            region: (*group.region).clone(),
            leader: group.region.peers[group.leader],
            term: group.term,
            ..RegionInfo::default()
        });
    }
}

impl Group {
    fn leadership(&self) -> Leadership {
        Leadership {
            region: self.region.clone(),
            term: self.term,
        }
    }

    /// Applies an entry on every store, and returns the leader's outcome.
    fn apply(&mut self, data: &Bytes, reply: Reply<()>) -> Outcome {
        let (index, term) = (self.appliers[0].applied().index + 1, self.term);
        let task = |replies| {
            ApplyTask::Entries(vec![Committed {
                index,
                term,
                data: data.clone(),
                replies,
                ..Committed::default()
            }])
        };
        for follower in (0..self.appliers.len()).filter(|store| *store != self.leader) {
            drop(must_run(&mut self.appliers[follower], task(Vec::new())));
        }
        must_run(&mut self.appliers[self.leader], task(vec![reply]))
    }
}

fn must_run(applier: &mut Applier, task: ApplyTask) -> Outcome {
    let outcome = applier.run(task).expect("an engine in memory does not fail");
    let is_paused = outcome.applied.as_ref().is_some_and(|applied| applied.is_ingest_paused);
    assert!(!is_paused, "a replica lacks the files of a committed ingestion");
    outcome
}
