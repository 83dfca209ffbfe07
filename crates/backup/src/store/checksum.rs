//! Computes the checksums that end a restore: that of a region, and that of the files which the region must match.

use std::collections::HashSet;

use base::expiry::Expiry;
use base::{Ts, WallTime, lease, runtime};
use bytes::Bytes;
use engine::Cf;
use engine::kv::RegionSnapshot;
use proto::ferrite_backup::{Checksum, ChecksumFilesRequest, ChecksumRegionRequest, Family, Span};
use storage::ApiVersion;
use storage::raw::api;
use txn::mvcc::{self, ChangeSink, ReadOptions, Version};
use xxhash_rust::xxh3::xxh3_128;

use super::source::Filter;
use super::{BackupService, Served, Slot, raw_cf, read_error, valid_span};
use crate::{checksum, span};

/// A stored raw value ends with at most this many bytes of expiry and flags.
const RAW_TRAILER_BYTES_MAX: usize = 9;

struct Sum {
    checksum: Checksum,
    api: ApiVersion,
    /// Pairs that expire by this time are left out.
    cutoff: Option<WallTime>,
    /// Transactional pairs that have expired by this time are also counted separately. No sweep removes them during a restore.
    now: WallTime,
    omits_leases: bool,
    /// Like `cutoff`, for the transactional pairs of a snapshot.
    txn_cutoff: Option<WallTime>,
}

impl BackupService {
    pub(super) async fn sum_region(&self, request: ChecksumRegionRequest) -> Served<Checksum> {
        let slot = self.slot().await?;
        if request.ts != 0 {
            return self.sum_snapshot(&slot, request).await;
        }
        let (_, span, snapshot) = self.snapshot(request.target.unwrap_or_default()).await?;
        let mut sum = self.new_sum(&span, request.expiry_cutoff_seconds);
        let scan = move || sum.add_region(&*snapshot, &span).map(|()| sum.checksum);
        slot.run(scan).await.map_err(read_error)
    }

    /// Adds the transactional pairs that are committed at the request's timestamp, except those that a flashback leaves alone.
    async fn sum_snapshot(&self, slot: &Slot, request: ChecksumRegionRequest) -> Served<Checksum> {
        let ((call, span), ts) = (self.begin(request.target.unwrap_or_default())?, Ts(request.ts));
        let snapshot = self.view(&call, &span, &mut ReadOptions::snapshot(ts), Ts(0)).await?;
        let mut sum = Sum::new(self.parts.api, &span, 0);
        sum.omits_leases = self.parts.txn.recognizes_leases();
        sum.txn_cutoff =
            (request.expiry_cutoff_seconds > 0).then(|| WallTime(request.expiry_cutoff_seconds.saturating_mul(1000)));
        let scan = move || mvcc::scan_changes(&*snapshot, (&span.start, &span.end), (Ts(0), ts), &mut sum).map(|_| sum.checksum);
        slot.run(scan).await.map_err(read_error)
    }

    /// Fails if a pair could not be staged. A restore calls this before it deletes anything.
    ///
    /// Holds one file at a time, and the hashes of the keys of the earlier ones.
    pub(super) async fn sum_files(&self, request: ChecksumFilesRequest) -> Served<Checksum> {
        let filter = Filter {
            api: self.parts.api,
            span: valid_span(request.span)?,
            rewrite: request.rewrite,
            revival: request.revival,
            disowns_leases: self.parts.txn.recognizes_leases(),
        };
        let mut sum = self.new_sum(&filter.span, request.expiry_cutoff_seconds);
        let (slot, mut seen, count) = (self.slot().await?, HashSet::new(), request.files.len());
        for (index, stored) in request.files.into_iter().enumerate() {
            let own = stored.span.as_ref().unwrap_or(&filter.span);
            let Some(span) = span::clip(&filter.span, &own.start, &own.end) else {
                continue;
            };
            let filter = Filter { span, ..filter.clone() };
            let (source, is_last) = (self.load(&slot, stored, false).await?, index + 1 == count);
            let read = move || {
                let added = filter.for_each(&source, |version| {
                    filter.check_stageable(&source, version)?;
                    let hash = xxh3_128(version.key);
                    let is_newest = if is_last { !seen.contains(&hash) } else { seen.insert(hash) };
                    if is_newest {
                        sum.on_change(version);
                    }
                    Ok(())
                });
                added.map(|()| (sum, seen))
            };
            (sum, seen) = slot.run(read).await?;
        }
        Ok(sum.checksum)
    }

    fn new_sum(&self, span: &Span, cutoff_seconds: u64) -> Sum {
        let mut sum = Sum::new(self.parts.api, span, cutoff_seconds);
        if cutoff_seconds > 0 {
            sum.now = sum.now.max(self.parts.txn.expiry_time(runtime::now()));
        }
        sum
    }
}

impl Sum {
    fn new(api: ApiVersion, span: &Span, cutoff_seconds: u64) -> Sum {
        let now = WallTime(cutoff_seconds.saturating_mul(1000));
        let applies = cutoff_seconds > 0 && api != ApiVersion::V1 && span.family() != Family::Txn;
        Sum {
            checksum: Checksum::default(),
            api,
            cutoff: applies.then_some(now),
            now,
            omits_leases: false,
            txn_cutoff: None,
        }
    }

    #[inline]
    fn add(&mut self, key: &[u8], value: &[u8], expires_at: Expiry) {
        let expires_by = |cutoff| {
            let trailer = &value[value.len().saturating_sub(RAW_TRAILER_BYTES_MAX)..];
            matches!(api::decode_value(self.api, Bytes::copy_from_slice(trailer), cutoff), Ok(None))
        };
        if self.cutoff.is_some_and(expires_by) {
            self.checksum.omitted_pairs += 1;
        } else {
            self.checksum.expired_pairs += u64::from(expires_at.has_passed(self.now));
            checksum::add_pair(&mut self.checksum, key, value, expires_at);
        }
    }

    /// A backup has no locks, and a lock may be a committed write. Each therefore counts as an additional pair.
    fn add_region(&mut self, snapshot: &dyn RegionSnapshot, span: &Span) -> txn::Result<()> {
        let mut cursor = snapshot.cursor(raw_cf(span.family()).unwrap_or(Cf::Lock), &span.start, &span.end)?;
        cursor.bypass_cache();
        cursor.walk(true, &mut |key, value| {
            self.add(key, value, Expiry::NEVER);
            true
        })?;
        if span.family() == Family::Txn {
            mvcc::scan_changes(snapshot, (&span.start, &span.end), (Ts(0), Ts::MAX), self)?;
        }
        Ok(())
    }
}

impl ChangeSink for Sum {
    fn proceed(&mut self, _: usize) -> bool {
        true
    }

    #[inline]
    fn on_change(&mut self, version: Version) {
        let may_be_swept = self.txn_cutoff.is_some_and(|cutoff| version.expires_at.has_passed(cutoff));
        let is_omitted = |value: &&[u8]| may_be_swept || (self.omits_leases && lease::is_lease(value, version.expires_at));
        if let Some(value) = version.value.filter(|value| !is_omitted(value)) {
            self.add(version.key, value, version.expires_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cutoff_leaves_out_the_pairs_that_a_sweep_may_have_removed() {
        let span = Span {
            family: Family::RawDefault.into(),
            ..Span::default()
        };
        for (api, cutoff, expected) in [ApiVersion::V1Ttl, ApiVersion::V2]
            .into_iter()
            .flat_map(|api| [(api, 0, 3), (api, 100, 2)])
        {
            let mut sum = Sum::new(api, &span, cutoff);
            for expiry in [0, 100, 101] {
                let user = "a value that is longer than the trailer".into();
                sum.add(b"key", &api::encode_value(api, api::Value { user, expiry }), Expiry::NEVER);
            }
            assert_eq!(sum.checksum.pairs, expected, "{api:?}");
        }
    }
}
