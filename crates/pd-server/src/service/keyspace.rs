//! The keyspace service. API V2 clients look up their keyspace by name when they start.

use pd::{Reply, Request};
use proto::keyspacepb::keyspace_server::Keyspace;
use proto::keyspacepb::{
    GetAllKeyspacesRequest, GetAllKeyspacesResponse, KeyspaceMeta, LoadKeyspaceRequest, LoadKeyspaceResponse,
};
use proto::pdpb::{self, ErrorType};
use tonic::{Response, Status};

use super::{PdService, ask, error};

/// Unwraps the reply to a keyspace request.
pub fn keyspaces(reply: Reply) -> Vec<KeyspaceMeta> {
    match reply {
        Reply::Keyspaces(found) => found,
        other => unreachable!("unexpected reply type: {other:?}"),
    }
}

#[tonic::async_trait]
impl Keyspace for PdService {
    async fn load_keyspace(
        &self,
        request: tonic::Request<LoadKeyspaceRequest>,
    ) -> Result<Response<LoadKeyspaceResponse>, Status> {
        let LoadKeyspaceRequest { header, name } = request.into_inner();
        self.check_cluster(header)?;
        let reply = ask(&self.handle, Request::Keyspace(name.clone())).await;
        let keyspace = keyspaces(reply.map_err(error::to_status)?).pop();
        let error = keyspace.is_none().then(|| pdpb::Error {
            r#type: ErrorType::EntryNotFound as i32,
            // TiDB also matches the error type in the text.
            message: format!("ENTRY_NOT_FOUND: keyspace `{name}` does not exist: create it with `ferrite ctl keyspace create`"),
        });
        Ok(Response::new(LoadKeyspaceResponse {
            header: Some(self.header(error)),
            keyspace,
        }))
    }

    async fn get_all_keyspaces(
        &self,
        request: tonic::Request<GetAllKeyspacesRequest>,
    ) -> Result<Response<GetAllKeyspacesResponse>, Status> {
        let GetAllKeyspacesRequest { header, start_id, limit } = request.into_inner();
        let fill = |reply| {
            let mut keyspaces = keyspaces(reply);
            if limit > 0 {
                keyspaces.truncate(limit as usize);
            }
            GetAllKeyspacesResponse {
                keyspaces,
                ..GetAllKeyspacesResponse::default()
            }
        };
        self.answer(header, Request::Keyspaces { start: start_id }, fill).await
    }
}
