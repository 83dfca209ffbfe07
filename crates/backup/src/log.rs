//! The change log of a continuous backup. It lives in the directory `log`, next to the backups that it continues.
//!
//! The log has one *track* for transactional data and one for raw data. A track is a sequence of immutable *segments*, each
//! with all changes in an interval of timestamps. The state at a time is a backup (the *base*) plus the segments up to that time.
//!
//! Range deletions, ingestions and the other breaks in history create no versions, so a segment records them as *replacements*
//! of their range, which the stores export again. These cases leave a *gap*, an interval in which the log does not determine a
//! range:
//!
//! - A transactional range deletion also destroys the versions that the follower has not read yet. A recovery may lose some.
//! - Raw data has no snapshots, so an exported range is exact only once the changes made during the export are applied.
//! - The keys have no valid state during a restore, or while they are a standby.
//!
//! A *hole* is an interval that a whole track lacks. It ends the window, and the next one needs another base. Operators see it as a
//! gap for all keys.
//!
//! The follower also [states](stated) how far each track reaches, so that a lost end is a hole too.
//!
//! The catalog computes the windows from the names of the files alone. `docs/reference/formats.md` describes them.

pub mod changes;
pub mod clock;
pub mod etcd;
mod files;
pub mod gaps;
mod holes;
pub mod intervals;
mod listing;
pub mod name;
pub mod newest;
pub mod stated;
pub mod verifier;
mod verify;

use base::{ClockMap, Ts, WallTime};
use futures::{StreamExt, TryStreamExt, stream};
use proto::ferrite_backup::{self, Family, LogHeader, LogIdentity, LogSegment, LogTenants, Span};
use storage::ApiVersion;

pub use self::clock::time;
pub use self::files::FileSet;
pub use self::holes::Hole;
use self::name::{SegmentKind, SegmentName};
use self::stated::Stated;
pub use self::verify::{LogSummary, verify, verify_after};
use crate::directory::Directory;
use crate::error::Defect;
use crate::ownership::{self, Branch, Ownership};
use crate::{Error, Result};

/// The name of the log's directory.
pub const DIRECTORY: &str = "log";
/// The file with the [`LogHeader`].
pub const HEADER: &str = "LOG";
/// The file with the [`LogIdentity`].
pub const IDENTITY: &str = "ID";
/// The prefix of the file with the [`LogTenants`].
pub const TENANTS: &str = "TENANTS_";
pub const REQUESTS_AT_ONCE: usize = 16;
/// The directories of the transactional and the raw track.
const TRACKS: [&str; 2] = ["txn", "raw"];

/// The moment that a restore returns to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The newest point at which the selected keys can be restored, from a log or from a backup.
    Latest,
    Ts(Ts),
    /// Like `Ts`, but prefers a backup with this snapshot to the log.
    Snapshot(Ts),
    /// A time on the clock of the followed cluster.
    Time(WallTime),
}

/// The times from `from` to `to`, both inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interval {
    pub from: Ts,
    pub to: Ts,
}

/// A log as it was when its files were listed.
pub struct Log {
    pub directory: Directory,
    pub header: LogHeader,
    /// Of the directory above. The tracks have only the segments of its history.
    pub ownership: Ownership,
    pub tracks: Vec<Track>,
    /// It has no jumps if its file is corrupt or missing, which is `clock_error`.
    pub clock: ClockMap,
    pub clock_error: Option<Error>,
}

/// The part of a log that follows one family.
pub struct Track {
    pub span: Span,
    pub directory: Directory,
    /// The segments whose change files all exist, in ascending order of their start.
    pub segments: Vec<SegmentName>,
    pub files: FileSet,
    /// If this is false, the track changed during every listing, and may be much longer than `segments`.
    pub is_end_known: bool,
    pub stated: Stated,
}

/// Returns the ID of the log in `directory`, or an empty string if it has none that can be read.
pub async fn read_id(directory: &Directory) -> Result<String> {
    match directory.read_message::<LogIdentity>(IDENTITY).await {
        Err(error) if error.is_bad_backup() => Ok(String::new()),
        read => Ok(read?.0.id),
    }
}

/// Returns the newest record of the log in `directory`. Only a log without statements may have no such file at all. A copy lacks
/// it if the follower has replaced it meanwhile.
async fn read_tenants(directory: &Directory, branch: Branch) -> Result<Option<LogTenants>> {
    let found = newest::read(directory, &branch.prefix(TENANTS)).await?;
    if found.is_none() {
        let files = directory.list().await?.files;
        let is_stated = TRACKS.iter().any(|track| files.contains_key(&stated::marker(track)));
        if is_stated && !files.keys().any(|file| file.starts_with(TENANTS)) {
            let path = directory.show(&format!("{TENANTS}*"));
            return Err(Error::Missing { path });
        }
    }
    Ok(found)
}

impl Interval {
    pub fn of_gap(gap: &ferrite_backup::Gap) -> Interval {
        Interval {
            from: Ts(gap.after_ts.saturating_add(1)),
            to: Ts(gap.before_ts.saturating_sub(1)),
        }
    }

    /// The times that are in one of the gaps, as the result of [`intervals::union`].
    pub fn of_gaps(gaps: &[ferrite_backup::Gap]) -> Vec<Interval> {
        let times = gaps.iter().map(Interval::of_gap);
        intervals::union(times.filter(|times| times.from <= times.to).collect())
    }

    pub fn contains(self, ts: Ts) -> bool {
        self.from <= ts && ts <= self.to
    }

    /// The first and the last whole millisecond, so that `--to-time` with either one is within the interval.
    pub fn times(self, map: &ClockMap) -> [String; 2] {
        let last = time(map, self.to);
        [clock::time_from(map, self.from).min(last.clone()), last]
    }

    /// Formats the interval as `TIME to TIME`.
    pub fn display(self, map: &ClockMap) -> String {
        self.times(map).join(" to ")
    }

    pub(crate) fn intersect(self, other: Interval) -> Option<Interval> {
        let (from, to) = (self.from.max(other.from), self.to.min(other.to));
        (from <= to).then_some(Interval { from, to })
    }
}

impl Log {
    /// Opens the log of a directory of backups.
    pub async fn open(parent: &Directory) -> Result<Option<Log>> {
        Log::read(parent.join(DIRECTORY)?).await
    }

    /// Returns `None` if `directory` is not a log.
    pub async fn read(directory: Directory) -> Result<Option<Log>> {
        let files = directory.list().await?.files;
        if !files.contains_key(HEADER) {
            return Ok(None);
        }
        let (header, _) = directory.read_message::<LogHeader>(HEADER).await?;
        let families = Vec::from_iter(header.spans.iter().map(|span| Family::try_from(span.family).ok()));
        let (txn, raw) = (Some(Family::Txn), Some(Family::RawDefault));
        if families != [txn] && families != [raw] && families != [txn, raw] {
            return Err(directory.defective(HEADER, Defect::Corrupt("it has no valid key ranges")));
        }
        let parent = directory.join("..")?;
        // A statement follows its segment, so it is read first.
        let (statements, mut tracks) = (stated::list(&parent).await?, Vec::new());
        for span in &header.spans {
            let name = track_name(span);
            let stated = Stated::new(&statements, name, files.contains_key(&stated::marker(name)));
            tracks.push(Track::list(directory.join(name)?, span.clone(), stated).await?);
        }
        // A claim precedes the segments of its branch, so it is read after them.
        let ownership = Ownership::read(&parent).await?;
        let mut segments = tracks.iter().flat_map(|track| &track.segments);
        if segments.any(|name| !ownership.knows(Branch::of_segment(&name.id))) {
            let path = format!("a record in {}", parent.show(ownership::DIRECTORY));
            return Err(Error::Missing { path });
        }
        tracks.iter_mut().for_each(|track| track.drop_foreign(&ownership));
        // The follower stores a jump before the segments after it, so the clock is read last.
        let (clock, clock_error) = match clock::read(&directory, ownership.term().unwrap_or_default()).await {
            Err(error) if error.is_bad_backup() => (ClockMap::default(), Some(error)),
            read => (read?, None),
        };
        Ok(Some(Log {
            directory,
            header,
            ownership,
            tracks,
            clock,
            clock_error,
        }))
    }

    pub fn api(&self) -> ApiVersion {
        let is_v2 = self.header.api_version == ApiVersion::V2.name();
        if is_v2 { ApiVersion::V2 } else { ApiVersion::V1 }
    }

    /// The latest time that all tracks have confirmed, whether or not a backup leads to it.
    pub fn confirmed(&self) -> Ts {
        let of_track = |track: &Track| track.segments.iter().map(|name| name.confirmed).max();
        self.tracks.iter().map(of_track).min().flatten().unwrap_or_default()
    }

    /// Returns `None` if their file is damaged, or if the log is too old to have one.
    pub(crate) async fn tenants(&self) -> Result<Option<LogTenants>> {
        match read_tenants(&self.directory, self.ownership.branch()).await {
            Err(error) if error.is_bad_backup() => Ok(None),
            read => read,
        }
    }

    /// Returns at least the gaps that end after `ts`.
    pub async fn gaps(&self, ts: Ts) -> Result<Vec<ferrite_backup::Gap>> {
        let mut gaps = Vec::new();
        for track in &self.tracks {
            // A raw gap can end after its segment.
            let may_matter = |name: &&SegmentName| name.to >= ts || track.span.family() != Family::Txn;
            let names = track.segments.iter().filter(|name| name.kind == SegmentKind::Gaps);
            let segments = track.read_all(names.filter(may_matter)).await?;
            gaps.extend(segments.into_iter().flat_map(|segment| segment.gaps));
        }
        gaps.retain(|gap| self.api() != ApiVersion::V2 || gaps::may_have_keys(gap));
        Ok(gaps)
    }

    /// Returns the latest time up to `ts` at which the `selected` keys have no gap.
    pub async fn last_outside_gaps(&self, mut ts: Ts, selected: &[Span]) -> Result<Ts> {
        loop {
            let gaps = gaps::preventing(self.gaps(ts).await?, selected);
            let outside = intervals::last_outside(ts, &Interval::of_gaps(&gaps));
            if outside == ts {
                return Ok(ts);
            }
            ts = outside;
        }
    }

    /// The holes of all tracks, in ascending order.
    pub fn holes(&self) -> Vec<Hole> {
        let mut holes = Vec::from_iter(self.tracks.iter().flat_map(Track::holes));
        holes.sort_by_key(|hole| hole.times.from);
        holes
    }
}

impl Track {
    async fn list(directory: Directory, span: Span, stated: Stated) -> Result<Track> {
        let listed = listing::read(&directory).await?;
        let (files, is_end_known) = (listed.names, listed.is_end_known);
        let mut segments = Vec::from_iter(files.segments().filter(|name| files.missing_file(name).is_none()));
        segments.sort_by_key(|name| (name.from, name.to));
        Ok(Track {
            span,
            directory,
            segments,
            files,
            is_end_known,
            stated,
        })
    }

    fn drop_foreign(&mut self, ownership: &Ownership) {
        let is_own = |name: &SegmentName| ownership.has(Branch::of_segment(&name.id), name.to);
        self.segments.retain(is_own);
        self.stated.segments.retain(is_own);
        if ownership.branch() != Branch::default() {
            self.files.retain_segments(is_own);
        }
    }

    /// The segment after which the follower resumes.
    pub fn last(&self) -> Option<&SegmentName> {
        self.segments.iter().max_by_key(|name| (name.to, name.confirmed))
    }

    pub fn holes(&self) -> Vec<Hole> {
        let listed = self.files.segments().next_back().map(|name| name.to);
        let end = listed.max(self.stated.segments.last().map(|name| name.to));
        holes::find(&self.segments, end.unwrap_or_default(), track_name(&self.span))
    }

    /// The segment before the first hole after `ts`.
    pub fn last_before_hole(&self, ts: Ts) -> Option<&SegmentName> {
        let hole = self.holes().into_iter().find(|hole| hole.times.from > ts)?;
        let earlier = self.segments.iter().filter(|name| name.to < hole.times.from);
        earlier.max_by_key(|name| (name.to, name.confirmed))
    }

    /// An idle segment is not read, because the follower may have replaced it since it was listed.
    pub async fn read(&self, name: &SegmentName) -> Result<LogSegment> {
        if name.kind == SegmentKind::Idle {
            return Ok(LogSegment::default());
        }
        let file = name.to_string();
        let (segment, _) = self.directory.read_message::<LogSegment>(&file).await?;
        let has_its_files = segment.changes.iter().map(|file| file.name.clone()).eq(name.change_files());
        if has_its_files && segment.gaps.is_empty() != (name.kind == SegmentKind::Gaps) {
            Ok(segment)
        } else {
            Err(self.directory.defective(&file, Defect::Corrupt("it does not match its name")))
        }
    }

    pub async fn read_all<'a>(&self, names: impl Iterator<Item = &'a SegmentName>) -> Result<Vec<LogSegment>> {
        let reads = stream::iter(names).map(|name| self.read(name));
        reads.buffered(REQUESTS_AT_ONCE).try_collect().await
    }

    /// The files that hold only changes up to `ts`: first the segments, oldest first, and then their data. The last segment is
    /// never among them.
    pub fn files_up_to(&self, ts: Ts) -> [FileSet; 2] {
        // A backup finds the start of its replay in the segment that has confirmed `ts`, and that one may end there.
        let needed = self
            .segments
            .iter()
            .filter(|name| name.to > ts || name.confirmed == ts)
            .chain(self.last());
        let Some(floor) = needed.map(|name| name.from).min() else {
            return Default::default();
        };
        let segments = self.files.segments().filter(|name| name.from < floor);
        let is_old_data =
            |file: &String| name::timestamp(file).is_some_and(|ts| ts < floor) && SegmentName::parse(file).is_none();
        [
            segments.map(|name| name.to_string()).collect(),
            self.files.names().filter(is_old_data).collect(),
        ]
    }
}

/// The name of a track's directory.
pub fn track_name(span: &Span) -> &'static str {
    TRACKS[usize::from(span.family() != Family::Txn)]
}
