//! Standbys and restores apply the changes of keyspaces and quotas when their data reaches them.

use pd::jobs::{Job, Work};
use proto::ferrite_backup::DueEdit;
use proto::ferrite_tenant::Edit;
use proto::keyspacepb::KeyspaceState::{self, Archived, Disabled, Enabled, Tombstone};
use proto::kvrpcpb::{ApiVersion, BatchRollbackRequest, Mutation, PrewriteRequest};
use recovery::tenants::Tenants;

use super::*;

/// A key of the keyspace `DEFAULT`, as a client sends it.
const LOCKED: &[u8] = b"x\0\0\0report";

/// A cluster with API V2, and clients of its keyspace `DEFAULT`.
struct Site(Cluster, Clients);

impl Site {
    async fn start() -> Site {
        let cluster = Cluster::one_short(&["--api-version", "v2"]);
        let clients = Clients::of_keyspace(&cluster, "DEFAULT").await;
        Site(cluster, clients)
    }

    #[track_caller]
    fn ctl(&self, line: &str) {
        must_succeed(&self.0, &Vec::from_iter(line.split(' ')));
    }

    async fn create(&self, name: &str) {
        self.ctl(&format!("keyspace create {name}"));
        Clients::of_keyspace(&self.0, name).await.put_both("key", name).await;
    }

    async fn tenants(&self) -> Tenants {
        Tenants::read(&Connections::new(self.1.txn.pd())).await.unwrap()
    }

    /// Returns the state and the rate quota of a keyspace.
    async fn keyspace(&self, name: &str) -> Option<(KeyspaceState, u64)> {
        let Tenants { keyspaces, policy, .. } = self.tenants().await;
        let keyspace = keyspaces.iter().find(|keyspace| keyspace.name == name)?;
        let limited = policy.keyspaces.iter().find(|limited| limited.id == keyspace.id);
        let quota = limited.and_then(|limited| limited.quota).unwrap_or_default();
        Some((keyspace.state(), quota.requests_per_second))
    }

    async fn must_have_keys(&self, name: &str) {
        Clients::of_keyspace(&self.0, name).await.must_both_be(&[("key", name)]).await;
    }

    /// Starts a transaction that holds back all transactional recovery points, or rolls back the one that started at `end`.
    async fn hold_back(&self, end: Option<Ts>) -> Ts {
        let ((mut store, mut context), now) = (self.1.store_of("report").await, self.1.now().await);
        context.as_mut().unwrap().set_api_version(ApiVersion::V2);
        if let Some(start_ts) = end {
            let request = BatchRollbackRequest {
                context,
                start_version: start_ts.0,
                keys: vec![LOCKED.into()],
                ..BatchRollbackRequest::default()
            };
            let response = store.kv_batch_rollback(request).await.unwrap().into_inner();
            assert!(response.region_error.is_none() && response.error.is_none(), "{response:?}");
            return now;
        }
        let request = PrewriteRequest {
            context,
            mutations: vec![Mutation {
                key: LOCKED.into(),
                value: "running".into(),
                ..Mutation::default()
            }],
            primary_lock: LOCKED.into(),
            start_version: now.0,
            lock_ttl: 3_600_000,
            ..PrewriteRequest::default()
        };
        let response = store.kv_prewrite(request).await.unwrap().into_inner();
        assert!(response.region_error.is_none() && response.errors.is_empty(), "{response:?}");
        now
    }

    /// Moves on from the keyspace `shop` to `shop-2`, and waits until the store has destroyed the first.
    async fn replace_shop(&self) {
        self.ctl("keyspace quota DEFAULT --rate 9000");
        self.create("shop-2").await;
        self.ctl("keyspace disable shop");
        self.ctl("keyspace remove shop --yes --erase-now");
        let is_destroyed = async || self.0.logs().contains("destroyed the data of a deleted keyspace");
        wait_until("the keyspace is destroyed", is_destroyed).await;
    }
}

/// Starts a primary with the keyspace `shop`, its standby, and the standby of that.
async fn chain() -> ([Site; 3], [Background; 2]) {
    let [east, west, north] = [Site::start().await, Site::start().await, Site::start().await];
    east.create("shop").await;
    let first = follow_source(&west.0, &east.0, &[]);
    must_both_catch_up(&west.1, &east.1).await;
    let second = follow_source(&north.0, &west.0, &[]);
    must_both_catch_up(&north.1, &west.1).await;
    ([east, west, north], [first, second])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_lagging_standby_is_promoted_with_the_keyspaces_of_its_recovery_point() {
    let ([mut east, west, north], followers) = chain().await;
    east.hold_back(None).await;
    east.replace_shop().await;
    // Only the raw keys get this far.
    must_catch_up(STANDBY, &west.1, &east.1).await;
    wait_until("the new keyspace", async || north.keyspace("shop-2").await.is_some()).await;
    must_catch_up(STANDBY, &north.1, &west.1).await;
    east.0.nodes[0].kill();
    drop(followers);

    for standby in [&north, &west] {
        let promote = async || {
            command(&standby.0, &["standby", "promote", "--yes", "--force"])
                .output()
                .unwrap()
        };
        wait_until("the promotion", async || promote().await.status.success()).await;
        assert_eq!(standby.keyspace("shop").await, Some((Enabled, 0)));
        assert_eq!(standby.keyspace("DEFAULT").await, Some((Enabled, 0)));
        standby.must_have_keys("shop").await;
        let moved = Clients::of_keyspace(&standby.0, "shop-2").await;
        assert_eq!(
            (moved.raw_pairs().await, moved.txn_pairs().await),
            (pairs(&[("key", "shop-2")]), vec![])
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_chain_removes_a_keyspace_once_its_data_has_passed_the_removal() {
    let ([east, west, north], followers) = chain().await;
    let start_ts = east.hold_back(None).await;
    east.replace_shop().await;
    east.hold_back(Some(start_ts)).await;
    for (standby, source) in [(&west, &east), (&north, &west)] {
        must_both_catch_up(&standby.1, &source.1).await;
        assert_eq!(standby.keyspace("shop").await, Some((Archived, 0)));
        assert_eq!(standby.keyspace("DEFAULT").await, Some((Enabled, 9000)));
        let ([txn, raw], shop) = (all_keys(), Selection::client_span(Some(1024), &KeyRange::default(), false));
        let others = Vec::from_iter(backup::span::outside(&raw, &[shop]).into_iter().chain([txn]));
        let connections = Connections::new(standby.1.txn.pd());
        let is_emptied = async || !recovery::tenants::has_data_outside(&connections, &others).await.unwrap();
        wait_until("the raw keys are deleted", is_emptied).await;
    }
    for (follower, standby) in followers.into_iter().rev().zip([&north, &west]) {
        assert_eq!(stop(follower), Some(0));
        standby.ctl("standby promote --yes --force");
        assert_eq!(standby.keyspace("shop").await, Some((Tombstone, 0)));
        standby.must_have_keys("shop-2").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_promotion_applies_the_changes_that_a_killed_follower_had_stored_with_its_point() {
    let (east, west) = (Site::start().await, Site::start().await);
    east.create("shop").await;
    let follower = follow_source(&west.0, &east.0, &[]);
    must_both_catch_up(&west.1, &east.1).await;
    assert_eq!(stop(follower), Some(0));

    let connections = Connections::new(west.1.txn.pd());
    let jobs = lease::list(&connections).await.unwrap().unfinished;
    let job = jobs.iter().find(|job| job.spans[0].family() == Family::Txn).unwrap();
    let mut state = job.work.standby().unwrap().clone();
    let mut shop = west.tenants().await.keyspaces.pop().unwrap();
    shop.set_state(Disabled);
    state.due = Some(DueEdit {
        edit: Some(Edit {
            keyspaces: vec![shop],
            ..Edit::default()
        }),
        previous_ts: state.source_ts,
    });
    let job = Job::new(Work::Standby(Some(state.into())), job.subject.clone(), job.spans.clone());
    let killed = Lease::hold(&connections, job, async |lease| {
        lease.begin().await?;
        Err::<(), _>(backup::Error::LeaseLost)
    });
    killed.await.unwrap_err();
    west.ctl("standby promote --yes --force");
    assert_eq!(west.keyspace("shop").await, Some((Disabled, 0)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_restore_has_the_keyspaces_and_quotas_of_its_time_although_the_log_was_stopped() {
    let (old, backups) = (Site::start().await, Backups::new());
    let url = backups.at("all");
    old.create("shop").await;
    let follower = follow_log(&old.0, &url, &[]);
    must_catch_up(CONTINUOUS_BACKUP, &old.1, &old.1).await;
    must_stop(follower);
    old.ctl("keyspace quota shop --rate 7000");
    let before = old.1.now().await;
    old.create("late").await;
    old.ctl("keyspace quota shop --rate 8000");
    old.ctl("keyspace disable shop");
    let disabled = old.1.now().await;
    old.ctl("keyspace enable shop");
    let follower = follow_log(&old.0, &url, &[]);
    must_catch_up(CONTINUOUS_BACKUP, &old.1, &old.1).await;
    must_stop(follower);

    for (ts, shop, late) in [
        (before, (Enabled, 7000), None),
        (disabled, (Disabled, 8000), Some((Enabled, 0))),
    ] {
        let new = Site::start().await;
        new.ctl(&format!("restore --from {url} --to-time {ts}"));
        assert_eq!([new.keyspace("shop").await, new.keyspace("late").await], [Some(shop), late]);
    }
    // No other file has the keyspaces that were created after the base.
    let log = Path::new(&url).join("log");
    let mut stored = files(&log, "");
    stored.retain(|path| path.to_str().unwrap().contains("TENANTS_"));
    stored.iter().for_each(|path| std::fs::remove_file(path).unwrap());
    let line = ["restore", "--from", &url, "--to-time", &before.to_string(), "--dry-run"];
    must_fail(&old.0, &line, 2, "TENANTS_");
}
