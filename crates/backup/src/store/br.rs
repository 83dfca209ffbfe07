//! `backup.Backup` and `ImportSST.Download`, which TiDB's `BACKUP` and `RESTORE` statements call through BR.
//!
//! BR writes its own index and treats data files as opaque, so they have Ferrite's format. It sends the same ranges to all stores,
//! resolves the locks that they report, and repeats whatever no store has covered.

use base::{Ts, codec};
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use futures::{StreamExt, stream};
use proto::backup::backup_server::{Backup, BackupServer};
use proto::backup::error::Detail;
use proto::backup::{self as brpb, BackupRequest, BackupResponse, CipherInfo, ClusterIdError, File};
use proto::ferrite_backup::{ExportRequest, Family, RegionSpan, Span};
use proto::import_sstpb::{DownloadRequest, DownloadRequestType, DownloadResponse, Range};
use proto::kvrpcpb::KeyError;
use storage::error::WireError;
use storage::txn::keys::border;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};
use txn::Key;

use super::export::Exported;
use super::service::reply;
use super::source::Source;
use super::{BackupService, Served, describe, import_error};
use crate::data_file::Decoder;
use crate::error::Defect;
use crate::{Error, Location, envelope, random_id, span};

/// BR creates this file before it calls any store.
const LOCK_FILE: &str = "backup.lock";
/// A request lists the ranges of all tables and indexes.
const REQUEST_BYTES_MAX: usize = 64 << 20;
const RESPONSES_QUEUED: usize = 16;
const PLAINTEXT: i32 = 1;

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

    async fn back_up_ranges(&self, request: &BackupRequest, sender: &mpsc::Sender<BackupResponse>) {
        let (current, requested) = (self.parts.cluster.0, request.cluster_id);
        if requested != current {
            let detail = Detail::ClusterIdError(ClusterIdError {
                current,
                request: requested,
            });
            return drop(sender.send(error_response("cluster id mismatch".into(), Some(detail))).await);
        }
        if let Err(error) = self.check_request(request).await {
            return drop(sender.send(failed(error)).await);
        }
        let back_up = |mut source: RegionSpan| async move {
            while source.span.is_some() {
                let responses;
                (responses, source.span) = self
                    .back_up_piece(request, &source)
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

    async fn check_request(&self, request: &BackupRequest) -> Served<()> {
        check_mode(request.is_raw_kv, request.cipher_info)?;
        let directory = self
            .open(&self.slot().await?, request.storage_backend.clone(), LOCK_FILE)
            .await?;
        if directory.location.local_path().is_some() && !directory.exists(LOCK_FILE).await? {
            return Err(Error::NotShared {
                path: directory.show(LOCK_FILE),
            }
            .into());
        }
        Ok(())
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
                start: border(start),
                end: border(end),
            };
            let first = regions.partition_point(|region| !span::is_before(&span.start, &region.end_key));
            parts.extend(regions[first..].iter().map_while(|region| {
                Some(RegionSpan {
                    cluster_id: request.cluster_id,
                    region_id: region.id,
                    epoch: region.region_epoch,
                    span: Some(span::clip(&span, &region.start_key, &region.end_key)?),
                })
            }));
        }
        parts
    }

    /// Returns the responses for the first piece of `source`, and the span to continue with.
    async fn back_up_piece(&self, request: &BackupRequest, source: &RegionSpan) -> Served<(Vec<BackupResponse>, Option<Span>)> {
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
            ..ExportRequest::default()
        };
        // BR derives the column family from this suffix.
        let name = format!("{}_{}_write.sst", source.region_id, random_id());
        let slot = self.slot().await?;
        let (covered, content) = match self.export_file(&slot, export, name.clone()).await? {
            Exported::Piece(piece, content) => (span::of(&piece), content),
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
        let mut files = Vec::new();
        if let Some(content) = content {
            let measured = slot.run(move || measure(&content)).await;
            let measured = measured.map_err(|defect| Error::File {
                path: name.clone(),
                defect,
            })?;
            files.push(File {
                name,
                start_key: start_key.clone(),
                end_key: end_key.clone(),
                start_version: request.start_version,
                end_version: request.end_version,
                cf: "write".to_owned(),
                ..measured
            });
        }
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
        check_mode(request.is_raw_kv, request.cipher_info)?;
        if request.request_type() != DownloadRequestType::Keyspace {
            return Err(Error::Unsupported("the legacy download request of old BR versions").into());
        }
        let (meta, rule) = (request.sst.unwrap_or_default(), request.rewrite_rule.unwrap_or_default());
        let (slot, importer) = (self.slot().await?, self.parts.importer.clone());
        let directory = self.open(&slot, request.storage_backend, &request.name).await?;
        let content = self.downloads.get(&directory, &request.name, true).await?;
        let source = Source {
            body: directory.unseal(&request.name, content).await?.0,
            directory,
            name: request.name,
        };
        slot.run(move || {
            let range = meta.range.clone().unwrap_or_default();
            let rewrite_ts = |ts| if rule.new_timestamp == 0 { ts } else { Ts(rule.new_timestamp) };
            let (mut first, mut last) = (None, None);
            let staged = source.stage(
                importer.writer(&meta).map_err(import_error)?,
                Family::Txn,
                |writer, version| {
                    let mut key = source.user_key(version.key)?;
                    if !key.starts_with(&rule.old_key_prefix) {
                        return Err(source
                            .directory
                            .defective(&source.name, Defect::Corrupt("it holds keys of another table"))
                            .into());
                    }
                    key.splice(..rule.old_key_prefix.len(), rule.new_key_prefix.iter().copied());
                    // The end is always exclusive: BR passes the region's end, which sorts before all versions of that key.
                    if key >= range.start && span::is_before(&key, &range.end) {
                        let commit_ts = rewrite_ts(version.commit_ts);
                        writer
                            .put_txn(&key, version.value, rewrite_ts(version.start_ts), commit_ts)
                            .map_err(import_error)?;
                        first.get_or_insert_with(|| (key.clone(), commit_ts));
                        last = Some((key, commit_ts));
                    }
                    Ok(())
                },
            )?;
            let [start, end] = [first, last].map(|bound| bound.map(|(key, ts)| Key::from_user(&key).at(ts)).unwrap_or_default());
            let (crc32, length) = staged.as_ref().map_or((0, 0), |staged| (staged.crc32, staged.length));
            Ok(DownloadResponse {
                range: Some(Range { start, end }),
                is_empty: staged.is_none(),
                error: None,
                crc32,
                length,
            })
        })
        .await
    }
}

fn check_mode(is_raw_kv: bool, cipher: Option<CipherInfo>) -> Result<(), Error> {
    match cipher {
        _ if is_raw_kv => Err(Error::Unsupported(
            "BR without TiDB (use `ferrite ctl backup` or `ferrite ctl migrate`)",
        )),
        Some(cipher) if cipher.cipher_type > PLAINTEXT => Err(Error::Unsupported("client-side encryption of backups")),
        _ => Ok(()),
    }
}

/// Computes the sums that BR compares with the result of `ADMIN CHECKSUM`.
fn measure(content: &[u8]) -> Result<File, Defect> {
    let mut file = File {
        sha256: Bytes::copy_from_slice(ring::digest::digest(&ring::digest::SHA256, content).as_ref()),
        size: content.len() as u64,
        ..File::default()
    };
    let mut decoder = Decoder::new(envelope::open(content)?.0, Family::Txn)?;
    let mut crc = Digest::new(CrcAlgorithm::Crc64Xz);
    while let Some(version) = decoder.read()? {
        let (key, _) = codec::decode_bytes(version.key).map_err(|_| Defect::Corrupt("invalid key"))?;
        let value = version.value.unwrap_or_default();
        crc.update(&key);
        crc.update(value);
        file.crc64xor ^= crc.finalize_reset();
        file.total_kvs += 1;
        file.total_bytes += (key.len() + value.len()) as u64;
    }
    Ok(file)
}

/// BR retries an error with a region or key detail indefinitely.
fn failed(error: WireError) -> BackupResponse {
    let message = describe(&error);
    let detail = match error {
        WireError::Region(error) => Some(Detail::RegionError(*error)),
        WireError::Key(error) if error.locked.is_some() => Some(Detail::KvError(*error)),
        WireError::Key(_) | WireError::Text(_) => None,
    };
    error_response(message, detail)
}

fn error_response(msg: String, detail: Option<Detail>) -> BackupResponse {
    BackupResponse {
        error: Some(brpb::Error { msg, detail }),
        ..BackupResponse::default()
    }
}
