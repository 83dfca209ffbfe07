//! Every later version must restore the backups in `format-1`. Never regenerate them; add a directory for a new format.

use client::Ttl;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn format_1_is_restored() {
    let url = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup/format-1/increment");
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
    let rules = common::rows(&run(&cluster, &["rule", "list"], 0));
    assert!(rules.iter().any(|rule| rule.to_string().contains("archive")), "{rules:?}");

    must_fail(&Cluster::one(&[]), &["restore", "--from", url], 2, "--api-version v2");
}
