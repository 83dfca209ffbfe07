//! `ferrite_backup.BackupStore`: the RPCs that `ferrite ctl` calls.

use proto::ferrite_backup::backup_store_server::{BackupStore, BackupStoreServer};
use proto::ferrite_backup::{
    CheckFileRequest, Done, ExportRequest, ExportResponse, ProbeResponse, RegionSpan, StageRequest, StageResponse,
};
use storage::error::WireError;
use tonic::{Request, Response, Status};

use super::export::Exported;
use super::{BackupService, Served, describe};
use crate::catalog::{MANIFEST, STARTED};
use crate::{Error, random_id};

type Reply<T> = Result<Response<T>, Status>;

impl BackupService {
    pub fn server(&self) -> BackupStoreServer {
        BackupStoreServer::new(self.clone())
    }

    async fn check(&self, request: CheckFileRequest) -> Served<Done> {
        let (slot, file) = (self.slot().await?, request.file.unwrap_or_default());
        let directory = self.open(&slot, request.storage, &file.name).await?;
        // The caller has just read these itself.
        let must_exist = directory.location.local_path().is_some() && [STARTED, MANIFEST].contains(&file.name.as_str());
        match directory.read_expected(&file).await {
            Ok(_) => Ok(Done {}),
            Err(Error::Missing { path }) if must_exist => Err(Error::NotShared { path }.into()),
            Err(error) => Err(error.into()),
        }
    }

    async fn export_piece(&self, request: ExportRequest) -> Served<ExportResponse> {
        if !request.backup_id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(WireError::Text("the backup id must be hexadecimal".into()));
        }
        // A retry gets a new name, so a late write never replaces a file that the manifest lists.
        let name = format!("{}_{}.data", request.backup_id, random_id());
        let (piece, locks) = match self.export_file(&self.slot().await?, request, name).await? {
            Exported::Piece(piece, _) => (Some(piece), Vec::new()),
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
        reply(
            self.stage_span(request.into_inner())
                .await
                .map(|staged| StageResponse { staged }),
        )
    }
}

pub(super) fn reply<T>(served: Served<T>) -> Reply<T> {
    served.map(Response::new).map_err(|error| match &error {
        WireError::Region(_) => Status::unavailable(describe(&error)),
        WireError::Key(key) if key.locked.is_some() => Status::unavailable(describe(&error)),
        WireError::Key(_) | WireError::Text(_) => Status::failed_precondition(describe(&error)),
    })
}
