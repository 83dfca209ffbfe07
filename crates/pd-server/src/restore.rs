//! `ferrite_backup.RestorePd`: the changes to PD's state that only a restore makes.

use base::Ts;
use pd::Handle;
use proto::ferrite_backup::restore_pd_server::{RestorePd, RestorePdServer};
use proto::ferrite_backup::{Done, RaiseTsoRequest, RestoreKeyspaceRequest};
use proto::ferrite_pd::CreateKeyspace;
use tonic::{Request, Response, Status};

use crate::service::ask;

struct RestoreService(Handle);

pub fn server(handle: Handle) -> RestorePdServer {
    RestorePdServer::new(RestoreService(handle))
}

impl RestoreService {
    async fn run(&self, cluster_id: u64, request: pd::Request) -> Result<Response<Done>, Status> {
        if cluster_id != self.0.cluster().0 {
            return Err(Status::failed_precondition(format!("this PD is not in cluster {cluster_id}")));
        }
        match ask(&self.0, request).await {
            Ok(_) => Ok(Response::new(Done {})),
            Err(error @ pd::Error::Invalid { .. }) => Err(Status::failed_precondition(error.to_string())),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }
}

#[tonic::async_trait]
impl RestorePd for RestoreService {
    async fn raise_tso(&self, request: Request<RaiseTsoRequest>) -> Result<Response<Done>, Status> {
        let RaiseTsoRequest { cluster_id, above } = request.into_inner();
        self.run(cluster_id, pd::Request::RaiseTso { above: Ts(above) }).await
    }

    async fn restore_keyspace(&self, request: Request<RestoreKeyspaceRequest>) -> Result<Response<Done>, Status> {
        let RestoreKeyspaceRequest { cluster_id, keyspace } = request.into_inner();
        let keyspace = keyspace.unwrap_or_default();
        let command = CreateKeyspace {
            name: keyspace.name,
            id: keyspace.id,
            config: keyspace.config,
            ..CreateKeyspace::default()
        };
        let request = crate::tenants::creation(&self.0, command).await;
        self.run(cluster_id, request.map_err(|error| Status::unavailable(error.to_string()))?)
            .await
    }
}
