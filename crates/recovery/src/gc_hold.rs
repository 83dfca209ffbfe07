//! [`GcHold`]: keeps GC from removing the history that a job reads.
//!
//! PD stores a hold under its name until it expires or is released. It therefore outlives an interrupted job, whose repetition
//! takes it over by using the same name. `ferrite ctl gc` lists the holds.

use std::time::Duration;

use backup::remote::retry;
use backup::{Coverage, Error, Result};
use base::{Ts, runtime};
use proto::ferrite_backup::Span;
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{self, KeyspaceScope, ResponseHeader};
use storage::ApiVersion;
use tonic::Code;

use crate::Connections;

const RENEW_INTERVAL: Duration = Duration::from_secs(30);

/// The keys that a hold protects. `None` stands for the keys outside keyspaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All keys, including the keyspaces that have their own GC.
    Cluster,
    Keyspace(Option<u32>),
    /// Uses a service safe point instead of a barrier, so it also works with TiKV and with a tenant's certificate.
    Service(Option<u32>),
    /// The raw and transactional keys of one keyspace. It holds the cluster on API V1, where they are ordinary keys.
    Tenant(u32),
}

impl Scope {
    /// Returns the narrowest scope that protects a job's keys.
    pub fn of(spans: &[Span]) -> Scope {
        let mut ids = spans.iter().map(|span| Coverage::of_any(ApiVersion::V2, span).keyspace_id);
        let first = ids.next().flatten();
        first
            .filter(|_| ids.all(|id| id == first))
            .map_or(Scope::Cluster, Scope::Tenant)
    }
}

pub struct GcHold<'a> {
    connections: &'a Connections,
    scope: Scope,
    name: String,
}

impl<'a> GcHold<'a> {
    /// The TTL of a hold that stays until it is released.
    pub const FOREVER: Duration = Duration::MAX;

    /// Sends nothing yet.
    pub fn new(connections: &'a Connections, scope: Scope, name: impl Into<String>) -> GcHold<'a> {
        let name = name.into();
        GcHold {
            connections,
            scope,
            name,
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Takes, moves or renews the hold. Fails with [`Error::Collected`] if GC has passed `ts`.
    pub async fn set(&self, ts: Ts, ttl: Duration) -> Result<()> {
        let Some(own) = self.tenant_scope().await? else {
            return self.set_in(self.scope, ts, ttl).await;
        };
        self.set_in(own, ts, ttl).await?;
        // An earlier run may have held the whole cluster; see `migrate`.
        self.release_in(Scope::Cluster).await
    }

    async fn set_in(&self, scope: Scope, ts: Ts, ttl: Duration) -> Result<()> {
        let (header, barrier_id, ttl) = (self.connections.header(), self.name.clone(), ttl.max(Duration::from_secs(1)));
        let (barrier_ts, ttl_seconds) = (ts.0, ttl.as_secs().try_into().unwrap_or(i64::MAX));
        match scope {
            Scope::Cluster | Scope::Tenant(_) => {
                let request = pdpb::SetGlobalGcBarrierRequest {
                    header,
                    barrier_id,
                    barrier_ts,
                    ttl_seconds,
                };
                let set = async |channel| PdClient::new(channel).set_global_gc_barrier(request.clone()).await;
                check(self.connections.call_pd(set).await?.header)
            }
            Scope::Keyspace(id) => {
                let request = pdpb::SetGcBarrierRequest {
                    header,
                    keyspace_scope: to_wire(id),
                    barrier_id,
                    barrier_ts,
                    ttl_seconds,
                };
                let set = async |channel| PdClient::new(channel).set_gc_barrier(request.clone()).await;
                check(self.connections.call_pd(set).await?.header)
            }
            Scope::Service(id) => match self.update_service(id, ts, ttl).await? {
                limit if limit > ts => Err(Error::Collected(format!(
                    "GC has advanced to {limit}, past the snapshot at {ts}"
                ))),
                _ => Ok(()),
            },
        }
    }

    /// Renews the hold until PD rejects that. An unreachable PD is no reason to stop, because the hold lasts for `ttl`.
    pub async fn keep_renewing(&self, ts: Ts, ttl: Duration) -> Error {
        loop {
            runtime::sleep(RENEW_INTERVAL).await;
            if let Err(error) = self.set(ts, ttl).await
                && !error.is_transient()
            {
                return error;
            }
        }
    }

    /// Runs `work` under the hold, and does not release it. Fails if GC has passed `ts`, before or during the work.
    pub async fn during<T, E: From<Error>>(
        &self,
        ts: Ts,
        ttl: Duration,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        self.set(ts, ttl).await?;
        let value = tokio::select! {
            biased;
            error = Box::pin(self.keep_renewing(ts, ttl)) => return Err(error.into()),
            outcome = work => outcome?,
        };
        // TiKV serves reads below its safe point without an error, so successful reads prove nothing.
        self.set(ts, ttl).await?;
        Ok(value)
    }

    /// Succeeds also if there is no such hold.
    pub async fn release(&self) -> Result<()> {
        if let Some(own) = self.tenant_scope().await? {
            self.release_in(own).await?;
        }
        self.release_in(self.scope).await
    }

    async fn release_in(&self, scope: Scope) -> Result<()> {
        let (header, barrier_id) = (self.connections.header(), self.name.clone());
        match scope {
            Scope::Cluster | Scope::Tenant(_) => {
                let request = pdpb::DeleteGlobalGcBarrierRequest { header, barrier_id };
                let delete = async |channel| PdClient::new(channel).delete_global_gc_barrier(request.clone()).await;
                check(self.connections.call_pd(delete).await?.header)
            }
            Scope::Keyspace(id) => {
                let request = pdpb::DeleteGcBarrierRequest {
                    header,
                    keyspace_scope: to_wire(id),
                    barrier_id,
                };
                let delete = async |channel| PdClient::new(channel).delete_gc_barrier(request.clone()).await;
                check(self.connections.call_pd(delete).await?.header)
            }
            Scope::Service(id) => Ok(self.update_service(id, Ts(0), Duration::ZERO).await.map(drop)?),
        }
    }

    /// Releases the hold if PD can be reached. Otherwise it stays until it expires.
    pub async fn release_or_expire(&self) {
        let _expires = self.release().await;
    }

    /// Returns the keyspace of a [`Scope::Tenant`], if the cluster can hold it alone.
    async fn tenant_scope(&self) -> Result<Option<Scope>> {
        let Scope::Tenant(id) = self.scope else { return Ok(None) };
        let stores = retry(async || Ok(self.connections.pd().stores(true).await?)).await?;
        let mut labels = stores.iter().flat_map(|store| &store.labels);
        let is_v2 = labels.any(|label| label.key == proto::API_LABEL && label.value == ApiVersion::V2.name());
        Ok(is_v2.then_some(Scope::Keyspace(Some(id))))
    }

    /// Returns the timestamp that GC may have reached.
    async fn update_service(&self, keyspace_id: Option<u32>, ts: Ts, ttl: Duration) -> Result<Ts, client::Error> {
        let pd = self.connections.pd();
        let update = |id| pd.update_service_safe_point(&self.name, id, ts, ttl);
        if keyspace_id.is_some() && !pd.is_tikv() {
            let own = update(keyspace_id).await?;
            // An earlier run may have held the whole cluster; see `migrate`.
            return match pd.update_service_safe_point(&self.name, None, ts, Duration::ZERO).await {
                Err(error) if !has_code(&error, Code::PermissionDenied) => Err(error),
                _ => Ok(own),
            };
        }
        let global = update(None).await?;
        if keyspace_id.is_none() {
            return Ok(global);
        }
        // Depending on TiKV's version and settings, a keyspace follows either the global safe point or its own.
        match update(keyspace_id).await {
            Err(error) if has_code(&error, Code::Unimplemented) => Ok(global),
            own => Ok(own?.max(global)),
        }
    }
}

/// Returns the oldest timestamp that a hold can still protect.
pub async fn safe_point(connections: &Connections, keyspace_id: Option<u32>) -> Result<Ts> {
    let request = pdpb::GetGcStateRequest {
        header: connections.header(),
        keyspace_scope: to_wire(keyspace_id),
    };
    let get = async |channel| PdClient::new(channel).get_gc_state(request.clone()).await;
    let response = connections.call_pd(get).await?;
    check(response.header)?;
    Ok(Ts(response.gc_state.unwrap_or_default().txn_safe_point))
}

/// Returns true if the certificate may not hold GC, as that of a tenant without a keyspace.
pub fn is_denial(error: &Error) -> bool {
    matches!(error, Error::Client(error) if has_code(error, Code::PermissionDenied))
}

fn has_code(error: &client::Error, code: Code) -> bool {
    matches!(error, client::Error::Rpc { status, .. } if status.code() == code)
}

fn to_wire(keyspace_id: Option<u32>) -> Option<KeyspaceScope> {
    keyspace_id.map(|keyspace_id| KeyspaceScope { keyspace_id })
}

fn check(header: Option<ResponseHeader>) -> Result<()> {
    let error = header.and_then(|header| header.error);
    error.map_or(Ok(()), |error| Err(Error::Collected(error.message)))
}
