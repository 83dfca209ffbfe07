//! Imports that are large enough for sorted files.

use std::collections::BTreeSet;

use client::{Api, ClientOptions, Keyspace, ScanOptions, TxnClient, TxnOptions, WatchOptions};
use futures::TryStreamExt;

use super::*;

const ROWS: usize = 3000;

/// Has short and long values, in descending order.
fn rows(tag: &str) -> Vec<(String, String)> {
    let row = |number: usize| (format!("k{number:04}"), format!("{tag}{number}-").repeat(1 + number % 100));
    (0..ROWS).rev().map(row).collect()
}

impl Site {
    /// Returns true if files have carried all rows.
    fn import(&self, rows: &[(String, String)], options: &str) -> bool {
        let prewrites = || self.cluster.nodes[0].metric(r#"ferrite_txn_command_seconds_count{command="prewrite"}"#);
        let before = prewrites();
        let lines: String = rows.iter().map(|(key, value)| format!("{key},{value}\n")).collect();
        self.write("rows.csv", &format!("key,value\n{lines}"));
        self.must(&format!("data import rows.csv {options}"));
        prewrites() == before
    }

    async fn client(&self, api: Api) -> TxnClient {
        let options = ClientOptions {
            api,
            ..ClientOptions::default()
        };
        TxnClient::connect(&self.cluster.endpoints(), options).await.unwrap()
    }
}

async fn must_have(client: &TxnClient, expected: Vec<(String, String)>) {
    let snapshot = client.snapshot(client.timestamp().await.unwrap());
    let pairs: Vec<_> = snapshot.scan(.., ScanOptions::default()).try_collect().await.unwrap();
    let pairs = pairs.iter().map(|(key, value)| (text(key), text(value)));
    assert!(pairs.eq(expected.into_iter().rev()));
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

#[tokio::test]
async fn a_file_reaches_watches_as_rows_and_changes_no_snapshot() {
    for (api, client_api, options) in [("v1", Api::V1, ""), ("v2", Api::V2(Keyspace::Id(0)), "--keyspace 0")] {
        let site = Site::start(api, "");
        let client = site.client(client_api).await;
        assert!(site.import(&rows("old"), options));
        let before = client.snapshot(client.timestamp().await.unwrap());
        let watch_options = WatchOptions {
            old_values: true,
            ..WatchOptions::default()
        };
        let mut watch = client.watch(.., watch_options).await.unwrap();
        assert!(site.import(&rows("new"), options));

        must_have(&client, rows("new")).await;
        assert_eq!(before.get("k0000").await.unwrap().unwrap(), "old0-");
        let (mut seen, mut commits) = (Vec::new(), BTreeSet::new());
        while seen.len() < ROWS {
            let batch = tokio::time::timeout(TIMEOUT, watch.try_next())
                .await
                .unwrap()
                .unwrap()
                .unwrap();
            let old_and_new = |change: &client::Change| (text(change.old_value.as_ref().unwrap()), text(&change.value));
            seen.extend(batch.changes.iter().map(old_and_new));
            commits.extend(batch.changes.iter().map(|change| change.commit_ts));
        }
        assert!(commits.len() > 2, "a watch must get small transactions");
        let expected = rows("old")
            .into_iter()
            .zip(rows("new"))
            .map(|((_, old), (_, new))| (old, new));
        assert!(seen.into_iter().eq(expected.rev()));
    }
}

#[tokio::test]
async fn a_lock_in_the_range_or_a_quota_makes_an_import_use_transactions() {
    let site = Site::start("v2", "");
    let client = site.client(Api::V2(Keyspace::Id(0))).await;
    let mut holder = client.begin(TxnOptions {
        pessimistic: true,
        ..TxnOptions::default()
    });
    holder.lock_keys(["k0000-between"]).await.unwrap();
    assert!(!site.import(&rows("locked"), "--keyspace 0"));
    holder.rollback().await.unwrap();
    must_have(&client, rows("locked")).await;

    site.must("keyspace quota DEFAULT --space 1GiB");
    assert!(!site.import(&rows("limited"), "--keyspace 0"));
    must_have(&client, rows("limited")).await;
}
