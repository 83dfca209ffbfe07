//! Probes and clears the target of a restore, and stages data files for ingestion.

use base::expiry::Expiry;
use base::{Ts, WallTime};
use engine::Cf;
use engine::kv::{RegionSnapshot, SnapshotRef};
use proto::ferrite_backup::{Checksum, RegionSpan, Span, StageRequest, StageResponse, StoredFile};
use proto::import_sstpb::SstMeta;
use storage::ApiVersion;
use storage::call::{self, Call};
use txn::mvcc::{self, ChangeSink, Version};

use super::source::Filter;
use super::{BackupService, Served, check_within, import_error, raw_cf, raw_error, read_error, region_error};
use crate::checksum;

impl BackupService {
    pub(super) async fn has_data(&self, target: RegionSpan) -> Served<bool> {
        let (slot, api) = (self.slot().await?, self.parts.api);
        let (expiring_at, counts_history) = (Ts(target.expiring_at_ts), target.counts_history);
        let (call, span, snapshot) = self.snapshot(target).await?;
        let now = self.parts.txn.expiry_time(call.now);
        slot.run(move || match raw_cf(span.family()) {
            _ if counts_history => Ok(!is_unused(&*snapshot, &span).map_err(read_error)?),
            Some(_) if expiring_at.is_some() => Ok(false),
            Some(_) => has_data(&*snapshot, &span, api, call.wall),
            None if expiring_at.is_some() => has_expiries(&*snapshot, &span, expiring_at).map_err(read_error),
            None => has_data(&*snapshot, &span, api, now),
        })
        .await
    }

    pub(super) async fn delete_all(&self, target: RegionSpan) -> Served<()> {
        let slot = self.slot().await?;
        let (call, span, snapshot) = self.snapshot(target).await?;
        let probed = span.clone();
        if slot.run(move || is_unused(&*snapshot, &probed)).await.map_err(read_error)? {
            return Ok(());
        }
        let (cf, start, end) = (raw_cf(span.family()), span.start, span.end);
        let Some(cf) = cf else {
            self.parts
                .txn
                .run(
                    &call,
                    txn::Command::DeleteRange {
                        start,
                        end,
                        notify_only: false,
                    },
                )
                .await?;
            return Ok(());
        };
        let deleted = self.parts.importer.raw().delete_region_keys(&call, cf, start, end).await;
        deleted.map_err(raw_error)
    }

    pub(super) async fn stage_span(&self, request: StageRequest) -> Served<StageResponse> {
        let (call, span) = self.begin(request.target.unwrap_or_default())?;
        let meta = SstMeta {
            uuid: request.uuid,
            region_id: call.ctx.region.0,
            region_epoch: Some(call.ctx.epoch),
            ..SstMeta::default()
        };
        let stored = StoredFile {
            storage: request.storage,
            file: request.file,
            span: None,
        };
        let slot = self.slot().await?;
        let source = self.load(&slot, stored, request.keep_file).await?;
        let (importer, cf) = (self.parts.importer.clone(), raw_cf(span.family()));
        let filter = Filter {
            api: self.parts.api,
            span,
            rewrite: request.rewrite,
            revival: request.revival,
            disowns_leases: self.parts.txn.recognizes_leases(),
        };
        slot.run(move || {
            let (mut writer, mut sum) = (importer.writer(&meta).map_err(import_error)?, Checksum::default());
            filter.for_each(&source, |version| {
                let (key, value, expires_at) = (version.key, version.value, version.expires_at);
                if let Some(value) = value {
                    checksum::add_pair(&mut sum, key, value, expires_at);
                }
                let written = match (cf, value) {
                    (Some(cf), Some(value)) => writer.put_stored(cf, key, value),
                    (Some(Cf::RawDefault), None) => {
                        let key = storage::raw::api::user_key(filter.api, key.to_vec().into())?;
                        writer.put_raw(key, None, 0)
                    }
                    (Some(_), None) => Err(storage::import::Error::Invalid("only the default family has raw deletes")),
                    (None, _) => {
                        let timestamps = (version.start_ts, version.commit_ts);
                        writer.put_txn_until(&source.user_key(key)?, value, timestamps, expires_at)
                    }
                };
                written.map_err(import_error)
            })?;
            Ok(StageResponse {
                staged: source.finish(writer)?,
                checksum: Some(sum),
            })
        })
        .await
    }

    pub(super) async fn snapshot(&self, target: RegionSpan) -> Served<(Call, Span, SnapshotRef)> {
        let (call, span) = self.begin(target)?;
        let snapshot = call::snapshot(&*self.parts.kv, &call, call.now).await.map_err(region_error)?;
        check_within(&*snapshot, &span)?;
        Ok((call, span, snapshot))
    }
}

/// Returns true if the span holds nothing, not even deletes or expired values.
fn is_unused(snapshot: &dyn RegionSnapshot, span: &Span) -> engine::Result<bool> {
    for cf in raw_cf(span.family()).map_or(Cf::TXN.to_vec(), |cf| vec![cf]) {
        match snapshot
            .cursor(cf, &span.start, &span.end)
            .and_then(|mut cursor| cursor.next())
        {
            Ok(None) => {}
            Ok(Some(_)) | Err(engine::Error::Corrupt { .. }) => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}

/// Corrupt data counts, because a restore is how a single store replaces it.
fn has_data(snapshot: &dyn RegionSnapshot, span: &Span, api: ApiVersion, now: WallTime) -> Served<bool> {
    let found = match raw_cf(span.family()) {
        Some(cf) => has_raw_data(snapshot, cf, span, api, now).map_err(txn::Error::from),
        None => has_txn_data(snapshot, span, now),
    };
    match found {
        Err(txn::Error::Corrupt { .. } | txn::Error::Engine(engine::Error::Corrupt { .. })) => Ok(true),
        found => found.map_err(read_error),
    }
}

fn has_raw_data(snapshot: &dyn RegionSnapshot, cf: Cf, span: &Span, api: ApiVersion, now: WallTime) -> engine::Result<bool> {
    let mut cursor = snapshot.cursor(cf, &span.start, &span.end)?;
    cursor.omit_values();
    while let Some((_, stored)) = cursor.next()? {
        // Only a value that is known to be deleted or expired does not count.
        if !matches!(storage::raw::api::decode_value(api, stored, now), Ok(None)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A lock counts, because its transaction may be committed.
fn has_txn_data(snapshot: &dyn RegionSnapshot, span: &Span, now: WallTime) -> txn::Result<bool> {
    let is_locked = snapshot.cursor(Cf::Lock, &span.start, &span.end)?.next()?.is_some();
    Ok(is_locked || has_put(snapshot, span, Ts::MAX, |expires_at| !expires_at.has_passed(now))?)
}

/// Returns true if a backup at `ts` would have a put with an expiry. Only a region that has had one is scanned.
fn has_expiries(snapshot: &dyn RegionSnapshot, span: &Span, ts: Ts) -> txn::Result<bool> {
    Ok(snapshot.feed_state()?.has_expiries() && has_put(snapshot, span, ts, Expiry::is_some)?)
}

/// Returns true if the version of any key at `ts` is a put whose expiry `matches`.
fn has_put(snapshot: &dyn RegionSnapshot, span: &Span, ts: Ts, matches: impl Fn(Expiry) -> bool) -> txn::Result<bool> {
    struct Search<F> {
        matches: F,
        is_found: bool,
    }

    impl<F: Fn(Expiry) -> bool> ChangeSink for Search<F> {
        fn proceed(&mut self, _: usize) -> bool {
            !self.is_found
        }

        fn on_change(&mut self, version: Version) {
            self.is_found |= (self.matches)(version.expires_at);
        }
    }

    let is_found = false;
    let mut search = Search { matches, is_found };
    mvcc::scan_changes(snapshot, (&span.start, &span.end), (Ts(0), ts), &mut search)?;
    Ok(search.is_found)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use engine::{Cursor, Error, Result};
    use proto::ferrite_backup::Family;

    use super::*;

    /// Every read fails with this error.
    struct Unreadable(fn() -> Error);

    impl RegionSnapshot for Unreadable {
        fn region(&self) -> &proto::metapb::Region {
            unreachable!("a probe only opens cursors")
        }

        fn term(&self) -> u64 {
            0
        }

        fn applied(&self) -> Result<u64> {
            Err(self.0())
        }

        fn feed_state(&self) -> Result<engine::kv::FeedState> {
            Err(self.0())
        }

        fn get(&self, _: Cf, _: &[u8]) -> Result<Option<Bytes>> {
            Err(self.0())
        }

        fn cursor(&self, _: Cf, _: &[u8], _: &[u8]) -> Result<Box<dyn Cursor>> {
            Err(self.0())
        }
    }

    #[test]
    fn a_corrupt_span_has_data_to_delete() {
        let corrupt = Unreadable(|| Error::Corrupt { what: "a block".into() });
        let stopped = Unreadable(|| Error::Poisoned);
        for family in [Family::Txn, Family::RawDefault] {
            let mut span = Span::default();
            span.set_family(family);
            let probe = |snapshot| has_data(snapshot, &span, ApiVersion::V1, WallTime(0)).ok();
            assert_eq!((probe(&corrupt), is_unused(&corrupt, &span).ok()), (Some(true), Some(false)));
            assert_eq!((probe(&stopped), is_unused(&stopped, &span).ok()), (None, None));
        }
    }
}
