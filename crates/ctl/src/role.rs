//! Names the primary when a command has reached a standby or a fenced cluster.

use std::time::Duration;

use client::{Api, ErrorCode, Keyspace};
use pd::role::Entry;
use recovery::{Site, lease};

const TIMEOUT: Duration = Duration::from_secs(3);

/// Adds to a store's rejection of fenced keys, because only PD knows the primary.
pub async fn explain(site: &Site, error: anyhow::Error) -> anyhow::Error {
    if crate::client_error(&error).is_none_or(|cause| cause.last_code() != Some(ErrorCode::Fenced)) {
        return error;
    }
    match find(site).await {
        Some(entry) => error.context(entry.to_string()),
        None => error,
    }
}

/// Follows a change that every role accepts. Returns false, after a message, if the primary must get it too.
pub async fn has_reached_primary(args: &crate::Args) -> bool {
    let entry = find(&crate::site(args)).await.filter(|_| !args.ignore_role);
    let entry = entry.inspect(|entry| eprintln!("{entry}, which does not get this change; make it there too"));
    entry.is_none()
}

/// Returns `None` for a primary, and for a tenant, which cannot read the roles.
async fn find(site: &Site) -> Option<Entry> {
    let lookup = async {
        let cluster = site.connect().await.ok()?;
        let keyspace_id = match &site.options.api {
            Api::V2(Keyspace::Id(id)) => Some(*id),
            Api::V2(Keyspace::Name(name)) => Some(cluster.pd().keyspace_id(name).await.ok()?),
            Api::V1 => None,
        };
        lease::roles(&cluster).await.ok()?.find(keyspace_id).cloned()
    };
    tokio::time::timeout(TIMEOUT, Box::pin(lookup)).await.ok()?
}
