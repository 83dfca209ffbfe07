//! The keyspace service. API V2 clients look up their keyspace by name when they start.

use std::time::Duration;

use base::runtime;
use futures::stream;
use net::tenants::Caller;
use pd::{Reply, Request};
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::{Access, SetState};
use proto::keyspacepb::keyspace_server::Keyspace;
use proto::keyspacepb::*;
use proto::pdpb::{self, ErrorType};
use tonic::codegen::BoxStream;
use tonic::{Response, Status};

use super::{PdService, ask, error};
use crate::access::visible_keyspaces;

/// How often a watch looks for changes.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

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
        let caller = Caller::of(&request);
        let LoadKeyspaceRequest { header, name } = request.into_inner();
        self.check_cluster(header)?;
        let reply = ask(&self.handle, Request::Keyspace(name.clone())).await;
        let keyspace = keyspaces(reply.map_err(error::to_status)?).pop();
        // The denial does not show whether the keyspace exists.
        caller.require("keyspacepb.Keyspace/LoadKeyspace", "use this keyspace", |rights| {
            rights.has_keyspace(keyspace.as_ref().map(|keyspace| keyspace.id), Access::Read)
        })?;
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
        let caller = Caller::of(&request);
        let GetAllKeyspacesRequest { header, start_id, limit } = request.into_inner();
        let fill = |reply| {
            let mut keyspaces = visible_keyspaces(&caller, keyspaces(reply));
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

    async fn update_keyspace_state(
        &self,
        request: tonic::Request<UpdateKeyspaceStateRequest>,
    ) -> Result<Response<UpdateKeyspaceStateResponse>, Status> {
        let UpdateKeyspaceStateRequest { header, id, state } = request.into_inner();
        self.check_cluster(header)?;
        let changed = crate::tenants::change(&self.handle, Kind::SetState(SetState { keyspace: id, state })).await;
        self.respond(changed.map(|keyspace| UpdateKeyspaceStateResponse { keyspace, header: None }))
    }

    /// Sends all keyspaces, and then those that have changed. Changes in quick succession may arrive as one.
    async fn watch_keyspaces(
        &self,
        request: tonic::Request<WatchKeyspacesRequest>,
    ) -> Result<Response<BoxStream<WatchKeyspacesResponse>>, Status> {
        let caller = Caller::of(&request);
        self.check_cluster(request.into_inner().header)?;
        let service = self.clone();
        let responses = stream::try_unfold(None, move |sent| {
            let (service, caller) = (service.clone(), caller.clone());
            async move { service.next_changes(&caller, sent).await.map(Some) }
        });
        Ok(Response::new(Box::pin(responses)))
    }
}

impl PdService {
    /// Waits until the keyspaces differ from `sent`. Returns the difference, and all keyspaces.
    async fn next_changes(
        &self,
        caller: &Caller,
        sent: Option<Vec<KeyspaceMeta>>,
    ) -> Result<(WatchKeyspacesResponse, Option<Vec<KeyspaceMeta>>), Status> {
        let known = sent.as_deref().unwrap_or_default();
        let is_known = |keyspace: &KeyspaceMeta| {
            let found = known.binary_search_by_key(&keyspace.id, |known| known.id);
            found.is_ok_and(|at| known[at] == *keyspace)
        };
        loop {
            let reply = ask(&self.handle, Request::Keyspaces { start: 0 }).await;
            let all = visible_keyspaces(caller, keyspaces(reply.map_err(error::to_status)?));
            let keyspaces: Vec<_> = all.iter().filter(|keyspace| !is_known(keyspace)).cloned().collect();
            if sent.is_none() || !keyspaces.is_empty() {
                let header = Some(self.header(None));
                return Ok((WatchKeyspacesResponse { header, keyspaces }, Some(all)));
            }
            runtime::sleep(WATCH_INTERVAL).await;
        }
    }
}
