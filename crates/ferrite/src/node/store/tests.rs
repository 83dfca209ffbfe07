//! Runs a store under TiKV's PD.

mod tikv_pd;

use base::{ClusterLevel, MonoTime};
use client::{ClientOptions, TxnClient};
use engine::{Batch, Cf, keys};
use kv_server::pd_client::{PdLink, StorePd};
use net::listen;
use prost::Message;
use proto::ferrite_raft::StoreIdent;
use raftstore::store::{read_ident, read_level};

use self::tikv_pd::TikvPd;
use super::*;
use crate::config::Role;

const PATIENCE: Duration = Duration::from_secs(120);

async fn start(dir: &Path, pd: &Listener, api: ApiVersion) -> StoreNode {
    let mut config = Config::default();
    (config.server.role, config.server.api_version) = (Role::Store, api);
    config.server.data_dir = dir.to_owned();
    config.server.disk_reserve = base::ByteSize::mib(1);
    let security = Security::open(&config.security, true).unwrap();
    let status = Status::new(&config, &security, [STORE]);
    let port = listen::bind(([127, 0, 0, 1], 0).into(), "--addr").unwrap();
    let prepared = PreparedStore::new(&config, dir, port, &status.encryption).await.unwrap();
    let at = PdLocation::Remote(vec![pd.address.to_string()], None);
    let started = tokio::time::timeout(PATIENCE, StoreNode::start(&config, &security, prepared, at, &status)).await;
    started.expect("the store waits for nothing that PD lacks").unwrap()
}

async fn connect(pd: &Listener) -> TxnClient {
    let options = ClientOptions {
        deadline: PATIENCE,
        ..ClientOptions::default()
    };
    TxnClient::connect(&[pd.address.to_string()], options).await.unwrap()
}

/// Commits a value, and returns the previous one.
async fn replace(client: &TxnClient, value: &'static str) -> Option<bytes::Bytes> {
    let mut txn = client.begin(Default::default());
    let previous = txn.get("k").await.unwrap();
    txn.put("k", value).await.unwrap();
    txn.commit().await.unwrap();
    previous
}

/// A store that has stopped keeps its directory locked until its process ends.
fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in from.read_dir().unwrap().map(Result::unwrap) {
        if entry.path().is_dir() {
            copy_dir(&entry.path(), &to.join(entry.file_name()));
        } else {
            std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

/// Gives a store the format that stands for level 3, at which release 0.6.0 runs under TiKV's PD.
fn record_level_3(dir: &Path) {
    let engine = engine::open(&dir.join("engine"), &Config::default().engine).unwrap();
    let (ident, mut batch) = (read_ident(&*engine).unwrap().unwrap(), Batch::new());
    batch.put(
        Cf::Local,
        keys::STORE_IDENT,
        StoreIdent { format: 2, ..ident }.encode_to_vec(),
    );
    engine.write(batch).and_then(|()| engine.sync()).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_under_tikvs_pd_runs_at_the_floor_whatever_it_had_recorded() {
    // A store's fatal error ends the process.
    if testkit::passed_alone() {
        return;
    }
    let (dir, (pd, port)) = (tempfile::tempdir().unwrap(), TikvPd::start());
    let [first, second] = ["first", "second"].map(|name| dir.path().join(name));
    let store = start(&first, &port, ApiVersion::V1).await;
    assert_eq!(read_level(&**store.running.raft.engine()).unwrap(), ClusterLevel::OLDEST);
    assert_eq!(replace(&connect(&port).await, "1").await, None);
    store.stop(Duration::ZERO).await.unwrap();

    copy_dir(&first, &second);
    record_level_3(&second);
    pd.0.lock().leader = None;
    let store = start(&second, &port, ApiVersion::V1).await;
    assert_eq!(read_level(&**store.running.raft.engine()).unwrap(), ClusterLevel::OLDEST);
    assert_eq!(replace(&connect(&port).await, "2").await.as_deref(), Some(&b"1"[..]));
    store.stop(Duration::ZERO).await.unwrap();
    assert_eq!(pd.0.lock().extensions, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_of_api_v2_gives_tikvs_pd_only_one_first_region() {
    // A store's fatal error ends the process.
    if testkit::passed_alone() {
        return;
    }
    let (dir, (pd, port)) = (tempfile::tempdir().unwrap(), TikvPd::start());
    let store = start(dir.path(), &port, ApiVersion::V2).await;
    assert_eq!(store.running.raft.counts().0, 1);
    store.stop(Duration::ZERO).await.unwrap();
    assert_eq!(pd.0.lock().extensions, [""; 0]);
}

#[tokio::test]
async fn only_tikvs_pd_has_the_floor_for_a_level_that_it_does_not_report() {
    let (pd, port) = TikvPd::start();
    let (endpoints, dialer, deadline) = ([port.address.to_string()], tls::Dialer::plain(), MonoTime::now() + PATIENCE);
    let connect = async || {
        StorePd::connect(&endpoints, &dialer, Arc::new(|_| {}), deadline)
            .await
            .unwrap()
    };
    let link = connect().await;
    assert!(link.is_tikv());
    assert_eq!(link.cluster_level(deadline).await, Ok(ClusterLevel::OLDEST));
    assert_eq!(
        link.wanted_regions(StoreId(1), vec![StoreId(2)], deadline).await,
        Ok(Vec::new())
    );
    assert_eq!(pd.0.lock().extensions, [""; 0]);

    // Ferrite's PD up to release 0.3.0.
    pd.0.lock().has_tso_frames = true;
    let link = connect().await;
    assert!(!link.is_tikv());
    assert_eq!(link.cluster_level(deadline).await, Ok(ClusterLevel::from(0)));
}
