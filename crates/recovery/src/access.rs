//! Revokes certificates, and copies revocations from a backup or a primary (RFC 38). All of it requires the admin role.

use backup::{Error, Result};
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
    let request = RevokeCertificates {
        revocations,
        force,
        is_copy: false,
    };
    Ok(tenants::send(cluster, Kind::RevokeCertificates(request)).await?.unconfirmed)
}

/// Adds the revocations of another cluster. Returns the running nodes that have not confirmed all of them.
///
/// # Errors
/// Fails if one would lock out the caller or a running node. It first adds the others, because a failover may come before the remedy.
pub async fn copy(cluster: &Connections, revocations: &[Revocation]) -> Result<Vec<String>> {
    let (mut chunks, mut unconfirmed, mut refusal) = (Vec::from_iter(revocations.chunks(PER_REQUEST_MAX)), Vec::new(), None);
    while let Some(chunk) = chunks.pop() {
        let request = RevokeCertificates {
            revocations: chunk.to_vec(),
            force: false,
            is_copy: true,
        };
        match tenants::change(cluster, Kind::RevokeCertificates(request)).await {
            // A node that confirms a change also has the earlier ones.
            Ok(nodes) => unconfirmed = nodes,
            Err(Error::Rpc {
                code: Code::FailedPrecondition,
                ..
            }) if chunk.len() > 1 => chunks.extend(chunk.chunks(chunk.len().div_ceil(2))),
            Err(Error::Rpc {
                code: Code::FailedPrecondition | Code::InvalidArgument,
                message,
                ..
            }) => refusal = Some(message),
            Err(error) => return Err(error),
        }
    }
    refusal.map_or(Ok(unconfirmed), |reason| Err(Error::Revocations(reason)))
}
