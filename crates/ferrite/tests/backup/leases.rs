//! A restore holds its range, is reported until it has finished, and succeeds only if the range equals the backup.

use super::restore_checks::has_open_restore;
use super::s3::{Fault, REGIONS, S3, SECRET, loaded_cluster, must_be_equal};
use super::*;

/// Each file is read once to check it, and once more to stage it.
const ALL_BUT_THE_LAST_DOWNLOAD: usize = 4 * REGIONS - 1;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resumed_restore_notices_changes_since_the_interruption() {
    let Some(s3) = S3::start().await else { return };
    let (source, target, url) = (loaded_cluster().await, Cluster::one(&[]), s3.url(SECRET));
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
    must_fail(&target, &["job", "forget", "--lost", "--yes"], 1, "no restore or standby");
    must_fail(&target, &["job", "forget", id.as_str().unwrap()], 2, "--yes");
    must_succeed(&target, &["job", "forget", id.as_str().unwrap(), "--yes"]);
    assert!(column(&target, &["job"], "state").is_empty() && !has_open_restore(&clients).await);

    interrupt_and_change().await;
    assert_eq!(must_succeed(&target, &restore)["verified_pairs"], 2 * REGIONS);
    must_be_equal(&source, &target).await;
    assert_eq!(column(&target, &["job"], "state"), ["succeeded"]);
    assert!(!has_open_restore(&clients).await);
}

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
        &["migrate", "--from", &from, "--yes", "--checkpoint", &backups.at("checkpoint")],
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
        column(&target, &["job"], "state") == ["unfinished"]
    })
    .await;
    assert!(must_succeed(&target, &restore)["resumed_files"].is_u64());
    must_be_equal(&source, &target).await;
    assert!(!has_open_restore(&Clients::of(&target).await).await);
    assert!(target.logs().contains("job was interrupted"));
}
