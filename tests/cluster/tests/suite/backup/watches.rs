//! A copy that a watch maintains, as docs/build/watch.md describes, while commands replace its keys.

use std::collections::BTreeMap;

use client::{ChangeKind, KeyRange, Watch, WatchOptions};

use super::follower::*;
use super::point_in_time::restore;
use super::*;

/// In the year 2096.
const EXPIRES_AT_MS: u64 = 3_999_999_999_999;

/// A copy of all raw or all transactional keys. If its watch fails, it starts again from a snapshot.
pub struct Mirror {
    clients: Clients,
    is_txn: bool,
    watch: Option<Watch>,
    copy: BTreeMap<Bytes, Bytes>,
}

impl Mirror {
    /// The raw feed must be enabled.
    pub async fn of_both(clients: &Clients) -> [Mirror; 2] {
        let mut mirrors = [true, false].map(|is_txn| Mirror {
            clients: clients.clone(),
            is_txn,
            watch: None,
            copy: BTreeMap::new(),
        });
        must_match(&mut mirrors).await;
        mirrors
    }

    /// Returns the watch's checkpoint after one more batch.
    async fn apply_batch(&mut self) -> anyhow::Result<Ts> {
        let options = WatchOptions {
            snapshot: true,
            progress_interval: Duration::from_millis(200),
            ..WatchOptions::default()
        };
        let mut watch = match self.watch.take() {
            Some(watch) => watch,
            None if self.is_txn => self.clients.txn.watch(.., options).await?,
            None => self.clients.raw.watch(.., options).await?,
        };
        let batch = watch.try_next().await?.expect("a watch ends only after an error");
        for change in batch.changes {
            let range = KeyRange::new(&change.key, &change.end_key);
            match change.kind {
                ChangeKind::Put => _ = self.copy.insert(change.key, change.value),
                ChangeKind::Delete => _ = self.copy.remove(&change.key),
                ChangeKind::DeleteRange => self.copy.retain(|key, _| !range.contains(key)),
                ChangeKind::Ingest => {
                    self.copy.retain(|key, _| !range.contains(key));
                    let (snapshot, options) = (self.clients.txn.snapshot(change.commit_ts), ScanOptions::default());
                    let ingested: Vec<Pair> = if self.is_txn {
                        snapshot.scan(range, options).try_collect().await?
                    } else {
                        self.clients.raw.scan(range, options).try_collect().await?
                    };
                    self.copy.extend(ingested);
                }
            }
        }
        self.watch = Some(watch);
        Ok(batch.checkpoint.ts)
    }
}

/// Brings the copies up to date, and compares them with their cluster. Returns the errors with which their watches have ended.
pub async fn must_match(mirrors: &mut [Mirror; 2]) -> Vec<String> {
    let mut errors = Vec::new();
    for mirror in mirrors {
        let now = mirror.clients.txn.timestamp().await.unwrap();
        let has_caught_up = async || match tokio::time::timeout(TIMEOUT, mirror.apply_batch()).await.unwrap() {
            Ok(checkpoint) => checkpoint >= now,
            Err(error) => {
                errors.push(format!("{error:#}"));
                mirror.copy.clear();
                false
            }
        };
        wait_until("the watch", has_caught_up).await;
        let expected = if mirror.is_txn {
            mirror.clients.txn_pairs().await
        } else {
            mirror.clients.raw_pairs().await
        };
        assert_eq!(Vec::from_iter(mirror.copy.clone()), expected, "after {errors:?}");
    }
    errors
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_watch_and_a_log_follow_imports_range_deletions_flashbacks_and_restores() {
    let (cluster, backups) = (Cluster::one_short(&[]), Backups::new());
    let (clients, [url, full, file]) = (
        Clients::of(&cluster).await,
        ["log", "full", "keys.jsonl"].map(|name| backups.at(name)),
    );
    clients.split("b").await;
    let follower = follow_log(&cluster, &url, &[]);
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    let mut mirrors = Mirror::of_both(&clients).await;
    let original = [("a", "old"), ("b", "old"), ("c", "old")];
    for (key, value) in original {
        clients.put_both(key, value).await;
    }
    must_succeed(&cluster, &["backup", "create", "--to", &full]);
    let before = clients.txn.timestamp().await.unwrap().0.to_string();
    std::fs::write(
        &file,
        "{\"key\":\"a\",\"value\":\"new\"}\n{\"key\":\"d\",\"value\":\"new\"}\n",
    )
    .unwrap();

    for command in [
        &["data", "import", &file, "--raw"][..],
        &["data", "import", &file, "--txn"],
        &["del", "--prefix", "c", "--yes", "--raw"],
        &["del", "--prefix", "c", "--yes", "--txn"],
    ] {
        must_succeed(&cluster, command);
        assert_eq!(must_match(&mut mirrors).await, [""; 0], "{command:?}");
    }
    let changed = [("a", "new"), ("b", "old"), ("d", "new")];
    clients.must_both_be(&changed).await;
    let mut txn = clients.txn.begin(TxnOptions::default());
    txn.put_with_ttl("b", "old", std::time::UNIX_EPOCH + Duration::from_millis(EXPIRES_AT_MS))
        .await
        .unwrap();
    txn.commit().await.unwrap();
    let after = must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await.0.to_string();
    must_succeed(&cluster, &["flashback", "--to-time", &before, "--yes"]);
    assert_eq!(must_match(&mut mirrors).await, [""; 0]);
    assert_eq!(clients.txn_pairs().await, pairs(&original));
    must_stop(follower);

    // A restore may end a watch, but must not leave it with a wrong copy.
    for (command, expected) in [
        (vec!["restore", "--from", &full, "--yes"], original),
        (restore(&url, &after, &["--yes"]), changed),
    ] {
        must_succeed(&cluster, &command);
        clients.must_both_be(&expected).await;
        must_match(&mut mirrors).await;
    }
    let restored = clients.txn.snapshot(clients.txn.timestamp().await.unwrap());
    assert_eq!(
        restored.get_entry("b").await.unwrap().unwrap().expires_at_ms(),
        Some(EXPIRES_AT_MS)
    );
}
