//! Closes the keys of a standby. A job does that only after it has begun, so that its record explains the claim.

use base::Ts;
use client::KeyRange;
use proto::ferrite_backup::Span;
use tonic::Code;

use crate::breaks::Holder;
use crate::lease::Lease;
use crate::transfer::{Dataset, Error, KeySet, Result};
use crate::{Connections, breaks};

/// The result of a follower's attempt to fence its keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fence {
    Held,
    /// The target is TiKV.
    Unsupported,
    /// The follower lacks the admin role.
    Denied,
}

/// Returns a timestamp that is later than those of all earlier jobs on the keys, and earlier than those of all later ones.
pub(super) async fn new_owner(connections: &Connections, lease: &Lease<'_>) -> backup::Result<Ts> {
    let owner = connections.pd().timestamp().await?;
    lease.check().await?;
    Ok(owner)
}

/// Makes `to` the only client that can use the keys.
pub(super) async fn take(connections: &Connections, to: &Dataset, span: &Span, lease: &Lease<'_>) -> backup::Result<()> {
    let owner = new_owner(connections, lease).await?;
    let token = breaks::close(connections, std::slice::from_ref(span), Holder::Standby, &lease.id(), owner).await?;
    to.set_fence_token(token);
    Ok(())
}

/// Like [`take`]. Without the admin role, uses the fence that an earlier follower has left.
pub(super) async fn take_or_share(connections: &Connections, to: &Dataset, span: &Span, lease: &Lease<'_>) -> Result<Fence> {
    if connections.pd().is_tikv() {
        return Ok(Fence::Unsupported);
    }
    match take(connections, to, span, lease).await {
        Ok(()) => return Ok(Fence::Held),
        Err(backup::Error::Rpc {
            code: Code::PermissionDenied,
            ..
        }) => {}
        Err(error) => return Err(error.into()),
    }
    let fences = breaks::list(connections, std::slice::from_ref(span)).await?.fences;
    // This proves that the fence does not belong to a later job.
    lease.check().await?;
    let Some(owner) = fences.first().map(|fence| fence.owner) else {
        to.set_fence_token(Ts(0));
        return Ok(Fence::Denied);
    };
    let mut owned = KeySet::default();
    for fence in fences.iter().filter(|fence| fence.owner == owner) {
        owned.insert(&KeyRange::new(&fence.span.start, &fence.span.end));
    }
    if !owned.outside(KeyRange::new(&span.start, &span.end)).is_empty() {
        return Err(Error::IncompleteFence);
    }
    to.set_fence_token(owner);
    Ok(Fence::Held)
}
