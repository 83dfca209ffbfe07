//! Compares the target range with the backup, one segment at a time.
//!
//! A segment's expected checksum is usually known from staging, so the comparison costs one scan on the leaders. The files are
//! read again only if an increment overlaps them, if an earlier run has ingested them, or if the checksums differ. The last case
//! includes raw pairs that have expired in the meantime, which the second comparison leaves out on both sides.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{Checksum, ChecksumFilesRequest, ChecksumRegionRequest, Span};

use super::work::Work;
use crate::job::Cluster;
use crate::job::cluster::Route;
use crate::job::connections::retry;
use crate::{Coverage, Error, Progress, Report, Result, checksum, span};

/// Pairs that expire within this time are not compared. It covers the scan of one segment, and the skew of the stores' clocks.
const EXPIRY_MARGIN: Duration = Duration::from_secs(1200);

#[derive(Debug, PartialEq)]
struct Segment {
    span: Span,
    /// The indexes of the parts that overlap it.
    parts: Vec<usize>,
}

/// Returns the number of compared pairs, or fails with [`Error::Mismatch`]. `staged` has an entry for each part.
pub async fn compare(cluster: &Cluster, work: &Work, staged: &[Option<Checksum>], report: Report<'_>) -> Result<u64> {
    let extents = Vec::from_iter(work.parts.iter().map(|part| (part.layer, &part.span)));
    let mut segments = Vec::new();
    for segment in work.spans.iter().flat_map(|span| cut(span, &extents)) {
        if !segment.parts.is_empty() {
            segments.push(segment);
            continue;
        }
        let spans = cluster.partition(&[segment.span]).await?;
        segments.extend(spans.into_iter().map(|span| Segment { span, parts: Vec::new() }));
    }
    let mut progress = Progress::start("verify", segments.len() as u64, report);
    let comparisons = stream::iter(&segments).enumerate().map(async |(turn, segment)| {
        let known = match segment.parts[..] {
            [] => Some(Checksum::default()),
            [only] => staged[only].filter(|_| contains(&segment.span, &work.parts[only].span)),
            _ => None,
        };
        if let Some(expected) = known
            && sum_target(cluster, &segment.span, 0).await? == expected
        {
            return Ok(expected.pairs);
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

async fn compare_with_files(cluster: &Cluster, work: &Work, segment: &Segment, turn: usize) -> Result<u64> {
    // PD's timestamps may be ahead of the clocks, which only widens the margin.
    let now = retry(async || Ok(cluster.pd().timestamp().await?)).await?;
    let expiry_cutoff_seconds = now.physical_ms() / 1000 + EXPIRY_MARGIN.as_secs();
    let found = sum_target(cluster, &segment.span, expiry_cutoff_seconds).await?;
    let mut parts = Vec::from_iter(segment.parts.iter().map(|index| &work.parts[*index]));
    parts.sort_by_key(|part| std::cmp::Reverse(part.layer));
    let request = ChecksumFilesRequest {
        span: Some(segment.span.clone()),
        files: parts.iter().map(|part| part.stored_file()).collect::<Result<_>>()?,
        rewrite: work.rewrite.clone(),
        expiry_cutoff_seconds,
    };
    let call = async |channel| BackupStoreClient::new(channel).checksum_files(request.clone()).await;
    let expected = cluster.call_any_store(turn, async |store| cluster.call_store(store, &call).await);
    match expected.await? {
        expected if expected == found => Ok(found.pairs),
        expected => Err(Error::Mismatch {
            keys: Coverage::of(cluster.api, std::slice::from_ref(&segment.span)),
            found: found.pairs,
            expected: expected.pairs,
        }),
    }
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

fn contains(outer: &Span, inner: &Span) -> bool {
    span::clip(inner, &outer.start, &outer.end).as_ref() == Some(inner)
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
