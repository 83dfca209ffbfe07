//! [`Barrier`]: keeps GC from passing a flashback's target time. Unlike a backup's, it does not involve other keyspaces.

use backup::{Error, Result};
use base::Ts;
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{DeleteGcBarrierRequest, GetGcStateRequest, KeyspaceScope, ResponseHeader, SetGcBarrierRequest};

use crate::Cluster;

/// How long the barrier stays if the command is killed while no job record refers to it.
const TTL_SECONDS: i64 = 3600;

pub struct Barrier<'a> {
    pub cluster: &'a Cluster,
    pub keyspace_id: Option<u32>,
    /// Identifies the flashback.
    pub start_ts: Ts,
}

impl Barrier<'_> {
    pub async fn hold_briefly(&self, ts: Ts) -> Result<()> {
        self.hold(ts, TTL_SECONDS).await
    }

    pub async fn hold_until_released(&self, ts: Ts) -> Result<()> {
        self.hold(ts, i64::MAX).await
    }

    pub async fn release(&self) -> Result<()> {
        let request = DeleteGcBarrierRequest {
            header: self.cluster.header(),
            keyspace_scope: scope(self.keyspace_id),
            barrier_id: self.name(),
        };
        let delete = async |channel| PdClient::new(channel).delete_gc_barrier(request.clone()).await;
        check(self.cluster.call_pd(delete).await?.header)
    }

    async fn hold(&self, ts: Ts, ttl_seconds: i64) -> Result<()> {
        let request = SetGcBarrierRequest {
            header: self.cluster.header(),
            keyspace_scope: scope(self.keyspace_id),
            barrier_id: self.name(),
            barrier_ts: ts.0,
            ttl_seconds,
        };
        let set = async |channel| PdClient::new(channel).set_gc_barrier(request.clone()).await;
        check(self.cluster.call_pd(set).await?.header)
    }

    fn name(&self) -> String {
        format!("flashback-{}", self.start_ts)
    }
}

/// Returns the oldest timestamp that a barrier can still protect.
pub async fn safe_point(cluster: &Cluster, keyspace_id: Option<u32>) -> Result<Ts> {
    let request = GetGcStateRequest {
        header: cluster.header(),
        keyspace_scope: scope(keyspace_id),
    };
    let get = async |channel| PdClient::new(channel).get_gc_state(request.clone()).await;
    let response = cluster.call_pd(get).await?;
    check(response.header)?;
    Ok(Ts(response.gc_state.unwrap_or_default().txn_safe_point))
}

fn scope(keyspace_id: Option<u32>) -> Option<KeyspaceScope> {
    keyspace_id.map(|keyspace_id| KeyspaceScope { keyspace_id })
}

fn check(header: Option<ResponseHeader>) -> Result<()> {
    let error = header.and_then(|header| header.error);
    error.map_or(Ok(()), |error| Err(Error::Collected(error.message)))
}
