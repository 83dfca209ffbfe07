//! The stores of a simulated cluster: their production services and appliers, on engines in memory.
//!
//! Only consensus is left out, which the `sim` crate covers. Every region has a replica on every store, and `regions` applies each
//! entry to all of them at once. `host` gives one store access to the regions that it leads, and `node` builds its services.
//!
//! To stop the stores, drop their tasks and routes. The [`Disks`] then hold every write that was applied.

mod host;
mod node;
mod regions;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::Context;
use base::{StoreId, runtime};
use bytes::Bytes;
use engine::{Batch, Cf, Engine, MemEngine};
use kv_server::pd_client::{PdLink, StorePd, deadline};
use kv_server::tasks::breaks;
use kv_server::tasks::clock::ClockFollower;
use proto::metapb::{Peer, Region, RegionEpoch, Store, StoreLabel};
use raftstore::data::read_region_states;
use raftstore::log::{INITIAL, MemLog};
use storage::ApiVersion;
use tokio::sync::mpsc;
use txn::gc::SafePoint;

pub use self::node::Served;
use self::regions::{Member, Regions};

/// What the stores of a cluster keep across a restart.
pub struct Disks {
    api: ApiVersion,
    engines: Vec<MemEngine>,
    /// Between the first regions.
    boundaries: Vec<Bytes>,
    /// The highest term of any region. PD ignores the heartbeats of an earlier term.
    term: Arc<AtomicU64>,
}

impl Disks {
    /// Returns empty disks. The first regions will be split at `boundaries`, which are ascending region keys.
    pub fn new(api: ApiVersion, stores: usize, boundaries: Vec<Bytes>) -> Disks {
        // A third replica could miss the files of an ingestion, and would then need a Raft snapshot.
        assert!((1..=2).contains(&stores), "a simulated cluster has one or two stores");
        Disks {
            api,
            engines: (0..stores).map(|_| MemEngine::new()).collect(),
            boundaries,
            term: Arc::new(INITIAL.term.into()),
        }
    }

    /// Returns an exact and independent copy.
    pub fn copy(&self) -> Disks {
        let copy = |engine| copy_engine(engine).expect("an engine in memory does not fail");
        Disks {
            api: self.api,
            engines: self.engines.iter().map(copy).collect(),
            boundaries: self.boundaries.clone(),
            term: Arc::new(self.term.load(Relaxed).into()),
        }
    }

    fn regions(&self) -> anyhow::Result<Vec<Region>> {
        let states = read_region_states(&self.engines[0])?;
        Ok(states.into_iter().filter_map(|state| state.region).collect())
    }

    /// Writes the first regions, and registers them with PD. A region lists its peers in the order of the engines.
    async fn bootstrap(&self, link: &StorePd, address: &str) -> anyhow::Result<()> {
        let count = self.engines.len() as u32;
        let first_store = link.alloc_ids(count, deadline()).await?;
        let stores = first_store..first_store + u64::from(count);
        let mut regions = Vec::new();
        for bounds in [&[Bytes::new()], &self.boundaries[..], &[Bytes::new()]].concat().windows(2) {
            let id = link.alloc_ids(1 + count, deadline()).await?;
            let peer = |(store_id, id)| Peer {
                id,
                store_id,
                ..Peer::default()
            };
            regions.push(Region {
                id,
                start_key: bounds[0].clone(),
                end_key: bounds[1].clone(),
                region_epoch: Some(RegionEpoch {
                    conf_ver: count.into(),
                    version: 1,
                }),
                peers: stores.clone().zip(id + 1..).map(peer).collect(),
                ..Region::default()
            });
        }
        for (engine, id) in self.engines.iter().zip(stores) {
            breaks::record_creation(link, Arc::new(engine.clone())).await?;
            raftstore::store::write_regions(engine, &MemLog::new(), StoreId(id), &regions)?;
        }
        // PD learns of the second replica from the first heartbeat.
        for region in &mut regions {
            region.peers.truncate(1);
            region.region_epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
        }
        Ok(link
            .bootstrap(self.describe(first_store, address), regions, deadline())
            .await?)
    }

    fn describe(&self, id: u64, address: &str) -> Store {
        let label = |key: &str, value: &str| StoreLabel {
            key: key.to_owned(),
            value: value.to_owned(),
        };
        Store {
            id,
            address: address.to_owned(),
            peer_address: address.to_owned(),
            version: pd_server::tikv_version::DEFAULT.to_owned(),
            start_timestamp: runtime::wall().seconds() as i64,
            labels: vec![
                label(proto::API_LABEL, self.api.name()),
                label(pd::upgrade::VERSION_LABEL, env!("CARGO_PKG_VERSION")),
                pd::upgrade::store_level_label(),
            ],
            ..Store::default()
        }
    }
}

/// Starts one store for each disk and address, and bootstraps the cluster if the disks are empty.
pub async fn start(disks: &Disks, pd: pd::Handle, addresses: &[String]) -> anyhow::Result<Vec<Served>> {
    assert_eq!(addresses.len(), disks.engines.len(), "each store has one address");
    // PD sends at most one event for each heartbeat and operator.
    let (sender, events) = mpsc::unbounded_channel();
    let connect = |_| {
        let sender = sender.clone();
        Arc::new(StorePd::local(pd.clone(), Arc::new(move |event| drop(sender.send(event)))))
    };
    let links = Vec::from_iter((0..addresses.len()).map(connect));
    if disks.regions()?.is_empty() {
        disks
            .bootstrap(&links[0], &addresses[0])
            .await
            .context("bootstrap the cluster")?;
    }
    let stored = disks.regions()?;
    let (mut members, mut clocks) = (Vec::new(), Vec::new());
    for (index, link) in links.into_iter().enumerate() {
        let (id, engine) = (stored[0].peers[index].store_id, Arc::new(disks.engines[index].clone()));
        link.put_store(disks.describe(id, &addresses[index]), deadline()).await?;
        let safe_point = SafePoint::default();
        safe_point.raise_each(&link.gc_safe_point(deadline()).await?);
        let clock = ClockFollower::start(link.clone(), engine.clone(), safe_point.clone(), true).await?;
        clocks.push((clock, safe_point));
        members.push(Member::open(StoreId(id), engine, link)?);
    }
    let regions = Regions::start(members, stored, disks.term.clone(), events);
    let mut served = Vec::new();
    for (index, (clock, safe_point)) in clocks.into_iter().enumerate() {
        let host = Arc::new(host::Host::new(regions.clone(), index, disks.api));
        served.push(node::start(host, addresses[index].clone(), clock, safe_point).await?);
    }
    Ok(served)
}

fn copy_engine(engine: &MemEngine) -> engine::Result<MemEngine> {
    let (snapshot, copy, mut batch) = (engine.snapshot(), MemEngine::new(), Batch::new());
    for cf in Cf::ALL {
        let mut cursor = snapshot.cursor(cf, b"", b"")?;
        while let Some((key, value)) = cursor.next()? {
            batch.put(cf, key, value);
        }
    }
    copy.write(batch).map(|()| copy)
}
