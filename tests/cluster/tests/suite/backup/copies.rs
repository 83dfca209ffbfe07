//! `backup copy`.

use super::s3::{Fault, S3, SECRET};
use super::schedules::{agent, ctl, wait_for_window, words};
use super::*;

#[tokio::test]
async fn a_copy_of_a_running_schedule_restores_its_times_and_grows_when_it_is_repeated() {
    let (cluster, target, dir) = (Cluster::one_short(&[]), Cluster::one(&[]), Backups::new());
    let (clients, copy) = (Clients::of(&cluster).await, dir.at("copy"));
    let _agent = agent(&cluster, &dir, "one", &dir.at("far"));
    clients.put_both("key", "0").await;
    ctl(&cluster, "backup schedule create daily --to far --every 1d --continuous");
    wait_for_window(&cluster);
    let mut times = Vec::new();
    for value in ["1", "2"] {
        clients.put_both("key", value).await;
        times.push((wait_for_window(&cluster), value));
        let copied = ctl(&cluster, &format!("backup copy daily --to {copy}"));
        assert_eq!(copied["resumed_files"] == 0, value == "1", "{copied}");
    }
    must_fail(
        &cluster,
        &words(&format!("backup copy {copy} --to {copy}/inner")),
        2,
        "inside the other",
    );
    ctl(&cluster, "backup schedule remove daily --yes");
    std::fs::remove_dir_all(dir.at("far")).unwrap();

    ctl(&target, &format!("backup verify {copy}"));
    for (time, value) in times.into_iter().chain([("latest".to_owned(), "2")]) {
        ctl(&target, &format!("restore --from {copy} --to-time {time} --yes"));
        Clients::of(&target).await.must_both_be(&[("key", value)]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn an_interrupted_copy_resumes_and_replaces_no_other_backup() {
    let Some(s3) = S3::start().await else { return };
    let (cluster, dir, url) = (s3::loaded_cluster().await, Backups::new(), s3.url(SECRET));
    let [full, increment, other] = ["all/full", "all/increment", "other/full"].map(|name| dir.at(name));
    ctl(&cluster, &format!("backup create --to {full}"));
    ctl(&cluster, &format!("backup create --to {increment} --base {full}"));
    ctl(&cluster, &format!("backup create --to {other}"));
    must_fail(
        &cluster,
        &["backup", "copy", &increment, "--to", &url],
        2,
        "copy a directory that has both",
    );

    let copy = ["backup", "copy", &dir.at("all"), "--to", &url];
    s3.fail_data_requests_after(s3::REGIONS + 4, Fault::Forbidden);
    must_fail(&cluster, &copy, 2, "cannot access");
    s3.set_policy(|_| None);
    assert_eq!(column(&cluster, &["backup", "list", &url], "state"), ["incomplete"]);
    assert!(must_succeed(&cluster, &copy)["resumed_files"].as_u64() > Some(0));
    must_fail(
        &cluster,
        &["backup", "copy", &dir.at("other"), "--to", &url],
        2,
        "another backup",
    );

    let target = Cluster::one(&[]);
    must_succeed(&target, &["restore", "--from", &url, "--to-time", "latest"]);
    s3::must_be_equal(&cluster, &target).await;
}

#[tokio::test]
async fn a_damaged_backup_is_left_out_with_its_increments() {
    let (cluster, dir) = (Cluster::one(&[]), Backups::new());
    let [old, increment, new, copy] = ["all/old", "all/increment", "all/new", "copy"].map(|name| dir.at(name));
    Clients::of(&cluster).await.put_both("key", "value").await;
    for options in [old.clone(), format!("{increment} --base {old}"), new] {
        ctl(&cluster, &format!("backup create --to {options}"));
    }
    let file = &files(&old, ".data")[0];
    std::fs::write(file, vec![0; std::fs::read(file).unwrap().len()]).unwrap();
    let command = ["backup", "copy", &dir.at("all"), "--to", &copy];
    must_fail(&cluster, &command, 1, "its base was left out");
    let target = Cluster::one(&[]);
    ctl(&target, &format!("restore --from {copy} --to-time latest"));
    Clients::of(&target).await.must_both_be(&[("key", "value")]).await;
}
