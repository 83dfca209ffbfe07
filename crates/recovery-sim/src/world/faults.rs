//! What happens to clusters and to storage without a recovery command.

use std::time::Duration;

use anyhow::{Result, ensure};
use base::{ClusterLevel, codec, runtime};
use bytes::Bytes;
use client::{KeyRange, TxnClient};
use history::timeline::{Kind, State, Visibility, Window};
use pd_server::gc_driver::{self, LocalPdEndpoint};
use pd_server::service::gc_states;
use proto::kvrpcpb::UnsafeDestroyRangeRequest;
use proto::tikvpb::tikv_client::TikvClient;

use super::World;
use super::cluster::{keys, replacement};
use crate::bucket::Trouble;
use crate::servers::Servers;
use crate::step::{Step, ZONES};

/// The durations of restarts and outages are multiples of this.
const UNIT: Duration = Duration::from_millis(300);
/// The stores learn of a new cluster level within this time.
const LEVEL_DELAY: Duration = Duration::from_secs(2);
const LIFE_TIME: Duration = Duration::from_millis(1);

impl World {
    pub(super) async fn split(&mut self, step: Step) -> Result<()> {
        let key = keys("").take(1 + step.pick).last().unwrap_or_default();
        let (txn, _) = self.clusters[step.on].clients(key);
        // A flashback forbids splits.
        let _maybe_split = runtime::timeout(UNIT, txn.pd().split_regions(vec![txn.border(self.shape.key(key))])).await;
        Ok(())
    }

    pub(super) async fn restart(&mut self, step: Step) -> Result<()> {
        self.restarts += 1;
        let servers = &mut self.clusters[step.on].servers;
        let image = servers.image();
        servers.kill();
        runtime::sleep(UNIT * step.pick as u32).await;
        *servers = Servers::start(&self.network, step.on, image).await?;
        Ok(())
    }

    pub(super) async fn upgrade(&mut self) -> Result<()> {
        if std::mem::replace(&mut self.shape.level, ClusterLevel::NEWEST) < ClusterLevel::NEWEST {
            for cluster in self.clusters.iter().filter(|cluster| cluster.servers.is_running()) {
                cluster.servers.raise_level(ClusterLevel::NEWEST).await?;
            }
            self.upgraded = Some(runtime::now() + LEVEL_DELAY);
            self.count("upgraded");
        }
        Ok(())
    }

    /// Lets PD's driver advance all safe points as far as the jobs allow.
    pub(super) async fn collect_garbage(&mut self, step: Step) -> Result<()> {
        let (cluster, address) = (&mut self.clusters[step.on], Servers::pd_address(step.on));
        let started = cluster.now().await?;
        runtime::sleep(3 * LIFE_TIME).await;
        let collect = async move |pd: pd::Handle| {
            let driver = gc_driver::run(pd.clone(), LocalPdEndpoint { address, tls: None }, LIFE_TIME);
            let _one_round = runtime::timeout(UNIT, driver).await;
            gc_states(&pd).await
        };
        let states = cluster.servers.with_pd(collect).await?;
        cluster.past.collected = cluster.now().await?;
        let reached = states.lowest_gc_safe_point();
        self.journal.note(format_args!("the safe point is {reached}"));
        self.count(if reached >= started { "done" } else { "held back" });
        self.wait(UNIT * step.pick as u32).await
    }

    pub(super) async fn delete_range(&mut self, step: Step) -> Result<()> {
        let (cluster, zone) = (&mut self.clusters[step.on], step.keys.max(ZONES[0]));
        if !cluster.is_settled() {
            return Ok(());
        }
        cluster.quiesce().await?;
        let (from, kind) = (cluster.now().await?, [Kind::Raw, Kind::Txn][step.pick % 2]);
        let (txn, raw) = cluster.clients(zone);
        match kind {
            Kind::Raw => raw.delete_range(KeyRange::prefix(zone)).await?,
            Kind::Txn => destroy(txn, KeyRange::prefix(zone)).await?,
        }
        cluster
            .record(
                "a range deletion",
                kind,
                replacement(zone, &State::new()),
                Visibility::PerKey,
                from,
            )
            .await?;
        let now = cluster.now().await?;
        cluster.past.timeline.add_break(zone, Window::up_to(now));
        Ok(())
    }

    /// The outage outlasts the step, so that a paused command meets it.
    pub(super) async fn fail_storage(&mut self, step: Step) -> Result<()> {
        self.bucket
            .fail_for(Trouble::ALL[step.pick % Trouble::ALL.len()], UNIT * (2 + step.pick as u32));
        self.wait(UNIT).await
    }

    pub(super) async fn await_storage(&mut self) -> Result<()> {
        while self.bucket.is_failing() {
            self.wait(UNIT).await?;
        }
        Ok(())
    }
}

/// No command does this, so the request goes to each store, as TiDB's does.
async fn destroy(txn: &TxnClient, range: KeyRange) -> Result<()> {
    let wire = |key| Bytes::from(codec::first_key_from(&txn.border(key)));
    let request = UnsafeDestroyRangeRequest {
        context: None,
        start_key: wire(range.start),
        end_key: wire(range.end),
    };
    let dialer = txn.pd().dialer();
    for store in txn.pd().stores(true).await? {
        let mut client = TikvClient::new(dialer.channel(dialer.endpoint(&store.address)?));
        let response = client.unsafe_destroy_range(request.clone()).await?.into_inner();
        ensure!(response.region_error.is_none() && response.error.is_empty(), "{response:?}");
    }
    Ok(())
}
