//! `ferrite_tenant.TenantNode`, with which the PD leader learns that a node enforces a change.

use proto::ferrite_tenant::tenant_node_server::{TenantNode, TenantNodeServer};
use proto::ferrite_tenant::{ConfirmRequest, ConfirmResponse};
use tonic::{Request, Response, Status};

use super::Registry;

/// Returns the service for the listener of a store or a PD member.
pub fn confirm_server(registry: Registry) -> TenantNodeServer {
    TenantNodeServer::new(registry)
}

#[tonic::async_trait]
impl TenantNode for Registry {
    /// Waits for as long as the caller does.
    async fn confirm(&self, request: Request<ConfirmRequest>) -> Result<Response<ConfirmResponse>, Status> {
        let version = request.get_ref().version;
        self.wait_for(|rules| !rules.is_pending && rules.policy.version >= version)
            .await;
        let obstacle = self.obstacle().unwrap_or_default().to_owned();
        Ok(Response::new(ConfirmResponse { obstacle }))
    }
}
