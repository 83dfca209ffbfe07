//! [`Expected`]: the checksums that the target range must have after a restore, one segment at a time.
//!
//! The stores compute them from the files before anything is deleted. That also verifies the files, and counts the live pairs.
//! The final comparison then costs one scan on the leaders. A segment's files are read again only if its checksums differ. That
//! happens if raw pairs have expired in the meantime, which the second comparison leaves out on both sides.

use std::collections::BTreeSet;
use std::time::Duration;

use backup::remote::Route;
use backup::{Coverage, Error, Progress, Report, Result, checksum, span};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{Checksum, ChecksumFilesRequest, ChecksumRegionRequest, Span};

use super::batches::Batches;
use super::source::Part;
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
    /// One for each segment, which is 24 MB for a million regions.
    fingerprints: Vec<u64>,
    total: Checksum,
    /// The sums leave out the raw pairs that had expired by this Unix time.
    expiry_cutoff_seconds: u64,
}

impl Expected {
    /// Has the stores read the files, in parallel.
    pub async fn read(cluster: &Cluster, work: &Work, report: Report<'_>) -> Result<Expected> {
        let expiry_cutoff_seconds = now_seconds(cluster).await?;
        let mut progress = Progress::start("check", work.batches.remaining(0).await?.bytes, report);
        let sums = segments(&work.batches).enumerate().map(async |(turn, segment)| {
            let (span, parts) = segment?;
            let starting = parts.iter().filter(|part| span::contains(&span, &part.span.start));
            let bytes: u64 = starting.map(|part| part.file.bytes).sum();
            let sum = sum_files(cluster, work, &span, parts, expiry_cutoff_seconds, turn).await;
            sum.map(|sum| (turn, bytes, sum))
        });
        let mut sums = sums.buffer_unordered(cluster.concurrency());
        let (mut fingerprints, mut total) = (Vec::new(), Checksum::default());
        while let Some((turn, bytes, sum)) = sums.try_next().await? {
            fingerprints.resize(fingerprints.len().max(turn + 1), 0);
            fingerprints[turn] = checksum::fingerprint(&sum);
            checksum::add(&mut total, sum);
            progress.advance(bytes, bytes, report);
        }
        Ok(Expected {
            fingerprints,
            total,
            expiry_cutoff_seconds,
        })
    }

    /// The number of selected pairs that no later layer deletes, and that have not expired.
    pub fn pairs(&self) -> u64 {
        checksum::live_pairs(&self.total)
    }

    /// The number of selected pairs that no client will be able to read.
    pub fn expired_pairs(&self) -> u64 {
        self.total.expired_pairs + self.total.omitted_pairs
    }

    pub fn warning(&self, work: &Work) -> Option<String> {
        match (self.pairs(), self.expired_pairs()) {
            (0, _) => Some(format!("the backup has no pairs for {}", work.coverage())),
            (live, expired @ 1..) if work.revival.is_none() => Some(format!(
                "{expired} of the {} selected pairs have expired; pass --skip expiry to restore them without it",
                live + expired
            )),
            _ => None,
        }
    }

    /// Returns the number of compared pairs that are live, or fails with [`Error::Mismatch`].
    pub async fn compare(&self, cluster: &Cluster, work: &Work, report: Report<'_>) -> Result<u64> {
        let mut progress = Progress::start("verify", self.fingerprints.len() as u64, report);
        let ranges = segments(&work.batches).enumerate().then(async |(turn, segment)| {
            let (span, parts) = segment?;
            // The regions of an empty segment can be compared in parallel.
            let spans = if parts.is_empty() {
                cluster.partition(&[span]).await?
            } else {
                vec![span]
            };
            Ok::<_, Error>(stream::iter(spans).map(move |span| Ok::<_, Error>((turn, span, parts.clone()))))
        });
        let comparisons = Box::pin(ranges).try_flatten().map(async |range| {
            let (turn, span, parts) = range?;
            let found = sum_target(cluster, &span, self.expiry_cutoff_seconds).await?;
            if checksum::fingerprint(&found) == self.fingerprints[turn] {
                return Ok((turn, checksum::live_pairs(&found)));
            }
            compare_with_files(cluster, work, &span, parts, turn)
                .await
                .map(|pairs| (turn, pairs))
        });
        let (mut comparisons, mut pairs) = (comparisons.buffer_unordered(cluster.concurrency()), 0);
        while let Some((turn, compared)) = comparisons.try_next().await? {
            pairs += compared;
            progress.advance((turn as u64 + 1).saturating_sub(progress.done), 0, report);
        }
        Ok(pairs)
    }
}

/// Returns the keys and the parts of each segment of the target range, in the same order each time.
pub(super) fn segments(batches: &Batches) -> impl Stream<Item = Result<(Span, Vec<Part>)>> + Unpin {
    let of_batches = stream::iter(&batches.all).then(move |batch| async move {
        let parts = batches.load(batch).await?;
        let extents = Vec::from_iter(parts.iter().map(|part| (part.layer, &part.span)));
        let segments = Vec::from_iter(batch.spans.iter().flat_map(|span| cut(span, &extents)));
        let resolve = move |segment: Segment| {
            Ok((
                segment.span,
                Vec::from_iter(segment.parts.iter().map(|index| parts[*index].clone())),
            ))
        };
        Ok::<_, Error>(stream::iter(segments).map(resolve))
    });
    Box::pin(of_batches).try_flatten()
}

async fn compare_with_files(cluster: &Cluster, work: &Work, span: &Span, parts: Vec<Part>, turn: usize) -> Result<u64> {
    let expiry_cutoff_seconds = now_seconds(cluster).await? + EXPIRY_MARGIN.as_secs();
    let found = sum_target(cluster, span, expiry_cutoff_seconds).await?;
    match sum_files(cluster, work, span, parts, expiry_cutoff_seconds, turn).await? {
        expected if checksum::is_equal(&expected, &found) => Ok(checksum::live_pairs(&found)),
        expected => Err(Error::Mismatch {
            keys: Coverage::of(cluster.api, std::slice::from_ref(span)),
            found: found.pairs,
            expected: expected.pairs,
        }),
    }
}

async fn sum_files(
    cluster: &Cluster,
    work: &Work,
    span: &Span,
    mut parts: Vec<Part>,
    expiry_cutoff_seconds: u64,
    turn: usize,
) -> Result<Checksum> {
    if parts.is_empty() {
        return Ok(Checksum::default());
    }
    parts.sort_by_key(|part| std::cmp::Reverse(part.layer));
    let attempt = async |store| {
        let mut files = Vec::new();
        for part in &parts {
            files.push(part.stored_file(cluster, span, work.rewrite.as_ref()).await?);
        }
        let request = ChecksumFilesRequest {
            span: Some(span.clone()),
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
    let mut own =
        Vec::from_iter((0..parts.len()).filter(|index| span::select(parts[*index].1, std::slice::from_ref(span)).is_some()));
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
