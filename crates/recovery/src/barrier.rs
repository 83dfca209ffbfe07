//! The GC barriers of jobs. A barrier outlives an interrupted job, so that the job can resume.

use std::time::Duration;

use backup::{Error, Result};
use base::{Ts, runtime};
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{DeleteGlobalGcBarrierRequest, SetGlobalGcBarrierRequest};

use crate::{Cluster, Connections};

const TTL: Duration = Duration::from_secs(3600);
const RENEW_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Barrier<'a> {
    cluster: &'a Cluster,
    name: String,
    ts: Ts,
}

impl<'a> Barrier<'a> {
    /// Fails with [`Error::Collected`] if GC has passed `ts`.
    pub async fn set(cluster: &'a Cluster, backup_id: &str, ts: Ts) -> Result<Barrier<'a>> {
        let barrier = Barrier {
            cluster,
            name: name_of_backup(backup_id),
            ts,
        };
        barrier.hold(ts, TTL).await?;
        Ok(barrier)
    }

    /// Renews the barrier until that fails.
    pub async fn keep_alive(&self) -> Error {
        loop {
            runtime::sleep(RENEW_INTERVAL).await;
            if let Err(error) = self.hold(self.ts, TTL).await {
                return error;
            }
        }
    }

    pub async fn hold(&self, ts: Ts, ttl: Duration) -> Result<()> {
        hold(self.cluster, &self.name, ts, ttl).await
    }

    pub async fn release(self) {
        release(self.cluster, &self.name).await;
    }
}

pub(crate) fn name_of_backup(id: &str) -> String {
    format!("backup-{id}")
}

/// Sets or moves a barrier for all keyspaces. Fails with [`Error::Collected`] if GC has passed `ts`.
pub async fn hold(connections: &Connections, name: &str, ts: Ts, ttl: Duration) -> Result<()> {
    let request = SetGlobalGcBarrierRequest {
        header: connections.header(),
        barrier_id: name.to_owned(),
        barrier_ts: ts.0,
        ttl_seconds: ttl.as_secs().max(1).try_into().unwrap_or(i64::MAX),
    };
    let set = async |channel| PdClient::new(channel).set_global_gc_barrier(request.clone()).await;
    match connections.call_pd(set).await?.header.and_then(|header| header.error) {
        Some(error) => Err(Error::Collected(error.message)),
        None => Ok(()),
    }
}

/// Deletes a barrier. After a failure it stays until it expires, and `ferrite ctl gc` lists it.
pub async fn release(connections: &Connections, name: &str) {
    let request = DeleteGlobalGcBarrierRequest {
        header: connections.header(),
        barrier_id: name.to_owned(),
    };
    let delete = async |channel| PdClient::new(channel).delete_global_gc_barrier(request.clone()).await;
    let _best_effort = connections.call_pd(delete).await;
}
