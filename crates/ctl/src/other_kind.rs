//! Points to the other kind of key when `get`, `scan` or `del` finds nothing, because raw and transactional keys are separate.
//!
//! A hint never changes a command's output or exit code. If a lookup fails or is slow, there is no hint.

use std::time::Duration;

use client::{KeyRange, RawClient, ScanOptions, TxnClient};
use futures::TryStreamExt;

use crate::Args;

/// The limit on a lookup, which may meet a lock or a long run of deleted keys.
const TIMEOUT: Duration = Duration::from_secs(2);
const FIRST_KEY: ScanOptions = ScanOptions {
    limit: 1,
    reverse: false,
    keys_only: true,
};

/// Prints a hint if `range` has a transactional key.
pub async fn suggest_txn(args: &Args, range: KeyRange) {
    let lookup = async { has_txn_key(&crate::connect_txn(args).await?, range).await };
    if attempt(lookup).await == Some(true) {
        eprintln!("no raw key matches, but a transactional key does: add --txn");
    }
}

/// Prints a hint if `range` has a raw key.
pub async fn suggest_raw(args: &Args, range: KeyRange) {
    let lookup = async { has_raw_key(&crate::connect(args).await?, range).await };
    if attempt(lookup).await == Some(true) {
        eprintln!("no transactional key matches, but a raw key does: omit --txn");
    }
}

/// Call this before a raw deletion, whose response does not say whether it found a key.
pub async fn suggest_txn_if_empty(args: &Args, client: &RawClient, range: KeyRange) {
    if attempt(has_raw_key(client, range.clone())).await == Some(false) {
        suggest_txn(args, range).await;
    }
}

/// Like [`suggest_txn_if_empty`], for a transactional deletion.
pub async fn suggest_raw_if_empty(args: &Args, client: &TxnClient, range: KeyRange) {
    if attempt(has_txn_key(client, range.clone())).await == Some(false) {
        suggest_raw(args, range).await;
    }
}

async fn attempt(lookup: impl Future<Output = anyhow::Result<bool>>) -> Option<bool> {
    tokio::time::timeout(TIMEOUT, Box::pin(lookup)).await.ok()?.ok()
}

async fn has_raw_key(client: &RawClient, range: KeyRange) -> anyhow::Result<bool> {
    Ok(client.scan(range, FIRST_KEY).try_next().await?.is_some())
}

async fn has_txn_key(client: &TxnClient, range: KeyRange) -> anyhow::Result<bool> {
    let snapshot = client.snapshot(client.timestamp().await?);
    Ok(snapshot.scan(range, FIRST_KEY).try_next().await?.is_some())
}
