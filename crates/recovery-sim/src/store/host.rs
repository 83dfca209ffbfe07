//! [`Host`]: the traits through which one store's services reach replication, PD and the other store.

use std::future::ready;
use std::sync::{Arc, Weak};

use base::{MonoTime, RegionId, Ts};
use bytes::Bytes;
use engine::Engine;
use engine::kv::{Context, Error, Kv, Modify, RegionSnapshot, RegionView, Reply, SnapshotRef, feed_state};
use feed::Leadership;
use futures::FutureExt;
use futures::future::BoxFuture;
use kv_server::pd_client::{PdLink, deadline};
use kv_server::store_client::lock_resolver::LockResolver;
use kv_server::tasks::split::Splits;
use proto::ferrite_raft::{Ingest, PinRequest};
use proto::ferrite_read::{ProgressRequest, ProgressResponse};
use proto::kvrpcpb::LockInfo;
use proto::metapb::Region;
use raftstore::command;
use raftstore::region::{self, flashback};
use storage::ApiVersion;
use storage::feed::Replicas;
use storage::import::Replication;
use storage::led::LedRegions;
use storage::txn::deadlock::DetectorLocator;
use storage::txn::gc;
use tonic::Status;
use txn::gc::{LeaderRegion, SafePoints};

use super::regions::{Member, Regions};

pub(super) struct Host {
    pub regions: Arc<Regions>,
    pub api: ApiVersion,
    pub resolver: Arc<LockResolver>,
    index: usize,
}

impl Host {
    pub fn new(regions: Arc<Regions>, index: usize, api: ApiVersion) -> Host {
        let resolver = Arc::new(LockResolver::new(regions.members[index].link.clone(), None, api));
        Host {
            regions,
            api,
            resolver,
            index,
        }
    }

    pub fn member(&self) -> &Member {
        &self.regions.members[self.index]
    }

    pub fn led(&self) -> impl Iterator<Item = Leadership> {
        self.regions.led_by(self.index).into_iter()
    }

    pub fn set_flashback(&self, ctx: &Context, start_ts: Ts, reply: Reply<()>) {
        self.regions
            .propose(self.index, ctx, reply, |_| Ok(flashback::encode(ctx.epoch, start_ts)));
    }

    fn view(&self, led: Leadership) -> RegionView {
        RegionView::new(self.member().engine.snapshot(), led.region, led.term)
    }

    fn read(&self, ctx: &Context) -> Result<SnapshotRef, Error> {
        Ok(Arc::new(self.view(self.regions.check(self.index, ctx)?)))
    }
}

/// Every replica has applied all committed entries, so no read waits.
impl Kv for Host {
    fn snapshot(&self, ctx: &Context, _: MonoTime, reply: Reply<SnapshotRef>) {
        reply(self.read(ctx));
    }

    fn local_snapshot(&self, ctx: &Context, _: MonoTime) -> Option<SnapshotRef> {
        self.read(ctx).ok()
    }

    fn snapshot_at(&self, ctx: &Context, _: u64, reply: Reply<SnapshotRef>) {
        reply(
            self.regions
                .check_replica(self.index, ctx)
                .map(|led| Arc::new(self.view(led)) as SnapshotRef),
        );
    }

    fn write(&self, ctx: &Context, changes: Vec<Modify>, _: MonoTime, reply: Reply<()>) {
        self.regions.propose(self.index, ctx, reply, |led| {
            let fences = self
                .member()
                .registry
                .tap()
                .check_fences(ctx, changes.iter().map(Modify::target))?;
            region::check_changes(&led.region, &changes)?;
            let stamps = Vec::from_iter(command::stamp_of(0..changes.len(), ctx.stamp));
            Ok(command::encode_stamped_changes(ctx.epoch, changes, stamps, fences))
        });
    }
}

impl Replication for Host {
    fn pin(&self, request: PinRequest, _: MonoTime) -> BoxFuture<'_, Result<(), Status>> {
        let member = &self.regions.members[self.regions.index_of(request.store_id)];
        let importer = member
            .importer
            .get()
            .and_then(Weak::upgrade)
            .expect("the stores run together");
        async move { Ok(importer.pin(request).await?) }.boxed()
    }

    fn propose(&self, ctx: &Context, ingest: Ingest, reply: Reply<()>) {
        let ctx = Context {
            term: ingest.term,
            ..ctx.clone()
        };
        self.regions
            .propose(self.index, &ctx, reply, |_| Ok(command::encode_ingest(&ctx, ingest)));
    }
}

/// Regions never hibernate.
impl Replicas for Host {
    fn leadership(&self, region: RegionId) -> Option<Leadership> {
        self.regions.leadership(self.index, region).ok()
    }

    fn is_hibernating(&self, _: RegionId) -> bool {
        false
    }

    fn progress(&self, _: ProgressRequest) -> BoxFuture<'_, ProgressResponse> {
        unreachable!("feeds ask only about hibernated regions")
    }

    fn change_feed_state(&self, ctx: &Context, change: feed_state::Change, reply: Reply<()>) {
        self.regions.propose(self.index, ctx, reply, |_| {
            Ok(command::encode_feed_state(ctx.epoch, change, ctx.stamp))
        });
    }

    fn push_lock(&self, lock: LockInfo, ts: Ts) -> BoxFuture<'_, bool> {
        self.resolver.push(lock, ts).map(Result::unwrap_or_default).boxed()
    }
}

impl Splits for Host {
    fn split(&self, ctx: Context, keys: Vec<Bytes>, _: MonoTime) -> BoxFuture<'_, Result<Vec<Region>, Error>> {
        self.regions.split(self.index, ctx, keys).boxed()
    }
}

/// There is no detector, so a deadlock ends with the timeout of a lock wait.
impl DetectorLocator for Host {
    fn local_leadership(&self) -> Option<(RegionId, u64)> {
        None
    }

    fn leader_address(&self) -> BoxFuture<'static, Option<String>> {
        ready(None).boxed()
    }
}

impl gc::Source for Host {
    fn safe_point(&self) -> BoxFuture<'_, SafePoints> {
        self.member()
            .link
            .gc_safe_point(deadline())
            .map(Result::unwrap_or_default)
            .boxed()
    }
}

impl LedRegions for Host {
    fn regions(&self) -> Vec<LeaderRegion> {
        let describe = |led: Leadership| LeaderRegion {
            ctx: Context {
                region: RegionId(led.region.id),
                epoch: region::epoch(&led.region),
                ..Context::default()
            },
            applied: self.view(led).applied().expect("an engine in memory does not fail"),
        };
        self.led().map(describe).collect()
    }
}
