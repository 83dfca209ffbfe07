//! Probes and clears the target of a restore, and stages data files for ingestion.

use base::{Ts, WallTime};
use engine::Cf;
use engine::kv::{RegionSnapshot, SnapshotRef};
use proto::ferrite_backup::{Checksum, RegionSpan, Span, StageRequest, StageResponse, StoredFile};
use proto::import_sstpb::SstMeta;
use storage::ApiVersion;
use storage::call::{self, Call};
use txn::mvcc::{self, ChangeSink, Version};

use super::source::Filter;
use super::{BackupService, Served, check_within, import_error, raw_cf, read_error, region_error};
use crate::checksum;

impl BackupService {
    pub(super) async fn has_data(&self, target: RegionSpan) -> Served<bool> {
        let (slot, api) = (self.slot().await?, self.parts.api);
        let (call, span, snapshot) = self.snapshot(target).await?;
        slot.run(move || match raw_cf(span.family()) {
            Some(cf) => has_raw_data(&*snapshot, cf, &span, api, call.wall),
            None => has_txn_data(&*snapshot, &span).map_err(read_error),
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
        deleted.map_err(|error| match error {
            storage::raw::Error::Region { source, .. } => region_error(source),
            other => import_error(other.into()),
        })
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
        };
        slot.run(move || {
            let (mut writer, mut sum) = (importer.writer(&meta).map_err(import_error)?, Checksum::default());
            filter.for_each(&source, |version| {
                let Version { key, value, .. } = version;
                if let Some(value) = value {
                    checksum::add_pair(&mut sum, key, value);
                }
                let written = match (cf, value) {
                    (Some(cf), Some(value)) => writer.put_stored(cf, key, value),
                    (Some(Cf::RawDefault), None) => {
                        let key = storage::raw::api::user_key(filter.api, key.to_vec().into())?;
                        writer.put_raw(key, None, 0)
                    }
                    (Some(_), None) => Err(storage::import::Error::Invalid("only the default family has raw deletes")),
                    (None, _) => writer.put_txn(&source.user_key(key)?, value, version.start_ts, version.commit_ts),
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
        if snapshot.cursor(cf, &span.start, &span.end)?.next()?.is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}

fn has_raw_data(snapshot: &dyn RegionSnapshot, cf: Cf, span: &Span, api: ApiVersion, now: WallTime) -> Served<bool> {
    let mut cursor = snapshot.cursor(cf, &span.start, &span.end).map_err(read_error)?;
    cursor.omit_values();
    while let Some((_, stored)) = cursor.next().map_err(read_error)? {
        if storage::raw::api::decode_value(api, stored, now)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A lock counts, because its transaction may be committed.
fn has_txn_data(snapshot: &dyn RegionSnapshot, span: &Span) -> txn::Result<bool> {
    struct Found(bool);

    impl ChangeSink for Found {
        fn proceed(&mut self, _: usize) -> bool {
            !self.0
        }

        fn on_change(&mut self, _: Version) {
            self.0 = true;
        }
    }

    let mut found = Found(snapshot.cursor(Cf::Lock, &span.start, &span.end)?.next()?.is_some());
    mvcc::scan_changes(snapshot, (&span.start, &span.end), (Ts(0), Ts::MAX), &mut found)?;
    Ok(found.0)
}
