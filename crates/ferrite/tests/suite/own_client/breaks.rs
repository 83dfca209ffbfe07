//! Breaks in history and closed ranges, as a job sets them and as clients meet them.

use std::time::Duration;

use base::{StoreId, Ts};
use client::{
    Check, ClientOptions, Error, ErrorCode, Hint, KeyRange, Mutation, RawClient, ScanOptions, TxnClient, TxnOptions, Watch,
    WatchError, WatchOptions,
};
use futures::TryStreamExt;
use proto::cdcpb::Follower;
use proto::ferrite_backup::Span;
use proto::kvrpcpb::{self, CommitRequest, Context, DeleteRangeRequest, PrewriteRequest};
use proto::tikvpb::tikv_client::TikvClient;
use recovery::breaks::{self, Cause, Holder};
use recovery::{Connections, Selection};
use test_cluster::{Cluster, TIMEOUT};

struct Clients {
    raw: RawClient,
    txn: TxnClient,
}

impl Clients {
    async fn of(cluster: &Cluster) -> Clients {
        let options = ClientOptions {
            deadline: TIMEOUT,
            ..Default::default()
        };
        Clients {
            raw: RawClient::connect(&cluster.endpoints(), options.clone()).await.unwrap(),
            txn: TxnClient::connect(&cluster.endpoints(), options).await.unwrap(),
        }
    }

    async fn now(&self) -> Ts {
        self.txn.timestamp().await.unwrap()
    }

    async fn commit(&self, key: &'static str, options: TxnOptions) -> Result<(), Error> {
        let mut txn = self.txn.begin(options);
        txn.put(key, "v").await?;
        txn.commit().await.map(drop)
    }

    /// Writes a raw key, deletes a raw range, and commits an optimistic and a pessimistic transaction. Returns why each fails.
    async fn write_in_every_way(&self, key: &'static str) -> [Option<ErrorCode>; 4] {
        let pessimistic = TxnOptions {
            pessimistic: true,
            ..TxnOptions::default()
        };
        let results = [
            self.raw.put(key, "v").await,
            self.raw.delete_range(KeyRange::key(key)).await,
            self.commit(key, TxnOptions::default()).await,
            self.commit(key, pessimistic).await,
        ];
        results.map(|result| {
            let error = result.err()?;
            assert_eq!(error.hint(), Hint::Refused, "{error}");
            error.last_code()
        })
    }

    /// Returns why each call fails that could reveal `key`.
    async fn read_in_every_way(&self, key: &'static str) -> Vec<Option<ErrorCode>> {
        let (snapshot, all) = (self.txn.snapshot(self.now().await), ScanOptions::default());
        let watch = async {
            let mut watch = self.txn.watch(KeyRange::key(key), WatchOptions::default()).await?;
            watch.try_next().await.map(drop)
        };
        let results = [
            self.raw.get(key).await.map(drop),
            self.raw.batch_get([key, "out"]).await.map(drop),
            self.raw.scan("i".., all).try_next().await.map(drop),
            self.raw
                .compare_and_swap(key, Some("other".into()), Some("v".into()))
                .await
                .map(drop),
            snapshot.get(key).await.map(drop),
            snapshot.batch_get([key, "out"]).await.map(drop),
            snapshot.scan("i".., all).try_collect::<Vec<_>>().await.map(drop),
            self.txn.snapshot(Ts::MAX).get(key).await.map(drop),
            (self
                .txn
                .try_apply(vec![Check::absent(key)], vec![Mutation::put("out", "v")])
                .await)
                .map(drop),
            watch.await.map_err(|error| match error {
                WatchError::Client(error) => error,
                other => panic!("{other}"),
            }),
        ];
        Vec::from_iter(results.map(|result| Some(result.err()?.code())))
    }

    fn set_fence_token(&self, owner: Ts) {
        self.raw.set_fence_token(owner);
        self.txn.set_fence_token(owner);
    }

    async fn watch_after(&self, checkpoint: Ts) -> Watch {
        let options = WatchOptions {
            after: Some(checkpoint.into()),
            progress_interval: Duration::ZERO,
            ..WatchOptions::default()
        };
        self.txn.watch(KeyRange::prefix("in/"), options).await.unwrap()
    }

    /// Returns the message of a read that a break prevents.
    async fn must_not_read(&self, key: &'static str, ts: Ts) -> String {
        let error = self.txn.snapshot(ts).get(key).await.unwrap_err();
        assert_eq!(error.last_code(), Some(ErrorCode::BrokenHistory), "{error}");
        error.to_string()
    }

    /// Connects to the leader of the region of `key`.
    async fn leader_of(&self, key: &'static str) -> (TikvClient<tonic::transport::Channel>, Option<Box<Context>>) {
        let found = self.txn.pd().region(self.txn.border(key)).await.unwrap();
        let (region, leader) = (found.region.unwrap(), found.leader.unwrap());
        let (store, _) = self.txn.pd().store(StoreId(leader.store_id)).await.unwrap();
        let context = Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(leader),
            ..Context::default()
        };
        let store = TikvClient::connect(format!("http://{}", store.address)).await.unwrap();
        (store, Some(Box::new(context)))
    }

    /// Commits a transaction in one region, but leaves the lock of one key, as a client does that dies after the commit point.
    async fn commit_and_die(&self, [primary, secondary]: [&'static str; 2], committed: &'static str, use_async_commit: bool) {
        let ((mut store, context), start_ts) = (self.leader_of(primary).await, self.now().await);
        let put = |key: &'static str| kvrpcpb::Mutation {
            key: key.into(),
            value: "acknowledged".into(),
            ..kvrpcpb::Mutation::default()
        };
        let request = PrewriteRequest {
            context: context.clone(),
            mutations: vec![put(primary), put(secondary)],
            primary_lock: primary.into(),
            start_version: start_ts.0,
            lock_ttl: 1,
            use_async_commit,
            secondaries: Vec::from_iter(use_async_commit.then(|| secondary.into())),
            ..PrewriteRequest::default()
        };
        let prewritten = store.kv_prewrite(request).await.unwrap().into_inner();
        assert!(
            prewritten.region_error.is_none() && prewritten.errors.is_empty(),
            "{prewritten:?}"
        );
        let request = CommitRequest {
            context,
            keys: vec![committed.into()],
            start_version: start_ts.0,
            commit_version: if use_async_commit {
                prewritten.min_commit_ts
            } else {
                self.now().await.0
            },
            ..CommitRequest::default()
        };
        let response = store.kv_commit(request).await.unwrap().into_inner();
        assert!(response.region_error.is_none() && response.error.is_none(), "{response:?}");
    }

    /// Deletes a transactional range within one region.
    async fn delete_range(&self, start: &'static str, end: &'static str) {
        let (mut store, context) = self.leader_of(start).await;
        let request = DeleteRangeRequest {
            context,
            start_key: start.into(),
            end_key: end.into(),
            ..DeleteRangeRequest::default()
        };
        let response = store.kv_delete_range(request).await.unwrap().into_inner();
        assert!(response.region_error.is_none() && response.error.is_empty(), "{response:?}");
    }
}

/// The transactional and the raw keys with the prefix `in/`.
fn spans() -> [Span; 2] {
    [true, false].map(|is_txn| Selection::client_span(None, &KeyRange::prefix("in/"), is_txn))
}

/// Reads a watch up to `ts`, and returns the causes of its breaks, each with whether it has ended.
async fn breaks_until(watch: &mut Watch, ts: Ts) -> Result<Vec<(Cause, bool)>, WatchError> {
    let mut found = Vec::new();
    while watch.checkpoint() < ts {
        tokio::time::timeout(TIMEOUT, watch.try_next()).await.expect("a batch")?;
        found.extend(watch.breaks().iter().map(|found| (found.cause, found.has_ended)));
    }
    Ok(found)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn breaks_fail_old_reads_increments_and_watches_also_after_a_restart() {
    let (mut cluster, dir) = (Cluster::one(&[]), tempfile::tempdir().unwrap());
    let (clients, follower) = (Clients::of(&cluster).await, Clients::of(&cluster).await);
    let (jobs, spans) = (Connections::new(clients.txn.pd()), spans());
    follower.txn.watch_as(Follower::Standby);
    for key in ["gone", "in/a", "kept"] {
        clients.commit(key, TxnOptions::default()).await.unwrap();
    }
    let before = clients.now().await;
    let is_too_old = |result: Result<Vec<(Cause, bool)>, WatchError>| matches!(result, Err(WatchError::CheckpointTooOld { .. }));

    let of_earlier_cluster = Ts::compose(before.physical_ms() - 3_600_000, 0);
    let mut resumed = clients.watch_after(of_earlier_cluster).await;
    assert!(is_too_old(breaks_until(&mut resumed, before).await));

    let [full, next] = ["full", "next"].map(|name| dir.path().join(name).display().to_string());
    assert!(cluster.ctl(&["backup", "create", "--to", &full]).status.success());
    clients.delete_range("g", "h").await;
    assert!(clients.must_not_read("gone", before).await.contains("a range deletion"));
    let increment = cluster.ctl(&["backup", "create", "--to", &next, "--base", &full]);
    let stderr = String::from_utf8_lossy(&increment.stderr);
    assert!(
        !increment.status.success() && stderr.contains("take a full backup"),
        "{stderr}"
    );

    let mut live = clients.watch_after(before).await;
    let owner = clients.now().await;
    breaks::close(&jobs, &spans, Holder::Restore, "", owner).await.unwrap();
    let during = clients.now().await;
    assert!(is_too_old(breaks_until(&mut live, during).await));
    assert!(breaks::list(&jobs, &spans).await.unwrap().open_restore().is_some());
    let mut following = follower.watch_after(during).await;
    let now = clients.now().await;
    assert_eq!(breaks_until(&mut following, now).await.unwrap(), [(Cause::Restore, false)]);
    breaks::reopen(&jobs, &spans, Holder::Restore, owner).await.unwrap();
    let after = clients.now().await;
    assert_eq!(breaks_until(&mut following, after).await.unwrap(), [(Cause::Restore, true)]);

    cluster.nodes[0].kill();
    cluster.start_all();
    assert!(clients.must_not_read("in/a", during).await.contains("a restore"));
    assert!(clients.txn.snapshot(after).get("in/a").await.unwrap().is_some());
    assert!(clients.txn.snapshot(before).get("kept").await.unwrap().is_some());
    let history = breaks::list(&jobs, &spans).await.unwrap();
    assert_eq!(history.unreadable_at(during).map(breaks::Break::cause), Some(Cause::Restore));
    assert!(history.unreadable_at(after).is_none() && history.open_restore().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_fence_admits_only_its_owner_and_follows_a_split() {
    let cluster = Cluster::one(&[]);
    let (application, follower) = (Clients::of(&cluster).await, Clients::of(&cluster).await);
    let (jobs, spans) = (Connections::new(application.txn.pd()), spans());
    let (accepted, rejected) = ([None; 4], [Some(ErrorCode::Fenced); 4]);
    assert_eq!(application.write_in_every_way("in/a").await, accepted);

    let first = follower.now().await;
    breaks::close(&jobs, &spans, Holder::Standby, "", first).await.unwrap();
    follower.set_fence_token(first);
    let boundaries = vec![application.txn.border("in/m")];
    application.txn.pd().split_regions(boundaries).await.unwrap();
    for key in ["in/a", "in/z"] {
        assert_eq!(application.write_in_every_way(key).await, rejected, "{key}");
        assert_eq!(follower.write_in_every_way(key).await, accepted, "{key}");
    }
    assert_eq!(application.write_in_every_way("out").await, accepted);

    let promotion = application.now().await;
    breaks::close(&jobs, &spans, Holder::Standby, "", promotion).await.unwrap();
    assert_eq!(follower.write_in_every_way("in/a").await, rejected);
    breaks::record(&jobs, &spans, Cause::Promotion, promotion).await.unwrap();
    breaks::reopen(&jobs, &spans, Holder::Standby, promotion).await.unwrap();
    let late = breaks::close(&jobs, &spans, Holder::Standby, "", first).await;
    assert!(matches!(late, Err(backup::Error::LeaseLost)), "{late:?}");
    assert_eq!(follower.write_in_every_way("in/a").await, rejected);
    assert_eq!(application.write_in_every_way("in/a").await, accepted);
    assert!(breaks::list(&jobs, &spans).await.unwrap().fences.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn closed_keys_reveal_nothing_until_their_job_opens_them() {
    let cluster = Cluster::one(&[]);
    let (application, job) = (Clients::of(&cluster).await, Clients::of(&cluster).await);
    let (jobs, spans) = (Connections::new(application.txn.pd()), spans());
    application.commit("in/a", TxnOptions::default()).await.unwrap();
    for (holder, code) in [(Holder::Standby, ErrorCode::Fenced), (Holder::Restore, ErrorCode::Closed)] {
        let mut live = application.watch_after(application.now().await).await;
        let owner = job.now().await;
        job.set_fence_token(breaks::close(&jobs, &spans, holder, "7f", owner).await.unwrap());
        assert!(breaks_until(&mut live, job.now().await).await.is_err());
        assert_eq!(application.read_in_every_way("in/a").await, [Some(code); 10], "{holder:?}");
        assert_eq!(application.write_in_every_way("in/a").await, [Some(code); 4], "{holder:?}");
        let error = application.raw.get("in/a").await.unwrap_err().to_string();
        assert!(error.contains("job 7f") && error.contains("ferrite ctl"), "{error}");
        assert_eq!(application.write_in_every_way("out").await, [None; 4]);
        assert!(job.txn.snapshot(job.now().await).get("in/a").await.unwrap().is_some());

        breaks::reopen(&jobs, &spans, holder, owner).await.unwrap();
        assert_eq!(application.read_in_every_way("in/a").await, [None; 10], "{holder:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_restore_of_a_prefix_keeps_the_commits_that_depend_on_its_records() {
    let (cluster, dir) = (Cluster::one(&[]), tempfile::tempdir().unwrap());
    let (clients, backup) = (Clients::of(&cluster).await, dir.path().display().to_string());
    clients.commit("in/a", TxnOptions::default()).await.unwrap();
    assert!(cluster.ctl(&["backup", "create", "--to", &backup]).status.success());
    clients.commit_and_die(["in/b", "out/2pc"], "in/b", false).await;
    clients.commit_and_die(["out/async", "in/c"], "in/c", true).await;

    let restored = cluster.ctl(&["restore", "--from", &backup, "--prefix", "in/", "--yes"]);
    assert!(restored.status.success(), "{restored:?}");
    let found = clients.txn.snapshot(clients.now().await).scan(.., ScanOptions::default());
    let keys: Vec<_> = found.map_ok(|(key, _)| key).try_collect().await.unwrap();
    assert_eq!(keys, ["in/a", "out/2pc", "out/async"]);
}
