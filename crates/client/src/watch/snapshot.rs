//! Delivers the values at the start of a watch.

use std::time::Duration;

use base::Ts;
use futures::StreamExt;
use futures::stream::{self, BoxStream};

use super::{BATCH_BYTES, Change, ChangeBatch, ChangeKind, Source, WatchError};
use crate::keys::KeyForm;
use crate::route::Router;
use crate::{AbortKind, Error, Hint, KeyRange, Pair, ScanOptions};

/// The pause before a failed page is read again.
const BACKOFF: Duration = Duration::from_millis(100);

type Pairs = BoxStream<'static, Result<Pair, Error>>;

/// Streams the pairs of a range at `ts` as batches of puts. There is at least one batch, and only the last has a checkpoint.
pub(super) fn batches(source: &Source, range: KeyRange, ts: Ts) -> BoxStream<'static, Result<ChangeBatch, WatchError>> {
    let pairs = match source {
        Source::Raw(client) => client.scan(range, ScanOptions::default()),
        Source::Txn(client) => client.snapshot(ts).scan(range, ScanOptions::default()),
    };
    let read = move |(source, pairs): (Source, Option<Pairs>)| async move {
        let Some(mut pairs) = pairs else { return Ok(None) };
        let (changes, is_last) = match read_batch(&mut pairs, ts).await {
            Ok(read) => read,
            Err(error) => return Err(explain(&source, ts, error).await),
        };
        let batch = ChangeBatch {
            changes,
            checkpoint: if is_last { ts } else { Ts(0) },
            snapshot: true,
        };
        Ok(Some((batch, (source, (!is_last).then_some(pairs)))))
    };
    stream::try_unfold((source.clone(), Some(pairs)), read).boxed()
}

/// Reads the changes of one batch, and returns whether the scan has ended.
async fn read_batch(pairs: &mut Pairs, ts: Ts) -> Result<(Vec<Change>, bool), Error> {
    let (mut changes, mut bytes) = (Vec::new(), 0);
    while bytes < BATCH_BYTES {
        match pairs.next().await {
            None => return Ok((changes, true)),
            Some(Ok((key, value))) => {
                let change = Change {
                    value,
                    ..Change::new(ChangeKind::Put, key, ts)
                };
                bytes += change.size();
                changes.push(change);
            }
            Some(Err(error)) if error.hint() == Hint::Retry => {
                tracing::warn!(error = %base::log::chain(&error), "retry the snapshot of a watch");
                tokio::time::sleep(BACKOFF).await;
            }
            Some(Err(error)) => return Err(error),
        }
    }
    Ok((changes, false))
}

/// Reports a failed read as a checkpoint that is too old, if GC or a break in history has passed it.
async fn explain(source: &Source, checkpoint: Ts, error: Error) -> WatchError {
    let Router { pd, form, .. } = source.router();
    let oldest = match form {
        _ if error.abort_kind() == Some(AbortKind::BrokenHistory) => {
            tracing::warn!(%error, "a watch cannot read its snapshot");
            pd.timestamp().await
        }
        KeyForm::V2 { .. } if pd.is_ferrite() => pd.keyspace_safe_point(form.keyspace_id()).await,
        _ => pd.gc_safe_point().await,
    };
    match oldest {
        Ok(oldest) if checkpoint < oldest => WatchError::CheckpointTooOld { checkpoint, oldest },
        _ => error.into(),
    }
}
