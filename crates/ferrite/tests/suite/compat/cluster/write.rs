//! Writes the fixture of a cluster with the binary of a release.

use client::{Applied, Mutation, TxnOptions};

use super::*;

/// The restore deletes this key once it has verified its files.
const CANARY: &str = "restored/canary";

fn run(cluster: &Cluster, line: &str) {
    ctl(&released(), cluster, &Vec::from_iter(line.split(' ')), "");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "rewrites the fixtures with the released binary"]
async fn write_fixtures() {
    let (release, binary) = (&released_version(), &released());
    let mut site = Site::stopped(release, Addresses::Stored);
    for node in site.cluster.nodes.iter_mut().chain(&mut site.source.nodes) {
        node.set_binary(binary);
    }
    site.cluster.start_all();
    site.cluster.must_be_replicated();
    run(&site.cluster, "region --txn --split-at f --split-at s --split-at st");
    let clients = connect(&site.cluster, Api::V1).await;
    write(&clients, ENTRIES, 0).await;
    write(&clients, SNAPSHOT, 0).await;

    if has(release, RESTORES) {
        site.source.start_all();
        interrupt_restore(&site).await;
    }
    if has(release, FOLLOWERS) {
        stop_standby(&site, release).await;
    }
    if has(release, SCHEDULES) {
        run(&site.cluster, "backup schedule create nightly --to offsite --every 24h");
    }
    if has(release, FOLLOWERS) {
        site.catch_up(LOG_JOB, [site.follow_to_log(binary)], &site.cluster).await;
    }

    run(&site.cluster, "region --compare");
    site.cluster.nodes[LAGGING].stop();
    run(&site.cluster, "region --txn --split-at a");
    write(&clients, ENTRIES, 1).await;
    if has(release, EXPIRIES) {
        let (key, value, expires_at) = EXPIRING;
        let applied = clients
            .1
            .try_apply(
                vec![],
                vec![Mutation::put(key, value).with_ttl(std::time::UNIX_EPOCH + Duration::from_secs(expires_at))],
            )
            .await;
        assert!(matches!(applied, Ok(Applied::Committed { .. })), "{applied:?}");
    }
    for round in 1..=SNAPSHOT_ROUNDS {
        write(&clients, SNAPSHOT, round).await;
    }

    // The killed node also leaves a WAL, and entries to apply again.
    site.cluster.nodes[0].stop();
    site.cluster.nodes[1].kill();
    if has(release, RESTORES) {
        site.source.nodes[0].stop();
    }
    if !has(release, FOLLOWERS) && has(release, RESTORES) {
        site.source.nodes[0].wipe();
    }
    tar("-czSf", release, FIXTURE, site.dir.path());
}

/// Lets a restore fail after its first backup, by hiding the data files of the increment once they have been verified.
async fn interrupt_restore(site: &Site) {
    let (source, [full, increment]) = (
        connect(&site.source, Api::V1).await,
        ["full", "increment"].map(|name| site.path(name)),
    );
    write(&source, RESTORED, 0).await;
    run(&site.source, &format!("backup create --prefix {RESTORED} --to {full}"));
    write(&source, RESTORED, 1).await;
    run(
        &site.source,
        &format!("backup create --prefix {RESTORED} --to {increment} --base {full}"),
    );
    let mut files = read_all(increment.as_ref());
    files.retain(|path, _| path.extension().is_some_and(|extension| extension == "data"));

    let (_, txn) = connect(&site.cluster, Api::V1).await;
    let canary = vec![(CANARY.into(), Some("1".into()))];
    txn.write(canary, TxnOptions::default()).await.unwrap();
    let mut restore = spawn(site.restore(&released()));
    while let Ok(Some(_)) = txn.snapshot(txn.timestamp().await.unwrap()).get(CANARY).await {
        restore.check_alive().unwrap();
    }
    files.keys().for_each(|path| std::fs::remove_file(path).unwrap());
    assert_eq!(
        restore.wait(4 * TIMEOUT).unwrap().code(),
        Some(2),
        "the files were hidden too late"
    );
    files.iter().for_each(|(path, bytes)| std::fs::write(path, bytes).unwrap());
    must_have_half_of_the_restore(&site.cluster).await;
}

/// Leaves a stopped standby that has copied one round, followed the next, and lacks a third.
async fn stop_standby(site: &Site, release: &str) {
    let commands = match level_of(release) {
        ..6 => ["migrate --follow", "migrate --follow --txn"],
        _ => FOLLOW,
    };
    let source = connect(&site.source, Api::V1).await;
    for round in 0..2 {
        write(&source, STANDBY, round).await;
        site.catch_up(STANDBY_JOB, site.follow_source(&released(), commands), &site.source)
            .await;
    }
    write(&source, STANDBY, 2).await;
}
