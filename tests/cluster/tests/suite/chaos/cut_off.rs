//! A client that knows several entry ports leaves the one whose node is cut off from the other stores, from PD, or from both.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use client::{ClientOptions, TxnClient, TxnOptions};
use test_cluster::{Cluster, Launch, Part};
use testkit::wait_until;

use super::network::lan::{self, Lan};
use super::{namespaces, network, runtime};

const IN_NAMESPACES: &str = "FERRITE_CHAOS_IN_NAMESPACES";
const PD: usize = 0;
const STORES: [usize; 3] = [1, 2, 3];
const TIMEOUT: Duration = Duration::from_secs(45);

#[test]
#[ignore = "it waits for timeouts; `cargo xtask cluster entry` runs it"]
fn clients_move_on() -> Result<()> {
    if std::env::var_os(IN_NAMESPACES).is_none() {
        return namespaces::rerun("chaos::cut_off::clients_move_on", &[(IN_NAMESPACES, "1")]);
    }
    namespaces::end_with_parent();
    let parts = [Part::Pd, Part::Store, Part::Store, Part::Store];
    let (lan, hosts) = (Lan::build(parts.len())?, (0..parts.len()).map(network::host).collect());
    let mut cluster = Launch::for_tests(&["--allow-insecure"]).stopped_on(hosts, &parts)?;
    for store in STORES {
        cluster.nodes[store].add_args(&["--entry-addr", &entry(store)]);
    }
    cluster.start_all();
    cluster.must_be_replicated();
    runtime().block_on(run(&mut cluster, &lan))
}

fn entry(node: usize) -> String {
    format!("{}:2370", lan::address(node))
}

async fn run(cluster: &mut Cluster, lan: &Lan) -> Result<()> {
    let options = ClientOptions {
        deadline: Duration::from_secs(3),
        ..ClientOptions::default()
    };
    let client = TxnClient::connect(&STORES.map(entry), options).await?;
    let everyone = [&STORES[..], &[PD]].concat();
    for (name, lost) in [("the stores", &STORES[..]), ("PD", &[PD]), ("all nodes", &everyone)] {
        write(&client).await?;
        let used = client.pd().dialer().entry();
        let victim = STORES
            .into_iter()
            .find(|node| used == Some(entry(*node)))
            .context("no entry port is used")?;
        let pairs = lost.iter().flat_map(|other| [[victim, *other], [*other, victim]]);
        let rules = pairs.map(|[from, to]| format!("ip saddr {} ip daddr {}", lan::address(from), lan::address(to)));
        lan.drop_packets(&Vec::from_iter(rules))?;
        let cut = MonoTime::now();
        write(&client).await.with_context(|| format!("after a cut from {name}"))?;
        println!("a write committed {:.1?} after a cut from {name}", MonoTime::now().since(cut));

        let is_cut_off = |node: usize| {
            cluster.nodes[node]
                .page("/ready")
                .is_err_and(|error| error.to_string().contains("cut off"))
        };
        wait_until("the node reports the cut", TIMEOUT, || Ok(is_cut_off(victim).then_some(())))?;
        ensure!(
            STORES.into_iter().all(|node| node == victim || !is_cut_off(node)),
            "a healthy node counts as cut off"
        );
        lan.drop_packets(&[])?;
        cluster.wait_until_ready()?;
    }
    Ok(())
}

async fn write(client: &TxnClient) -> Result<()> {
    let deadline = MonoTime::now() + TIMEOUT;
    while let Err(error) = client
        .write(vec![("key".into(), Some("value".into()))], TxnOptions::default())
        .await
    {
        ensure!(MonoTime::now() < deadline, "no write commits: {error}");
    }
    Ok(())
}
