//! A continuous backup and a standby follow bank transfers through kills, splits and merges, until the source is lost.
//!
//! `cargo xtask cluster failover` runs more rounds.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::bank::{ACCOUNTS, BALANCE, account, decode, encode, teller};
use super::follower::*;
use super::point_in_time::restore;
use super::*;

/// The rounds repeat after this many.
const KINDS_OF_ROUND: u64 = 5;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn random_times_and_a_promoted_standby_have_the_exact_total() {
    let setting = |name: &str, default: u64| std::env::var(name).map_or(default, |text| text.parse().expect(name));
    let (rounds, seed) = (setting("FERRITE_CHAOS_FAILOVER_ROUNDS", 2), setting("FERRITE_CHAOS_SEED", 1));
    println!("seed {seed}");
    let mut random = SmallRng::seed_from_u64(seed);
    let (mut source, mut target, backups) = (Cluster::three_short(&[]), Cluster::one_short(&[]), Backups::new());
    source.must_be_replicated();
    let (primary, standby, url) = (Clients::of(&source).await, Clients::of(&target).await, backups.at("all"));
    let accounts = (0..ACCOUNTS).map(|n| (account(n).into(), Some(encode(BALANCE))));
    primary.txn.write(accounts.collect(), TxnOptions::default()).await.unwrap();
    for n in [40, 80] {
        primary.split(&account(n)).await;
    }
    let commits = Arc::new(AtomicU64::new(0));
    let tellers = Vec::from_iter((0..4).map(|n| tokio::spawn(teller(primary.txn.clone(), 4 * seed + n, commits.clone()))));
    let transfer = async || {
        let goal = commits.load(Ordering::Relaxed) + 30;
        wait_until("transfers", async || commits.load(Ordering::Relaxed) >= goal).await;
    };
    let catch_up = async || {
        must_catch_up(CONTINUOUS_BACKUP, &primary, &primary).await;
        must_catch_up(STANDBY, &standby, &primary).await;
    };
    let start = |source: &Cluster, target: &Cluster| [follow_log(source, &url, &[]), follow_source(target, source, &["--txn"])];
    let mut followers = start(&source, &target);

    for round in 0..rounds {
        catch_up().await;
        transfer().await;
        let store = source.stores()[random.random_range(0..3_usize)];
        let key = format!("{}-{round}", account(random.random_range(0..ACCOUNTS)));
        primary.split(&key).await;
        match round % KINDS_OF_ROUND {
            0 => {
                drop(followers);
                source.nodes[store].kill();
                followers = start(&source, &target);
                transfer().await;
                source.nodes[store].start();
                source.nodes[store].must_be_ready();
            }
            1 => {
                source.nodes.iter_mut().for_each(test_cluster::Node::kill);
                source.start_all();
            }
            2 => source.restart_with(0, &[]),
            3 => target.restart_with(0, &[]),
            _ => _ = must_succeed(&source, &["backup", "create", "--to", &format!("{url}/{round}")]),
        }
        merge_at(&source, &primary, &key).await;
    }
    transfer().await;
    catch_up().await;

    transfer().await;
    source.nodes.iter_mut().for_each(test_cluster::Node::kill);
    drop(followers);
    tellers.iter().for_each(|teller| teller.abort());
    let promotion = Background::ctl(&target, &["standby", "promote", "--yes"]);
    let [(from, to)] = intervals(&target, &[&url], "window")[..] else {
        panic!("expected one window")
    };
    let (spare, mut copies) = (Cluster::one_short(&[]), Vec::new());
    let restored = Clients::of(&spare).await;
    for ts in (0..rounds + 2).map(|_| random.random_range(from..=to)).chain([from, to]) {
        must_succeed(&spare, &restore(&url, &ts.to_string(), &["--yes"]));
        copies.push((ts, restored.txn_pairs().await));
    }
    let promoted = promotion.must_succeed();
    println!("promoted: {promoted}");
    copies.push((promoted["source_ts"].as_u64().unwrap(), standby.txn_pairs().await));

    source.start_all();
    for (ts, accounts) in &copies {
        let total: u64 = accounts.iter().map(|(_, value)| decode(value)).sum();
        assert_eq!(total, ACCOUNTS as u64 * BALANCE, "at {ts}");
        assert!(
            *accounts == primary.txn_pairs_at(Ts(*ts)).await,
            "the accounts differ at {ts}"
        );
    }
    must_succeed(&spare, &["backup", "verify", &format!("{url}/log")]);
    println!(
        "{} transfers, {} snapshots compared",
        commits.load(Ordering::Relaxed),
        copies.len()
    );
}

/// Merges the two regions that meet at `key`.
async fn merge_at(cluster: &Cluster, clients: &Clients, key: &str) {
    let (pd, boundary) = (clients.txn.pd(), clients.txn.border(bytes(key)));
    wait_until("a merge", async || {
        let Ok(found) = pd.scan_regions(Bytes::new(), Bytes::new(), 1000).await else {
            return false;
        };
        let regions = Vec::from_iter(found.into_iter().filter_map(|found| found.region));
        if let Some([left, right]) = regions.windows(2).find(|pair| pair[1].start_key == boundary) {
            let body = serde_json::json!({"name": "merge-region", "source_region_id": left.id, "target_region_id": right.id});
            // PD rejects it while the earlier request runs, or while a replica lags.
            let request = test_cluster::Request::new("POST", cluster.nodes[0].pd_addr, "/pd/api/v1/operators");
            let _may_be_rejected = request.send(body.to_string());
        }
        let is_below = |end: &Bytes| end.is_empty() || boundary < *end;
        regions
            .iter()
            .any(|region| region.start_key < boundary && is_below(&region.end_key))
    })
    .await;
}
