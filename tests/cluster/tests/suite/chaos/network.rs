//! Injects network and process faults, one at a time, into five stores and three PD members that each have their own host. No
//! acknowledged write may be lost, no read may be wrong, and the bank's total must be constant. Under any fault, every key must
//! be available again within three seconds.
//!
//! The test re-executes itself in new namespaces (`unshare`), so that everything is cleaned up however it ends.

mod fault;
pub mod lan;
mod relay;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use bytes::Bytes;
use client::{RawClient, TxnClient};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use test_cluster::{Cluster, Host, Part};

use self::fault::{Fault, Kind};
use self::lan::Lan;
use crate::chaos::bank::{self, Bank};
use crate::chaos::callers::{self, AnyClient, Callers};
use crate::chaos::{count, goal, namespaces, runtime};

/// The name of this test in the test binary.
const TEST_NAME: &str = "chaos::network::network";
/// The environment variable that selects the role of the re-executed binary.
const PART: &str = "FERRITE_CHAOS_PART";

const PDS: usize = 3;
const STORES: usize = 5;
const PD_PORT: u16 = 2379;
const STORE_PORT: u16 = 20160;
const STATUS_PORT: u16 = 20180;
const DELAY: Duration = Duration::from_millis(200);
/// The metric that counts the stores from which a store expects messages but receives none.
const UNREACHABLE_STORES: &str = "ferrite_raftstore_silent_stores";
/// The number of raw regions and of regions for single-key transactions, in addition to the bank's regions.
const RAW: usize = 8;
const TXN: usize = 3;
const TELLERS: u64 = 2;
/// The duration of a fault. It exceeds every timeout after which the cluster recovers by itself.
const FAULT_DURATION: Duration = Duration::from_secs(6);
/// The timeout for full recovery after a fault ends.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the cluster must stay healthy to count as recovered.
const STABLE_FOR: Duration = Duration::from_secs(1);
/// The limit on how long a key may be unavailable during one fault.
const UNAVAILABLE_MAX: Duration = Duration::from_secs(3);

#[test]
#[ignore = "slow: a campaign that occupies the machine"]
fn network() {
    let seed = count("FERRITE_CHAOS_SEED", 1);
    let done = match std::env::var(PART) {
        Err(_) => begin(seed),
        Ok(part) => match part.strip_prefix("relay ") {
            None => runtime().block_on(run(seed)),
            Some(addresses) => runtime().block_on(run_relay(addresses)),
        },
    };
    if let Err(error) = done {
        panic!("network (FERRITE_CHAOS_SEED={seed}): {error:?}");
    }
}

async fn run_relay(addresses: &str) -> Result<()> {
    let (from, to) = addresses.split_once(' ').context("two addresses")?;
    relay::run(from.parse()?, to.parse()?, DELAY).await
}

/// Re-executes the test in private namespaces, and forwards its output.
fn begin(seed: u64) -> Result<()> {
    // An explicitly requested run must not be skipped.
    if std::env::var_os("FERRITE_CHAOS_NETWORK_SECONDS").is_some() {
        testkit::Capability::BridgeFilters.check()?;
    } else if !testkit::has_or_skip(testkit::Capability::BridgeFilters) {
        return Ok(());
    }
    fault::tidy();
    let ended = namespaces::rerun(TEST_NAME, &[(PART, "run"), ("FERRITE_CHAOS_SEED", seed.to_string().as_str())]);
    fault::tidy();
    ended
}

async fn run(seed: u64) -> Result<()> {
    namespaces::end_with_parent();
    let span = Duration::from_secs(count("FERRITE_CHAOS_NETWORK_SECONDS", 12));
    println!("network: {span:?}, seed {seed}");
    let lan = Lan::build(PDS + STORES)?;
    let raw: Vec<String> = (0..RAW).map(|region| format!("raw-{region}")).collect();
    let txn: Vec<String> = (0..TXN).map(|region| format!("txn-{region}")).collect();
    let mut config = tempfile::NamedTempFile::new().context("a file for the configuration")?;
    let of_bank = bank::split_keys().into_iter().chain(txn.iter().cloned()).collect::<Vec<_>>();
    writeln!(config, "{}", callers::split_keys(&raw, &of_bank))?;
    let config = config.path().display().to_string();
    let args = [&callers::ARGS[..], &["--config", &config, "--allow-insecure"]].concat();
    let parts = [vec![Part::Pd; PDS], vec![Part::Store; STORES]].concat();
    let cluster = Cluster::start_on((0..parts.len()).map(host).collect(), &parts, &args);

    let options = callers::options();
    let client = RawClient::connect(&cluster.endpoints(), options.clone()).await?;
    let txns = TxnClient::connect(&cluster.endpoints(), options.clone()).await?;
    let bank = Bank::open(&cluster.endpoints(), &options, seed, TELLERS).await?;
    let raw = raw.into_iter().map(|place| (place, AnyClient::Raw(client.clone())));
    let txn = txn.into_iter().map(|place| (place, AnyClient::Txn(txns.clone())));
    let callers = Callers::start(raw.chain(txn));
    let mut world = World {
        stores: (PDS..PDS + STORES)
            .map(|node| (cluster.nodes[node].store_id(), node))
            .collect(),
        random: StdRng::seed_from_u64(seed),
        seed,
        lan,
        cluster,
        client,
        callers,
        bank,
    };
    let reported = world.inject_faults(span).await;
    reported.with_context(|| format!("logs:\n{}", world.cluster.logs()))?;
    let answered = world.callers.end().await?;
    println!("network: {answered} calls answered, none wrong");
    world.bank.close(&world.cluster).await
}

/// Returns the namespace and addresses of a host of the [`Lan`].
pub fn host(number: usize) -> Host {
    Host {
        netns: Some(lan::name(number)),
        listens: [PD_PORT, STORE_PORT, STATUS_PORT].map(|port| SocketAddr::from((lan::address(number), port))),
    }
}

struct World {
    lan: Lan,
    cluster: Cluster,
    /// The host number of each store, by store ID.
    stores: BTreeMap<u64, usize>,
    client: RawClient,
    callers: Callers,
    bank: Bank,
    random: StdRng,
    seed: u64,
}

impl World {
    /// Injects one fault after another, and waits for full recovery between them.
    async fn inject_faults(&mut self, span: Duration) -> Result<()> {
        self.must_recover().await.context("before the first fault")?;
        let end = MonoTime::now() + span;
        let mut kinds = Vec::new();
        // For each kind of fault: how often it was injected, and the longest time that a key was unavailable.
        let mut away: BTreeMap<Kind, (usize, Duration)> = BTreeMap::new();
        while MonoTime::now() < end {
            if kinds.is_empty() {
                kinds = Kind::ALL.to_vec();
                kinds.shuffle(&mut self.random);
            }
            let kind = kinds.pop().expect("just filled");
            let mut fault = self.draw(kind).await?;
            let begun = MonoTime::now();
            fault.begin(&self.lan, &mut self.cluster, self.seed)?;
            // This sleep is not waiting for a condition: the duration of the fault is part of the test.
            tokio::time::sleep(FAULT_DURATION).await;
            fault.end(&self.lan, &mut self.cluster)?;
            let ended = MonoTime::now();
            let whole = self.must_recover().await.with_context(|| format!("after this: {fault}"))?;
            let latencies = self.callers.latencies(&[(begun, whole)]);
            println!("{fault}: {latencies}; recovered after {:.1?}", whole.since(ended));
            let (times, longest) = away.entry(kind).or_default();
            (*times, *longest) = (*times + 1, latencies.longest.max(*longest));
        }
        for (kind, (times, longest)) in &away {
            println!("{times:>4} times {kind:?}: a key was away for {longest:.1?} at most");
        }
        println!("network: {} calls given up by clients", self.callers.failed().len());
        let worst = away.values().map(|(_, longest)| *longest).max().unwrap_or_default();
        let is_met = goal("network_key_away_s_max", worst.as_secs_f64(), UNAVAILABLE_MAX.as_secs_f64());
        // Timing is enforced only in optimized builds, because debug builds run slowly and alongside other tests.
        ensure!(is_met || !test_cluster::is_optimized(), "a key was away for {worst:?}");
        Ok(())
    }

    /// Chooses the victim of a fault. It is usually the store with the most leaders, and sometimes the PD leader or a random
    /// store.
    async fn draw(&mut self, kind: Kind) -> Result<Fault> {
        let mut led: BTreeMap<u64, usize> = BTreeMap::new();
        for region in self.client.pd().scan_regions(Bytes::new(), Bytes::new(), 1000).await? {
            *led.entry(region.leader.map_or(0, |leader| leader.store_id)).or_default() += 1;
        }
        let most = led.iter().max_by_key(|(_, regions)| **regions);
        let most = most.and_then(|(store, _)| self.stores.get(store)).context("no store leads")?;
        let leads = self.client.pd().leader_url();
        let is_leader = |pd: &usize| leads.ends_with(&self.cluster.nodes[*pd].pd_addr.to_string());
        let pd = (0..PDS).find(is_leader).context("no placement driver leads")?;
        let host = match self.random.random_range(0..3) {
            0 if kind.includes_pd() => pd,
            0 => self.random.random_range(PDS..PDS + STORES),
            _ => *most,
        };
        let others: Vec<usize> = (PDS..PDS + STORES).filter(|other| *other != host).collect();
        let other = others[self.random.random_range(0..others.len())];
        Ok(Fault::new(kind, host, other))
    }

    /// Waits until every caller gets a response and the cluster is healthy, so that faults do not overlap. Returns the time of
    /// recovery.
    async fn must_recover(&mut self) -> Result<MonoTime> {
        let deadline = MonoTime::now() + RECOVERY_TIMEOUT;
        self.callers.must_make_progress(MonoTime::now(), RECOVERY_TIMEOUT).await?;
        let mut since = MonoTime::now();
        while MonoTime::now().since(since) < STABLE_FOR {
            self.callers.check()?;
            self.bank.check()?;
            if let Some(problem) = self.problem().await? {
                since = MonoTime::now();
                ensure!(since < deadline, "not recovered within {RECOVERY_TIMEOUT:?}: {problem}");
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Ok(since)
    }

    /// Describes a remaining problem, if any: a process that cannot reach all others, or a region with a missing replica.
    async fn problem(&self) -> Result<Option<String>> {
        let (pds, stores) = self.cluster.nodes.split_at(PDS);
        let followed: BTreeSet<String> = pds.iter().map(|pd| pd.report()["pd"]["leader"].to_string()).collect();
        if followed.len() != 1 || followed.contains("\"\"") {
            return Ok(Some(format!("the placement drivers follow {followed:?}")));
        }
        if let Some(store) = stores.iter().find(|store| store.metric(UNREACHABLE_STORES) > 0.0) {
            return Ok(Some(format!("the store at {} cannot reach all others", store.status.ip())));
        }
        let regions = self.client.pd().scan_regions(Bytes::new(), Bytes::new(), 1000).await?;
        let is_healthy = |region: &proto::pdpb::Region| {
            let copies = region.region.as_ref().map_or(0, |region| region.peers.len());
            copies == 3 && region.leader.is_some() && region.down_peers.is_empty() && region.pending_peers.is_empty()
        };
        let problem = regions.iter().find(|region| !is_healthy(region));
        Ok(if regions.is_empty() {
            Some("no region is known".into())
        } else {
            problem.map(|region| format!("{region:?}"))
        })
    }
}
