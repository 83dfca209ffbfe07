//! Reads a key range for an export, through the regions' leaders.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use backup::retry::{Limit, Retry};
use base::Ts;
use base::log::chain;
use client::KeyRange;

use super::origin::Origin;
use super::source::Source;
use super::{Context, Dataset, Error, Notice, Notify, Record, Result, Totals, TtlPolicy, Unready};

/// How long a killed export delays GC.
const SAFE_POINT_TTL: Duration = Duration::from_secs(600);
/// An export takes a new snapshot if a break in history makes its snapshot unreadable before it has written a record.
const RETRY: Retry = Retry::every(Duration::ZERO, Limit::Attempts(4));

/// Passes the records to `write` in key order. Also returns the snapshot of transactional data.
pub async fn export(
    from: &Dataset,
    range: &KeyRange,
    ttl: Option<TtlPolicy>,
    notify: Notify<'_>,
    mut write: impl AsyncFnMut(&[Record]) -> io::Result<()>,
) -> Result<(Totals, Option<Ts>)> {
    let origin = Origin::new(from, range);
    let mut source = Source::new(from, ttl).await?;
    let was_complete = warn_if_incomplete(&origin, notify).await?;
    let (mut is_retry, has_written) = (false, Cell::new(false));
    let attempt = async || {
        if std::mem::replace(&mut is_retry, true) {
            source.ts = from.pd().timestamp().await?;
        }
        let write = async |records: &[Record]| {
            has_written.set(true);
            write(records).await.map_err(Error::Output)
        };
        let copy = source.copy(Some(notify), range.clone(), write);
        let outcome = source.protect("export", SAFE_POINT_TTL, copy).await;
        source.release("export").await;
        outcome
    };
    let totals = RETRY
        .run(attempt, |error| error.is_snapshot_broken() && !has_written.get())
        .await?;
    if was_complete {
        match origin.check_since(source.ts).await {
            // The stores reject the reads of a snapshot that has changed.
            Err(error) if from.is_txn() => notify(Notice::ExportIncomplete {
                error: chain(&error).to_string(),
            }),
            checked => checked.context("the exported data may be wrong; repeat the command")?,
        }
    }
    Ok((totals, from.is_txn().then_some(source.ts)))
}

/// Returns true if there was nothing to warn about. An export is also how an operator saves what is left, so it does not fail.
async fn warn_if_incomplete(origin: &Origin, notify: Notify<'_>) -> Result<bool> {
    match origin.snapshot().await {
        Ok(snapshot) if !snapshot.is_recovery_point => return Ok(true),
        Ok(_) => notify(Notice::ExportOfStandby),
        Err(Error::Unready(Unready(error))) => notify(Notice::ExportIncomplete { error }),
        Err(error) => return Err(error),
    }
    Ok(false)
}
