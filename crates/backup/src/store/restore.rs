//! Probes and clears the target of a restore, and stages data files for ingestion.

use std::sync::LazyLock;

use base::{Ts, WallTime, codec};
use bytes::Bytes;
use engine::Cf;
use engine::kv::{Modify, RegionSnapshot, SnapshotRef};
use prometheus::IntCounter;
use proto::ferrite_backup::{Family, RegionSpan, Span, StageRequest};
use proto::import_sstpb::SstMeta;
use storage::ApiVersion;
use storage::call::{self, Call};
use storage::import::Writer;
use tokio::sync::oneshot;
use txn::mvcc::{self, ChangeSink, Version};

use super::{BackupService, Served, check_within, import_error, raw_cf, read_error, region_error};
use crate::data_file::Decoder;
use crate::directory::Directory;
use crate::error::Defect;
use crate::{Error, span};

static READ: LazyLock<IntCounter> =
    LazyLock::new(|| base::metrics::counter("ferrite_backup_restored_bytes_total", "Compressed bytes staged from backups."));

/// A data file whose checksum has been verified.
pub struct Source {
    pub directory: Directory,
    pub name: String,
    pub body: Bytes,
}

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
        let (sender, receiver) = oneshot::channel();
        let reply = Box::new(move |result| drop(sender.send(result)));
        self.parts
            .kv
            .write(&call.ctx, vec![Modify::DeleteRange { cf, start, end }], call.deadline, reply);
        call::settle(&call, receiver).await.flatten().map_err(region_error)
    }

    pub(super) async fn stage_span(&self, request: StageRequest) -> Served<Option<SstMeta>> {
        let (call, span) = self.begin(request.target.unwrap_or_default())?;
        let meta = SstMeta {
            uuid: request.uuid,
            region_id: call.ctx.region.0,
            region_epoch: Some(call.ctx.epoch),
            ..SstMeta::default()
        };
        let (slot, file) = (self.slot().await?, request.file.unwrap_or_default());
        let directory = self.open(&slot, request.storage, &file.name).await?;
        let source = Source {
            body: directory.read_expected(&file).await?,
            directory,
            name: file.name,
        };
        let (importer, cf) = (self.parts.importer.clone(), raw_cf(span.family()));
        slot.run(move || {
            source.stage(
                importer.writer(&meta).map_err(import_error)?,
                span.family(),
                |writer,
                 Version {
                     key,
                     value,
                     start_ts,
                     commit_ts,
                 }| {
                    match cf {
                        _ if key < span.start || !span::is_before(key, &span.end) => {}
                        Some(cf) => writer.put_stored(cf, key, value.unwrap_or_default()).map_err(import_error)?,
                        None => writer
                            .put_txn(&source.user_key(key)?, value, start_ts, commit_ts)
                            .map_err(import_error)?,
                    }
                    Ok(())
                },
            )
        })
        .await
    }

    async fn snapshot(&self, target: RegionSpan) -> Served<(Call, Span, SnapshotRef)> {
        let (call, span) = self.begin(target)?;
        let snapshot = call::snapshot(&*self.parts.kv, &call, call.now).await.map_err(region_error)?;
        check_within(&*snapshot, &span)?;
        Ok((call, span, snapshot))
    }
}

impl Source {
    /// Passes each pair to `put`, and stages what that has written. Blocks.
    pub fn stage(
        &self,
        mut writer: Writer,
        family: Family,
        mut put: impl FnMut(&mut Writer, Version) -> Served<()>,
    ) -> Served<Option<SstMeta>> {
        let defective = |defect| self.directory.defective(&self.name, defect);
        let mut decoder = Decoder::new(&self.body, family).map_err(defective)?;
        while let Some(version) = decoder.read().map_err(defective)? {
            put(&mut writer, version)?;
        }
        READ.inc_by(self.body.len() as u64);
        writer.finish().map_err(import_error)
    }

    pub fn user_key(&self, region_key: &[u8]) -> Result<Vec<u8>, Error> {
        match codec::decode_bytes(region_key) {
            Ok((key, len)) if len == region_key.len() => Ok(key),
            _ => Err(self.directory.defective(&self.name, Defect::Corrupt("invalid key"))),
        }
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
