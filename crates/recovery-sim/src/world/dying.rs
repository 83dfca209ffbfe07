//! A client that dies during a commit across two regions, and a writer whose keys have an order.
//!
//! The client sends the requests of TiKV's protocol itself, so the model knows whether it has committed without reading its keys.
//! A read would resolve the locks that the following jobs are meant to meet.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use base::{Ts, codec, runtime};
use bytes::Bytes;
use client::TxnClient;
use history::timeline::{Kind, Visibility};
use pd::role::Role;
use proto::kvrpcpb::{self, CommitRequest, Context, Mutation, Op, PrewriteRequest};
use proto::tikvpb::tikv_client::TikvClient;
use storage::ApiVersion;

use self::Request::{CommitPrimary, PrewritePrimary, PrewriteSecondary};
use super::World;
use super::cluster::{Changes, KEYS, KINDS, zone_index};
use super::readers::is_closed;
use crate::step::{PICKS, Step, ZONES};

/// Outlasts a short step, so that the locks hold a standby back.
const LOCK_TTL: Duration = Duration::from_secs(5);
/// The TSO may be this far behind the clock.
const EXPIRY_MARGIN: Duration = Duration::from_millis(200);
/// A request meets a split, a restart or an earlier lock at most this often.
const ATTEMPTS_MAX: usize = 3;

/// For each pick, whether the client uses async commit, and what it sends before it dies. The first ones are committed.
const DEATHS: [(bool, &[Request]); PICKS] = [
    (false, &[PrewritePrimary, PrewriteSecondary, CommitPrimary]),
    (true, &[PrewritePrimary, PrewriteSecondary, CommitPrimary]),
    (true, &[PrewriteSecondary, PrewritePrimary]),
    (false, &[PrewritePrimary, PrewriteSecondary]),
    (false, &[PrewritePrimary]),
    (false, &[PrewriteSecondary]),
    (true, &[PrewritePrimary]),
    (true, &[PrewriteSecondary]),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Request {
    PrewritePrimary,
    PrewriteSecondary,
    CommitPrimary,
}

struct Commit<'a> {
    client: &'a TxnClient,
    keyspace: Option<u32>,
    /// The primary and the secondary.
    mutations: [Mutation; 2],
    /// The region keys of those.
    borders: [Bytes; 2],
    start_ts: Ts,
    is_async: bool,
    /// The highest that a store has returned.
    min_commit_ts: Ts,
}

impl World {
    /// The primary key is in the step's zone. On API V1, the secondary is in the other one.
    pub(super) async fn die(&mut self, step: Step) -> Result<()> {
        let (cluster, is_v2) = (&mut self.clusters[step.on], self.shape.api == ApiVersion::V2);
        let names = match (step.keys == ZONES[1], is_v2) {
            (false, false) => ["a0", "b3"],
            (true, false) => ["b3", "a0"],
            (false, true) => ["a0", "a3"],
            (true, true) => ["b0", "b3"],
        };
        let may_be_rejected = !cluster.is_settled();
        if !may_be_rejected {
            // A read passes a live lock by raising its commit timestamp, but a prewrite cannot.
            runtime::sleep(cluster.past.locks_expire.since(runtime::now())).await;
            cluster.quiesce().await?;
        }
        // The model cannot order a write and a job on the same key, so it deletes a key that never exists instead.
        let is_known = |name: &&str| cluster.role != Role::Standby && !cluster.is_changing(name);
        let known = Vec::from_iter(names.into_iter().filter(is_known));
        let changes = Changes::from_iter(known.into_iter().map(|name| (name.to_owned(), Some(cluster.new_value()))));
        let start_ts = cluster.now().await?;
        let (client, _) = cluster.clients(names[0]);
        let borders = names.map(|name| match changes.get(name) {
            Some(_) => client.border(self.shape.key(name)),
            None => client.border(format!("{name}-dead")),
        });
        let mutation = |index: usize| {
            let value = changes.get(names[index]).cloned().flatten();
            Mutation {
                op: if value.is_some() { Op::Put } else { Op::Del }.into(),
                key: codec::first_key_from(&borders[index]).into(),
                value: value.unwrap_or_default().into(),
                ..Mutation::default()
            }
        };
        let (is_async, requests) = DEATHS[step.pick % PICKS];
        let mut commit = Commit {
            client,
            keyspace: is_v2.then(|| zone_index(names[0]) as u32),
            mutations: [mutation(0), mutation(1)],
            borders: borders.clone(),
            start_ts,
            is_async,
            min_commit_ts: start_ts,
        };
        let mut sent = 0;
        for &request in requests {
            match commit.send(request).await {
                Ok(()) => sent += 1,
                Err(_) if may_be_rejected => break,
                Err(error) => return Err(error.context(format!("{request:?} has failed"))),
            }
        }
        let is_committed = sent >= if commit.is_async { 2 } else { 3 };
        self.journal
            .note(format_args!("a client dies after {:?} of {changes:?}", &requests[..sent]));
        if is_committed {
            cluster
                .record("a dead client", Kind::Txn, changes, Visibility::Atomic, start_ts)
                .await?;
        }
        cluster.on_client_died();
        cluster.past.locks_expire = runtime::now() + LOCK_TTL + EXPIRY_MARGIN;
        self.count(if is_committed { "committed" } else { "not committed" });
        Ok(())
    }

    /// A copy that reads the first key before this step and the last one after it holds a state that never existed.
    pub(super) async fn write_in_order(&mut self, step: Step) -> Result<()> {
        let cluster = &mut self.clusters[step.on];
        if cluster.role == Role::Standby {
            return Ok(());
        }
        let ends = Vec::from_iter(
            [KEYS[0], KEYS[KEYS.len() - 1]]
                .into_iter()
                .filter(|key| !cluster.is_changing(key)),
        );
        for kind in KINDS {
            let at_once = if kind == Kind::Txn && self.shape.api != ApiVersion::V2 {
                2
            } else {
                1
            };
            for keys in ends.chunks(at_once) {
                let changes = keys
                    .iter()
                    .map(|key| ((*key).to_owned(), Some(cluster.new_value())))
                    .collect();
                if let Err(error) = cluster.write(kind, changes).await {
                    ensure!(!cluster.is_primary() && error.downcast_ref().is_some_and(is_closed), error);
                }
            }
        }
        if cluster.is_settled() {
            cluster.put_etcd_key().await?;
        }
        Ok(())
    }
}

impl Commit<'_> {
    async fn send(&mut self, request: Request) -> Result<()> {
        for _ in 1..ATTEMPTS_MAX {
            if self.try_send(request).await.is_ok() {
                return Ok(());
            }
            runtime::sleep(Duration::from_millis(10)).await;
        }
        self.try_send(request).await
    }

    async fn try_send(&mut self, request: Request) -> Result<()> {
        let (pd, index) = (self.client.pd(), usize::from(request == PrewriteSecondary));
        let found = pd.region(self.borders[index].clone()).await?;
        let (region, leader) = found.region.zip(found.leader).context("the region has no leader")?;
        let (store, _) = pd.store(base::StoreId(leader.store_id)).await?;
        let mut store = TikvClient::new(pd.dialer().channel(pd.dialer().endpoint(&store.address)?));
        let context = Some(Box::new(Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(leader),
            api_version: self
                .keyspace
                .map_or(kvrpcpb::ApiVersion::V1, |_| kvrpcpb::ApiVersion::V2)
                .into(),
            keyspace_id: self.keyspace.unwrap_or_default(),
            ..Context::default()
        }));
        let [primary, secondary] = self.mutations.each_ref().map(|mutation| mutation.key.clone());
        if request == CommitPrimary {
            let commit = CommitRequest {
                context,
                start_version: self.start_ts.0,
                keys: vec![primary],
                commit_version: if self.is_async {
                    self.min_commit_ts
                } else {
                    pd.timestamp().await?
                }
                .0,
                ..CommitRequest::default()
            };
            let response = store.kv_commit(commit).await?.into_inner();
            ensure!(response.region_error.is_none() && response.error.is_none(), "{response:?}");
            return Ok(());
        }
        let prewrite = PrewriteRequest {
            context,
            mutations: vec![self.mutations[index].clone()],
            primary_lock: primary,
            start_version: self.start_ts.0,
            lock_ttl: LOCK_TTL.as_millis() as u64,
            txn_size: 1,
            min_commit_ts: self.start_ts.0 + 1,
            use_async_commit: self.is_async,
            secondaries: Vec::from_iter((self.is_async && index == 0).then_some(secondary)),
            ..PrewriteRequest::default()
        };
        let response = store.kv_prewrite(prewrite).await?.into_inner();
        if response.region_error.is_some() || !response.errors.is_empty() {
            return Err(anyhow!("{response:?}"));
        }
        // A store may decline async commit.
        self.is_async &= response.min_commit_ts > 0;
        self.min_commit_ts = self.min_commit_ts.max(Ts(response.min_commit_ts));
        Ok(())
    }
}
