//! Reads a key range for an export, through the regions' leaders.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use backup::retry::{Limit, Retry};
use base::Ts;
use client::KeyRange;

use super::origin::Origin;
use super::source::Source;
use super::{Context, Dataset, Error, Notice, Notify, Record, Result, Totals, TtlPolicy, Unready};

/// How long a killed export delays GC.
const SAFE_POINT_TTL: Duration = Duration::from_secs(600);
/// An export takes a new snapshot if a break in history makes its snapshot unreadable before it has written a record.
const RETRY: Retry = Retry::every(Duration::ZERO, Limit::Attempts(4));

/// Passes the records to `write` in key order. Also returns the snapshot of transactional data. With
/// `accepts_stale`, a standby or a fenced cluster serves its recovery point.
pub async fn export(
    from: &Dataset,
    range: &KeyRange,
    ttl: Option<TtlPolicy>,
    accepts_stale: bool,
    notify: Notify<'_>,
    mut write: impl AsyncFnMut(&[Record]) -> io::Result<()>,
) -> Result<(Totals, Option<Ts>)> {
    let origin = Origin::new(from, range);
    let mut source = Source::new(from, ttl).await?;
    if origin.snapshot().await?.is_recovery_point && !accepts_stale {
        return Err(Unready("the keys are a standby; pass --stale to export its recovery point".to_owned()).into());
    }
    origin.check_no_migration().await?;
    let has_written = Cell::new(false);
    let attempt = async || {
        let (ts, time) = if accepts_stale {
            from.accept_stale(range).await?
        } else {
            (from.pd().timestamp().await?, None)
        };
        source.ts = ts;
        if let Some(time) = time.map(backup::log::clock::format) {
            notify(Notice::StaleExport { time });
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
    let checked = origin.check_since(source.ts).await;
    checked.context("the exported data may be wrong; repeat the command")?;
    Ok((totals, from.is_txn().then_some(source.ts)))
}
