//! Reads every file of a log.

use base::{ClockMap, Ts};
use futures::{StreamExt, stream};
use proto::ferrite_backup::{Contents, DataFile};

use super::name::SegmentName;
use super::verifier::{Local, Verifier};
use super::{Hole, Log, Track};
use crate::directory::Directory;
use crate::summary::Totals;
use crate::{Error, Location, Progress, Report, Result};

/// The result of [`verify`].
#[derive(Default)]
pub struct LogSummary {
    /// Empty for an old log without an identity.
    pub id: String,
    pub clock: ClockMap,
    /// Those of lost files are among the errors too.
    pub holes: Vec<Hole>,
    pub segments: u64,
    /// Of the changes and of the ranges that were exported again.
    pub totals: Totals,
    /// The files that are bad or missing.
    pub errors: Vec<Error>,
}

/// Checks the files of the log at `location`, and that no segment is missing. Returns `None` if it is not a log.
pub async fn verify(location: &Location, report: Report<'_>) -> Result<Option<LogSummary>> {
    let Some(log) = Log::read(Directory::open(location.clone())?).await? else {
        return Ok(None);
    };
    verify_after(log, Ts(0), &Local, report).await.map(Some)
}

/// Like [`verify`], for the segments that end after `ts`.
pub async fn verify_after(mut log: Log, ts: Ts, verifier: &impl Verifier, report: Report<'_>) -> Result<LogSummary> {
    let is_new = |name: &&SegmentName| name.to > ts;
    let mut summary = LogSummary::default();
    summary.errors.extend(log.clock_error.take());
    match super::read_tenants(&log.directory, log.ownership.branch()).await {
        Err(error) if error.is_bad_backup() => summary.errors.push(error),
        read => drop(read?),
    }
    let total = log
        .tracks
        .iter()
        .map(|track| track.segments.iter().filter(is_new).count() as u64)
        .sum();
    let mut progress = Progress::start("verify", total, report);
    for track in &log.tracks {
        summary.errors.extend(missing_files(track, ts, &log.clock));
        let mut checks = stream::iter(track.segments.iter().filter(is_new))
            .map(|name| verify_segment(track, name, verifier))
            .buffered(verifier.concurrency());
        while let Some(checked) = checks.next().await {
            match checked {
                Err(error) if error.is_bad_backup() => summary.errors.push(error),
                checked => summary.totals = [summary.totals, Totals::of(checked?.iter())].into_iter().sum(),
            }
            progress.advance(1, 0, report);
        }
    }
    summary.errors.extend(log.verify_etcd_keys(ts).await?);
    summary.segments = total;
    (summary.id, summary.holes) = (super::read_id(&log.directory).await?, log.holes());
    summary.clock = log.clock;
    Ok(summary)
}

/// Returns the segment's data files.
async fn verify_segment(track: &Track, name: &SegmentName, verifier: &impl Verifier) -> Result<Vec<DataFile>> {
    let (directory, segment) = (&track.directory, track.read(name).await?);
    for file in &segment.changes {
        let contents = Contents {
            span: Some(track.span.clone()),
            ts: name.to.0,
            changes_after_ts: Some(name.from.0),
        };
        verifier.verify(directory, file, contents).await?;
    }
    let mut files = segment.changes;
    for replacement in segment.replacements {
        for piece in replacement.pieces {
            let contents = Contents {
                span: piece.span,
                ts: replacement.ts,
                changes_after_ts: None,
            };
            let file = piece.file.unwrap_or_default();
            verifier.verify(directory, &file, contents).await?;
            files.push(file);
        }
    }
    Ok(files)
}

fn missing_files(track: &Track, ts: Ts, clock: &ClockMap) -> Vec<Error> {
    let mut paths = Vec::new();
    for name in track.files.segments() {
        let absent = track.files.missing_file(&name);
        // The follower may have written its changes again.
        let is_replaced = || {
            track
                .segments
                .iter()
                .any(|whole| whole.from <= name.from && name.to <= whole.to)
        };
        paths.extend(
            absent
                .filter(|_| name.to > ts && !is_replaced())
                .map(|file| track.directory.show(&file)),
        );
    }
    if let Some(Error::Missing { path }) = track.missing_end(ts)
        && !paths.contains(&path)
    {
        paths.push(path);
    }
    for hole in track
        .holes()
        .iter()
        .filter(|hole| !hole.is_interruption && hole.times.to > ts)
    {
        let (directory, times) = (&track.directory.location, hole.times.display(clock));
        paths.push(format!("the part of {directory} from {times}"));
    }
    paths.into_iter().map(|path| Error::Missing { path }).collect()
}
