//! Clears the target range and ingests the files.
//!
//! Files are ingested in a fixed order, and the job's record keeps the number of finished ones, so the backup may be read-only.
//! Ingesting a file twice is harmless within one layer. It is not once the next layer has started, because GC may have removed a
//! delete that hid the older version. The checkpoint is therefore saved at the end of each layer.

use std::rc::Rc;

use backup::remote::Route;
use backup::{Error, Progress, Result, random_id};
use bytes::Bytes;
use futures::future::{join_all, try_join};
use futures::{StreamExt, TryStreamExt, stream};
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{RegionSpan, StageRequest, StageResponse};
use proto::import_sstpb::MultiIngestRequest;
use proto::import_sstpb::import_sst_client::ImportSstClient;
use proto::kvrpcpb::Context;
use proto::metapb::{Peer, PeerRole};
use tokio::sync::mpsc;

use super::Run;
use super::source::Part;
use crate::layout::{Extent, Layout, maybe_isolate};

/// A region usually has at least this many files, and ingests them one at a time.
const FILES_PER_REGION: usize = 2;
/// A piece of a log can span many regions, of which this many ingest it at once.
const REGIONS_PER_CHUNK: usize = 4;

/// The parts of one batch, and their regions.
type Planned = (Vec<Part>, Rc<Layout>);

impl Run<'_> {
    /// Clears the target range, and splits it from its neighbors.
    pub(super) async fn prepare(&self) -> Result<()> {
        let cluster = self.cluster;
        // Even a range without live keys is cleared, because its deletes would hide the older versions in the backup.
        let cleared = cluster.for_each_region(&self.work.spans, async |route| {
            self.lease.check().await?;
            let target = RegionSpan {
                fence_token: self.token.get().0,
                ..cluster.region_span(route)
            };
            let clear = async |channel| BackupStoreClient::new(channel).clear(target).await;
            cluster.call_store(route.leader.store_id, clear).await.map(drop)
        });
        cleared.await?;
        for span in &self.work.spans {
            let bytes = self.work.batches.bytes_by_family.get(&span.family);
            maybe_isolate(cluster, span, bytes.copied().unwrap_or(0)).await?;
        }
        self.set_checkpoint(Some(0));
        self.lease.save().await
    }

    /// Ingests the parts after the first `done`, while it creates their regions.
    pub(super) async fn ingest_all(&self, done: usize) -> Result<()> {
        // The layout waits one batch ahead. That bounds the memory, and PD would merge regions that stay empty for long.
        let (sender, receiver) = mpsc::channel(1);
        let (lay_out, ingest) = (
            Box::pin(self.lay_out(done, sender)),
            Box::pin(self.ingest_batches(done, receiver)),
        );
        try_join(lay_out, ingest).await.map(drop)
    }

    async fn lay_out(&self, done: usize, planned: mpsc::Sender<Planned>) -> Result<()> {
        let extent = |part: &Part| Extent {
            start: part.span.start.clone(),
            bytes: part.file.bytes,
            starts_region: part.starts_region,
        };
        let mut batches = self.work.batches.parts_from(done);
        while let Some(parts) = batches.try_next().await? {
            let layout = Rc::new(Layout::new(parts.iter().map(extent).collect()));
            if planned.send((parts, layout.clone())).await.is_err() {
                break;
            }
            layout.build(self.cluster, done > 0).await?;
        }
        Ok(())
    }

    async fn ingest_batches(&self, mut done: usize, mut planned: mpsc::Receiver<Planned>) -> Result<()> {
        let mut progress = Progress::start("restore", self.work.batches.remaining(done).await?.bytes, self.report);
        while let Some((parts, layout)) = planned.recv().await {
            for layer in parts.chunk_by(|a, b| a.layer == b.layer) {
                let ingests = stream::iter(layer).map(async |part| {
                    layout.wait_for(&part.span).await;
                    self.ingest_part(part).await.map(|()| part.file.bytes)
                });
                let mut ingests = ingests.buffered(FILES_PER_REGION * self.cluster.concurrency());
                while let Some(bytes) = ingests.try_next().await? {
                    done += 1;
                    self.set_checkpoint(Some(done));
                    progress.advance(bytes, bytes, self.report);
                }
                self.lease.save().await?;
            }
        }
        Ok(())
    }

    async fn ingest_part(&self, part: &Part) -> Result<()> {
        if part.chunk.is_some() {
            let (spans, ingest) = (std::slice::from_ref(&part.span), async |route: &Route| {
                self.ingest(part, route).await
            });
            return self.cluster.visit_regions(spans, REGIONS_PER_CHUNK, ingest).await;
        }
        let step = async |route: Route| self.ingest(part, &route).await.map(|()| route.span.end);
        self.cluster.walk(part.span.clone(), step).await
    }

    async fn ingest(&self, part: &Part, route: &Route) -> Result<()> {
        let (cluster, response) = (self.cluster, self.stage(part, route).await?);
        let Some(staged) = response.staged else { return Ok(()) };
        let request = MultiIngestRequest {
            context: Some(Box::new(Context {
                ferrite_fence_token: self.token.get().0,
                ..cluster.context(route)
            })),
            ssts: vec![staged],
        };
        self.lease.check().await?;
        let call = async |channel| ImportSstClient::new(channel).multi_ingest(request).await;
        match cluster.call_store(route.leader.store_id, call).await?.error {
            Some(error) => Err(Error::Region {
                region: route.region.id,
                reason: error.message,
            }),
            None => Ok(()),
        }
    }

    /// Stages a part on the leader and on at least a majority of the voters. The other replicas catch up by snapshot.
    async fn stage(&self, part: &Part, route: &Route) -> Result<StageResponse> {
        let (cluster, peers) = (self.cluster, &route.region.peers);
        let has_quorum = |staged: &[&Peer]| {
            let is_voter = |peer: &&Peer| peer.role() != PeerRole::Learner;
            2 * staged.iter().copied().filter(is_voter).count() > peers.iter().filter(is_voter).count()
        };
        let mut targets = Vec::new();
        for peer in peers {
            if peer.store_id == route.leader.store_id || !cluster.is_suspect(peer.store_id).await {
                targets.push(peer);
            }
        }
        // A store that the region needs has failed, perhaps because it cannot reach the holder of sorted changes.
        let relays = part.chunk.is_some() && (!has_quorum(&targets) || cluster.is_suspect(route.leader.store_id).await);
        if !has_quorum(&targets) {
            targets = peers.iter().collect();
        }
        let request = StageRequest {
            target: Some(cluster.region_span(route)),
            storage: part.location.to_wire(),
            file: Some(part.load(cluster, &route.span, self.work.rewrite.as_ref(), relays).await?),
            uuid: Bytes::from(random_id()),
            rewrite: self.work.rewrite.clone(),
            revival: self.work.revival,
            keep_file: route.span.end != part.span.end,
        };
        let stage = async |channel| BackupStoreClient::new(channel).stage(request.clone()).await;
        let responses = join_all(targets.iter().map(|peer| cluster.call_store(peer.store_id, &stage))).await;
        let (mut staged, mut of_leader, mut failure) = (Vec::new(), None, None);
        for (peer, response) in targets.into_iter().zip(responses) {
            match response {
                Ok(response) => {
                    staged.push(peer);
                    of_leader = of_leader.or((peer.store_id == route.leader.store_id).then_some(response));
                }
                Err(error) if error.is_transient() => {
                    cluster.suspect(peer.store_id);
                    failure = Some(error);
                }
                Err(error) => return Err(error),
            }
        }
        of_leader.filter(|_| has_quorum(&staged)).ok_or_else(|| {
            failure.unwrap_or(Error::Region {
                region: route.region.id,
                reason: "its leader is not among its replicas".into(),
            })
        })
    }
}
