//! The GC barrier of a backup. It outlives an interrupted job for a while, so that the job can resume.

use std::time::Duration;

use base::Ts;
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{DeleteGlobalGcBarrierRequest, SetGlobalGcBarrierRequest};

use super::Cluster;
use crate::{Error, Result};

const TTL: Duration = Duration::from_secs(3600);
const RENEW_INTERVAL: Duration = Duration::from_secs(60);

pub struct Barrier<'a> {
    cluster: &'a Cluster,
    name: String,
    ts: Ts,
}

impl<'a> Barrier<'a> {
    /// Fails with [`Error::Collected`] if GC has passed `ts`.
    pub async fn set(cluster: &'a Cluster, backup_id: &str, ts: Ts) -> Result<Barrier<'a>> {
        let barrier = Barrier {
            cluster,
            name: format!("backup-{backup_id}"),
            ts,
        };
        barrier.hold(ts, TTL).await?;
        Ok(barrier)
    }

    /// Renews the barrier until that fails.
    pub async fn keep_alive(&self) -> Error {
        loop {
            tokio::time::sleep(RENEW_INTERVAL).await;
            if let Err(error) = self.hold(self.ts, TTL).await {
                return error;
            }
        }
    }

    pub async fn hold(&self, ts: Ts, ttl: Duration) -> Result<()> {
        let request = SetGlobalGcBarrierRequest {
            header: self.cluster.header(),
            barrier_id: self.name.clone(),
            barrier_ts: ts.0,
            ttl_seconds: ttl.as_secs().max(1).try_into().unwrap_or(i64::MAX),
        };
        let set = async |channel| PdClient::new(channel).set_global_gc_barrier(request.clone()).await;
        match self.cluster.call_pd(set).await?.header.and_then(|header| header.error) {
            Some(error) => Err(Error::Collected(error.message)),
            None => Ok(()),
        }
    }

    pub async fn release(self) {
        let request = DeleteGlobalGcBarrierRequest {
            header: self.cluster.header(),
            barrier_id: self.name,
        };
        let delete = async |channel| PdClient::new(channel).delete_global_gc_barrier(request.clone()).await;
        let _expires_anyway = self.cluster.call_pd(delete).await;
    }
}
