//! `backup.Backup` and `ImportSST.Download`, which TiDB's `BACKUP` and `RESTORE` statements call through BR.
//!
//! The stores write tables in TiKV's format, and BR writes the index. It sends the same ranges to all stores, resolves the locks
//! that they report, and repeats whatever no store has covered. To restore, it has every replica stage each `write` and
//! `default` table separately, and then ingests them together.

use base::{MonoTime, Ts, codec};
use bytes::Bytes;
use futures::{StreamExt, stream};
use proto::backup::backup_server::{Backup, BackupServer};
use proto::backup::error::Detail;
use proto::backup::{self as brpb, BackupRequest, BackupResponse, CipherInfo, ClusterIdError, File};
use proto::ferrite_backup::{ExportRequest, Family, Format, RegionSpan, Span};
use proto::import_sstpb::{
    DownloadRequest, DownloadRequestType, DownloadResponse, Range, RewriteRule, SetDownloadSpeedLimitRequest, SstMeta,
};
use proto::kvrpcpb::KeyError;
use storage::error::WireError;
use storage::import::Writer;
use storage::txn::keys::encode_boundary;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};
use txn::Key;

use super::export::Exported;
use super::service::reply;
use super::source::READ;
use super::{BackupService, Served, describe, import_error};
use crate::tikv::{Change, DEFAULT_CF, EncryptionKey, Table};
use crate::{Error, Location, random_id, span};

/// BR creates this file before it calls any store.
const LOCK_FILE: &str = "backup.lock";
/// A request lists the ranges of all tables and indexes.
const REQUEST_BYTES_MAX: usize = 64 << 20;
const RESPONSES_QUEUED: usize = 16;

/// Selects and rewrites the keys of a downloaded table.
struct Rewriter<'a> {
    table: &'a Table,
    rule: &'a RewriteRule,
    /// In rewritten user keys.
    range: Range,
    /// The first and the last selected key, with their timestamps.
    first: Option<(Vec<u8>, Ts)>,
    last: Option<(Vec<u8>, Ts)>,
}

#[tonic::async_trait]
impl Backup for BackupService {
    async fn backup(&self, request: Request<BackupRequest>) -> Result<Response<BoxStream<BackupResponse>>, Status> {
        let (sender, receiver) = mpsc::channel(RESPONSES_QUEUED);
        let (service, mut request) = (self.clone(), request.into_inner());
        Location::adapt_from_br(&mut request.storage_backend);
        tokio::spawn(async move {
            tokio::select! {
                () = service.back_up_ranges(&request, &sender) => {}
                () = sender.closed() => {}
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver).map(Ok))))
    }
}

impl BackupService {
    pub fn br_server(&self) -> BackupServer {
        BackupServer::new(self.clone()).max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    /// Serves `ImportSST.Download`. Failures are statuses, because BR retries an error in the response for eight minutes.
    pub async fn download(&self, mut request: DownloadRequest) -> Result<Response<DownloadResponse>, Status> {
        Location::adapt_from_br(&mut request.storage_backend);
        reply(self.stage_rewritten(request).await)
    }

    /// Serves `ImportSST.SetDownloadSpeedLimit`.
    pub fn set_download_speed_limit(&self, request: SetDownloadSpeedLimitRequest) -> Result<(), Status> {
        self.speed_limit.set(MonoTime::now(), request)
    }

    async fn back_up_ranges(&self, request: &BackupRequest, sender: &mpsc::Sender<BackupResponse>) {
        let (current, requested) = (self.parts.cluster.0, request.cluster_id);
        if requested != current {
            let detail = Detail::ClusterIdError(ClusterIdError {
                current,
                request: requested,
            });
            return drop(sender.send(error_response("cluster id mismatch".into(), Some(detail))).await);
        }
        let key = match self.check_request(request).await {
            Ok(key) => key,
            Err(error) => return drop(sender.send(failed(error)).await),
        };
        let key = &key;
        let back_up = |mut source: RegionSpan| async move {
            while source.span.is_some() {
                let responses;
                (responses, source.span) = self
                    .back_up_piece(request, &source, key.clone())
                    .await
                    .unwrap_or_else(|error| (vec![failed(error)], None));
                for response in responses {
                    drop(sender.send(response).await);
                }
            }
        };
        stream::iter(self.led_parts(request))
            .for_each_concurrent(self.parts.config.threads, back_up)
            .await;
    }

    /// Returns the key with which to encrypt the tables.
    async fn check_request(&self, request: &BackupRequest) -> Served<Option<EncryptionKey>> {
        let key = check_mode(request.is_raw_kv, request.cipher_info.as_ref())?;
        if key.is_none() && (self.parts.requires_encryption)() {
            return Err(Error::Unencrypted(
                "give the backup a key, as with ENCRYPTION_METHOD or --crypter.method, or run `ferrite ctl security encryption off \
                 --yes`",
            )
            .into());
        }
        let directory = self
            .open(&self.slot().await?, request.storage_backend.clone(), LOCK_FILE)
            .await?;
        if directory.location.local_path().is_some() && !directory.exists(LOCK_FILE).await? {
            return Err(Error::NotShared {
                path: directory.show(LOCK_FILE),
            }
            .into());
        }
        Ok(key)
    }

    fn led_parts(&self, request: &BackupRequest) -> Vec<RegionSpan> {
        let mut regions = (self.parts.led_regions)();
        regions.sort_by(|a, b| a.start_key.cmp(&b.start_key));
        let whole = request
            .sub_ranges
            .is_empty()
            .then_some((&request.start_key, &request.end_key));
        let mut parts = Vec::new();
        for (start, end) in request
            .sub_ranges
            .iter()
            .map(|range| (&range.start_key, &range.end_key))
            .chain(whole)
        {
            let span = Span {
                family: Family::Txn.into(),
                start: encode_boundary(start),
                end: encode_boundary(end),
            };
            let first = regions.partition_point(|region| !span::is_before(&span.start, &region.end_key));
            parts.extend(regions[first..].iter().map_while(|region| {
                Some(RegionSpan {
                    cluster_id: request.cluster_id,
                    region_id: region.id,
                    epoch: region.region_epoch,
                    span: Some(span::clip(&span, &region.start_key, &region.end_key)?),
                    ..RegionSpan::default()
                })
            }));
        }
        parts
    }

    /// Returns the responses for the first piece of `source`, and the span to continue with.
    async fn back_up_piece(
        &self,
        request: &BackupRequest,
        source: &RegionSpan,
        key: Option<EncryptionKey>,
    ) -> Served<(Vec<BackupResponse>, Option<Span>)> {
        let export = ExportRequest {
            source: Some(source.clone()),
            storage: request.storage_backend.clone(),
            snapshot_ts: request.end_version,
            base_ts: request.start_version,
            bypass_locks: request
                .context
                .iter()
                .flat_map(|context| context.resolved_locks.clone())
                .collect(),
            rate_limit: Some(request.rate_limit).filter(|limit| *limit > 0),
            format: Format::Tikv.into(),
            // TiKV's format has no digests.
            skips_unchanged: true,
            ..ExportRequest::default()
        };
        let stem = format!("{}_{}", source.region_id, random_id());
        let slot = self.slot().await?;
        let (covered, written) = match self.export_file(&slot, export, stem, key).await? {
            Exported::Piece(piece) => (span::of(&piece), piece.file.and_then(|file| file.tikv).unwrap_or_default()),
            Exported::Locked(locks) => {
                let errors = locks.into_iter().map(|lock| KeyError {
                    locked: Some(Box::new(lock)),
                    ..KeyError::default()
                });
                return Ok((errors.map(|error| failed(WireError::Key(Box::new(error)))).collect(), None));
            }
        };
        let rest = source.span.as_ref().and_then(|span| span::after(span, &covered.end));
        let [start_key, end_key] = [&covered.start, &covered.end].map(|key| Bytes::from(codec::first_key_from(key)));
        // No transactional key fits between two close boundaries of raw keys.
        if start_key == end_key && !covered.end.is_empty() {
            return Ok((Vec::new(), rest));
        }
        let files = Vec::from_iter(written.files.into_iter().map(|file| File {
            start_key: start_key.clone(),
            end_key: end_key.clone(),
            start_version: request.start_version,
            end_version: request.end_version,
            ..file
        }));
        let api_version = storage::raw::api::wire_version(self.parts.api).into();
        Ok((
            vec![BackupResponse {
                error: None,
                start_key,
                end_key,
                files,
                api_version,
            }],
            rest,
        ))
    }

    async fn stage_rewritten(&self, request: DownloadRequest) -> Served<DownloadResponse> {
        let key = check_mode(request.is_raw_kv, request.cipher_info.as_ref())?;
        if request.request_type() != DownloadRequestType::Keyspace {
            return Err(Error::Unsupported("the legacy download request of old BR versions").into());
        }
        let (meta, rule) = (request.sst.unwrap_or_default(), request.rewrite_rule.unwrap_or_default());
        if rule.ignore_after_timestamp != 0 || rule.ignore_before_timestamp != 0 {
            return Err(Error::Unsupported("restoring a log backup").into());
        }
        // The waits hold no slot, so that a slow restore does not stall backups.
        let declared_bytes = meta.length;
        self.speed_limit.wait(declared_bytes).await;
        let (slot, importer) = (self.slot().await?, self.parts.importer.clone());
        let directory = self.open(&slot, request.storage_backend, &request.name).await?;
        let content = self.downloads.get(&directory, &request.name, true).await?;
        let path = directory.show(&request.name);
        // Old backups do not record the sizes of their files.
        let undeclared_bytes = (content.len() as u64).saturating_sub(declared_bytes);
        let stage = move || {
            let table = Table::new(path, content, key.as_ref(), &meta.cipher_iv)?;
            stage_table(&table, &meta, &rule, importer.writer(&meta).map_err(import_error)?)
        };
        let response = slot.run(stage).await;
        drop(slot);
        self.speed_limit.wait(undeclared_bytes).await;
        response
    }
}

impl Rewriter<'_> {
    /// Returns the new user key, or `None` if it is outside the range.
    fn select(&mut self, region_key: &[u8], ts: Ts) -> Result<Option<&[u8]>, Error> {
        let (old_prefix, mut key) = (&self.rule.old_key_prefix, codec::first_key_from(region_key));
        if !key.starts_with(old_prefix) {
            return Err(self.table.corrupt("it holds keys of another table"));
        }
        key.splice(..old_prefix.len(), self.rule.new_key_prefix.iter().copied());
        // The end is always exclusive: BR passes the region's end, which sorts before all versions of that key.
        if key < self.range.start || !span::is_before(&key, &self.range.end) {
            return Ok(None);
        }
        self.first.get_or_insert_with(|| (key.clone(), ts));
        Ok(Some(self.last.insert((key, ts)).0.as_slice()))
    }
}

/// Blocks.
fn stage_table(table: &Table, meta: &SstMeta, rule: &RewriteRule, mut writer: Writer) -> Served<DownloadResponse> {
    let rewrite_ts = |ts: Ts| if rule.new_timestamp == 0 { ts } else { Ts(rule.new_timestamp) };
    let mut rewriter = Rewriter {
        table,
        rule,
        range: meta.range.clone().unwrap_or_default(),
        first: None,
        last: None,
    };
    if meta.cf_name == DEFAULT_CF {
        table.for_each_newest::<WireError>(|key, start_ts, value| {
            let start_ts = rewrite_ts(start_ts);
            match rewriter.select(key, start_ts)? {
                Some(key) => writer.put_txn_value(key, value, start_ts).map_err(import_error),
                None => Ok(()),
            }
        })?;
    } else {
        table.for_each_commit::<WireError>(|commit| {
            let (start_ts, commit_ts) = (rewrite_ts(commit.start_ts), rewrite_ts(commit.commit_ts));
            let written = match (rewriter.select(commit.key, commit_ts)?, commit.change) {
                (None, _) => Ok(()),
                (Some(key), Change::Put(value)) => writer.put_txn(key, Some(value), start_ts, commit_ts),
                (Some(key), Change::PutLong) => writer.put_txn_record(key, start_ts, commit_ts),
                (Some(key), Change::Delete) => writer.put_txn(key, None, start_ts, commit_ts),
            };
            written.map_err(import_error)
        })?;
    }
    READ.inc_by(table.size());
    let staged = writer.finish().map_err(import_error)?;
    let [start, end] =
        [rewriter.first, rewriter.last].map(|bound| bound.map(|(key, ts)| Key::from_user(&key).at(ts)).unwrap_or_default());
    let (crc32, length) = staged.as_ref().map_or((0, 0), |staged| (staged.crc32, staged.length));
    Ok(DownloadResponse {
        range: Some(Range { start, end }),
        is_empty: staged.is_none(),
        error: None,
        crc32,
        length,
    })
}

/// Returns the request's encryption key. BR also sets `is_raw_kv` to restore transactional data without TiDB.
fn check_mode(is_raw_kv: bool, cipher: Option<&CipherInfo>) -> Result<Option<EncryptionKey>, Error> {
    if is_raw_kv {
        return Err(Error::Unsupported(
            "BR without TiDB (use `ferrite ctl backup create --format tikv` and `ferrite ctl restore`)",
        ));
    }
    EncryptionKey::from_wire(cipher)
}

/// BR retries an error with a region or key detail indefinitely.
fn failed(error: WireError) -> BackupResponse {
    let message = describe(&error);
    let detail = match error {
        WireError::Region(error) => Some(Detail::RegionError(*error)),
        WireError::Key(error) if error.locked.is_some() => Some(Detail::KvError(*error)),
        WireError::Key(_) | WireError::Text(_) | WireError::Undetermined => None,
    };
    error_response(message, detail)
}

fn error_response(msg: String, detail: Option<Detail>) -> BackupResponse {
    BackupResponse {
        error: Some(brpb::Error { msg, detail }),
        ..BackupResponse::default()
    }
}
