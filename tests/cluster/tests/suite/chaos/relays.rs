//! Three machines with TLS and roles keep serving while the link between PD's leader and one of them drops all packets.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::{ClientOptions, Error, KeyRange, TxnClient, TxnOptions, WatchOptions};
use futures::TryStreamExt as _;
use proto::ferrite_tenant::DescribeRequest;
use proto::ferrite_tenant::tenants_client::TenantsClient;
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{RequestHeader, SplitRegionsRequest, StoreHeartbeatRequest};
use test_cluster::{Cluster, Launch, Part, TIMEOUT, Wait};
use tls::authority::{Authority, Files};
use tonic::Code;

use super::network::lan::{self, Lan};
use super::{namespaces, network, runtime};
use crate::pd_members::tikv_commands::retry_ctl;

const IN_NAMESPACES: &str = "FERRITE_CHAOS_IN_NAMESPACES";
const CONFIG: &str = "[security]\npeer-allowed-cn = ['db']\nadmin-allowed-cn = ['ops']\n[pd]\nsplit-txn-keys = ['k/m']\n";
/// Leads PD and the region of the first key, so it also detects deadlocks.
const LEADER: usize = 0;
/// Leads the region of the second key, and has an entry port.
const CUT: usize = 1;
const KEYS: [&str; 2] = ["k/a", "k/z"];
/// The test's own address on the LAN.
const APPLICATION: &str = "10.77.0.1";

struct World {
    cluster: Cluster,
    lan: Lan,
    dir: tempfile::TempDir,
}

#[test]
fn one_broken_link_stops_nothing() -> Result<()> {
    in_namespaces("one_broken_link_stops_nothing", async |world| {
        let client = world.connect("ops", &world.cluster.endpoints()[LEADER]).await?;
        world.place_leaders(&client).await?;
        write_and_watch(&client, "before").await?;

        world.cut_leader_from(&[&lan::address(CUT).to_string()])?;
        write_and_watch(&client, "during").await?;
        must_detect_a_deadlock(&client).await?;
        write_and_watch(&world.connect("ops", &entry()).await?, "through the entry port").await?;
        let safe_point = client.timestamp().await?;
        world
            .wait_until("GC advances", async || {
                world.cluster.ctl(&["gc", "advance", "--keep", "1s", "--yes"]);
                Ok(client.pd().gc_safe_point().await? >= safe_point)
            })
            .await?;

        world.cut_leader_from(&[&lan::address(CUT).to_string(), APPLICATION])?;
        ensure!(client.timestamp().await? > safe_point && client.pd().is_relayed());
        ensure!(retry_ctl(&world.cluster, "member").contains("leader"));
        // The first grant requires a confirmation from every node.
        retry_ctl(&world.cluster, "grants add app write --prefix k/");
        must_keep_its_rights(&world.connect("app", &world.cluster.endpoints()[CUT]).await?).await?;

        world.cut_leader_from(&[])?;
        world
            .wait_until("the paths are direct", async || {
                client.timestamp().await?;
                Ok(!client.pd().is_relayed() && world.cluster.nodes[CUT].log().contains("reached PD's leader directly again"))
            })
            .await?;
        write_and_watch(&client, "after").await
    })
}

#[test]
#[ignore = "it waits for timeouts; `cargo xtask nightly` runs it"]
fn a_store_starts_while_its_member_is_cut_off() -> Result<()> {
    in_namespaces("a_store_starts_while_its_member_is_cut_off", async |world| {
        world.cluster.nodes[CUT].stop();
        world.cut_leader_from(&[&lan::address(CUT).to_string()])?;
        world.cluster.nodes[CUT].start();
        let node = &world.cluster.nodes[CUT];
        world
            .wait_until("the store serves", async || {
                Ok(node.page("/status").is_ok() && node.report()["stores"][0]["regions"].as_u64() > Some(0))
            })
            .await?;
        ensure!(node.page("/ready").is_err(), "a member without a leader is ready");
        world.cut_leader_from(&[])?;
        world.cluster.wait_until_ready()
    })
}

fn in_namespaces(name: &str, test: impl AsyncFnOnce(&mut World) -> Result<()>) -> Result<()> {
    if std::env::var_os(IN_NAMESPACES).is_some() {
        namespaces::end_with_parent();
        let mut world = World::start()?;
        runtime().block_on(test(&mut world)).with_context(|| world.cluster.logs())
    } else if testkit::has_or_skip(testkit::Capability::BridgeFilters) {
        namespaces::rerun(&format!("chaos::relays::{name}"), &[(IN_NAMESPACES, "1")])
    } else {
        Ok(())
    }
}

fn entry() -> String {
    format!("{}:2370", lan::address(CUT))
}

impl World {
    fn start() -> Result<World> {
        let (lan, dir, authority) = (Lan::build(3)?, tempfile::tempdir()?, Authority::new("relays"));
        let hosts = [0, 1, 2].map(|host| lan::address(host).to_string());
        for name in ["db", "ops", "app"] {
            let issued = authority.issue_for(name, &hosts, Duration::from_secs(365 * 86_400))?;
            Files::new(dir.path(), name).write(&[&authority], &issued)?;
        }
        let (files, config) = (Files::new(dir.path(), "db"), dir.path().join("ferrite.toml"));
        std::fs::write(&config, CONFIG)?;
        let paths: [&Path; 4] = [&files.ca, &files.cert, &files.key, &config];
        let [ca, cert, key, config] = paths.map(|path| path.to_str().expect("a path of text"));
        let launch = Launch::for_tests(&["--ca-path", ca, "--cert-path", cert, "--key-path", key, "--config", config]);
        let mut cluster = launch.stopped_on((0..3).map(network::host).collect(), &[Part::Both; 3])?;
        cluster.nodes[CUT].add_args(&["--entry-addr", &entry()]);
        cluster.start_all();
        cluster.must_be_replicated();
        retry_ctl(&cluster, "placement scheduler balance off");
        Ok(World { cluster, lan, dir })
    }

    async fn place_leaders(&self, client: &TxnClient) -> Result<()> {
        for (key, node) in KEYS.into_iter().zip([LEADER, CUT]) {
            let store = self.cluster.nodes[node].store_id();
            self.wait_until("the leader has moved", async || {
                let found = client.pd().region(base::codec::encode_bytes(key.as_bytes()).into()).await?;
                let region = found.region.context("no region")?.id.to_string();
                self.cluster
                    .ctl(&["placement", "operator", "add", "transfer-leader", &region, &store.to_string()]);
                Ok(found.leader.is_some_and(|leader| leader.store_id == store))
            })
            .await?;
        }
        Ok(())
    }

    fn cut_leader_from(&self, others: &[&str]) -> Result<()> {
        if !others.is_empty() {
            retry_ctl(&self.cluster, &format!("member transfer-leader pd-{}", LEADER + 1));
        }
        let leader = lan::address(LEADER).to_string();
        let pairs = others
            .iter()
            .flat_map(|other| [[leader.as_str(), other], [other, leader.as_str()]]);
        self.lan.drop_packets(&Vec::from_iter(
            pairs.map(|[from, to]| format!("ip saddr {from} ip daddr {to}")),
        ))
    }

    async fn connect(&self, name: &str, endpoint: &str) -> Result<TxnClient> {
        let options = ClientOptions {
            tls: Some(Files::new(self.dir.path(), name).client_options()),
            deadline: TIMEOUT,
            ..ClientOptions::default()
        };
        Ok(TxnClient::connect(&[endpoint], options).await?)
    }

    async fn wait_until(&self, what: &str, is_done: impl AsyncFn() -> Result<bool>) -> Result<()> {
        let wait = Wait::up_to(2 * TIMEOUT).every_ms(200);
        let mut pauses = wait.pauses();
        while !is_done().await? {
            tokio::time::sleep(pauses.next().with_context(|| wait.failure(what))?).await;
        }
        Ok(())
    }
}

/// Writes `value` to both regions in one transaction, which a watch must deliver.
async fn write_and_watch(client: &TxnClient, value: &'static str) -> Result<()> {
    let mut watch = client
        .watch(KeyRange::prefix("k/"), WatchOptions::default())
        .await
        .context(value)?;
    let changes = KEYS.map(|key| (key.into(), Some(value.into())));
    client.write(changes.into(), TxnOptions::default()).await.context(value)?;
    let mut seen = Vec::new();
    let delivered = async {
        while seen.len() < KEYS.len() {
            let changes = watch.try_next().await?.context("the watch ended")?.changes.into_iter();
            seen.extend(changes.filter(|change| change.value == value).map(|change| change.key));
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(TIMEOUT, delivered).await.context(value)??;
    ensure!(seen == KEYS, "{value}: {seen:?}");
    Ok(())
}

async fn must_detect_a_deadlock(client: &TxnClient) -> Result<()> {
    let [mut first, mut second] = [(); 2].map(|()| client.begin(TxnOptions::pessimistic()));
    first.put(KEYS[0], "first").await?;
    second.put(KEYS[1], "second").await?;
    let is_victim = async |mut txn: client::Transaction, key: &'static str| {
        let outcome = txn.put(key, "crossed").await;
        txn.rollback().await.map(|()| matches!(outcome, Err(Error::Deadlock { .. })))
    };
    let (first, second) = tokio::try_join!(is_victim(first, KEYS[1]), is_victim(second, KEYS[0]))?;
    ensure!(first || second, "no deadlock was detected");
    Ok(())
}

/// A relay has every role, and must lend the tenant none of them.
async fn must_keep_its_rights(tenant: &TxnClient) -> Result<()> {
    let (pd, cluster_id) = (tenant.pd(), tenant.pd().cluster_id());
    pd.timestamp().await?;
    ensure!(pd.is_relayed());
    let channel = pd.dialer().connect_lazy(pd.leader_endpoint(&pd.leader_url())?);
    let split = SplitRegionsRequest {
        header: Some(RequestHeader {
            cluster_id,
            ..RequestHeader::default()
        }),
        split_keys: vec![base::codec::encode_bytes(b"other").into()],
        ..SplitRegionsRequest::default()
    };
    let errors = [
        PdClient::new(channel.clone())
            .store_heartbeat(StoreHeartbeatRequest::default())
            .await
            .err(),
        PdClient::new(channel.clone()).split_regions(split).await.err(),
        TenantsClient::new(channel)
            .describe(DescribeRequest {
                cluster_id,
                ..Default::default()
            })
            .await
            .err(),
    ];
    for error in errors {
        ensure!(
            error.as_ref().map(tonic::Status::code) == Some(Code::PermissionDenied),
            "{error:?}"
        );
    }
    Ok(())
}
