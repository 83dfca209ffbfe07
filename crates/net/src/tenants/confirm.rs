//! `ferrite_tenant.TenantNode`, with which the PD leader learns that a node enforces a change.

use std::fs::File;
use std::io;
use std::path::Path;

use proto::ferrite_tenant::tenant_node_server::{TenantNode, TenantNodeServer};
use proto::ferrite_tenant::{ConfirmRequest, ConfirmResponse};
use tonic::{Request, Response, Status};

use super::{ANNOUNCED_FILE, Registry};

/// Returns the service for the listener of a store or a PD member.
pub fn confirm_server(registry: Registry) -> TenantNodeServer {
    TenantNodeServer::new(registry)
}

#[tonic::async_trait]
impl TenantNode for Registry {
    /// Waits for as long as the caller does.
    async fn confirm(&self, request: Request<ConfirmRequest>) -> Result<Response<ConfirmResponse>, Status> {
        let ConfirmRequest {
            version,
            is_query,
            records_roles,
        } = request.into_inner();
        if is_query {
            return Ok(Response::new(ConfirmResponse {
                certificate: self.own_certificate(),
                authorities: self.0.acceptor.get().map(tls::Acceptor::authorities).unwrap_or_default(),
                security: Some(self.report()),
                obstacle: self.obstacle().unwrap_or_default().to_owned(),
            }));
        }
        self.wait_for(|rules| !rules.is_pending && rules.policy.version >= version)
            .await;
        let settled = self.revoked().settle().await;
        settled.map_err(|error| Status::internal(format!("failed to save the revoked certificates: {error}")))?;
        let obstacle = if records_roles {
            self.obstacle()
        } else {
            self.obstacle_without_record()
        };
        let obstacle = obstacle.unwrap_or_default().to_owned();
        // The first grant can commit once all nodes have responded. A node that is killed then must not assume that there is
        // none.
        if version == 0
            && obstacle.is_empty()
            && let Some(dir) = self.0.data_dir.get().cloned()
        {
            let recorded = tokio::task::spawn_blocking(move || record_announcement(&dir)).await;
            let recorded = recorded.map_err(|_| Status::unavailable("the node is shutting down"))?;
            recorded.map_err(|error| Status::internal(format!("failed to create the file {ANNOUNCED_FILE}: {error}")))?;
        }
        Ok(Response::new(ConfirmResponse {
            obstacle,
            ..ConfirmResponse::default()
        }))
    }
}

fn record_announcement(dir: &Path) -> io::Result<()> {
    File::create(dir.join(ANNOUNCED_FILE))?.sync_all()?;
    File::open(dir)?.sync_all()
}
