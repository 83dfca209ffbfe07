//! [`Expected`]: the checksums that the target range must have after a restore, one segment at a time.
//!
//! The stores compute them from the files before anything is deleted. That also verifies the files, and counts the live pairs.
//! The final comparison then costs one scan on the leaders. A segment's files are read again only if its checksums differ. That
//! happens if raw pairs have expired in the meantime, which the second comparison leaves out on both sides.

use std::collections::BTreeSet;
use std::time::Duration;

use backup::remote::Route;
use backup::{Coverage, Error, Progress, Report, Result, checksum, span};
use futures::{StreamExt, TryStreamExt, stream};
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{Checksum, ChecksumFilesRequest, ChecksumRegionRequest, Span};

use super::work::Work;
use crate::Cluster;

/// Pairs that expire within this time are not compared. It covers the scan of one segment, and the skew of the stores' clocks.
const EXPIRY_MARGIN: Duration = Duration::from_secs(1200);

#[derive(Debug, PartialEq)]
struct Segment {
    span: Span,
    /// The indexes of the parts that overlap it.
    parts: Vec<usize>,
}

pub struct Expected {
    segments: Vec<(Segment, Checksum)>,
    /// The sums leave out the raw pairs that had expired by this Unix time.
    expiry_cutoff_seconds: u64,
}

impl Expected {
    /// Has the stores read the files, in parallel.
    pub async fn read(cluster: &Cluster, work: &Work, report: Report<'_>) -> Result<Expected> {
        let expiry_cutoff_seconds = now_seconds(cluster).await?;
        let extents = Vec::from_iter(work.parts.iter().map(|part| (part.layer, &part.span)));
        let mut progress = Progress::start("check", work.summary.totals.bytes, report);
        let all = Vec::from_iter(work.spans.iter().flat_map(|span| cut(span, &extents)));
        let sums = stream::iter(all).enumerate().map(async |(turn, segment)| {
            let sum = sum_files(cluster, work, &segment, expiry_cutoff_seconds, turn).await;
            sum.map(|sum| (segment, sum))
        });
        let (mut sums, mut segments) = (sums.buffer_unordered(cluster.concurrency()), Vec::new());
        while let Some((segment, sum)) = sums.try_next().await? {
            let parts = segment.parts.iter().map(|index| &work.parts[*index]);
            let starting = parts.filter(|part| span::contains(&segment.span, &part.span.start));
            let bytes: u64 = starting.map(|part| part.file.bytes).sum();
            progress.advance(bytes, bytes, report);
            if segment.parts.is_empty() {
                // Its regions can be compared in parallel.
                let spans = cluster.partition(&[segment.span]).await?;
                segments.extend(spans.into_iter().map(|span| (Segment { span, parts: Vec::new() }, sum)));
            } else {
                segments.push((segment, sum));
            }
        }
        Ok(Expected {
            segments,
            expiry_cutoff_seconds,
        })
    }

    /// The number of selected pairs that no later layer deletes, and that have not expired.
    pub fn pairs(&self) -> u64 {
        self.segments.iter().map(|(_, sum)| checksum::live_pairs(sum)).sum()
    }

    /// The number of selected pairs that no client will be able to read.
    pub fn expired_pairs(&self) -> u64 {
        self.segments
            .iter()
            .map(|(_, sum)| sum.expired_pairs + sum.omitted_pairs)
            .sum()
    }

    pub fn warning(&self, work: &Work) -> Option<String> {
        match (self.pairs(), self.expired_pairs()) {
            (0, _) => Some(format!("the backup has no pairs for {}", work.coverage())),
            (live, expired @ 1..) if work.revival.is_none() => Some(format!(
                "{expired} of the {} selected pairs have expired; pass --revive-expired to restore them without their expiry",
                live + expired
            )),
            _ => None,
        }
    }

    /// Returns the number of compared pairs that are live, or fails with [`Error::Mismatch`].
    pub async fn compare(&self, cluster: &Cluster, work: &Work, report: Report<'_>) -> Result<u64> {
        let mut progress = Progress::start("verify", self.segments.len() as u64, report);
        let comparisons = stream::iter(0..self.segments.len()).map(async |turn| {
            let (segment, expected) = &self.segments[turn];
            let found = sum_target(cluster, &segment.span, self.expiry_cutoff_seconds).await?;
            if checksum::is_equal(&found, expected) {
                return Ok(checksum::live_pairs(&found));
            }
            compare_with_files(cluster, work, segment, turn).await
        });
        let (mut comparisons, mut pairs) = (comparisons.buffer_unordered(cluster.concurrency()), 0);
        while let Some(compared) = comparisons.try_next().await? {
            pairs += compared;
            progress.advance(1, 0, report);
        }
        Ok(pairs)
    }
}

async fn compare_with_files(cluster: &Cluster, work: &Work, segment: &Segment, turn: usize) -> Result<u64> {
    let expiry_cutoff_seconds = now_seconds(cluster).await? + EXPIRY_MARGIN.as_secs();
    let found = sum_target(cluster, &segment.span, expiry_cutoff_seconds).await?;
    match sum_files(cluster, work, segment, expiry_cutoff_seconds, turn).await? {
        expected if checksum::is_equal(&expected, &found) => Ok(checksum::live_pairs(&found)),
        expected => Err(Error::Mismatch {
            keys: Coverage::of(cluster.api, std::slice::from_ref(&segment.span)),
            found: found.pairs,
            expected: expected.pairs,
        }),
    }
}

async fn sum_files(
    cluster: &Cluster,
    work: &Work,
    segment: &Segment,
    expiry_cutoff_seconds: u64,
    turn: usize,
) -> Result<Checksum> {
    if segment.parts.is_empty() {
        return Ok(Checksum::default());
    }
    let mut parts = Vec::from_iter(segment.parts.iter().map(|index| &work.parts[*index]));
    parts.sort_by_key(|part| std::cmp::Reverse(part.layer));
    let attempt = async |store| {
        let mut files = Vec::new();
        for part in &parts {
            files.push(part.stored_file(cluster, &segment.span, work.rewrite.as_ref()).await?);
        }
        let request = ChecksumFilesRequest {
            span: Some(segment.span.clone()),
            files,
            rewrite: work.rewrite.clone(),
            revival: work.revival,
            expiry_cutoff_seconds,
        };
        let call = async |channel| BackupStoreClient::new(channel).checksum_files(request).await;
        cluster.call_store(store, call).await
    };
    cluster.call_any_store(turn, attempt).await
}

async fn sum_target(cluster: &Cluster, span: &Span, expiry_cutoff_seconds: u64) -> Result<Checksum> {
    let mut sum = Checksum::default();
    let step = async |route: Route| {
        let request = ChecksumRegionRequest {
            target: Some(cluster.region_span(&route)),
            expiry_cutoff_seconds,
            ts: 0,
        };
        let call = async |channel| BackupStoreClient::new(channel).checksum_region(request).await;
        checksum::add(&mut sum, cluster.call_store(route.leader.store_id, call).await?);
        Ok(route.span.end)
    };
    cluster.walk(span.clone(), step).await?;
    Ok(sum)
}

/// Pairs expire by the clock, and timestamps can be hours ahead of it.
async fn now_seconds(cluster: &Cluster) -> Result<u64> {
    let now = cluster.timestamp().await?;
    Ok(cluster.clock_map().await?.time_of(now).seconds())
}

/// Cuts `span` wherever a second part of one layer starts, so that a segment overlaps at most two parts of each layer.
/// `parts` has the layer and span of each.
fn cut(span: &Span, parts: &[(usize, &Span)]) -> Vec<Segment> {
    let mut own = Vec::from_iter((0..parts.len()).filter(|index| parts[*index].1.family == span.family));
    own.sort_by_key(|index| &parts[*index].1.start);
    let mut current = Segment {
        span: span.clone(),
        parts: Vec::new(),
    };
    let (mut segments, mut layers) = (Vec::new(), BTreeSet::new());
    for index in own {
        let (layer, Span { start, .. }) = parts[index];
        if !layers.insert(layer) {
            let continuing = current
                .parts
                .iter()
                .filter(|other| span::is_before(start, &parts[**other].1.end));
            let next = Segment {
                span: Span {
                    start: start.clone(),
                    ..span.clone()
                },
                parts: continuing.copied().collect(),
            };
            current.span.end = start.clone();
            segments.push(std::mem::replace(&mut current, next));
            layers = BTreeSet::from([layer]);
        }
        current.parts.push(index);
    }
    segments.push(current);
    segments
}

#[cfg(test)]
mod tests {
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
    fn segments_cover_the_span_and_list_every_overlapping_part() {
        let parts = [(0, "b-d"), (0, "d-f"), (0, "h-k"), (1, "c-i"), (1, "x-")].map(|(layer, text)| (layer, span(text)));
        let parts = Vec::from_iter(parts.iter().map(|(layer, span)| (*layer, span)));
        let expected = [("a-d", vec![0, 3]), ("d-h", vec![3, 1]), ("h-", vec![3, 2, 4])];
        assert_eq!(
            cut(&span("a-"), &parts),
            expected.map(|(text, parts)| Segment { span: span(text), parts })
        );
        assert_eq!(cut(&span("a-"), &[])[0].span, span("a-"));
    }
}
