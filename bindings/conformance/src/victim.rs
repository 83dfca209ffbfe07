//! A client that crashes, either while it holds pessimistic locks or in the middle of a commit.

use anyhow::{Context, Result, ensure};
use base::{StoreId, Ts};
use bytes::Bytes;
use client::{Api, ClientOptions, Keyspace, TxnClient, TxnOptions};
use proto::kvrpcpb::{self, CommitRequest, Mutation, PrewriteRequest};
use proto::tikvpb::tikv_client::TikvClient;

const VALUE: &str = "of the dead";

/// Locks and writes `keys` in a pessimistic transaction, prints `locked`, and waits to be killed.
pub async fn run(endpoint: &str, keys: Vec<Vec<u8>>) -> Result<()> {
    let options = ClientOptions {
        api: Api::V2(Keyspace::Id(0)),
        ..Default::default()
    };
    let client = TxnClient::connect(&[endpoint], options).await?;
    let mut txn = client.begin(TxnOptions::pessimistic());
    txn.batch_put(keys.into_iter().map(|key| (key, VALUE))).await?;
    println!("locked");
    std::io::Write::flush(&mut std::io::stdout()).context("say so")?;
    std::future::pending().await
}

/// Performs half of a 2PC with plain RPCs, because our client cannot be stopped there. Prewrites `key` and an adjacent primary,
/// and commits the primary if `commits` is set. It can be retried after an error.
pub async fn die_in_commit(client: &TxnClient, endpoint: &str, key: &[u8], start_ts: Ts, commits: bool) -> Result<()> {
    let pd = client.pd();
    let found = pd.region(client.border(key.to_vec())).await?;
    let (region, leader) = found.region.zip(found.leader).context("the region has no leader")?;
    let address = pd.store(StoreId(leader.store_id)).await?.0.address;
    let mut store = match TikvClient::connect(format!("http://{address}")).await {
        Ok(store) => store,
        // Behind an entry port, only the client's endpoint can be reached.
        Err(_) => TikvClient::connect(format!("http://{endpoint}")).await?,
    };
    let context = Some(Box::new(kvrpcpb::Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: Some(leader),
        api_version: kvrpcpb::ApiVersion::V2.into(),
        ..Default::default()
    }));
    let [secondary, primary] = [&b""[..], b"/primary"].map(|end| Bytes::from([b"x\0\0\0", key, end].concat()));
    let put = |key| Mutation {
        key,
        value: VALUE.into(),
        ..Default::default()
    };
    let prewrite = PrewriteRequest {
        context: context.clone(),
        mutations: vec![put(secondary), put(primary.clone())],
        primary_lock: primary.clone(),
        start_version: start_ts.0,
        lock_ttl: 1000,
        ..Default::default()
    };
    let answer = store.kv_prewrite(prewrite).await?.into_inner();
    ensure!(answer.region_error.is_none() && answer.errors.is_empty(), "{answer:?}");
    if commits {
        let commit = CommitRequest {
            context,
            start_version: start_ts.0,
            keys: vec![primary],
            commit_version: pd.timestamp().await?.0,
            ..Default::default()
        };
        let answer = store.kv_commit(commit).await?.into_inner();
        ensure!(answer.region_error.is_none() && answer.error.is_none(), "{answer:?}");
    }
    Ok(())
}
