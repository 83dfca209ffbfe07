//! Scales from three stores to five and back to three under load. No request may fail, and the p99 latency may be at most three
//! times that of a quiet cluster. Two of the original stores are removed, so all data has moved by the end.

use std::collections::BTreeSet;
use std::io::Write;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use bytes::Bytes;
use client::{RawClient, TxnClient};
use proto::metapb::{self, PeerRole};
use test_cluster::Cluster;

use crate::chaos::callers::{self, AnyClient, Callers, Span};
use crate::chaos::load::{self, Load};
use crate::chaos::{count, goal, runtime};

/// The number of raw regions, which are preloaded, and of transactional regions, which are not.
const RAW: u64 = 12;
const TXN: u64 = 4;
/// Replicas per region.
const REPLICAS: usize = 3;
/// The timeout for all replicas to move.
const MOVED_WITHIN: Duration = Duration::from_secs(300);
/// A placement that is unchanged for this long counts as stable.
const STABLE_FOR: Duration = Duration::from_secs(3);
/// A drain keeps 32 MiB/s on each store, however slow that makes the log. Here three stores receive through one disk and the same
/// cores, so each gets about a third of that.
const SNAPSHOT_RATE: &str = "12MiB";
const POLL: Duration = Duration::from_millis(200);

/// Returns the limit on the ratio of p99 latency during rebalancing to p99 latency when quiet. Debug builds run slowly and alongside
/// other tests, so they only check that no call waits for a whole replica to be copied.
fn slowdown_max() -> f64 {
    if test_cluster::is_optimized() { 3.0 } else { 30.0 }
}

#[test]
#[ignore = "slow: a campaign that occupies the machine"]
fn elastic() {
    if let Err(error) = runtime().block_on(run()) {
        panic!("elastic: {error:?}");
    }
}

async fn run() -> Result<()> {
    let quiet = Duration::from_secs(count("FERRITE_CHAOS_QUIET_SECONDS", 2));
    let values = load::preloaded(count("FERRITE_CHAOS_PRELOAD_MIB", 24));
    let raw: Vec<String> = (0..RAW).map(|region| load::preload_key(region * values / RAW)).collect();
    let txn: Vec<String> = (0..TXN).map(|region| format!("txn-{region}")).collect();
    let mut config = tempfile::NamedTempFile::new().context("a file for the configuration")?;
    writeln!(config, "{}", callers::split_keys(&raw, &txn))?;
    writeln!(config, "[transport]\nsnapshot-rate = '{SNAPSHOT_RATE}'")?;
    let config = config.path().display().to_string();
    let mut cluster = Cluster::three(&[&callers::ARGS[..], &["--config", &config]].concat());
    cluster.must_be_replicated();

    let client = RawClient::connect(&cluster.endpoints(), callers::options()).await?;
    let txns = TxnClient::connect(&cluster.endpoints(), callers::options()).await?;
    let mut load = Load::default();
    load.preload(&client, values).await.context("load ahead of the callers")?;
    let raw = raw.into_iter().map(|place| (place, AnyClient::Raw(client.clone())));
    let txn = txn.into_iter().map(|place| (place, AnyClient::Txn(txns.clone())));
    let mut callers = Callers::start(raw.chain(txn));
    let (three, _) = wait_for_placement(&client, &mut callers, |_| true).await?;

    let mut quiets = vec![measure_baseline(quiet).await];
    let begun = MonoTime::now();
    for _ in 0..2 {
        cluster.add_store().must_be_ready();
    }
    let share = three.copies.len() / cluster.stores().len();
    let new = [4, 5].map(|node| cluster.nodes[node].store_id());
    // Stores are balanced by size, so one that received large regions may have fewer replicas than the others.
    let is_even = |spread: &Placement| new.iter().all(|store| 2 * spread.held(*store) >= share);
    let (five, end) = wait_for_placement(&client, &mut callers, is_even).await.context("grow")?;
    let growing = (begun, end);

    quiets.push(measure_baseline(quiet).await);
    let begun = MonoTime::now();
    let old = [1, 2].map(|node| cluster.nodes[node].store_id());
    for store in old {
        let drained = cluster.ctl(&["store", "drain", &store.to_string()]);
        ensure!(drained.status.success(), "{}", String::from_utf8_lossy(&drained.stderr));
    }
    let are_empty = |spread: &Placement| old.iter().all(|store| spread.held(*store) == 0);
    let (again, end) = wait_for_placement(&client, &mut callers, are_empty).await.context("shrink")?;
    let shrinking = (begun, end);
    must_be_removed(&client, &old).await?;
    [1, 2].into_iter().for_each(|node| cluster.nodes[node].kill());
    quiets.push(measure_baseline(quiet).await);

    println!("elastic: {} regions, {} values", RAW + TXN + 1, load.check(&client).await?);
    let failed = callers.failed();
    let still = callers.latencies(&quiets);
    println!("    quiet: {still}");
    let moves = [("growing", growing, &three, &five), ("shrinking", shrinking, &five, &again)];
    let mut slowest = Duration::ZERO;
    for (name, span, before, after) in moves {
        let (latencies, moved) = (callers.latencies(&[span]), after.copies.difference(&before.copies).count());
        println!(
            "{name:>9}: {latencies}; {moved} replicas moved in {:.1?}",
            span.1.since(span.0)
        );
        slowest = slowest.max(latencies.p99);
    }
    callers.end().await?;
    ensure!(
        goal("elastic_failed_requests", failed.len() as f64, 0.0),
        "requests failed: {failed:#?}\n{}",
        cluster.logs()
    );
    let slower = slowest.as_secs_f64() / still.p99.as_secs_f64();
    ensure!(
        goal("elastic_p99_moving_to_quiet", slower, slowdown_max()),
        "requests waited too long while replicas moved"
    );
    Ok(())
}

/// Lets the load run undisturbed for `span`, to measure the baseline latency.
async fn measure_baseline(span: Duration) -> Span {
    let begun = MonoTime::now();
    tokio::time::sleep(span).await;
    (begun, MonoTime::now())
}

/// The placement of all regions.
#[derive(Clone, Default, PartialEq)]
struct Placement {
    /// The region and store ID of each replica.
    copies: BTreeSet<(u64, u64)>,
    /// The region and store ID of each leader.
    leaders: BTreeSet<(u64, u64)>,
    /// Whether every region has the target number of replicas, all caught up.
    is_healthy: bool,
}

impl Placement {
    async fn of(client: &RawClient) -> Result<Placement> {
        let reported = client.pd().scan_regions(Bytes::new(), Bytes::new(), 1000).await?;
        let mut spread = Placement {
            is_healthy: !reported.is_empty(),
            ..Placement::default()
        };
        for reported in reported {
            let region = reported.region.context("a region")?;
            let are_voters = region.peers.iter().all(|peer| peer.role() == PeerRole::Voter);
            spread.is_healthy &= are_voters && region.peers.len() == REPLICAS && reported.pending_peers.is_empty();
            spread
                .leaders
                .extend(reported.leader.map(|leader| (region.id, leader.store_id)));
            spread
                .copies
                .extend(region.peers.iter().map(|peer| (region.id, peer.store_id)));
        }
        Ok(spread)
    }

    /// Returns the number of replicas on a store.
    fn held(&self, store: u64) -> usize {
        self.copies.iter().filter(|copy| copy.1 == store).count()
    }
}

/// Waits until the placement satisfies `is_expected` and is stable. Returns it with the time at which it was reached.
async fn wait_for_placement(
    client: &RawClient,
    callers: &mut Callers,
    is_expected: impl Fn(&Placement) -> bool,
) -> Result<(Placement, MonoTime)> {
    let deadline = MonoTime::now() + MOVED_WITHIN;
    let (mut last, mut since) = (Placement::default(), MonoTime::now());
    while MonoTime::now().since(since) < STABLE_FOR {
        let now = Placement::of(client).await?;
        if now != last || !now.is_healthy || !is_expected(&now) {
            since = MonoTime::now();
            ensure!(since < deadline, "the placement does not stabilize: {:#?}", now.copies);
        }
        last = now;
        callers.check()?;
        tokio::time::sleep(POLL).await;
    }
    Ok((last, since))
}

/// Waits until PD has removed these stores.
async fn must_be_removed(client: &RawClient, stores: &[u64]) -> Result<()> {
    let deadline = MonoTime::now() + MOVED_WITHIN;
    loop {
        let left = client.pd().stores(true).await?;
        let stays = |store: &metapb::Store| stores.contains(&store.id);
        if !left.iter().any(stays) {
            return Ok(());
        }
        ensure!(MonoTime::now() < deadline, "a store that is empty is not removed: {left:#?}");
        tokio::time::sleep(POLL).await;
    }
}
