//! Logs, standbys and watches while their cluster is recovered as docs/operate/recover.md describes.

use test_cluster::Part;

use super::follower::*;
use super::point_in_time::restore;
use super::watches::{Mirror, must_match};
use super::*;

/// The log, the standby and the watches of one cluster.
struct Copies {
    log_follower: Background,
    standby_follower: Background,
    mirrors: [Mirror; 2],
    primary: Clients,
    standby: Clients,
    target: Cluster,
    backups: Backups,
}

impl Copies {
    async fn of(source: &Cluster) -> Copies {
        let (target, backups, primary) = (Cluster::one_short(&[]), Backups::new(), Clients::of(source).await);
        must_succeed(source, &["feed", "enable", "--prefix="]);
        let copies = Copies {
            log_follower: follow_log(source, &backups.at("log"), &[]),
            standby_follower: follow_source(&target, source, &[]),
            mirrors: Mirror::of_both(&primary).await,
            standby: Clients::of(&target).await,
            primary,
            target,
            backups,
        };
        copies.must_catch_up().await;
        copies
    }

    async fn must_catch_up(&self) {
        must_catch_up(CONTINUOUS_BACKUP, &self.primary, &self.primary).await;
        must_catch_up_all(&self.standby, &self.primary).await;
    }

    /// Promotes the standby, and then restores the log over it.
    async fn must_all_be(mut self, expected: &[(&str, &str)]) {
        self.primary.must_both_be(expected).await;
        must_match(&mut self.mirrors).await;
        self.must_catch_up().await;
        must_stop(self.log_follower);
        assert_eq!(stop(self.standby_follower), Some(0));
        must_succeed(&self.target, &["standby", "promote", "--force", "--yes"]);
        self.standby.must_both_be(expected).await;
        self.standby.put_both("stray", "1").await;
        must_succeed(&self.target, &restore(&self.backups.at("log"), "latest", &["--yes"]));
        self.standby.must_both_be(expected).await;
    }
}

/// Waits until the standby can recover the present of both kinds of data.
async fn must_catch_up_all(standby: &Clients, primary: &Clients) {
    let (now, connections) = (
        primary.txn.timestamp().await.unwrap(),
        recovery::Connections::new(standby.txn.pd()),
    );
    wait_until("the standby", async || {
        let running = recovery::lease::list(&connections).await.unwrap().running;
        running.iter().filter(|job| job.work.recoverable_ts() >= now).count() == 2
    })
    .await;
}

/// Kills the only node, and recovers its PD with an offline command.
fn recover_pd(cluster: &mut Cluster, command: &str) {
    cluster.nodes[0].kill();
    let dir = cluster.nodes[0].data_dir().to_owned();
    if command == "found-pd" {
        std::fs::remove_dir_all(dir.join("pd")).unwrap();
    }
    run(cluster, &["offline", command, dir.to_str().unwrap(), "--yes"], 0);
    cluster.start_all();
}

/// Loses two of three stores, with a write that only they and the copies have.
async fn copies_drop_what_an_unsafe_recovery_has_lost(is_offline: bool) {
    let mut source = Cluster::start_short(&[Part::Pd, Part::Store, Part::Store, Part::Store], &[]);
    source.must_be_replicated();
    let (clients, lost) = (
        Clients::of(&source).await,
        [2, 3].map(|node| source.nodes[node].store_id().to_string()),
    );
    clients.put_both("key", "kept").await;
    let mut copies = Copies::of(&source).await;
    // The comparison waits until every replica has caught up.
    wait_until("the replicas", async || source.run("region --compare").status.success()).await;
    source.nodes[1].kill();
    clients.put_both("key", "lost").await;
    clients.put_both("lost", "1").await;
    copies.must_catch_up().await;
    must_match(&mut copies.mirrors).await;

    source.nodes[2..].iter_mut().for_each(test_cluster::Node::kill);
    let recover = format!("unsafe-recover --lost-stores {} --yes", lost.join(","));
    let mut remaining = vec![recover.clone()];
    if is_offline {
        source.must_run(&format!("offline {recover} {}", source.nodes[1].data_dir().display()));
        remaining = Vec::from(lost.map(|id| format!("store remove {id} --yes")));
    }
    source.nodes[1].start();
    source.nodes[1].must_be_ready();
    for line in remaining {
        // It is rejected until PD has missed the heartbeats of the lost stores.
        cluster_tests::wait_with(Wait::up_to(TIMEOUT).every_ms(500), &line, async || {
            source.run(&line).status.success()
        })
        .await;
    }
    clients.put_both("later", "1").await;
    copies.must_all_be(&[("key", "kept"), ("later", "1")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn copies_drop_what_an_offline_recovery_has_lost() {
    copies_drop_what_an_unsafe_recovery_has_lost(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn copies_drop_what_an_online_recovery_has_lost() {
    copies_drop_what_an_unsafe_recovery_has_lost(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn copies_outlast_both_recoveries_of_pd() {
    let mut source = Cluster::one_short(&[]);
    let clients = Clients::of(&source).await;
    clients.put_both("before", "1").await;
    let copies = Copies::of(&source).await;
    for command in ["found-pd", "unsafe-recover-pd"] {
        recover_pd(&mut source, command);
        clients.put_both(command, "1").await;
        copies.must_catch_up().await;
    }
    let expected = [("before", "1"), ("found-pd", "1"), ("unsafe-recover-pd", "1")];
    copies.must_all_be(&expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_promoted_cluster_stays_the_primary_after_a_recovery_of_its_pd() {
    let (east, mut west) = (Cluster::one_short(&[]), Cluster::one_short(&[]));
    let (old, new) = (Clients::of(&east).await, Clients::of(&west).await);
    old.put_both("key", "east").await;
    let _follower = follow_source(&west, &east, &[]);
    must_catch_up_all(&new, &old).await;
    must_succeed(&west, &["standby", "switch-over", "--from", &east.endpoints()[0], "--yes"]);

    recover_pd(&mut west, "unsafe-recover-pd");
    assert_eq!(column(&west, &["standby"], "role"), ["primary"]);
    new.put_both("later", "west").await;
    new.must_both_be(&[("key", "east"), ("later", "west")]).await;
}
