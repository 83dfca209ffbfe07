//! `backup rehearse`, and the rehearsals of a schedule.

use super::schedules::{agent, ctl, wait_for_text, wait_for_window, words};
use super::*;

#[tokio::test]
async fn a_rehearsal_restores_every_piece_and_leaves_nothing_behind() {
    let (cluster, dir, stage) = (Cluster::one(&[]), Backups::new(), Backups::new());
    let (clients, full) = (Clients::of(&cluster).await, dir.at("full"));
    clients.split("m").await;
    clients.commit(&[("a", Some("1")), ("z", Some("2"))]).await;
    clients.raw.put(bytes("raw"), bytes("3")).await.unwrap();
    ctl(&cluster, &format!("backup create --to {full}"));
    clients.commit(&[("a", Some("later"))]).await;

    let rehearse = format!("backup rehearse {full} --dir {}", stage.at(""));
    let done = ctl(&cluster, &format!("{rehearse} --disk 1B"));
    assert_eq!(
        ["pieces", "restored_pairs", "compared_pairs"].map(|name| &done[name]),
        [3, 3, 2],
        "{done}"
    );
    assert_eq!(files(stage.at(""), ""), [] as [PathBuf; 0]);

    must_fail(&Cluster::one(&[]), &words(&rehearse), 1, "backup of another cluster");
    std::fs::write(&files(&full, ".data")[0], "damaged").unwrap();
    run(&cluster, &words(&rehearse), 2);
}

/// An original and its copy have the same ID and the same past, so only the data shows whose backup it is.
#[tokio::test]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_rehearsal_finds_a_backup_that_differs_from_the_cluster() {
    let (mut cluster, dir) = (Cluster::one(&[]), Backups::new());
    let copy = |from: &Path, to: &Path| assert!(Command::new("cp").arg("-aT").args([from, to]).status().unwrap().success());
    let (data, saved) = (cluster.nodes[0].data_dir().to_owned(), dir.0.path().join("disk"));
    Clients::of(&cluster).await.commit(&[("key", Some("1"))]).await;
    cluster.nodes[0].stop();
    copy(&data, &saved);
    cluster.start_all();
    Clients::of(&cluster).await.commit(&[("key", Some("2"))]).await;
    let ts = snapshot_ts(&ctl(&cluster, &format!("backup create --to {}", dir.at("full"))));
    cluster.nodes[0].stop();
    std::fs::remove_dir_all(&data).unwrap();
    copy(&saved, &data);
    cluster.start_all();

    let clients = Clients::of(&cluster).await;
    wait_until("the snapshot has passed", async || {
        clients.txn.timestamp().await.unwrap() > ts
    })
    .await;
    must_fail(
        &cluster,
        &["backup", "rehearse", &dir.at("full")],
        2,
        "differs from the cluster's snapshot",
    );
}

#[tokio::test]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_schedule_rehearses_its_log_and_the_status_has_the_result() {
    let (cluster, dir) = (Cluster::one_short(&[]), Backups::new());
    let _agent = agent(&cluster, &dir, "one", &dir.at("far"));
    ctl(&cluster, "backup schedule create daily --to far --every 1d --continuous");
    wait_for_window(&cluster);
    Clients::of(&cluster).await.put_both("key", "1").await;
    wait_for_window(&cluster);
    ctl(&cluster, "backup schedule set daily --rehearse-every 1s");
    wait_for_text(
        &cluster,
        "status",
        "compared 1 of its 2 pairs with the cluster. A full restore takes about",
    );
}
