//! Names the primary when a command has reached a standby or a fenced cluster.

use std::time::Duration;

use anyhow::anyhow;
use client::{AbortKind, Api, Keyspace};
use pd::role::Entry;
use recovery::{Site, lease};

/// The lookup only improves a message.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Replaces a store's rejection of a fenced write, because only PD knows the role and the primary.
pub async fn explain(site: &Site, error: anyhow::Error) -> anyhow::Error {
    let fenced = crate::client_error(&error).filter(|cause| cause.abort_kind() == Some(AbortKind::Fenced));
    let Some(rejection) = fenced.map(ToString::to_string) else {
        return error;
    };
    let Some(entry) = find(site).await else { return error };
    let advice = if entry.is_switching {
        "see `ferrite ctl status`"
    } else {
        "write there"
    };
    let contexts = error.chain().take_while(|cause| cause.to_string() != rejection);
    let contexts = String::from_iter(contexts.map(|context| format!("{context}: ")));
    anyhow!("{contexts}a standby or a fenced cluster rejects writes: {entry}; {advice}")
}

/// Follows a change that every role accepts, but that does not reach the primary.
pub async fn warn_unless_primary(args: &crate::Args) {
    if let Some(entry) = find(&crate::site(args)).await {
        eprintln!("warning: {entry}, which does not get this change; make it there too");
    }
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
