//! What a restore proves before it deletes, and the open restores and fences that have lost their job.

use client::KeyRange;
use proto::ferrite_backup::Span;
use recovery::breaks::{self, Holder};
use recovery::{Connections, Selection};

use super::*;

/// The transactional and the raw keys with a prefix, in API v1.
pub fn spans(prefix: &str) -> [Span; 2] {
    [true, false].map(|is_txn| Selection::client_span(None, &KeyRange::prefix(bytes(prefix)), is_txn))
}

/// Closes `spans` as a job would, and returns their owner, with clients that have its token.
pub async fn close_as(holder: Holder, cluster: &Cluster, spans: &[Span]) -> (Ts, Clients) {
    let clients = Clients::of(cluster).await;
    let (connections, owner) = (Connections::new(clients.txn.pd()), clients.now().await);
    let token = breaks::close(&connections, spans, holder, "", owner).await.unwrap();
    clients.txn.set_fence_token(token);
    clients.raw.set_fence_token(token);
    (owner, clients)
}

pub async fn has_open_restore(clients: &Clients) -> bool {
    let history = breaks::list(&Connections::new(clients.txn.pd()), &spans("")).await;
    history.unwrap().open_restore().is_some()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_restore_counts_the_live_pairs_before_it_deletes() {
    let (cluster, backups) = (Cluster::one(&["--api-version", "v2"]), Backups::new());
    let (clients, full, next) = (
        Clients::of_keyspace(&cluster, "DEFAULT").await,
        backups.at("full"),
        backups.at("next"),
    );
    for key in ["a", "z"] {
        clients.put_both(key, "old").await;
    }
    clients.commit(&[("deleted", Some("old"))]).await;
    must_succeed(&cluster, &["backup", "create", "--to", &full, "--keyspace", "DEFAULT"]);
    clients.commit(&[("deleted", None)]).await;
    clients
        .raw
        .put_with_ttl("expired", "old", Duration::from_secs(1))
        .await
        .unwrap();
    must_succeed(&cluster, &["backup", "create", "--to", &next, "--base", &full]);
    wait_until("the expiry", async || clients.raw.get("expired").await.unwrap().is_none()).await;
    // The restore has its time from PD, which may be a little behind.
    let later = clients.now().await.physical_ms() + 200;
    wait_until("PD's clock", async || clients.now().await.physical_ms() > later).await;

    let restore = ["restore", "--from", &next, "--yes"];
    for prefix in ["deleted", "expired", "missing"] {
        clients.put_both(prefix, "live").await;
        for extra in [&[][..], &["--dry-run"], &["--into-prefix", "z"]] {
            must_fail(
                &cluster,
                &[&restore[..], &["--prefix", prefix], extra].concat(),
                2,
                "--allow empty",
            );
        }
    }
    let live = [
        ("a", "old"),
        ("deleted", "live"),
        ("expired", "live"),
        ("missing", "live"),
        ("z", "old"),
    ];
    clients.must_both_be(&live).await;

    assert_eq!(
        must_succeed(&cluster, &[&restore[..], &["--dry-run"]].concat())["selected_pairs"],
        4
    );
    let emptied = must_succeed(&cluster, &[&restore[..], &["--prefix", "missing", "--allow=empty"]].concat());
    assert_eq!(emptied["selected_pairs"], 0);
    assert_eq!(must_succeed(&cluster, &restore)["selected_pairs"], 4);
    clients.must_both_be(&[("a", "old"), ("z", "old")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn jobs_respect_the_restores_and_fences_that_have_lost_their_records() {
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let (clients, full, other) = (Clients::of(&cluster).await, backups.at("full"), backups.at("other"));
    clients.split("m").await;
    clients.put_both("a", "old").await;
    must_succeed(&cluster, &["backup", "create", "--to", &full]);
    let to_time = clients.now().await.to_string();
    clients.put_both("a", "new").await;
    let (restore, create) = (["restore", "--from", &full, "--yes"], ["backup", "create", "--to", &other]);
    let (flashback, forget) = (
        ["flashback", "--to-time", &to_time, "--yes"],
        ["job", "remove", "--lost", "--yes"],
    );

    close_as(Holder::Standby, &cluster, &spans("x")).await;
    for command in [restore, create, flashback] {
        must_fail(&cluster, &command, 2, "belong to a standby");
    }
    must_fail(&cluster, &forget[..3], 2, "--yes");
    must_fail(
        &cluster,
        &[&forget[..], &["--prefix", "a"]].concat(),
        1,
        "no restore or standby",
    );
    assert_eq!(column(&cluster, &forget, "kind"), ["standby", "standby"]);
    clients.must_both_be(&[("a", "new")]).await;
    clients.put_both("x", "written").await;

    // A restore takes over the part that it covers, and the rest is forgotten.
    close_as(Holder::Restore, &cluster, &spans("")).await;
    for command in [create, flashback] {
        must_fail(&cluster, &command, 2, "is unfinished");
    }
    must_succeed(&cluster, &[&restore[..], &["--end", "m"]].concat());
    assert_eq!(column(&cluster, &forget, "keys"), ["keys from \"m\"", "keys from \"m\""]);
    assert!(!has_open_restore(&clients).await);
    must_succeed(&cluster, &create);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_large_restore_shares_no_region_with_its_neighbors() {
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let (clients, url, value) = (Clients::of(&cluster).await, backups.at("full"), "v".repeat(1 << 20));
    for number in 0..9 {
        clients.commit(&[(format!("a{number}").as_str(), Some(value.as_str()))]).await;
    }
    must_succeed(&cluster, &["backup", "create", "--to", &url]);
    must_succeed(&cluster, &["restore", "--from", &url, "--prefix", "a", "--into-prefix", "m"]);
    let [target, _] = spans("m");
    for bound in [target.start, target.end] {
        let starts_region = async || {
            let found = clients.txn.pd().region(bound.clone()).await;
            found.is_ok_and(|found| found.region.is_some_and(|region| region.start_key == bound))
        };
        wait_until("a split at the target's bound", starts_region).await;
    }
}
