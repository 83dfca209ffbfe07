//! Detects that a pool of the cache proxy has moved keys from raw records to transactional ones.
//!
//! Raw records have no history, so a backup would lack a key that moves while it runs, and a flashback would delete one that has
//! moved since its target time. Each move writes its timestamp to a record under the pool's prefix, in the same transaction.
//! `docs/reference/formats.md` specifies those records, and the directory that lists the prefixes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use backup::remote::retry;
use backup::{Coverage, Error, Result};
use base::{Ts, runtime};
use bytes::Bytes;
use client::{KeyRange, ScanOptions};
use futures::TryStreamExt;
use proto::ferrite_backup::{Family, Span};
use storage::ApiVersion;

use crate::Cluster;

const DIRECTORY: &[u8] = b"\0p";
/// Follows a pool's prefix in the keys of its move records.
const MOVE_TAG: &[u8] = b"\0m";
/// The most pools, and the most move records of one.
const RECORDS_MAX: usize = 4096;
const WATCH_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the prefix of a pool in the transactional `span` that has moved keys after `since`, up to `until`.
pub async fn find_move(cluster: &Cluster, span: &Span, since: Ts, until: Ts) -> Result<Option<Bytes>> {
    if cluster.api != ApiVersion::V1 {
        return Ok(None);
    }
    let range = Coverage::of(cluster.api, std::slice::from_ref(span)).range;
    let listed = read(cluster, KeyRange::prefix(DIRECTORY), until).await?.into_keys();
    let mut prefixes = BTreeSet::from_iter(listed.map(|key| key.slice(DIRECTORY.len()..)));
    // A proxy whose grant ends at its prefix is not listed.
    prefixes.insert(range.start.clone());
    for prefix in prefixes {
        let Some(records) = KeyRange::prefix([&prefix[..], MOVE_TAG].concat()).intersection(&range) else {
            continue;
        };
        let mut moves = read(cluster, records.clone(), until).await?;
        moves.retain(|key, ts| key.len() == prefix.len() + MOVE_TAG.len() + 1 && ts.len() == size_of::<u64>());
        if moves.is_empty() {
            continue;
        }
        // A move can start before `since` and commit after it, so the timestamps alone do not decide.
        let earlier = read(cluster, records, since).await?;
        if moves.iter().any(|(key, ts)| earlier.get(key).is_none_or(|old| old < ts)) {
            return Ok(Some(prefix));
        }
    }
    Ok(None)
}

/// Fails if a backup of both kinds of data in `spans` may lack keys that have moved since its snapshot.
pub async fn check_backup(cluster: &Cluster, spans: &[Span], snapshot_ts: Ts) -> Result<()> {
    let of = |family: Family| spans.iter().find(|span| span.family() == family);
    let (Some(span), Some(_)) = (of(Family::Txn), of(Family::RawDefault)) else {
        return Ok(());
    };
    match find_move(cluster, span, snapshot_ts, cluster.timestamp().await?).await? {
        Some(prefix) => Err(Error::PoolMoved(prefix.escape_ascii().to_string())),
        None => Ok(()),
    }
}

/// Returns once [`check_backup`] finds a move, so that a long backup does not run in vain.
pub async fn watch_backup(cluster: &Cluster, spans: &[Span], snapshot_ts: Ts) -> Error {
    loop {
        runtime::sleep(WATCH_INTERVAL).await;
        if let Err(error @ Error::PoolMoved(_)) = check_backup(cluster, spans, snapshot_ts).await {
            return error;
        }
    }
}

async fn read(cluster: &Cluster, range: KeyRange, ts: Ts) -> Result<BTreeMap<Bytes, Bytes>> {
    let options = ScanOptions {
        limit: RECORDS_MAX,
        ..ScanOptions::default()
    };
    retry(async || {
        let pairs = cluster.client.snapshot(ts).scan(range.clone(), options);
        pairs.try_collect::<BTreeMap<_, _>>().await.map_err(|error| match error {
            // These are permanent at this timestamp. The job recognizes a break in history by the code in the message.
            client::Error::Aborted { message, .. } | client::Error::Refused { message } => Error::Rpc {
                peer: "a store".to_owned(),
                code: tonic::Code::FailedPrecondition,
                message,
            },
            error => Error::Client(error),
        })
    })
    .await
}
