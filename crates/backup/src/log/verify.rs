//! Reads every file of a log.

use base::{ClockMap, Ts};
use futures::{StreamExt, stream};
use proto::ferrite_backup::DataFile;

use super::name::SegmentName;
use super::{Hole, Log, Track, changes};
use crate::blocking::unblock;
use crate::directory::Directory;
use crate::error::Defect;
use crate::stored;
use crate::summary::Totals;
use crate::{Error, Location, Progress, Report, Result, span};

const SEGMENTS_AT_ONCE: usize = 4;

/// The result of [`verify`].
#[derive(Default)]
pub struct LogSummary {
    /// Empty if only release 0.3.0 has written the log.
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

/// Checks the files of the log at `location`, and that no segment is missing between them. Returns `None` if it is not a log.
pub async fn verify(location: &Location, report: Report<'_>) -> Result<Option<LogSummary>> {
    let Some(mut log) = Log::read(Directory::open(location.clone())?).await? else {
        return Ok(None);
    };
    let (mut summary, mut files) = (LogSummary::default(), Vec::new());
    summary.errors.extend(log.clock_error.take());
    let total = log.tracks.iter().map(|track| track.segments.len() as u64).sum();
    let mut progress = Progress::start("verify", total, report);
    for track in &log.tracks {
        summary.errors.extend(missing_files(track, &log.clock));
        let mut checks = stream::iter(&track.segments)
            .map(|name| verify_segment(track, name))
            .buffered(SEGMENTS_AT_ONCE);
        while let Some(checked) = checks.next().await {
            match checked {
                Err(error) if error.is_bad_backup() => summary.errors.push(error),
                checked => files.extend(checked?),
            }
            progress.advance(1, 0, report);
        }
    }
    (summary.segments, summary.totals) = (total, Totals::of(files.iter()));
    (summary.id, summary.holes) = (super::read_id(&log.directory).await?, log.holes());
    summary.clock = log.clock;
    Ok(Some(summary))
}

/// Returns the segment's data files.
async fn verify_segment(track: &Track, name: &SegmentName) -> Result<Vec<DataFile>> {
    let (directory, segment) = (&track.directory, track.read(name).await?);
    for file in &segment.changes {
        let (body, span, times) = (directory.read_expected(file).await?, track.span.clone(), (name.from, name.to));
        let strays = unblock(move || {
            changes::decode(&body, |version| {
                !span::contains(&span, version.key) || version.commit_ts <= times.0 || version.commit_ts > times.1
            })
        });
        if !strays
            .await
            .map_err(|defect| directory.defective(&file.name, defect))?
            .is_empty()
        {
            return Err(directory.defective(&file.name, Defect::Corrupt("a change is outside its range or interval")));
        }
    }
    let mut files = segment.changes;
    for replacement in segment.replacements {
        for piece in replacement.pieces {
            let (span, file) = (span::of(&piece), piece.file.unwrap_or_default());
            stored::verify_file(directory, span, &file, Ts(replacement.ts)).await?;
            files.push(file);
        }
    }
    Ok(files)
}

fn missing_files(track: &Track, clock: &ClockMap) -> Vec<Error> {
    let mut paths = Vec::new();
    for name in track.files.iter().filter_map(|file| SegmentName::parse(file)) {
        let absent = name.change_files().find(|file| !track.files.contains(file));
        // The follower may have written its changes again.
        let is_replaced = || {
            track
                .segments
                .iter()
                .any(|whole| whole.from <= name.from && name.to <= whole.to)
        };
        paths.extend(absent.filter(|_| !is_replaced()).map(|file| track.directory.show(&file)));
    }
    for hole in track.holes().iter().filter(|hole| !hole.is_interruption) {
        let (directory, times) = (&track.directory.location, hole.times.display(clock));
        paths.push(format!("the part of {directory} from {times}"));
    }
    paths.into_iter().map(|path| Error::Missing { path }).collect()
}
