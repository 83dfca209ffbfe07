//! Failover: how long no write is acknowledged after the leader is killed under load.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base::MonoTime;
use proto::metapb::{Peer, Region};
use tokio::sync::Mutex;

use super::caller::{Caller, RegionError};
use super::unary::Unary;
use super::workload::{Keys, Op};
use crate::cluster::Cluster;
use crate::process::wait_for;
use crate::route::{context_of, store_address};

const WRITERS: u64 = 16;
/// A slower write is retried.
const DEADLINE: Duration = Duration::from_millis(500);
/// The benchmark fails if no write succeeds for this long.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Kills the leader `kills` times; returns the longest gap between two acknowledged writes around each kill.
pub async fn measure(cluster: &mut Cluster, keys: &Arc<Keys>, kills: usize) -> Result<Vec<Duration>> {
    let mut gaps = Vec::new();
    for n in 0..kills {
        let gap = kill_once(cluster, keys)
            .await
            .with_context(|| format!("kill {} of {kills}", n + 1))?;
        eprintln!(
            "failover {} of {kills}: no write acknowledged for {:.0} ms",
            n + 1,
            gap.as_secs_f64() * 1e3
        );
        gaps.push(gap);
    }
    Ok(gaps)
}

async fn kill_once(cluster: &mut Cluster, keys: &Arc<Keys>) -> Result<Duration> {
    let route = cluster.route().await?;
    let leader = route.context.peer.context("a route names its peer")?;
    let finder = Arc::new(Finder::new(&cluster.pd_address, route.region, leader).await?);
    let load = Arc::new(Load {
        last: AtomicU64::new(0),
        stop: AtomicBool::new(false),
    });
    let writers: Vec<_> = (0..WRITERS)
        .map(|n| tokio::spawn(writer(finder.clone(), load.clone(), keys.clone(), n)))
        .collect();

    let begin = MonoTime::now();
    wait_for("writes before the kill", TIMEOUT, async || {
        ensure!(load.last().since(begin) > Duration::from_millis(500), "no steady writes");
        Ok(())
    })
    .await?;
    let killed = MonoTime::now();
    cluster.store_at(&route.address)?.kill();
    let resumed = wait_for("writes after the kill", TIMEOUT, async || {
        // Writes that were in flight at the kill may still be acknowledged, so require one that is a second later.
        ensure!(load.last().since(killed) > Duration::from_secs(1), "nothing acknowledged");
        ensure!(finder.moved().await, "the old leader still answers");
        Ok(())
    })
    .await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    load.stop.store(true, Ordering::Relaxed);
    let mut acknowledged = vec![killed];
    for writer in writers {
        acknowledged.extend(writer.await?);
    }
    resumed?;

    cluster.store_at(&route.address)?.try_start()?;
    cluster.wait_for_replicas(TIMEOUT).await?;
    acknowledged.sort_unstable();
    let around = acknowledged.windows(2).filter(|pair| pair[1] > killed);
    around
        .map(|pair| pair[1].since(pair[0]))
        .max()
        .context("no write was acknowledged after the kill")
}

struct Load {
    /// Time of the latest acknowledged write.
    last: AtomicU64,
    stop: AtomicBool,
}

impl Load {
    fn last(&self) -> MonoTime {
        MonoTime(self.last.load(Ordering::Relaxed))
    }
}

/// Writes until `stop` is set, and returns the time of each acknowledgement.
async fn writer(finder: Arc<Finder>, load: Arc<Load>, keys: Arc<Keys>, n: u64) -> Vec<MonoTime> {
    let mut acknowledged = Vec::new();
    for turn in 0.. {
        if load.stop.load(Ordering::Relaxed) {
            break;
        }
        let (round, mut caller) = finder.caller().await;
        let key = keys.key((turn * WRITERS + n) % keys.count);
        match tokio::time::timeout(DEADLINE, caller.call(Op::Put, key, &keys.value)).await {
            Ok(Ok(())) => {
                let now = MonoTime::now();
                load.last.fetch_max(now.0, Ordering::Relaxed);
                acknowledged.push(now);
            }
            Ok(Err(error)) => finder.move_on(round, hint(&error)).await,
            Err(_) => finder.move_on(round, None).await,
        }
    }
    acknowledged
}

fn hint(error: &anyhow::Error) -> Option<Peer> {
    let RegionError(error) = error.downcast_ref()?;
    error.not_leader.as_ref()?.leader
}

/// Finds the leader as clients do: by following hints, or else by trying each peer in turn.
struct Finder {
    region: Region,
    addresses: BTreeMap<u64, String>,
    at: Mutex<At>,
}

struct At {
    /// Counts target changes, so that writers that fail together change it only once.
    round: u64,
    first: Peer,
    peer: Peer,
    client: Unary,
}

impl Finder {
    async fn new(pd_address: &str, region: Region, leader: Peer) -> Result<Self> {
        let mut addresses = BTreeMap::new();
        for peer in &region.peers {
            addresses.insert(peer.store_id, store_address(pd_address, peer.store_id).await?);
        }
        let client = Unary::connect(&addresses[&leader.store_id]).await?;
        Ok(Self {
            region,
            addresses,
            at: Mutex::new(At {
                round: 0,
                first: leader,
                peer: leader,
                client,
            }),
        })
    }

    async fn caller(&self) -> (u64, Caller) {
        let at = self.at.lock().await;
        (
            at.round,
            Caller::Unary {
                client: at.client.clone(),
                context: context_of(&self.region, at.peer),
            },
        )
    }

    async fn moved(&self) -> bool {
        let at = self.at.lock().await;
        at.peer != at.first
    }

    async fn move_on(&self, seen: u64, hint: Option<Peer>) {
        let mut at = self.at.lock().await;
        if at.round != seen {
            return;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
        let peers = &self.region.peers;
        let here = peers.iter().position(|peer| *peer == at.peer).unwrap_or(0);
        let peer = hint.unwrap_or(peers[(here + 1) % peers.len()]);
        at.round += 1;
        at.peer = peer;
        // If this fails, the next call fails on the old connection and tries another peer.
        if let Some(address) = self.addresses.get(&peer.store_id)
            && let Ok(client) = Unary::connect(address).await
        {
            at.client = client;
        }
    }
}
