//! Three stores with thousands of idle regions: the lag of the resolved timestamp, a crash, the cost while one store is down,
//! and a rolling restart.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::{MonoTime, Ts, WallTime};
use bytes::Bytes;
use client::{ClientOptions, RawClient};
use futures::{StreamExt, TryStreamExt, stream};
use proto::kvrpcpb::StoreSafeTsRequest;
use proto::tikvpb::tikv_client::TikvClient;
use rustix::process::Signal;
use test_cluster::Node;

use super::{Args, Counts, counts, key, millis_since};
use crate::cluster::{Cluster, STORES};
use crate::process::wait_for;
use crate::report::Goal;

/// In percent of one core, for each remaining store.
const STORE_DOWN_CPU_MAX: f64 = 3.0;
const FAILOVER_SECONDS_MAX: f64 = 10.0;
const RESOLVED_LAG_SECONDS_MAX: f64 = 2.0;
/// The time for which the resolved timestamp is polled.
const RESOLVED_WINDOW: Duration = Duration::from_secs(10);
/// The time limit of each phase. PD balances the leaders of a large cluster over several region heartbeats.
const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_PAUSE: Duration = Duration::from_millis(100);
const SPLIT_KEYS_AT_ONCE: usize = 1_000;
/// The concurrent requests with which every region is written once.
const SWEEP_WRITERS: usize = 64;
/// The clients during the rolling restart, and the pause after each of their requests.
const STEADY_WRITERS: usize = 8;
const STEADY_PAUSE: Duration = Duration::from_millis(20);

/// What the clients saw during the rolling restart.
#[derive(Default)]
struct Requests {
    sent: u64,
    failed: u64,
    slowest_ms: f64,
}

pub async fn measure(args: &Args, dir: &Path) -> Result<Vec<Goal>> {
    let regions = args.cluster_regions;
    let begin = MonoTime::now();
    let mut cluster = start(args, dir).await?;
    let mut up: Vec<usize> = (0..STORES).collect();
    wait_until_hibernated(&mut cluster, &up, regions).await?;
    let created_s = millis_since(begin) / 1e3;
    let cpu = busiest_cpu_percent(&cluster, &up, args.seconds).await;
    println!("{regions} regions on {STORES} stores: created and hibernated in {created_s:.0} s, {cpu:.2}% of a core per store");
    let mut lag_s = resolved_lag_seconds(&cluster, &up).await?;

    let leaders: Vec<usize> = counts_of(&mut cluster, &up)?.iter().map(|counts| counts.leaders).collect();
    let victim = (0..STORES).max_by_key(|store| leaders[*store]).context("no store")?;
    up.retain(|store| *store != victim);
    let killed = MonoTime::now();
    cluster.stores_mut()[victim].kill();
    wait_until_led(&mut cluster, &up, regions).await?;
    let failover_s = millis_since(killed) / 1e3;
    println!(
        "killed a store with {} leaders: every region's leader had committed an entry after {failover_s:.1} s",
        leaders[victim]
    );

    let client = RawClient::connect(&[cluster.pd_address.as_str()], ClientOptions::default()).await?;
    let begin = MonoTime::now();
    write_every_region(&client, regions).await?;
    println!("wrote to every region in {:.1} s", millis_since(begin) / 1e3);
    wait_until_hibernated(&mut cluster, &up, regions).await?;
    let down_cpu = busiest_cpu_percent(&cluster, &up, args.seconds).await;
    println!("one store down: {down_cpu:.2}% of a core per store");
    lag_s = lag_s.max(resolved_lag_seconds(&cluster, &up).await?);

    let begin = MonoTime::now();
    cluster.stores_mut()[victim].try_start()?;
    up.push(victim);
    wait_until_hibernated(&mut cluster, &up, regions).await?;
    println!(
        "the store returned: caught up and hibernated after {:.0} s",
        millis_since(begin) / 1e3
    );

    let begin = MonoTime::now();
    let Requests {
        sent,
        failed,
        slowest_ms,
    } = restart_under_load(&mut cluster, &client, regions).await?;
    println!(
        "rolling restart in {:.0} s: {failed} of {sent} requests failed, and the slowest took {slowest_ms:.0} ms",
        millis_since(begin) / 1e3
    );
    Ok(vec![
        Goal::at_most(format!("store_down_cpu_percent_{regions}"), down_cpu, STORE_DOWN_CPU_MAX),
        Goal::at_most(format!("rolling_restart_failed_requests_{regions}"), failed as f64, 0.0),
        Goal::at_most(format!("writable_after_kill_s_{regions}"), failover_s, FAILOVER_SECONDS_MAX),
        Goal::at_most(format!("resolved_ts_lag_s_{regions}"), lag_s, RESOLVED_LAG_SECONDS_MAX),
    ])
}

/// Starts the cluster and splits its region, which is much faster than copying each of many regions to two more stores.
async fn start(args: &Args, dir: &Path) -> Result<Cluster> {
    let config = dir.join("ferrite.toml");
    // Disable merges, which would combine these empty regions.
    std::fs::write(&config, "[pd]\nmerge-after = \"0s\"\n")?;
    let cluster = Cluster::start_with(&args.ferrite, dir, &[format!("--config={}", config.display())]).await?;
    let keys: Vec<Bytes> = (1..args.cluster_regions).map(|region| key(region).into()).collect();
    for keys in keys.chunks(SPLIT_KEYS_AT_ONCE) {
        wait_for("the splits", TIMEOUT, async || cluster.split_at(keys).await).await?;
    }
    Ok(cluster)
}

fn counts_of(cluster: &mut Cluster, stores: &[usize]) -> Result<Vec<Counts>> {
    let of_store = |store: &usize| {
        let store = &mut cluster.stores_mut()[*store];
        store.check_alive()?;
        counts(store)
    };
    stores.iter().map(of_store).collect()
}

/// Waits until `stores` lead all regions. A store counts a leader once it has committed and applied an entry of its term.
async fn wait_until_led(cluster: &mut Cluster, stores: &[usize], regions: usize) -> Result<()> {
    wait_for("a leader in every region", TIMEOUT, async || {
        tokio::time::sleep(POLL_PAUSE).await;
        let leaders: usize = counts_of(cluster, stores)?.iter().map(|counts| counts.leaders).sum();
        ensure!(leaders == regions, "{leaders} of {regions} have one");
        Ok(())
    })
    .await
}

async fn wait_until_hibernated(cluster: &mut Cluster, stores: &[usize], regions: usize) -> Result<()> {
    wait_for("all regions to hibernate", TIMEOUT, async || {
        tokio::time::sleep(POLL_PAUSE).await;
        for Counts { hibernating, .. } in counts_of(cluster, stores)? {
            ensure!(hibernating == regions, "{hibernating} of {regions} do on one store");
        }
        Ok(())
    })
    .await
}

/// Returns the CPU use of the busiest of `stores` over the next seconds, in percent of one core.
async fn busiest_cpu_percent(cluster: &Cluster, stores: &[usize], seconds: u64) -> f64 {
    let used = || stores.iter().map(|store| cluster.stores()[*store].cpu());
    let before: Vec<Duration> = used().collect();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let most = used().zip(before).map(|(after, before)| after.saturating_sub(before)).max();
    100.0 * most.unwrap_or_default().as_secs_f64() / seconds as f64
}

/// Polls the resolved timestamps of `stores`, and prints and returns their largest lag after the first result.
async fn resolved_lag_seconds(cluster: &Cluster, stores: &[usize]) -> Result<f64> {
    let poll = async |store: &usize| {
        let mut client = TikvClient::connect(format!("http://{}", cluster.stores()[*store].addr)).await?;
        let mut lag_ms = async || {
            tokio::time::sleep(POLL_PAUSE).await;
            let resolved = Ts(client
                .get_store_safe_ts(StoreSafeTsRequest::default())
                .await?
                .into_inner()
                .safe_ts);
            anyhow::Ok(WallTime::now().0.saturating_sub(resolved.physical_ms()))
        };
        // The timestamp advances only on demand, so the first responses are from before this call.
        let begin = MonoTime::now();
        while lag_ms().await? as f64 > millis_since(begin) {
            ensure!(MonoTime::now() < begin + TIMEOUT, "the resolved timestamp does not advance");
        }
        let (end, mut largest_ms) = (MonoTime::now() + RESOLVED_WINDOW, 0);
        while MonoTime::now() < end {
            largest_ms = largest_ms.max(lag_ms().await?);
        }
        Ok(largest_ms)
    };
    let lags = futures::future::try_join_all(stores.iter().map(poll));
    let (lags, cpu) = tokio::join!(lags, busiest_cpu_percent(cluster, stores, RESOLVED_WINDOW.as_secs()));
    let lag_s = lags?.into_iter().max().unwrap_or_default() as f64 / 1e3;
    println!("resolved timestamp: at most {lag_s:.2} s behind, at {cpu:.2}% of a core per store");
    Ok(lag_s)
}

async fn write_every_region(client: &RawClient, regions: usize) -> Result<()> {
    let write = async |region| client.put(key(region), "value").await;
    let writes = stream::iter(0..regions).map(write).buffer_unordered(SWEEP_WRITERS);
    writes.map_ok(drop).try_collect::<()>().await.context("write to every region")
}

/// Restarts each store gracefully, as soon as the previous one serves again, while clients write to all regions in turn.
async fn restart_under_load(cluster: &mut Cluster, client: &RawClient, regions: usize) -> Result<Requests> {
    let stop = Arc::new(AtomicBool::new(false));
    let writer = |first| tokio::spawn(write_steadily(client.clone(), first, regions, stop.clone()));
    let writers: Vec<_> = (0..STEADY_WRITERS).map(|at| writer(at * regions / STEADY_WRITERS)).collect();
    let all: Vec<usize> = (0..STORES).collect();
    for store in 0..STORES {
        restart_gracefully(&mut cluster.stores_mut()[store]).await?;
        wait_until_led(cluster, &all, regions).await?;
    }
    stop.store(true, Ordering::Relaxed);
    let mut total = Requests::default();
    for writer in writers {
        let requests = writer.await?;
        total.sent += requests.sent;
        total.failed += requests.failed;
        total.slowest_ms = total.slowest_ms.max(requests.slowest_ms);
    }
    Ok(total)
}

async fn restart_gracefully(store: &mut Node) -> Result<()> {
    store.process()?.signal(Signal::TERM)?;
    let exit = async || store.try_wait()?.context("it is still running");
    let status = wait_for("a graceful shutdown", TIMEOUT, exit).await?;
    ensure!(status.success(), "a store exited ({status}):\n{}", store.log());
    store.try_start()
}

async fn write_steadily(client: RawClient, first: usize, regions: usize, stop: Arc<AtomicBool>) -> Requests {
    let mut requests = Requests::default();
    while !stop.load(Ordering::Relaxed) {
        let begin = MonoTime::now();
        if let Err(error) = client.put(key((first + requests.sent as usize) % regions), "value").await {
            eprintln!("a request failed: {}", base::log::chain(&error));
            requests.failed += 1;
        }
        requests.sent += 1;
        requests.slowest_ms = requests.slowest_ms.max(millis_since(begin));
        tokio::time::sleep(STEADY_PAUSE).await;
    }
    requests
}
