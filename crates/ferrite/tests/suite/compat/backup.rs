//! Every later version must restore the backups of release 0.2.0. Never regenerate them; add a directory for a new format.

use client::Ttl;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn format_1_is_restored() {
    let url = &format!("{}/0.2.0/backup/increment", test_cluster::releases().display());
    let cluster = Cluster::one(&["--api-version", "v2"]);
    assert_eq!(must_succeed(&cluster, &["backup", "verify", url])["valid"], true);
    must_succeed(&cluster, &["restore", "--from", url]);
    let shop = Clients::of_keyspace(&cluster, "shop").await;
    // The full backup also has a raw and a transactional key `deleted`.
    assert_eq!(
        shop.txn_pairs().await,
        pairs(&[("changed", "2"), ("kept", "1"), ("long", &"0".repeat(300))])
    );
    assert_eq!(
        shop.raw_pairs().await,
        pairs(&[("expires", "in a century"), ("plain", "\0\n")])
    );
    assert!(matches!(shop.raw.ttl("expires").await.unwrap(), Some(Ttl::Left(_))));
    let rules = test_cluster::rows(&run(&cluster, &["rule", "list"], 0));
    assert!(rules.iter().any(|rule| rule.to_string().contains("archive")), "{rules:?}");

    must_fail(&Cluster::one(&[]), &["restore", "--from", url], 2, "--api-version v2");
}
