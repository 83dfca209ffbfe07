//! Delivers the values at the start of a watch.

use std::sync::Arc;
use std::time::Duration;

use base::{Ts, runtime};
use futures::StreamExt;
use futures::stream::{self, BoxStream};

use super::{BATCH_BYTES, Change, ChangeBatch, Puts, Source, WatchError};
use crate::route::Router;
use crate::{Error, ErrorCode, Hint, KeyRange};

/// The pause before a failed page is read again.
const BACKOFF: Duration = Duration::from_millis(100);

/// Streams the pairs of a range at `ts` as batches of puts. There is at least one batch, and only the last has a checkpoint.
pub(super) fn batches(source: &Arc<dyn Source>, range: KeyRange, ts: Ts) -> BoxStream<'static, Result<ChangeBatch, WatchError>> {
    let pairs = source.puts(range, ts);
    let read = move |(source, pairs): (Arc<dyn Source>, Option<Puts>)| async move {
        let Some(mut pairs) = pairs else { return Ok(None) };
        let (changes, is_last) = match read_batch(&mut pairs).await {
            Ok(read) => read,
            Err(error) => return Err(explain(&*source, ts, error).await),
        };
        let batch = ChangeBatch {
            changes,
            checkpoint: if is_last { ts } else { Ts(0) }.into(),
            snapshot: true,
        };
        Ok(Some((batch, (source, (!is_last).then_some(pairs)))))
    };
    stream::try_unfold((source.clone(), Some(pairs)), read).boxed()
}

/// Reads the changes of one batch, and returns whether the scan has ended.
async fn read_batch(pairs: &mut Puts) -> Result<(Vec<Change>, bool), Error> {
    let (mut changes, mut bytes) = (Vec::new(), 0);
    while bytes < BATCH_BYTES {
        match pairs.next().await {
            None => return Ok((changes, true)),
            Some(Ok(change)) => {
                bytes += change.size();
                changes.push(change);
            }
            Some(Err(error)) if error.hint() == Hint::Retry => {
                tracing::warn!(error = %base::log::chain(&error), "retry the snapshot of a watch");
                runtime::sleep(BACKOFF).await;
            }
            Some(Err(error)) => return Err(error),
        }
    }
    Ok((changes, false))
}

/// Reports a failed read as a checkpoint that is too old, if GC or a break in history has passed it.
async fn explain(source: &dyn Source, checkpoint: Ts, error: Error) -> WatchError {
    let Router { pd, form, .. } = source.router();
    let oldest = if error.last_code() == Some(ErrorCode::BrokenHistory) {
        tracing::warn!(%error, "a watch cannot read its snapshot");
        pd.timestamp().await
    } else {
        pd.safe_point_of(form).await
    };
    match oldest {
        Ok(oldest) if checkpoint < oldest => WatchError::CheckpointTooOld { checkpoint, oldest },
        _ => error.into(),
    }
}
