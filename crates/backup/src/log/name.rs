//! The names of a track's files. Each starts with a timestamp of 20 digits, so they sort by time.

use std::fmt;

use base::Ts;

const TS_DIGITS: usize = 20;
pub const STANDBY_SUFFIX: &str = "_standby";

/// Describes a segment, so that a listing is enough to find the restorable times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentName {
    /// The segment has the changes after `from`, up to and including `to`.
    pub from: Ts,
    pub to: Ts,
    /// The latest time that can be restored with this segment and the earlier ones, or zero. See `recovery::follower::Pending`.
    pub confirmed: Ts,
    /// Random, so that two followers never write the same file.
    pub id: String,
    /// The number of change files.
    pub files: u32,
    pub kind: SegmentKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentKind {
    Plain,
    /// It records gaps.
    Gaps,
    /// It is empty. If the next one is empty too, that one replaces it.
    Idle,
}

impl SegmentKind {
    fn extension(self) -> &'static str {
        match self {
            SegmentKind::Plain => "segment",
            SegmentKind::Gaps => "gaps",
            SegmentKind::Idle => "idle",
        }
    }
}

impl SegmentName {
    /// Returns `None` for any other file.
    pub fn parse(file: &str) -> Option<SegmentName> {
        let (stem, extension) = file.split_once('.')?;
        let [to, from, confirmed, id, files] = Vec::from_iter(stem.split('_'))[..] else {
            return None;
        };
        let mut kinds = [SegmentKind::Plain, SegmentKind::Gaps, SegmentKind::Idle].into_iter();
        let name = SegmentName {
            from: Ts(from.parse().ok()?),
            to: Ts(to.parse().ok()?),
            confirmed: Ts(confirmed.parse().ok()?),
            id: id.to_owned(),
            files: files.parse().ok()?,
            kind: kinds.find(|kind| kind.extension() == extension)?,
        };
        (name.from <= name.to && name.confirmed <= name.to && name.to_string() == file).then_some(name)
    }

    /// Returns true if the follower started here without continuing an earlier segment. Only a start at a handover is confirmed.
    pub fn is_start(&self) -> bool {
        self.from == self.to && [Ts(0), self.to].contains(&self.confirmed)
    }

    pub fn change_files(&self) -> impl Iterator<Item = String> {
        (0..self.files).map(|index| change_file(self.from, &self.id, index))
    }

    /// The segment's own file, and its change files.
    pub fn all_files(&self) -> Vec<String> {
        self.change_files().chain([self.to_string()]).collect()
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (to, from, confirmed) = (prefix(self.to), self.from.0, self.confirmed.0);
        write!(
            f,
            "{to}_{from}_{confirmed}_{}_{}.{}",
            self.id,
            self.files,
            self.kind.extension()
        )
    }
}

pub fn prefix(ts: Ts) -> String {
    format!("{:0TS_DIGITS$}", ts.0)
}

/// The name of a change file of the segment that starts after `from`.
pub fn change_file(from: Ts, id: &str, index: u32) -> String {
    format!("{}_{id}_{index}.changes", prefix(from))
}

/// The inverse of [`change_file`]. Returns `None` for any other file.
pub fn parse_change_file(file: &str) -> Option<(Ts, &str, u32)> {
    let (from, rest) = file.strip_suffix(".changes")?.split_once('_')?;
    let (id, index) = rest.split_once('_')?;
    let (from, index) = (Ts(from.parse().ok()?), index.parse().ok()?);
    (change_file(from, id, index) == file).then_some((from, id, index))
}

/// The name of the file that states that a standby has written to the keys after the track had confirmed this time.
pub fn standby_marker(confirmed: Ts) -> String {
    format!("{}{STANDBY_SUFFIX}", prefix(confirmed))
}

/// The name of a file with which an idle follower tests the storage. It deletes the file at once.
pub fn probe(checkpoint: Ts) -> String {
    format!("{}_probe", prefix(checkpoint))
}

/// The timestamp at the start of a name. Files of other programs have none.
pub fn timestamp(file: &str) -> Option<Ts> {
    let (digits, _) = file.split_once('_').filter(|(digits, _)| digits.len() == TS_DIGITS)?;
    digits.parse().ok().map(Ts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_segments_parse() {
        let file = "00000000000000000030_10_25_ab_2.gaps";
        let name = SegmentName::parse(file).unwrap();
        assert_eq!((name.from, name.to, name.confirmed), (Ts(10), Ts(30), Ts(25)));
        assert_eq!((name.kind, name.to_string().as_str()), (SegmentKind::Gaps, file));
        let files = Vec::from_iter(name.change_files());
        assert_eq!(
            files,
            ["00000000000000000010_ab_0.changes", "00000000000000000010_ab_1.changes"]
        );
        assert_eq!(timestamp(&files[0]), Some(Ts(10)));
        for other in [
            "00000000000000000030_10_25_ab_2.gaps.partial-x",
            "00000000000000000030_40_25_ab_2.gaps",
            "30_10_25_ab_2.gaps",
            &files[0],
            "notes_1.txt",
        ] {
            assert_eq!(SegmentName::parse(other), None, "{other}");
        }
        assert_eq!(timestamp("2026_notes.txt"), None);
    }
}
