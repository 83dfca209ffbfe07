//! Waiters for locks and watches: their order, and what they cost while nothing happens.

use std::time::Duration;

use base::MonoTime;
use client::{Database, LeaseOptions, RequestOutcome, WatchOptions};
use futures::StreamExt;
use futures::future::try_join_all;
use test_cluster::{Cluster, TIMEOUT};
use tokio::sync::mpsc;

use super::round_trips::open;

const HOUR: Duration = Duration::from_secs(3600);
const MANY: usize = 10_000;

/// Returns how many of the clients' waits have ended.
fn answered(clients: &[Database]) -> u64 {
    let commands = clients.iter().flat_map(|db| db.metrics().commands);
    commands
        .filter(|of| of.command == "kv_wait_lease")
        .map(|of| of.count(RequestOutcome::Ok))
        .sum()
}

/// The first request of each waiter gets its ticket.
async fn wait_for_tickets(clients: &[Database], count: usize) {
    let issued = async {
        while answered(clients) < count as u64 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(2 * TIMEOUT, issued).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_get_a_lock_in_order_of_arrival_also_after_a_split() {
    let cluster = Cluster::one(&[]);
    let (clients, (sender, mut served)) = ([open(&cluster).await, open(&cluster).await], mpsc::unbounded_channel());
    let holder = clients[0].lock("lock", LeaseOptions::new(HOUR)).await.unwrap();
    for number in 0..6 {
        let (db, sender) = (clients[number % 2].clone(), sender.clone());
        tokio::spawn(async move {
            let lock = db.lock("lock", LeaseOptions::new(HOUR)).await.unwrap();
            sender.send(number).unwrap();
            lock.release().await.unwrap();
        });
        wait_for_tickets(&clients, number + 2).await;
    }
    let client = clients[0].txn_client();
    client.pd().split_regions(vec![client.border("m")]).await.unwrap();
    // The last waiter's second request must reach the store.
    tokio::time::sleep(Duration::from_secs(1)).await;
    holder.release().await.unwrap();
    // The holder does not overtake those that wait.
    let _again = clients[0].lock("lock", LeaseOptions::new(HOUR)).await.unwrap();
    assert_eq!(
        Vec::from_iter(std::iter::from_fn(|| served.try_recv().ok())),
        [0, 1, 2, 3, 4, 5]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_idle_waiters_and_watches_cost_no_more_than_one() {
    let cluster = Cluster::one(&[]);
    let (db, node) = (open(&cluster).await, &cluster.nodes[0]);
    let holder = db.lock("lock", LeaseOptions::new(HOUR)).await.unwrap();
    let (sender, mut acquired) = mpsc::unbounded_channel();
    for _ in 0..MANY {
        let (db, sender) = (db.clone(), sender.clone());
        tokio::spawn(async move { drop(sender.send(db.lock("lock", LeaseOptions::new(HOUR)).await)) });
    }
    let clients = std::slice::from_ref(&db);
    wait_for_tickets(clients, MANY + 1).await;
    let watch = |number| db.watch(format!("key/{number:05}"), WatchOptions::default());
    let mut watches = try_join_all((0..MANY).map(watch)).await.unwrap();

    let costs = || {
        let checks = node.metric("ferrite_feed_region_checks_total");
        (answered(clients), checks)
    };
    let (before, began) = (costs(), MonoTime::now());
    tokio::time::sleep(Duration::from_secs(2)).await;
    let after = costs();
    assert_eq!(after.0, before.0);
    assert!(
        after.1 - before.1 <= 10.0 + 2.0 * MonoTime::now().since(began).as_secs_f64(),
        "{before:?} {after:?}"
    );

    // One write wakes one watch, and one release wakes one waiter.
    let rows = node.metric("ferrite_feed_rows_total");
    db.put("key/07777", "v").await.unwrap();
    while watches[7777].next().await.unwrap().unwrap().changes.is_empty() {}
    assert_eq!(node.metric("ferrite_feed_rows_total"), rows + 1.0);
    holder.release().await.unwrap();
    let _next = acquired.recv().await.unwrap().unwrap();
    assert_eq!(answered(clients), after.0 + 1);
}
