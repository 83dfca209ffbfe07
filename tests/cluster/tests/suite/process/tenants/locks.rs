//! Readers resolve locks, but only a writer decides the outcome of its transaction.

use base::Ts;
use bytes::Bytes;
use client::{Api, TxnClient};
use proto::kvrpcpb::*;
use proto::tikvpb::tikv_client::TikvClient;
use test_cluster::Part;
use tonic::transport::Channel;

use super::probes::message;
use super::{NAMES, Secure, wait_until};

/// Far beyond the duration of a test.
pub const LONG_TTL_MS: u64 = 3_600_000;

/// Sends the steps of a transaction to the only region of a cluster.
#[derive(Clone)]
pub struct Steps {
    store: TikvClient<Channel>,
    context: Option<Box<Context>>,
}

impl Steps {
    pub async fn of(secure: &Secure, name: &str, api_version: ApiVersion) -> Steps {
        let admin = secure.raw("ops", Api::V1).await;
        // All transactional keys are in the last region.
        let found = admin.pd().region(Bytes::from_static(b"z")).await.expect("a region");
        let (region, stores) = (found.region.expect("a region"), admin.pd().stores(true).await);
        let context = message!(Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: region.peers.first().copied(),
            api_version: api_version.into(),
        });
        Steps {
            store: TikvClient::new(secure.channel(name, &stores.expect("stores")[0].address)),
            context: Some(Box::new(context)),
        }
    }

    /// The first key is the primary.
    async fn prewrite(&mut self, keys: &[&'static str], start_ts: Ts) {
        self.prewrite_with(keys, start_ts, |request| request.lock_ttl = LONG_TTL_MS)
            .await;
    }

    /// Retries until the region serves transactions.
    pub async fn prewrite_with(&mut self, keys: &[&'static str], start_ts: Ts, adjust: impl FnOnce(&mut PrewriteRequest)) {
        let put = |key: &&'static str| {
            message!(Mutation {
                key: (*key).into(),
                value: "v".into()
            })
        };
        let mut request = message!(PrewriteRequest {
            context: self.context.clone(),
            mutations: keys.iter().map(put).collect(),
            primary_lock: keys[0].into(),
            start_version: start_ts.0,
            min_commit_ts: start_ts.0 + 1,
            lock_ttl: 1,
        });
        adjust(&mut request);
        wait_until("the prewrite succeeds", async || {
            let response = self.store.kv_prewrite(request.clone()).await.expect("prewrite").into_inner();
            assert_eq!(response.errors, []);
            response.region_error.is_none()
        })
        .await;
    }

    async fn commit(&mut self, key: &'static str, start_ts: Ts, commit_ts: Ts) {
        let request = message!(CommitRequest {
            context: self.context.clone(),
            keys: vec![key.into()],
            start_version: start_ts.0,
            commit_version: commit_ts.0,
        });
        let response = self.store.kv_commit(request).await.expect("commit").into_inner();
        assert_eq!((response.region_error, response.error), (None, None));
    }

    /// Claims an outcome for `key` in each form of the request: by key, in a list, and for the whole region.
    async fn resolve(&mut self, key: &'static str, start_ts: Ts, commit_ts: Ts) {
        let whole_region = message!(ResolveLockRequest {
            context: self.context.clone(),
            start_version: start_ts.0,
            commit_version: commit_ts.0,
        });
        let info = message!(TxnInfo {
            txn: start_ts.0,
            status: commit_ts.0,
            ferrite_key: Some(key.into())
        });
        let (mut by_key, mut in_list) = (whole_region.clone(), whole_region.clone());
        (by_key.keys, in_list.txn_infos) = (vec![key.into()], vec![info]);
        for request in [by_key, in_list, whole_region] {
            self.store.kv_resolve_lock(request).await.expect("resolve");
        }
    }

    /// Sends each request that would roll back `key` if a writer sent it.
    async fn roll_back(&mut self, key: &'static str, start_ts: Ts) {
        let check = message!(CheckTxnStatusRequest {
            context: self.context.clone(),
            primary_key: key.into(),
            lock_ts: start_ts.0,
            current_ts: u64::MAX,
            rollback_if_not_exist: true,
            force_sync_commit: true,
        });
        self.store.kv_check_txn_status(check).await.expect("check");
        let secondaries = message!(CheckSecondaryLocksRequest {
            context: self.context.clone(),
            keys: vec![key.into()],
            start_version: start_ts.0,
        });
        self.store.kv_check_secondary_locks(secondaries).await.expect("check");
        let cleanup = message!(CleanupRequest {
            context: self.context.clone(),
            key: key.into(),
            start_version: start_ts.0,
        });
        self.store.kv_cleanup(cleanup).await.expect("clean up");
        self.resolve(key, start_ts, Ts(0)).await;
    }

    async fn locked_keys(&mut self) -> Vec<Bytes> {
        let request = message!(ScanLockRequest {
            context: self.context.clone(),
            max_version: u64::MAX
        });
        let locks = self.store.kv_scan_lock(request).await.expect("scan").into_inner().locks;
        locks.into_iter().map(|lock| lock.key).collect()
    }
}

async fn exists(client: &TxnClient, key: &'static str, ts: Ts) -> bool {
    client.snapshot(ts).get(key).await.expect("get").is_some()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_grant_is_enough_for_a_check_in_any_region() {
    let secure = Secure::start(&[Part::Both], "v1", |_| NAMES.to_owned());
    secure.admin("grants add reader read --prefix a/");
    secure.admin("grants add reader write --prefix r/");
    let (client, admin) = (secure.txn("reader", Api::V1).await, secure.txn("ops", Api::V1).await);
    for is_split in [false, true] {
        if is_split {
            admin.pd().split_regions(vec![admin.border("m")]).await.expect("split");
        }
        for mutation in [client::Mutation::put("r/name", "v"), client::Mutation::add("r/count", 1)] {
            let applied = client
                .try_apply(vec![client::Check::absent("a/closed")], vec![mutation])
                .await;
            assert!(matches!(applied, Ok(client::Applied::Committed { .. })), "{applied:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_writer_decides_the_outcome_of_its_transaction() {
    let secure = Secure::start(&[Part::Both], "v1", |_| NAMES.to_owned());
    for grant in ["a write --prefix a/", "b write --prefix b/", "reader read --prefix a/"] {
        secure.admin(&format!("grants add {grant}"));
    }
    secure.admin("grants add reader write --prefix r/");
    let steps = async |name| Steps::of(&secure, name, ApiVersion::V1).await;
    let (mut a, mut b, mut reader, mut admin) = (steps("a").await, steps("b").await, steps("reader").await, steps("ops").await);
    let client = secure.txn("reader", Api::V1).await;
    let now = async || client.timestamp().await.expect("a timestamp");

    let start_ts = now().await;
    // As if the expired lock that the reader met were gone. client-go repeats its read only if the primary key is locked.
    let check = message!(CheckTxnStatusRequest {
        context: reader.context.clone(),
        primary_key: "a/1".into(),
        lock_ts: start_ts.0,
        current_ts: now().await.0,
        rollback_if_not_exist: true,
    });
    wait_until("the store serves the check", async || {
        let status = reader
            .store
            .kv_check_txn_status(check.clone())
            .await
            .expect("check")
            .into_inner();
        // The client's `outcome` relies on these fields.
        let fields = |lock: &LockInfo| (lock.lock_type(), lock.lock_ttl, lock.txn_size, lock.min_commit_ts);
        let is_placeholder = status.lock_ttl > 0 && status.lock_info.as_deref().map(fields) == Some((Op::Lock, 1, 0, 0));
        assert!(status.region_error.is_some() || is_placeholder, "{status:?}");
        status.region_error.is_none()
    })
    .await;
    let secondary_of = |primary: &'static str, lock_ttl: u64| {
        move |request: &mut PrewriteRequest| (request.primary_lock, request.lock_ttl) = (primary.into(), lock_ttl)
    };
    a.prewrite_with(&["a/2"], start_ts, secondary_of("a/1", LONG_TTL_MS)).await;
    // These keys are not locked yet.
    for key in ["a/1", "a/3"] {
        reader.roll_back(key, start_ts).await;
    }
    a.prewrite(&["a/1", "a/2", "a/3"], start_ts).await;
    for key in ["a/1", "a/2"] {
        reader.resolve(key, start_ts, now().await).await;
        reader.roll_back(key, start_ts).await;
    }
    assert_eq!(a.locked_keys().await, ["a/1", "a/2", "a/3"], "the transaction is running");
    let commit_ts = now().await;
    a.commit("a/1", start_ts, commit_ts).await;
    reader.resolve("a/2", start_ts, now().await).await;
    reader.roll_back("a/3", start_ts).await;
    assert!(a.locked_keys().await.is_empty());
    assert!(exists(&client, "a/2", commit_ts).await && exists(&client, "a/3", commit_ts).await);

    // An async commit has succeeded once all its keys are locked, even if the locks expire.
    let start_ts = now().await;
    let make_async = |request: &mut PrewriteRequest| (request.use_async_commit, request.secondaries) = (true, vec!["a/5".into()]);
    a.prewrite_with(&["a/4", "a/5"], start_ts, make_async).await;
    wait_until("the locks expire", async || {
        now().await.physical_ms() > start_ts.physical_ms() + 1
    })
    .await;
    reader.roll_back("a/4", start_ts).await;
    assert!(exists(&client, "a/4", now().await).await && exists(&client, "a/5", now().await).await);

    a.prewrite_with(&["a/6", "a/7"], now().await, |_| {}).await;
    // These transactions were abandoned before they had locked their primary key, or a secondary one.
    a.prewrite_with(&["a/b"], now().await, secondary_of("a/a", 1)).await;
    let make_async = |request: &mut PrewriteRequest| (request.use_async_commit, request.secondaries) = (true, vec!["a/d".into()]);
    a.prewrite_with(&["a/c"], now().await, make_async).await;
    let make_async = |request: &mut PrewriteRequest| (request.use_async_commit, request.secondaries) = (true, vec!["a/e".into()]);
    admin.prewrite_with(&["r/1"], now().await, make_async).await;
    let start_ts = now().await;
    wait_until("a reader rolls back the abandoned transactions", async || {
        for key in ["a/7", "a/b", "a/c", "r/1"] {
            assert!(!exists(&client, key, now().await).await);
        }
        a.locked_keys().await.is_empty()
    })
    .await;

    // Another tenant commits a transaction with the same start timestamp. An admin's read resolves it in the whole region, and
    // then GC does.
    a.prewrite(&["a/8", "a/9"], start_ts).await;
    b.prewrite(&["b/1", "b/2"], start_ts).await;
    let commit_ts = now().await;
    b.commit("b/1", start_ts, commit_ts).await;
    let mut request = message!(ResolveLockRequest {
        context: admin.context.clone(),
        start_version: start_ts.0,
        commit_version: commit_ts.0,
    });
    admin.store.kv_resolve_lock(request.clone()).await.expect("resolve");
    assert_eq!(admin.locked_keys().await, ["a/8", "a/9"]);
    request.txn_infos = vec![message!(TxnInfo {
        txn: start_ts.0,
        status: commit_ts.0
    })];
    admin.store.kv_resolve_lock(request).await.expect("resolve");
    assert!(admin.locked_keys().await.is_empty());
    assert!(exists(&secure.txn("b", Api::V1).await, "b/2", commit_ts).await);
    assert!(!exists(&client, "a/9", now().await).await);

    let request = message!(PessimisticRollbackRequest {
        context: reader.context.clone(),
        keys: vec!["a/1".into()]
    });
    let response = reader.store.kv_pessimistic_rollback(request).await.expect("a response");
    assert!(format!("{response:?}").contains("permission denied"), "{response:?}");
}
