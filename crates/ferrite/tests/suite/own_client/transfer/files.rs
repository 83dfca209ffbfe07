//! Imports that are large enough for sorted files.

use std::collections::{BTreeMap, BTreeSet};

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
    fn import(&self, rows: &[(String, String)], options: &str) {
        let lines: String = rows.iter().map(|(key, value)| format!("{key},{value}\n")).collect();
        self.write("rows.csv", &format!("key,value\n{lines}"));
        self.must(&format!("data import rows.csv {options}"));
    }

    async fn client(&self, api: Api) -> TxnClient {
        let options = ClientOptions {
            api,
            ..ClientOptions::default()
        };
        TxnClient::connect(&self.cluster.endpoints(), options).await.unwrap()
    }
}

/// Also returns true if the commit timestamps are consecutive. Only a file has that, because PD skips one for each request.
async fn read_all(client: &TxnClient) -> (BTreeMap<String, String>, bool) {
    let snapshot = client.snapshot(client.timestamp().await.unwrap());
    let entries: Vec<_> = snapshot.scan_entries(.., ScanOptions::default()).try_collect().await.unwrap();
    let commits = BTreeSet::from_iter(entries.iter().map(|entry| entry.commit_ts.0));
    assert!(commits.len() > 1, "a watch must get small transactions");
    let pairs = entries.iter().map(|entry| (text(&entry.key), text(&entry.value)));
    (
        pairs.collect(),
        commits.last().unwrap() - commits.first().unwrap() < commits.len() as u64,
    )
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

#[tokio::test]
async fn a_file_reaches_watches_as_rows_and_changes_no_snapshot() {
    for (api, client_api, options) in [("v1", Api::V1, ""), ("v2", Api::V2(Keyspace::Id(0)), "--keyspace 0")] {
        let site = Site::start(api, "");
        let client = site.client(client_api).await;
        site.import(&rows("old"), options);
        let before = client.snapshot(client.timestamp().await.unwrap());
        let watch_options = WatchOptions {
            old_values: true,
            ..WatchOptions::default()
        };
        let mut watch = client.watch(.., watch_options).await.unwrap();
        site.import(&rows("new"), options);

        assert!(read_all(&client).await == (BTreeMap::from_iter(rows("new")), true));
        assert_eq!(before.get("k0000").await.unwrap().unwrap(), "old0-");
        let mut seen = Vec::new();
        while seen.len() < ROWS {
            let batch = tokio::time::timeout(TIMEOUT, watch.try_next())
                .await
                .unwrap()
                .unwrap()
                .unwrap();
            let old_and_new = |change: &client::Change| (text(change.old_value.as_ref().unwrap()), text(&change.value));
            seen.extend(batch.changes.iter().map(old_and_new));
        }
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
    site.import(&rows("locked"), "--keyspace 0");
    holder.rollback().await.unwrap();
    assert!(read_all(&client).await == (BTreeMap::from_iter(rows("locked")), false));

    site.must("keyspace quota DEFAULT --space 1GiB");
    site.import(&rows("limited"), "--keyspace 0");
    assert!(read_all(&client).await == (BTreeMap::from_iter(rows("limited")), false));
}
