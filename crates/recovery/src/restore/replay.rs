//! [`Replay`]: turns a log into two more layers on top of its base, so that a restore to a time works like any other.
//!
//! 1. A replacement cuts its range out of the base and out of earlier replacements. Its own files form the first layer.
//! 2. The latest change of each key forms the second. The stores [sort](super::sort) these.

mod migrate;

use std::collections::BTreeMap;

use backup::catalog::Continuation;
use backup::log::{self, Interval, Log, clock, gaps, intervals, newest};
use backup::sort::Filter;
use backup::stored::is_removed;
use backup::{Coverage, Error, Location, Report, Result, span};
use base::Ts;
use bytes::Bytes;
use prost::Message;
use proto::ferrite_backup::{LogSegment, Manifest, Replacement, SourceTime, Span};
use proto::ferrite_tenant::Policy;
use proto::keyspacepb::KeyspaceMeta;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::sort::{Changes, FileList};
use super::source::{Part, Source};
use crate::tenants::Timeline;
use crate::{Cluster, owner};

/// The change files of this many segments are in memory in decoded form.
const SEGMENTS_AT_ONCE: usize = 64;

pub struct Replay {
    log: Log,
    ts: Ts,
    windows: Vec<Interval>,
    /// For each track, the timestamp after which its changes apply, its segments without their files, and those files.
    segments: Vec<(Ts, Vec<LogSegment>, FileList)>,
    base_files: u64,
    base_ts: Ts,
    base_source_times: Vec<SourceTime>,
}

/// What a log changes in its base.
#[derive(Default)]
pub struct Layers {
    /// Ascending by layer.
    pub parts: Vec<Part>,
    /// Differs if the changes are cut into other parts, to which a checkpoint does not apply.
    pub id: u64,
    /// For each selected family of the log.
    replaced: BTreeMap<i32, Replaced>,
}

/// The latest replacement of each key, as disjoint ranges by their start.
#[derive(Default)]
struct Replaced(BTreeMap<Bytes, (Span, Ts)>);

/// Moves `source`, which describes the backup with this `manifest`, along the log in `directory` to `ts`.
pub async fn extend(
    source: &mut Source,
    manifest: &Manifest,
    continuation: Continuation,
    directory: &Location,
    ts: Ts,
) -> Result<()> {
    let Continuation { log, windows, keyspaces } = continuation;
    let reaches = log.reaches(manifest).ok_or_else(|| Error::Base {
        location: source.summary.location.clone(),
        reason: "it was replaced while it was read".to_owned(),
    })?;

    let mut segments = Vec::new();
    for (track, reach) in log.tracks.iter().zip(reaches) {
        let names = track.segments.iter().filter(|name| name.to > reach.start && name.from < ts);
        let (mut read, mut files, mut latest) = (Vec::new(), FileList::default(), BTreeMap::new());
        for names in Vec::from_iter(names).chunks(SEGMENTS_AT_ONCE) {
            for mut segment in track.read_all(names.iter().copied()).await? {
                files.append(&std::mem::take(&mut segment.changes));
                migrate::keep_changed(&mut segment.keyspaces, &mut latest);
                read.push(segment);
            }
        }
        segments.push((reach.start, read, files));
    }
    let timeline = read_timeline(&log).await?;
    let mut then = timeline.at(ts);
    if timeline.knows(ts) {
        mark_removed(&mut then.keyspaces, &manifest.keyspaces);
    } else {
        let read = Vec::from_iter(segments.iter().flat_map(|(_, read, _)| read));
        then.keyspaces = migrate::restored_keyspaces(&log, ts, &manifest.keyspaces, &read, &keyspaces);
    }
    // A base may be newer than a file without events.
    let is_older = |of_base: &Policy| of_base.version <= then.policy.version;
    if timeline.knows(ts) || (then.policy.version > 0 && manifest.policy.as_ref().is_none_or(is_older)) {
        source.policy = Some(then.policy);
    }
    source.metadata.keyspaces = then.keyspaces;
    // The log has a gap for as long as they are incomplete.
    source.incomplete.clear();
    let (_, marker) = log.directory.read(log::HEADER).await?;
    source.probes.push((log.directory.location.clone(), marker));
    source.id = format!("{}@{}", source.id, ts.0);
    source.spans.clone_from(&log.header.spans);
    source.summary.base = Some(std::mem::replace(&mut source.summary.location, directory.to_string()));
    (source.summary.snapshot_ts, source.summary.snapshot_time) = (ts, log.clock.time_of(ts));
    source.replay = Some(Replay {
        log,
        ts,
        windows,
        segments,
        base_files: source.summary.totals.files,
        base_ts: Ts(manifest.snapshot_ts),
        base_source_times: std::mem::take(&mut source.summary.source_times),
    });
    Ok(())
}

/// Returns the timeline that the log has stored, or an empty one. `restore::access` reports a file that cannot be read.
async fn read_timeline(log: &Log) -> Result<Timeline> {
    let stored = match newest::read(&log.directory, &log.ownership.branch().prefix(log::TENANTS)).await {
        Err(error) if error.is_bad_backup() => None,
        read => read?,
    };
    Ok(Timeline::of_log(stored.unwrap_or_default(), &log.header.spans))
}

/// A base lacks the keys of a keyspace that was removed while it was taken, so that removal counts from its snapshot on.
fn mark_removed(keyspaces: &mut [KeyspaceMeta], of_base: &[KeyspaceMeta]) {
    for removed in of_base.iter().filter(|keyspace| is_removed(keyspace)) {
        if let Ok(at) = keyspaces.binary_search_by_key(&removed.id, |keyspace| keyspace.id) {
            keyspaces[at].clone_from(removed);
        }
    }
}

impl Replay {
    pub fn log_place(&self) -> u64 {
        owner::place_of(&self.log.directory.location)
    }

    /// Returns an error if the log does not determine all of the `selected` keys, apart from those of the `empty` keyspaces.
    pub async fn find_gap(&self, selected: &[Span], empty: &[u32]) -> Result<Option<Error>> {
        let selected = &span::without_keyspaces(selected, empty);
        let (log, found) = (&self.log, gaps::preventing(self.log.gaps(self.ts).await?, selected));
        let Some(gap) = found.iter().rfind(|gap| Interval::of_gap(gap).contains(self.ts)) else {
            return Ok(None);
        };
        let is_in_window = |ts: &Ts| self.windows.iter().any(|window| window.contains(*ts));
        let before = Some(log.last_outside_gaps(self.ts, selected).await?).filter(is_in_window);
        let after = Some(intervals::first_outside(self.ts, &Interval::of_gaps(&found))).filter(is_in_window);
        let mut nearest = Vec::from_iter(before.map(|ts| log::time(&log.clock, ts)));
        nearest.extend(after.map(|ts| clock::time_from(&log.clock, ts)));
        let advice = (!nearest.is_empty()).then(|| format!("restore {}, ", nearest.join(" or ")));
        Ok(Some(Error::Gap {
            keys: Coverage::of_any(log.api(), &gap.span.clone().unwrap_or_default()),
            cause: backup::migrate::gap_cause(gap),
            advice: advice.unwrap_or_default(),
        }))
    }

    /// Returns the keys that a switchover had moved to another cluster by this time.
    pub async fn source_times(&self) -> Result<Vec<SourceTime>> {
        let mut found = self.log.gaps(self.ts).await?;
        found.retain(|gap| gap.cause == gaps::SWITCHOVER && Interval::of_gap(gap).contains(self.ts));
        let mut times = Vec::new();
        for gap in found {
            let (span, after) = (gap.span, Ts(gap.after_ts));
            // No gap starts before its log. If the switchover is older, the base has its time.
            let of_base = self
                .base_source_times
                .iter()
                .filter(|old| after <= self.base_ts && span::overlap(old.span.as_slice(), span.as_slice()));
            let time_ms = of_base.map(|old| old.time_ms).fold(self.log.clock.time_of(after).0, u64::min);
            if times.iter().all(|known: &SourceTime| known.span != span) {
                times.push(SourceTime { span, time_ms });
            }
        }
        Ok(times)
    }

    /// Sorts the changes of the `selected` keys. The parts get the two layers from `layer` on.
    pub async fn layers(&self, cluster: &Cluster, selected: &[Span], layer: usize, report: Report<'_>) -> Result<Layers> {
        // A store that lacks access would otherwise report a missing change file.
        let (_, header) = self.log.directory.read(log::HEADER).await?;
        cluster.check_access(&self.log.directory.location, &header).await?;
        let mut layers = Layers::default();
        for (track, (start, segments, files)) in self.log.tracks.iter().zip(&self.segments) {
            let Some(span) = span::select(&track.span, selected) else {
                continue;
            };
            let mut replacements = Vec::from_iter(segments.iter().flat_map(|segment| &segment.replacements));
            replacements.retain(|replacement| start.0 < replacement.ts && replacement.ts <= self.ts.0);
            replacements.sort_by_key(|replacement| replacement.ts);
            let (replaced, location) = (layers.replaced.entry(span.family).or_default(), &track.directory.location);
            for replacement in replacements.into_iter().rev() {
                layers.parts.extend(replaced.add_earlier(replacement, layer, location));
            }
            let changes = Changes {
                directory: &track.directory,
                files,
                filter: Filter {
                    span,
                    after_ts: start.0,
                    until_ts: self.ts.0,
                    replaced: replaced.ranges(),
                },
                base_files: self.base_files,
            };
            for (piece, chunk) in Box::pin(changes.sort(cluster, report)).await? {
                let span = span::of(&piece);
                layers.id = xxh3_64_with_seed(&span.encode_to_vec(), layers.id);
                layers.parts.push(Part {
                    layer: layer + 1,
                    location: location.clone(),
                    file: piece.file.unwrap_or_default(),
                    span,
                    starts_region: false,
                    chunk: Some(chunk),
                });
            }
        }
        layers.parts.sort_by_key(|part| part.layer);
        Ok(layers)
    }
}

impl Layers {
    /// Returns what the replacements leave of a part of the base, and nothing if the log lacks its family.
    pub fn cut(&self, part: Part) -> Vec<Part> {
        let rest = self
            .replaced
            .get(&part.span.family)
            .map(|replaced| replaced.subtract(&part.span));
        Vec::from_iter(rest.into_iter().flatten().map(|span| Part {
            starts_region: part.starts_region && span.start == part.span.start,
            span,
            ..part.clone()
        }))
    }
}

impl Replaced {
    /// Adds a replacement that precedes all others. Returns the parts of its files that those leave.
    fn add_earlier(&mut self, replacement: &Replacement, layer: usize, location: &Location) -> Vec<Part> {
        let mut parts = Vec::new();
        for rest in replacement
            .span
            .iter()
            .flat_map(|span| self.subtract(span))
            .collect::<Vec<_>>()
        {
            parts.extend(replacement.pieces.iter().filter_map(|piece| {
                Some(Part {
                    layer,
                    location: location.clone(),
                    span: span::clip(piece.span.as_ref()?, &rest.start, &rest.end)?,
                    file: piece.file.clone()?,
                    starts_region: piece.starts_region,
                    chunk: None,
                })
            }));
            self.0.insert(rest.start.clone(), (rest, Ts(replacement.ts)));
        }
        parts
    }

    /// Returns the parts of `span` that are not replaced.
    fn subtract(&self, span: &Span) -> Vec<Span> {
        let first = self.preceding(&span.start).map_or(&span.start, |(range, _)| &range.start);
        let ranges = self.0.range::<Bytes, _>(first..).map(|(_, (range, _))| range);
        let (mut parts, mut rest) = (Vec::new(), Some(span.clone()));
        for range in ranges.take_while(|range| span::is_before(&range.start, &span.end)) {
            let Some(current) = rest else { break };
            if current.start < range.start {
                parts.push(Span {
                    end: range.start.clone(),
                    ..current.clone()
                });
            }
            rest = span::after(&current, &range.end);
        }
        parts.extend(rest);
        parts
    }

    fn ranges(&self) -> Vec<Replacement> {
        Vec::from_iter(self.0.values().map(|(span, ts)| Replacement {
            span: Some(span.clone()),
            ts: ts.0,
            pieces: Vec::new(),
        }))
    }

    /// The last range that starts at or before `key`.
    fn preceding(&self, key: &[u8]) -> Option<&(Span, Ts)> {
        use std::ops::Bound::{Included, Unbounded};
        let mut ranges = self.0.range::<[u8], _>((Unbounded, Included(key)));
        ranges.next_back().map(|(_, range)| range)
    }
}

#[cfg(test)]
mod tests {
    use proto::ferrite_backup::{DataFile, Piece};

    use super::*;

    fn span(text: &'static str) -> Span {
        let (start, end) = text.split_once('-').unwrap();
        Span {
            family: 0,
            start: start.into(),
            end: end.into(),
        }
    }

    #[test]
    fn a_later_replacement_hides_earlier_ones_and_the_base() {
        let (mut replaced, location) = (Replaced::default(), Location::parse("/log").unwrap());
        let mut add = |text, ts| {
            let piece = Piece {
                span: Some(span(text)),
                file: Some(DataFile::default()),
                ..Piece::default()
            };
            let replacement = Replacement {
                span: Some(span(text)),
                ts,
                pieces: vec![piece],
            };
            Vec::from_iter(
                replaced
                    .add_earlier(&replacement, 1, &location)
                    .into_iter()
                    .map(|part| part.span),
            )
        };
        assert_eq!(add("d-f", 9), [span("d-f")]);
        assert_eq!(add("x-", 8), [span("x-")]);
        assert_eq!(add("c-h", 7), ["c-d", "f-h"].map(span));
        assert_eq!(add("d-e", 6), []);
        assert_eq!(replaced.subtract(&span("-")), ["-c", "h-x"].map(span));
        assert_eq!(replaced.subtract(&span("e-j")), [span("h-j")]);
        assert_eq!(replaced.subtract(&span("j-k")), [span("j-k")]);
        assert_eq!(replaced.subtract(&span("y-z")), []);
        let ranges = Vec::from_iter(replaced.ranges().into_iter().map(|range| (range.span.unwrap(), range.ts)));
        assert_eq!(
            ranges,
            [("c-d", 7), ("d-f", 9), ("f-h", 7), ("x-", 8)].map(|(text, ts)| (span(text), ts))
        );
    }
}
