//! `ferrite_backup.BackupStore`: the RPCs that `ferrite ctl` calls.

use proto::ferrite_backup::backup_store_server::{BackupStore, BackupStoreServer};
use proto::ferrite_backup::{
    CheckFileRequest, Checksum, ChecksumFilesRequest, ChecksumRegionRequest, Done, ExportRequest, ExportResponse,
    HoldJournalRequest, Limits, LimitsRequest, ProbeResponse, RawDeletions, RawDeletionsRequest, RegionSpan, RunIds, RunPage,
    RunSlice, SortRequest, SortResponse, StageRequest, StageResponse, StoredFile,
};
use storage::error::WireError;
use tonic::{Request, Response, Status};

use super::export::Exported;
use super::{BackupService, Served, describe, import_error};
use crate::data_file::stored_files;
use crate::log::verifier::{Local, Verifier};
use crate::summary::{BR_INDEX, MANIFEST, STARTED};
use crate::{Error, Location, log, random_id};

/// A request carries up to two files of sorted changes, each of which can end with the largest value.
const REQUEST_BYTES_MAX: usize = 48 << 20;

type Reply<T> = Result<Response<T>, Status>;

impl BackupService {
    pub fn server(&self) -> BackupStoreServer {
        BackupStoreServer::new(self.clone()).max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    async fn check(&self, request: CheckFileRequest) -> Served<Done> {
        let (slot, file) = (self.slot().await?, request.file.unwrap_or_default());
        if let Some(contents) = request.contents {
            let directory = self.open(&slot, request.storage, &file.name).await?;
            Local.verify(&directory, &file, contents).await?;
            let (pacer, rate) = (self.pacer.clone(), request.rate_limit.unwrap_or(self.rate_limit()));
            slot.run(move || pacer.pay(file.size, rate)).await;
            return Ok(Done {});
        }
        // The caller has just read these itself.
        let must_exist = stored_files(&file)
            .iter()
            .any(|(name, _)| [STARTED, MANIFEST, BR_INDEX, log::HEADER].contains(name));
        let is_local = Location::from_wire(request.storage.clone())?.local_path().is_some();
        let stored = StoredFile {
            storage: request.storage,
            file: Some(file),
            span: None,
        };
        match self.load(&slot, stored, false).await {
            Ok(source) => Ok(slot.run(move || source.check()).await.map(|()| Done {})?),
            Err(Error::Missing { path }) if must_exist && is_local => Err(Error::NotShared { path }.into()),
            Err(error) => Err(error.into()),
        }
    }

    /// Takes no slot, so that a busy store still responds at once.
    async fn limits(&self) -> Served<Limits> {
        let parts = self.parts.clone();
        let free = storage::import::unblock(move || (parts.free_space)()).await;
        let free = free.map_err(import_error)?;
        let free = free.map_err(|error| WireError::Text(format!("cannot read the free disk space: {error}")))?;
        Ok(Limits {
            usable_bytes: free.0.saturating_sub(self.parts.disk_reserve.0),
            entry_bytes_max: self.parts.entry_max.0,
            transfer_idle_ms: (self.clients.last_progress()).map(|last| base::MonoTime::now().since(last).as_millis() as u64),
        })
    }

    async fn export_piece(&self, request: ExportRequest) -> Served<ExportResponse> {
        if !request.backup_id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(WireError::Text("the backup id must be hexadecimal".into()));
        }
        // A retry gets a new name, so a late write never replaces a file that the manifest lists.
        let stem = format!("{}_{}", request.backup_id, random_id());
        let (piece, locks) = match self.export_file(&self.slot().await?, request, stem, None).await? {
            Exported::Piece(piece) => (Some(piece), Vec::new()),
            Exported::Locked(locks) => (None, locks),
        };
        Ok(ExportResponse { piece, locks })
    }
}

#[tonic::async_trait]
impl BackupStore for BackupService {
    async fn check_file(&self, request: Request<CheckFileRequest>) -> Reply<Done> {
        reply(self.check(request.into_inner()).await)
    }

    async fn export(&self, request: Request<ExportRequest>) -> Reply<ExportResponse> {
        reply(self.export_piece(request.into_inner()).await)
    }

    async fn probe(&self, request: Request<RegionSpan>) -> Reply<ProbeResponse> {
        reply(
            self.has_data(request.into_inner())
                .await
                .map(|has_data| ProbeResponse { has_data }),
        )
    }

    async fn clear(&self, request: Request<RegionSpan>) -> Reply<Done> {
        reply(self.delete_all(request.into_inner()).await.map(|()| Done {}))
    }

    async fn stage(&self, request: Request<StageRequest>) -> Reply<StageResponse> {
        reply(self.stage_span(request.into_inner()).await)
    }

    async fn sort_changes(&self, request: Request<SortRequest>) -> Reply<SortResponse> {
        reply(self.sort(request.into_inner()).await)
    }

    async fn read_run(&self, request: Request<RunSlice>) -> Reply<RunPage> {
        reply(self.runs.read(request.into_inner()).await.map_err(WireError::from))
    }

    async fn keep_runs(&self, request: Request<RunIds>) -> Reply<RunIds> {
        Ok(Response::new(self.runs.keep(request.into_inner())))
    }

    async fn hold_journal(&self, request: Request<HoldJournalRequest>) -> Reply<Done> {
        reply(self.change_hold(request.into_inner()).await.map(|()| Done {}))
    }

    async fn get_raw_deletions(&self, _: Request<RawDeletionsRequest>) -> Reply<RawDeletions> {
        // The count begins again after a restart.
        let count = self.parts.importer.raw().deletion_count();
        let version = count.map(|count| self.started.0.rotate_left(32).wrapping_add(count));
        Ok(Response::new(RawDeletions { version }))
    }

    async fn get_limits(&self, _: Request<LimitsRequest>) -> Reply<Limits> {
        reply(self.limits().await)
    }

    async fn checksum_region(&self, request: Request<ChecksumRegionRequest>) -> Reply<Checksum> {
        reply(self.sum_region(request.into_inner()).await)
    }

    async fn checksum_files(&self, request: Request<ChecksumFilesRequest>) -> Reply<Checksum> {
        reply(self.sum_files(request.into_inner()).await)
    }
}

pub(super) fn reply<T>(served: Served<T>) -> Reply<T> {
    served.map(Response::new).map_err(|error| match &error {
        WireError::Region(_) | WireError::Undetermined => Status::unavailable(describe(&error)),
        WireError::Key(key) if key.locked.is_some() => Status::unavailable(describe(&error)),
        WireError::Key(_) | WireError::Text(_) => Status::failed_precondition(describe(&error)),
    })
}
