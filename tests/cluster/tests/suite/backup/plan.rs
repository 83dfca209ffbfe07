//! A restore that cannot finish changes nothing, and one that can does not need every store.

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_restore_needs_a_majority_of_the_replicas() {
    let (mut cluster, backups) = (Cluster::three(&[]), Backups::new());
    cluster.must_be_replicated();
    let (clients, url, stores) = (Clients::of(&cluster).await, backups.at("full"), cluster.stores());
    let restore = ["restore", "--from", &url, "--yes"];
    clients.put_both("key", "old").await;
    must_succeed(&cluster, &["backup", "create", "--to", &url]);
    clients.put_both("key", "new").await;

    stores[..2].iter().for_each(|store| cluster.nodes[*store].kill());
    must_fail(&cluster, &restore, 2, "has no quorum");
    cluster.nodes[stores[1]].start();
    cluster.nodes[stores[1]].must_be_ready();
    clients.must_both_be(&[("key", "new")]).await;

    assert_eq!(must_succeed(&cluster, &restore)["verified_pairs"], 2);
    clients.must_both_be(&[("key", "old")]).await;
    cluster.nodes[stores[0]].start();
    let are_equal = async || cluster.ctl(&["region", "--compare"]).status.success();
    wait_until("the returned store to catch up", are_equal).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn space_and_rules_are_checked_before_anything_is_deleted() {
    let (source, backups) = (Cluster::one(&[]), Backups::new());
    let (original, url) = (Clients::of(&source).await, backups.at("full"));
    let mut random = SmallRng::seed_from_u64(1);
    for key in ["a", "b", "c"] {
        let mut noise = vec![0; 1 << 20];
        random.fill_bytes(&mut noise);
        original.raw.put(key, noise).await.unwrap();
    }
    must_succeed(
        &source,
        &["placement", "rule", "set", "app/one", "--count", "1", "--start", "b", "--yes"],
    );
    must_succeed(&source, &["placement", "scheduler", "location-labels", "zone"]);
    must_succeed(&source, &["backup", "create", "--to", &url]);

    let mut target = Cluster::one(&["--labels", "zone=a"]);
    let (clients, all) = (Clients::of(&target).await, backups.at(""));
    let plan = must_succeed(
        &target,
        &[
            "restore",
            "--from",
            &all,
            "--to-time",
            "latest",
            "--allow=unsafe-rules",
            "--dry-run",
        ],
    );
    assert_eq!(plan["changed_settings"][0], "location-labels=zone");
    clients.put_both("live", "1").await;
    must_fail(&target, &["restore", "--from", &url, "--yes"], 2, "from 3 to 1");
    let plan = must_succeed(
        &target,
        &["restore", "--from", &url, "--yes", "--allow=unsafe-rules", "--dry-run"],
    );
    assert_eq!(
        (&plan["target"], &plan["changed_rules"][0]),
        (&"all keys".into(), &"app/one".into())
    );
    assert_eq!(plan["regions_to_clear"], 1);

    let config = backups.at("small.toml");
    std::fs::write(&config, "[server]\ncapacity = \"258MiB\"\ndisk-reserve = \"256MiB\"").unwrap();
    target.restart_with(0, &["--config", &config]);
    must_fail(
        &target,
        &["restore", "--from", &url, "--yes", "--skip=rules"],
        2,
        "free disk space",
    );
    clients.must_both_be(&[("live", "1")]).await;
    assert_eq!(column(&target, &["placement", "rule", "list"], "rule"), ["pd/default"]);
    assert!(column(&target, &["job"], "state").is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_flashback_on_a_full_store_closes_no_keys() {
    let (mut cluster, directory) = (Cluster::one(&[]), Backups::new());
    let clients = Clients::of(&cluster).await;
    let before = clients.txn.timestamp().await.unwrap().to_string();
    clients.commit(&[("live", Some("1"))]).await;
    let config = directory.at("full.toml");
    std::fs::write(&config, "[server]\ncapacity = \"262145KiB\"\ndisk-reserve = \"256MiB\"").unwrap();
    cluster.restart_with(0, &["--config", &config]);
    assert_eq!(clients.txn_pairs().await, pairs(&[("live", "1")]));
    for flag in ["--dry-run", "--yes"] {
        must_fail(&cluster, &["flashback", "--to-time", &before, flag], 2, "no free disk space");
    }
    assert_eq!(clients.txn_pairs().await, pairs(&[("live", "1")]));
}
