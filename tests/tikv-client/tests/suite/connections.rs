//! `tikv-client` and Ferrite's client see each other's writes over TLS, in a named keyspace, and through an entry port.

use client::{Api, ClientOptions, Keyspace, RawClient, TxnClient, TxnOptions};
use test_cluster::{Cluster, Host, Part, TIMEOUT, free_ports};
use tikv_client::{Config, TransactionClient};
use tls::authority::{Authority, Files};

use crate::txn::optimistic;
use crate::{Setup, connect_ferrite, connect_tikv};

async fn put(client: &TxnClient, key: &'static str, value: &'static str) {
    let mut txn = client.begin(TxnOptions::default());
    txn.put(key, value).await.unwrap();
    txn.commit().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutual_tls() {
    let (dir, issuer) = (tempfile::tempdir().unwrap(), Authority::new("first"));
    let [server, application] = ["ferrite", "application"].map(|name| {
        let files = Files::new(dir.path(), name);
        files.write(&[&issuer], &issuer.issue(name)).unwrap();
        files
    });
    let [ca, cert, key] = [&server.ca, &server.cert, &server.key].map(|path| path.to_str().unwrap());
    let cluster = Cluster::three(&["--ca-path", ca, "--cert-path", cert, "--key-path", key]);
    cluster.must_be_replicated();
    for prefix in ["ours", "theirs", "a", "b"] {
        cluster.must_run(&format!("grants add application write --prefix {prefix}"));
    }
    let endpoints = cluster.endpoints();
    let options = ClientOptions {
        tls: Some(application.client_options()),
        deadline: TIMEOUT,
        ..ClientOptions::default()
    };
    let config = Config::default().with_timeout(TIMEOUT);
    let config = config.with_security(&application.ca, &application.cert, &application.key);

    let ours = RawClient::connect(&endpoints, options.clone()).await.unwrap();
    let theirs = tikv_client::RawClient::new_with_config(endpoints.clone(), config.clone());
    let theirs = theirs.await.unwrap();
    ours.put("ours", "1").await.unwrap();
    theirs.put("theirs".to_owned(), "2").await.unwrap();
    assert_eq!(theirs.get("ours".to_owned()).await.unwrap().unwrap(), b"1");
    assert_eq!(ours.get("theirs").await.unwrap().unwrap(), "2");

    put(&TxnClient::connect(&endpoints, options).await.unwrap(), "a", "3").await;
    let theirs = TransactionClient::new_with_config(endpoints, config).await.unwrap();
    let mut txn = theirs.begin_pessimistic().await.unwrap();
    assert_eq!(txn.get_for_update("a".to_owned()).await.unwrap().unwrap(), b"3");
    txn.put("b".to_owned(), "4").await.unwrap();
    txn.commit().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_stays_in_its_named_keyspace() {
    let setup = Setup::v2();
    setup.spread_leaders().await;
    assert_eq!(setup.cluster.ctl_json(&["keyspace", "create", "shop"]).len(), 1);
    let endpoints = setup.cluster.endpoints();
    let default = setup.own().await;
    put(&default, "z", "default").await;
    put(&default, "zz", "default").await;
    let shop = connect_ferrite(&endpoints, &Api::V2(Keyspace::Name("shop".into()))).await;
    put(&shop, "z", "shop").await;

    let config = Config::default().with_timeout(TIMEOUT).with_keyspace("shop");
    let theirs = TransactionClient::new_with_config(endpoints, config).await.unwrap();
    let mut txn = theirs.begin_with_options(optimistic()).await.unwrap();
    let all = txn.scan("a".to_owned().."zzz".to_owned(), 10).await.unwrap();
    assert_eq!(all.map(|pair| pair.1).collect::<Vec<_>>(), [b"shop"]);
    txn.rollback().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_port_relays_a_transaction_to_three_regions() {
    const KEYS: [&str; 3] = ["a", "k", "z"];
    let mut cluster = Cluster::stopped(Host::on_loopback(3), &[Part::Both; 3], &[]);
    let entry = [free_ports(1)[0].to_string()];
    cluster.nodes[2].add_args(&["--entry-addr", &entry[0]]);
    cluster.start_all();
    cluster.must_be_replicated();
    let split = cluster.ctl(&["region", "--txn", "--split-at", "g", "--split-at", "p"]);
    assert!(split.status.success(), "{split:?}");

    let theirs = connect_tikv(&entry, &Api::V1).await;
    let mut txn = theirs.begin_with_options(optimistic()).await.unwrap();
    for key in KEYS {
        txn.put(key.to_owned(), "theirs").await.unwrap();
    }
    txn.commit().await.unwrap();
    let ours = connect_ferrite(&cluster.endpoints(), &Api::V1).await;
    let now = ours.timestamp().await.unwrap();
    for key in KEYS {
        assert_eq!(ours.snapshot(now).get(key).await.unwrap().unwrap(), "theirs");
    }
}
