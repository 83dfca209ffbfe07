//! Revokes certificates, and copies revocations from a backup or a primary (RFC 38). All of it requires the admin role.

use backup::{Error, Result};
use base::ClusterLevel;
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::{Revocation, RevokeCertificates};
use proto::revocation::PER_REQUEST_MAX;
use tonic::Code;

use crate::{Connections, tenants};

/// Revokes certificates permanently, and returns the nodes that have not confirmed it. It can be repeated.
///
/// # Errors
/// PD changes nothing if that would lock out the caller, or without `force`, a running node.
pub async fn revoke(cluster: &Connections, revocations: Vec<Revocation>, force: bool) -> Result<Vec<String>> {
    check_level(cluster).await?;
    let request = RevokeCertificates {
        revocations,
        force,
        is_copy: false,
    };
    Ok(tenants::send(cluster, Kind::RevokeCertificates(request)).await?.unconfirmed)
}

/// Fails if the cluster cannot revoke certificates yet.
pub async fn check_level(cluster: &Connections) -> Result<()> {
    Ok(cluster.level().await?.require(ClusterLevel::V0_6, "revoking certificates")?)
}

/// Adds the revocations of another cluster. Returns the running nodes that have not confirmed all of them.
pub async fn copy(cluster: &Connections, revocations: &[Revocation]) -> Result<Vec<String>> {
    let mut unconfirmed = Vec::new();
    for chunk in revocations.chunks(PER_REQUEST_MAX) {
        let request = RevokeCertificates {
            revocations: chunk.to_vec(),
            force: false,
            is_copy: true,
        };
        // A node that confirms a change also has the earlier ones.
        let changed = tenants::change(cluster, Kind::RevokeCertificates(request)).await;
        unconfirmed = changed.map_err(|error| match error {
            Error::Rpc {
                code: Code::FailedPrecondition | Code::InvalidArgument,
                ..
            } => Error::Revocations(error.to_string()),
            other => other,
        })?;
    }
    Ok(unconfirmed)
}
