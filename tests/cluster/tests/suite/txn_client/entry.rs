//! Clients that reach a cluster only through entry ports behind a TCP load balancer.

mod slow_link;

use std::net::SocketAddr;
use std::time::Duration;

use base::MonoTime;
use client::{Api, Applied, Mutation, TxnClient, TxnOptions, Watch, WatchOptions};
use cluster_tests::goal;
use futures::{StreamExt, TryStreamExt, stream};
use proto::cdcpb::change_data_client::ChangeDataClient;
use proto::cdcpb::event::Event;
use proto::cdcpb::{ChangeDataRequest, Header};
use proto::import_sstpb::import_sst_client::ImportSstClient;
use proto::import_sstpb::write_request::Chunk;
use proto::import_sstpb::{MultiIngestRequest, Pair, SstMeta, WriteBatch, WriteRequest};
use proto::kvrpcpb::Context;
use test_cluster::{Cluster, Ctl, Host, Part, TIMEOUT, free_ports};
use tokio::net::{TcpListener, TcpStream};

use super::connect_ferrite;

/// One key in each region.
const KEYS: [&str; 3] = ["a", "k", "z"];

struct Balanced {
    cluster: Cluster,
    /// The load balancer's.
    address: String,
}

impl Balanced {
    /// Starts three nodes, each with a PD member, a store and an entry port.
    async fn start() -> Balanced {
        let (mut cluster, entries) = (Cluster::stopped(Host::on_loopback(3), &[Part::Both; 3], &[]), free_ports(3));
        for (node, entry) in cluster.nodes.iter_mut().zip(&entries) {
            node.add_args(&["--entry-addr", &entry.to_string()]);
        }
        cluster.start_all();
        cluster.must_be_replicated();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(balance(listener, entries));
        must_ctl(&address, "placement scheduler remove balance-leader");
        must_ctl(&address, "region --txn --split-at g --split-at p");
        Balanced { cluster, address }
    }

    async fn connect(&self) -> TxnClient {
        connect_ferrite(std::slice::from_ref(&self.address), &Api::V1).await
    }
}

/// Connects each client to the first entry port that accepts it.
async fn balance(listener: TcpListener, entries: Vec<SocketAddr>) {
    while let Ok((mut client, _)) = listener.accept().await {
        if let Ok(mut entry) = TcpStream::connect(&entries[..]).await {
            drop((client.set_nodelay(true), entry.set_nodelay(true)));
            tokio::spawn(async move { drop(tokio::io::copy_bidirectional(&mut client, &mut entry).await) });
        }
    }
}

#[track_caller]
fn must_ctl(address: &str, line: &str) -> String {
    tokio::task::block_in_place(|| Ctl::at(address).timeout("30s").line(line).must_succeed())
}

async fn write(client: &TxnClient, value: &str) -> Result<(), client::Error> {
    let changes = KEYS.map(|key| (key.into(), Some(value.to_owned().into())));
    client.write(changes.into(), TxnOptions::default()).await.map(drop)
}

/// Waits for the changes of one call of [`write`].
async fn must_see(watch: &mut Watch) {
    let mut changes = 0;
    while changes < KEYS.len() {
        let batch = tokio::time::timeout(TIMEOUT, watch.try_next()).await;
        changes += batch.unwrap().unwrap().unwrap().changes.len();
    }
    assert_eq!(changes, KEYS.len());
}

/// Ingests a pair as TiDB does, and reads it as TiCDC does. Neither names a store.
async fn ingest_and_subscribe(address: &str, client: &TxnClient) {
    let url = format!("http://{address}");
    let found = client.pd().region(client.border("b")).await.unwrap();
    let (region_id, region_epoch) = found.region.map(|region| (region.id, region.region_epoch)).unwrap();
    let meta = SstMeta {
        uuid: "0123456789abcdef".into(),
        region_id,
        region_epoch,
        ..Default::default()
    };
    let pair = Pair {
        key: "b".into(),
        value: "ingested".into(),
        ..Default::default()
    };
    let (commit_ts, pairs) = (client.timestamp().await.unwrap().0, vec![pair]);
    let chunks = [Chunk::Meta(meta.clone()), Chunk::Batch(WriteBatch { commit_ts, pairs })];
    let requests = chunks.map(|chunk| WriteRequest {
        chunk: Some(chunk),
        context: None,
    });
    let mut import = ImportSstClient::connect(url.clone()).await.unwrap();
    assert_eq!(import.write(stream::iter(requests)).await.unwrap().into_inner().error, None);
    let context = Context {
        region_id,
        region_epoch,
        peer: found.leader,
        ..Default::default()
    };
    let (context, ssts) = (Some(context.into()), vec![meta]);
    let ingested = import.multi_ingest(MultiIngestRequest { context, ssts }).await;
    assert_eq!(ingested.unwrap().into_inner().error, None);

    let now = client.timestamp().await.unwrap();
    assert_eq!(client.snapshot(now).get("b").await.unwrap().unwrap(), "ingested");
    let register = ChangeDataRequest {
        header: Some(Header {
            cluster_id: client.pd().cluster_id(),
            ticdc_version: "8.5.0".into(),
        }),
        region_id,
        region_epoch,
        checkpoint_ts: now.0,
        ..Default::default()
    };
    let mut feeds = ChangeDataClient::connect(url).await.unwrap();
    let events = feeds.event_feed(stream::iter([register]).chain(stream::pending())).await;
    let first = events.unwrap().into_inner().message().await.unwrap().unwrap();
    assert!(matches!(first.events[0].event, Some(Event::Entries(_))), "{first:?}");
}

/// Creates a counter with a TTL in each region. Ferrite's own commands and fields pass through the port like TiKV's.
async fn apply_batches(client: &TxnClient) {
    for key in KEYS.map(|key| format!("{key}/count")) {
        let add = Mutation::add(key.clone(), 2).with_ttl(Duration::from_secs(3600));
        let Applied::Committed { commit_ts, counters } = client.try_apply(Vec::new(), vec![add]).await.unwrap() else {
            panic!("the batch has no check");
        };
        let entry = client.get_entry(key).await.unwrap().unwrap();
        assert_eq!((counters, entry.commit_ts), (vec![2], commit_ts));
        assert!(entry.expires_at.is_some());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_address_serves_every_client_and_outlives_its_node() {
    let mut balanced = Balanced::start().await;
    let (address, client) = (balanced.address.clone(), balanced.connect().await);
    ingest_and_subscribe(&address, &client).await;
    apply_batches(&client).await;

    let mut watch = client.watch(.., WatchOptions::default()).await.unwrap();
    write(&client, "before the kill").await.unwrap();
    must_see(&mut watch).await;

    // These commands ask every node, and show the real addresses.
    let stores = must_ctl(&address, "store");
    assert!(
        balanced
            .cluster
            .nodes
            .iter()
            .all(|node| stores.contains(&node.addr.to_string()))
    );
    assert_eq!(must_ctl(&address, "member --json").lines().count(), 3);
    for line in ["upgrade", "feed list", "data compact", "safe-to-stop pd-2 --wait 30s"] {
        must_ctl(&address, line);
    }

    balanced.cluster.nodes[0].kill();
    write(&client, "after the kill").await.unwrap();
    must_see(&mut watch).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreachable_store_points_to_the_entry_port() {
    let addresses: Vec<String> = free_ports(2).iter().map(SocketAddr::to_string).collect();
    let cluster = Cluster::one(&["--advertise-addr", &addresses[0], "--entry-addr", &addresses[1]]);
    must_ctl(&addresses[1], "put greeting hello");
    let counted = |outcome| cluster.nodes[0].metric(&format!("ferrite_entry_requests_total{{outcome=\"{outcome}\"}}"));
    assert!(counted("local") > 0.0 && counted("relayed") == 0.0);
    super::wait_until("the error names the flag", async || {
        let direct = Ctl::at(&cluster.endpoints()[0]).timeout("300ms").line("get greeting");
        let direct = tokio::task::block_in_place(|| direct.output());
        String::from_utf8_lossy(&direct.stderr).contains("--entry-addr")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "it measures time; `cargo xtask cluster entry` runs it"]
async fn writes_resume_after_each_kill() {
    // Each node twice. After a third crash, `safe-to-stop` no longer counts on a store.
    const ROUNDS: usize = 6;
    let mut balanced = Balanced::start().await;
    let client = balanced.connect().await;
    let mut longest: f64 = 0.0;
    for round in 0..ROUNDS {
        let node = round % balanced.cluster.nodes.len();
        write(&client, "before").await.unwrap();
        let killed = MonoTime::now();
        balanced.cluster.nodes[node].kill();
        write(&client, &round.to_string()).await.unwrap();
        longest = longest.max(MonoTime::now().since(killed).as_secs_f64());
        let snapshot = client.snapshot(client.timestamp().await.unwrap());
        for key in KEYS {
            assert_eq!(snapshot.get(key).await.unwrap().unwrap(), round.to_string());
        }
        balanced.cluster.nodes[node].start();
        balanced.cluster.nodes[node].must_be_ready();
        let next = (node + 1) % balanced.cluster.nodes.len();
        must_ctl(&balanced.address, &format!("safe-to-stop pd-{} --wait 60s", next + 1));
    }
    assert!(goal("entry_resume_seconds", longest, 5.0));
}
