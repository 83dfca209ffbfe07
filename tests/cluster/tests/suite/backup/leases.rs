//! A restore holds its range, is reported until it has finished, and succeeds only if the range equals the backup.

use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use client::KeyRange;
use pd::jobs::{Job, RUNNING, Work};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::{DeleteRangeRequest, LeaseLeasesRequest, LeaseRevokeRequest};
use recovery::lease::{self, Lease};
use recovery::{Connections, Selection};

use super::restore_checks::has_open_restore;
use super::s3::{Fault, REGIONS, S3, SECRET, loaded_cluster, must_be_equal};
use super::*;

/// Each file is read once to check it, and once more to stage it.
const ALL_BUT_THE_LAST_DOWNLOAD: usize = 4 * REGIONS - 1;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_resumed_restore_notices_changes_since_the_interruption() {
    let Some(s3) = S3::start().await else { return };
    // Only until an upgrade is finished can clients write to the keys of an interrupted restore.
    let mut launch = test_cluster::Launch::for_tests(&[]);
    launch.has_short_timings = true;
    launch
        .wrapper
        .extend(["env".into(), crate::upgrade::AT_PREVIOUS_LEVEL.into()]);
    let mut target = launch.stopped(&[test_cluster::Part::Both]).unwrap();
    target.start_all();
    let (source, url) = (loaded_cluster().await, s3.url(SECRET));
    let (clients, restore) = (Clients::of(&target).await, ["restore", "--from", &url, "--yes"]);
    must_succeed(&source, &["backup", "create", "--to", &url]);
    let interrupt_and_change = async || {
        s3.fail_data_requests_after(ALL_BUT_THE_LAST_DOWNLOAD, Fault::Forbidden);
        must_fail(&target, &restore, 2, "the restore is incomplete");
        s3.set_policy(|_| None);
        clients.commit(&[("0key", None), ("foreign", Some("1"))]).await;
    };

    interrupt_and_change().await;
    must_fail(&target, &restore[..3], 2, "differs from the backup");
    must_fail(&target, &restore[..3], 2, "is not empty");
    let is_reported = async || String::from_utf8_lossy(&target.ctl(&["status"]).stdout).contains("restore job is unfinished");
    wait_until("the status to report the restore", is_reported).await;
    let id = must_succeed(&target, &["job"])["id"].clone();
    assert!(has_open_restore(&clients).await);
    let backups = Backups::new();
    must_fail(
        &target,
        &["backup", "create", "--to", &backups.at("full")],
        2,
        "is unfinished",
    );
    must_fail(&target, &["job", "remove", "--lost", "--yes"], 1, "no restore or standby");
    must_fail(&target, &["job", "remove", id.as_str().unwrap()], 2, "--yes");
    must_succeed(&target, &["job", "remove", id.as_str().unwrap(), "--yes"]);
    // The rejected backup is reported until it is removed too.
    assert_eq!(column(&target, &["job"], "state"), ["failed"]);
    super::follower::forget(&target, "backup");
    assert!(column(&target, &["job"], "state").is_empty() && !has_open_restore(&clients).await);

    interrupt_and_change().await;
    must_succeed(&source, &["backup", "create", "--to", &s3.root.at("bucket/two")]);
    let prune = ["backup", "prune", &s3.root.at("bucket"), "--keep", "0", "--dry-run"];
    assert_eq!(column(&source, &prune, "reason"), ["restore", "latest"]);
    assert_eq!(must_succeed(&target, &restore)["verified_pairs"], 2 * REGIONS);
    assert_eq!(column(&source, &prune, "reason"), ["old", "latest"]);
    must_be_equal(&source, &target).await;
    assert_eq!(column(&target, &["job"], "state"), ["succeeded"]);
    assert!(!has_open_restore(&clients).await);
}

/// Keeps the default timings of job leases: their renewal, their expiry, and the wait for one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_job_is_rejected_until_the_first_has_died() {
    let Some(s3) = S3::start().await else { return };
    let (source, target, url) = (loaded_cluster().await, Cluster::one(&[]), s3.url(SECRET));
    let restore = ["restore", "--from", &url, "--yes"];
    must_succeed(&source, &["backup", "create", "--to", &url]);
    s3.fail_data_requests_after(ALL_BUT_THE_LAST_DOWNLOAD, Fault::Hold);
    let first = Background::ctl(&target, &restore);
    wait_until("the ingestion", async || column(&target, &["job"], "phase") == ["restore"]).await;

    let (backups, from) = (Backups::new(), source.endpoints().join(","));
    let others: [&[&str]; 3] = [
        &restore,
        &["backup", "create", "--to", &backups.at("full")],
        &[
            "data",
            "migrate",
            "--raw",
            "--from",
            &from,
            "--yes",
            "--checkpoint",
            &backups.at("checkpoint"),
        ],
    ];
    let others = others.map(|args| command(&target, args).stderr(Stdio::piped()).spawn().unwrap());
    for other in others.map(|other| other.wait_with_output().unwrap()) {
        assert!(
            String::from_utf8_lossy(&other.stderr).contains("is running on the same keys"),
            "{other:?}"
        );
    }

    drop(first);
    s3.set_policy(|_| None);
    wait_until("the lease to expire", async || {
        column(&target, &["job"], "state") == ["unfinished", "failed"]
    })
    .await;
    wait_until("the log line", async || target.logs().contains("job was interrupted")).await;
    assert!(must_succeed(&target, &restore)["resumed_files"].is_u64());
    must_be_equal(&source, &target).await;
    assert!(!has_open_restore(&Clients::of(&target).await).await);
}

fn restore() -> Work {
    Work::restore(Ts(1))
}

/// Runs a job on the keys with `prefix` up to its first change, and then ends it.
async fn run_job(connections: &Connections, work: Work, prefix: &'static str, succeeds: bool) {
    let spans = vec![Selection::client_span(None, &KeyRange::prefix(prefix), true)];
    let job = Lease::hold(connections, Job::new(work, String::new(), spans), async |lease| {
        lease.begin().await?;
        if succeeds { Ok(()) } else { Err(backup::Error::Standby) }
    });
    assert_eq!(Box::pin(job).await.is_ok(), succeeds);
}

/// Returns whether a restore of the prefix `a` may begin, after its lease has expired and `meanwhile` has run.
async fn begins_after(connections: &Connections, meanwhile: impl Future<Output = ()>) -> bool {
    let (paused, resumed) = (tokio::sync::Notify::new(), tokio::sync::Notify::new());
    let spans = vec![Selection::client_span(None, &KeyRange::prefix("a"), true)];
    let mut job = Box::pin(Lease::hold(
        connections,
        Job::new(restore(), String::new(), spans),
        async |lease| {
            paused.notify_one();
            resumed.notified().await;
            lease.begin().await
        },
    ));
    // A future that is not polled is like a stopped process.
    tokio::select! {
        outcome = &mut job => panic!("the job ended early: {outcome:?}"),
        () = paused.notified() => {}
    }
    let id = lease::list(connections).await.unwrap().running.remove(0).id;
    let request = DeleteRangeRequest {
        key: format!("{RUNNING}{id}").into(),
        ..DeleteRangeRequest::default()
    };
    let expire = async |channel| KvClient::new(channel).delete_range(request.clone()).await;
    connections.call_pd(expire).await.unwrap();
    Box::pin(meanwhile).await;
    resumed.notify_one();
    let outcome = job.await;
    assert!(matches!(outcome, Ok(()) | Err(backup::Error::LeaseLost)), "{outcome:?}");
    outcome.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn an_expired_lease_is_taken_again_only_if_no_job_has_changed_the_keys() {
    let cluster = Cluster::one(&[]);
    let connections = &Connections::new(Clients::of(&cluster).await.txn.pd());
    assert!(begins_after(connections, async {}).await);
    assert!(begins_after(connections, run_job(connections, Work::backup(), "a", true)).await);
    assert!(!begins_after(connections, run_job(connections, restore(), "a", true)).await);
    let hidden = async {
        run_job(connections, restore(), "a", true).await;
        run_job(connections, restore(), "b", true).await;
    };
    assert!(!begins_after(connections, hidden).await);
    let forgotten = async {
        run_job(connections, restore(), "a", false).await;
        let job = lease::list(connections).await.unwrap().unfinished.remove(0);
        assert!(lease::forget(connections, &job).await.unwrap());
    };
    assert!(!begins_after(connections, forgotten).await);
    assert!(begins_after(connections, run_job(connections, restore(), "b", false)).await);
    assert!(!begins_after(connections, run_job(connections, restore(), "a", false)).await);
}

#[derive(Default)]
struct Woken(tokio::sync::Notify);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

#[tokio::test]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_lease_that_expires_before_its_first_use_is_replaced() {
    let cluster = Cluster::one(&[]);
    let connections = &Connections::new(Clients::of(&cluster).await.txn.pd());
    let (mut job, woken) = (Box::pin(run_job(connections, restore(), "a", true)), Arc::<Woken>::default());
    // The job has connections of its own, and advances by one response at a time until it has a lease.
    let other = Connections::new(Clients::of(&cluster).await.txn.pd());
    let id = loop {
        assert_eq!(
            job.as_mut().poll(&mut Context::from_waker(&Waker::from(woken.clone()))),
            Poll::Pending
        );
        woken.0.notified().await;
        let list = async |channel| LeaseClient::new(channel).lease_leases(LeaseLeasesRequest {}).await;
        if let Some(lease) = other.call_pd(list).await.unwrap().leases.pop() {
            break lease.id;
        }
    };
    let expire = async |channel| LeaseClient::new(channel).lease_revoke(LeaseRevokeRequest { id }).await;
    other.call_pd(expire).await.unwrap();
    job.await;
}
