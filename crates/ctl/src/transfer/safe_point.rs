//! A service safe point, which keeps GC from removing the snapshot that a transfer reads.

use std::time::Duration;

use anyhow::{Context, ensure};
use base::Ts;
use recovery::Connections;
use recovery::gc_hold::{GcHold, Scope};

use super::source::Source;
use super::{Client, Cluster};

const RENEW_INTERVAL: Duration = Duration::from_secs(30);

/// Does nothing for raw data, and for a tenant without a keyspace. Stores reject its reads once GC has passed the snapshot.
pub(super) struct SafePoint<'a> {
    source: &'a Source<'a>,
    service: String,
    ttl: Duration,
}

impl<'a> SafePoint<'a> {
    /// The safe point expires `ttl` after its last renewal.
    pub fn new(source: &'a Source<'a>, command: &str, ttl: Duration) -> SafePoint<'a> {
        let service = format!("ferrite-{command}-{}", source.ts.0);
        SafePoint { source, service, ttl }
    }

    /// Runs `work` while renewing the safe point. Fails if GC has passed the snapshot, before or during the work.
    pub async fn hold<T>(&self, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        self.check().await?;
        let renew = async {
            loop {
                tokio::time::sleep(RENEW_INTERVAL).await;
                if let Err(error) = self.update(self.ttl).await {
                    eprintln!("cannot renew the service safe point, will retry: {error}");
                }
            }
        };
        let outcome = tokio::select! {
            outcome = work => outcome?,
            never = renew => never,
        };
        // TiKV serves reads below its safe point without an error, so successful reads prove nothing.
        self.check().await?;
        Ok(outcome)
    }

    pub async fn release(self) {
        if let Err(error) = self.update(Duration::ZERO).await {
            eprintln!(
                "cannot remove the service safe point {}, which expires within {:?}: {error}",
                self.service, self.ttl
            );
        }
    }

    async fn check(&self) -> anyhow::Result<()> {
        let (limit, ts) = (
            self.update(self.ttl).await.context("set a service safe point")?,
            self.source.ts,
        );
        ensure!(
            limit <= ts,
            "GC has advanced to {limit}, past the snapshot at {ts}: start over with a new snapshot"
        );
        Ok(())
    }

    /// Returns the timestamp that GC may have reached.
    async fn update(&self, ttl: Duration) -> anyhow::Result<Ts> {
        let Source { cluster, ts, .. } = *self.source;
        if let Client::Raw(_) = cluster.client {
            return Ok(ts);
        }
        match update(cluster, &self.service, ts, ttl).await {
            Err(error) if error.downcast_ref().is_some_and(is_denial) && cluster.keyspace_id.is_none() => Ok(ts),
            outcome => outcome,
        }
    }
}

/// Sets a service safe point, or with a zero `ttl` removes it. Returns the timestamp that GC may have reached.
pub(super) async fn update(cluster: &Cluster, service: &str, ts: Ts, ttl: Duration) -> anyhow::Result<Ts> {
    if !cluster.has_all_keyspaces {
        return Ok(update_service(cluster, service, ts, ttl).await?);
    }
    // Only a global barrier covers the keyspaces that have their own GC.
    let connections = Connections::new(cluster.pd());
    if ttl.is_zero() {
        GcHold::new(&connections, Scope::Cluster, service).release_or_expire().await;
        return Ok(ts);
    }
    match GcHold::new(&connections, Scope::Cluster, service).set(ts, ttl).await {
        Err(backup::Error::Collected(_)) => Ok(connections.timestamp().await?),
        held => Ok(held.map(|()| ts)?),
    }
}

async fn update_service(cluster: &Cluster, service: &str, ts: Ts, ttl: Duration) -> Result<Ts, client::Error> {
    let update = |keyspace_id| cluster.pd().update_service_safe_point(service, keyspace_id, ts, ttl);
    let global = match update(None).await {
        global if cluster.keyspace_id.is_none() => return global,
        // The keyspace of a tenant has its own safe point.
        Err(error) if is_denial(&error) => return update(cluster.keyspace_id).await,
        global => global?,
    };
    // Depending on PD's version and settings, a keyspace follows either the global safe point or its own.
    match update(cluster.keyspace_id).await {
        Err(client::Error::Rpc { status, .. }) if status.code() == tonic::Code::Unimplemented => Ok(global),
        own => Ok(own?.max(global)),
    }
}

fn is_denial(error: &client::Error) -> bool {
    matches!(error, client::Error::Rpc { status, .. } if status.code() == tonic::Code::PermissionDenied)
}
