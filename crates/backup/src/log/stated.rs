//! [`Stated`]: how far the follower has said that a track reaches.
//!
//! A missing segment leaves a hole only if a later one exists, so a track alone cannot show that it has lost its end. After each
//! segment that is not idle, the follower therefore writes a *statement*: an empty file that is named after that segment.
//!
//! ```text
//! REACH/txn_SEGMENT.reach    the track `txn` has this segment; written after it
//! log/REACH_txn              the track has statements; written after the first one
//! log/txn/SEGMENT
//! ```
//!
//! The statements are next to the log, so they also show that the whole log is missing. No file is overwritten, and an old statement
//! that cannot be deleted stays true. An idle segment needs none, because it leads to the same data as the segments before it.

use std::collections::VecDeque;

use base::Ts;

use super::name::SegmentName;
use super::{HEADER, TRACKS, Track, track_name};
use crate::directory::Directory;
use crate::ownership::{Branch, Ownership};
use crate::{Error, Result};

/// The name of the statements' directory.
pub const DIRECTORY: &str = "REACH";
const SUFFIX: &str = ".reach";
/// A copy lists its files first, and skips those that vanish. With a segment every 10 seconds, it may take an hour.
const KEPT: usize = 360;
/// Statements accumulate while the storage forbids deletes. Each new one deletes this many at most.
const DISCARDS_MAX: usize = 2;

/// The default describes a track from before the cluster level had statements.
#[derive(Default)]
pub struct Stated {
    /// The segments that have a statement, in ascending order of their ends.
    pub(super) segments: Vec<SegmentName>,
    is_required: bool,
    /// The track must have a statement, and has none.
    is_lost: bool,
}

/// Adds the statements of one track.
pub struct Writer {
    log: Directory,
    statements: Directory,
    track: &'static str,
    written: VecDeque<SegmentName>,
    is_required: bool,
}

/// The names of all statements. List them after the files of `log`, and before those of its tracks.
pub(super) async fn list(parent: &Directory) -> Result<Vec<String>> {
    parent.join(DIRECTORY)?.names_after("").await
}

/// Returns how far the log of `parent` has reached, if its header is missing. Its other files may be missing too.
pub(crate) async fn end_of_lost_log(parent: &Directory, ownership: &Ownership) -> Result<Option<Ts>> {
    let (log, statements, mut end) = (parent.join(super::DIRECTORY)?, list(parent).await?, None);
    for track in TRACKS {
        let files = log.join(track)?.collect_names::<super::FileSet>().await?.files;
        let segments = files.segments().chain(parse(&statements, track));
        let own = segments.filter(|name| ownership.has(Branch::of_segment(&name.id), name.to));
        end = end.max(own.map(|name| name.to).max());
    }
    // A follower may have just started the log.
    let is_lost = end.is_some() && !log.exists(HEADER).await?;
    Ok(end.filter(|_| is_lost))
}

/// The name of the file in the log's directory that requires a statement of this track.
pub(super) fn marker(track: &str) -> String {
    format!("{DIRECTORY}_{track}")
}

impl Stated {
    pub(super) fn new(statements: &[String], track: &str, is_required: bool) -> Stated {
        let mut segments = Vec::from_iter(parse(statements, track));
        segments.sort_by_key(|name| (name.to, name.confirmed));
        Stated {
            is_lost: is_required && segments.is_empty(),
            segments,
            is_required,
        }
    }

    /// Returns false if nothing would show that the track has lost its end.
    pub fn is_required(&self) -> bool {
        self.is_required
    }
}

impl Track {
    /// Gives the copy of the log in `parent` the statement of the last of its `segments` that has one.
    pub(crate) async fn copy_statement(&self, parent: &Directory, segments: &[&SegmentName]) -> Result<()> {
        let Some(last) = self.stated.segments.iter().rfind(|stated| segments.contains(stated)) else {
            return Ok(());
        };
        let track = track_name(&self.span);
        parent.join(DIRECTORY)?.create_message(&file(track, last), &()).await?;
        parent.join(super::DIRECTORY)?.create_message(&marker(track), &()).await
    }

    /// Returns the files that state a segment which ends before `ts`. The last statement is never among them.
    pub(crate) fn statements_before(&self, ts: Ts) -> Vec<String> {
        let earlier = self.stated.segments.iter().rev().skip(1).filter(|name| name.to < ts);
        earlier.rev().map(|name| file(track_name(&self.span), name)).collect()
    }

    /// Returns the missing file if the track may have lost changes after `ts` at its end.
    pub fn missing_end(&self, ts: Ts) -> Option<Error> {
        if self.stated.is_lost {
            let statements = self.directory.location.join(&format!("../../{DIRECTORY}"));
            let path = format!("{statements}/{}_*{SUFFIX}", track_name(&self.span));
            return Some(Error::Missing { path });
        }
        let stated = self.stated.segments.last().filter(|stated| stated.to > ts)?;
        // The follower may have written its changes again.
        let reaches = |name: &SegmentName| name.to >= stated.to && name.confirmed >= stated.confirmed;
        if self.segments.iter().any(reaches) {
            return None;
        }
        let file = self.files.missing_file(stated).unwrap_or_else(|| stated.to_string());
        let path = self.directory.show(&file);
        Some(Error::Missing { path })
    }
}

impl Writer {
    pub fn new(track: &Track) -> Result<Writer> {
        let log = track.directory.join("..")?;
        Ok(Writer {
            statements: log.join("..")?.join(DIRECTORY)?,
            log,
            track: track_name(&track.span),
            written: track.stated.segments.iter().cloned().collect(),
            is_required: track.stated.is_required,
        })
    }

    /// Returns true if the track has had a statement.
    pub fn has_begun(&self) -> bool {
        self.is_required
    }

    /// States that the track has `segment`, which must not be idle.
    pub async fn write(&mut self, segment: &SegmentName) -> Result<()> {
        self.statements.create_message(&file(self.track, segment), &()).await?;
        self.written.push_back(segment.clone());
        if !self.is_required {
            self.log.create_message(&marker(self.track), &()).await?;
            self.is_required = true;
        }
        let excess = self.written.len().saturating_sub(KEPT).min(DISCARDS_MAX);
        for old in Vec::from_iter(self.written.drain(..excess)) {
            self.statements.discard(&file(self.track, &old)).await;
        }
        Ok(())
    }
}

fn file(track: &str, segment: &SegmentName) -> String {
    format!("{track}_{segment}{SUFFIX}")
}

fn parse(statements: &[String], track: &str) -> impl Iterator<Item = SegmentName> {
    let segment = move |file: &String| SegmentName::parse(file.strip_prefix(track)?.strip_prefix('_')?.strip_suffix(SUFFIX)?);
    statements.iter().filter_map(segment)
}
