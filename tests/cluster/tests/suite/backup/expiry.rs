//! Every way to copy transactional keys carries their expiry, or rejects them first.

use client::KeyRange;

use super::follower::*;
use super::*;

/// In the year 2096, in milliseconds, and just before a whole second.
const LATER: u64 = 3_999_999_999_999;

impl Clients {
    async fn put_until(&self, key: &str, expires_at_ms: u64) {
        let mut txn = self.txn.begin(TxnOptions::default());
        txn.put_with_ttl(
            bytes(key),
            bytes("v"),
            std::time::UNIX_EPOCH + Duration::from_millis(expires_at_ms),
        )
        .await
        .unwrap();
        txn.commit().await.unwrap();
        self.txn.settled().await;
    }

    async fn expiries(&self) -> Vec<(Bytes, Option<u64>)> {
        let snapshot = self.txn.snapshot(self.txn.timestamp().await.unwrap());
        let entries = snapshot.scan_entries(KeyRange::default(), ScanOptions::default());
        let expiries = entries.map_ok(|exact| (exact.key.clone(), exact.expires_at_ms()));
        expiries.try_collect().await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn backups_files_and_standbys_carry_expiries() {
    let (source, target, backups) = (Cluster::one(&[]), Cluster::one(&[]), Backups::new());
    let (primary, copy) = (Clients::of(&source).await, Clients::of(&target).await);
    let [full, tikv, file] = ["full", "tikv", "keys.csv"].map(|name| backups.at(name));
    primary.commit(&[("gone", Some("older")), ("plain", Some("v"))]).await;
    primary.put_until("gone", 1_000).await;
    primary.put_until("later", LATER).await;
    let expected = [(bytes("later"), Some(LATER)), (bytes("plain"), None)];
    assert_eq!(primary.expiries().await, expected);

    let in_tikv_format = ["backup", "create", "--to", &tikv, "--format", "tikv"];
    must_fail(&source, &in_tikv_format, 2, "cannot store the TTLs");
    assert_eq!(files(&tikv, ""), Vec::<PathBuf>::new());
    must_succeed(&source, &["backup", "create", "--to", &full]);
    must_succeed(&target, &["restore", "--from", &full]);
    assert_eq!(copy.expiries().await, expected);

    must_succeed(&source, &["data", "export", &file, "--txn"]);
    copy.commit(&[("later", None)]).await;
    must_succeed(&target, &["data", "import", &file, "--txn"]);
    assert_eq!(copy.expiries().await, expected);

    // The copy finds an equal value with another expiry.
    copy.put_until("later", LATER - 1).await;
    let follower = follow_source(&target, &source, &["--txn", "--yes"]);
    must_catch_up(super::follower::STANDBY, &copy, &primary).await;
    primary.put_until("new", LATER + 1).await;
    primary.put_until("exact", LATER + 2).await;
    must_stop(follower);
    must_succeed(&target, &["standby", "promote", "--force", "--yes"]);
    assert_eq!(copy.expiries().await, primary.expiries().await);
}
