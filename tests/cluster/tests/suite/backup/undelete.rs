//! Removed keyspaces in their grace period, and restores that leave a keyspace out.

use test_cluster::Agent;

use super::schedules::{agent, ctl, wait_for_row, wait_for_text, wait_for_window, words};
use super::*;

async fn with_tenants(names: &[&str]) -> Cluster {
    let cluster = Cluster::one_short(&["--api-version", "v2"]);
    for name in names {
        ctl(&cluster, &format!("keyspace create {name}"));
        Clients::of_keyspace(&cluster, name).await.put_both("key", name).await;
    }
    cluster
}

fn remove(cluster: &Cluster, name: &str, options: &str) {
    ctl(cluster, &format!("keyspace disable {name}"));
    ctl(cluster, &format!("keyspace remove {name} --yes{options}"));
}

fn wait_for_state(cluster: &Cluster, name: &str, state: &str) -> Value {
    wait_for_row(cluster, "keyspace usage", |row| row["name"] == name && row["state"] == state)
}

async fn must_have(cluster: &Cluster, name: &str, value: &str) {
    Clients::of_keyspace(cluster, name)
        .await
        .must_both_be(&[("key", value)])
        .await;
}

#[tokio::test]
async fn a_removed_keyspace_comes_back_until_its_grace_period_ends() {
    let (cluster, dir) = (with_tenants(&["shop", "gone"]).await, Backups::new());
    ctl(&cluster, "keyspace quota shop --rate 5000");
    ctl(&cluster, &format!("backup create --to {}", dir.at("full")));
    remove(&cluster, "shop", "");
    remove(&cluster, "gone", " --grace 2s");
    ctl(&cluster, "keyspace remove gone --yes");
    wait_for_state(&cluster, "gone", "tombstone");
    must_fail(&cluster, &words("keyspace undelete gone"), 2, "was erased");

    wait_for_state(&cluster, "shop", "removed");
    wait_for_text(&cluster, "status", "shop holds");
    let restore = format!("restore --from {} --keyspace shop --yes", dir.at("full"));
    for line in ["keyspace create shop", &restore] {
        must_fail(&cluster, &words(line), 2, "keyspace undelete shop");
    }
    ctl(&cluster, "keyspace undelete shop");
    assert_eq!(wait_for_state(&cluster, "shop", "enabled")["rate_quota"], 5000);
    must_have(&cluster, "shop", "shop").await;
}

#[tokio::test]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_promoted_standby_continues_the_grace_periods() {
    let (east, west, dir) = (with_tenants(&["shop", "gone"]).await, with_tenants(&[]).await, Backups::new());
    let config = format!("[[sources]]\nname = 'east'\npd-addr = {:?}", east.endpoints());
    let _agent = Agent::start("west", dir.0.path(), &west.endpoints(), &config).unwrap();
    ctl(&west, "standby start east");
    for name in ["shop", "gone"] {
        remove(&east, name, "");
        wait_for_state(&west, name, "removed");
    }
    ctl(&west, &format!("standby switch-over --from {} --yes", east.endpoints()[0]));
    ctl(&west, "keyspace remove gone --yes --grace 1s");
    wait_for_state(&west, "gone", "tombstone");
    ctl(&west, "keyspace undelete shop");
    must_have(&west, "shop", "shop").await;
}

#[tokio::test]
async fn a_restore_leaves_an_excepted_keyspace_as_it_is() {
    let (cluster, dir) = (with_tenants(&["a", "b", "c"]).await, Backups::new());
    ctl(&cluster, &format!("backup create --to {}", dir.at("full")));
    for name in ["a", "b", "c"] {
        Clients::of_keyspace(&cluster, name).await.put_both("key", "later").await;
    }
    let restore = format!("restore --from {} --yes --except-keyspace", dir.at("full"));
    must_fail(&cluster, &words(&format!("{restore} typo")), 2, "no keyspace");
    assert_eq!(ctl(&cluster, &format!("{restore} b"))["verified_pairs"], 4);
    for (name, value) in [("a", "a"), ("b", "later"), ("c", "c")] {
        must_have(&cluster, name, value).await;
    }

    let other = with_tenants(&[]).await;
    ctl(&other, &format!("{restore} a,c"));
    assert_eq!(column(&other, &["keyspace"], "name"), ["DEFAULT", "b"]);
    must_have(&other, "b", "b").await;
}

#[tokio::test]
#[ignore = "slow: a backup scenario on real clusters"]
async fn an_erased_keyspace_ends_its_window_and_leaves_no_gap() {
    let (cluster, dir) = (with_tenants(&["shop", "gone"]).await, Backups::new());
    let _agent = agent(&cluster, &dir, "one", &dir.at("far"));
    ctl(&cluster, "backup schedule create daily --to far --every 1d --continuous");
    // A keyspace's window starts at the second after its creation.
    wait_for_text(&cluster, "backup list --keyspace gone", "\"log\"");
    let before = wait_for_window(&cluster);
    tokio::time::sleep(Duration::from_secs(1)).await;
    remove(&cluster, "gone", " --erase-now");
    wait_for_row(&cluster, "keyspace usage", |row| row["name"] == "gone" && row["space"] == 0);
    wait_for_window(&cluster);

    let rows = |line: &str| Vec::from_iter(cluster.ctl_json(&words(line)).into_iter().filter(|row| row["to_ts"].is_u64()));
    let ([all], [own]) = (&rows("backup list daily")[..], &rows("backup list daily --keyspace gone")[..]) else {
        panic!("{:?}", rows("backup list daily"));
    };
    assert!(own["keyspace"] == "gone" && own["to_ts"].as_u64() < all["to_ts"].as_u64());
    ctl(
        &cluster,
        &format!("restore --from daily --to-time {before} --except-keyspace gone --yes"),
    );
    must_have(&cluster, "shop", "shop").await;
}
