//! Chooses the ID of a new keyspace, which must be empty.
//!
//! A client can use an ID that has no name, and PD knows nothing about keys. The leader therefore asks the stores, and skips each
//! ID under which they hold anything. Old versions count, because the new tenant could read them at an earlier timestamp.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use base::codec::encode_bytes;
use base::{KeyRange, StoreId, runtime};
use bytes::Bytes;
use pd::{ClusterRequest, Handle, RegionInfo, Reply, Request, TenantRequest};
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{Family, RegionSpan, Span};
use tls::Dialer;
use tokio::sync::Mutex;

use crate::service::ask;
use crate::walk::Walk;

/// Outlasts an election in a region.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// An extension of the requests to a member that can reach its stores.
#[derive(Clone)]
pub struct KeyspaceIds {
    dialer: Dialer,
    /// The lower IDs have data, or belong to requests that have come earlier.
    next: Arc<Mutex<u32>>,
}

impl KeyspaceIds {
    pub fn new(dialer: Dialer) -> KeyspaceIds {
        let next = Arc::default();
        KeyspaceIds { dialer, next }
    }

    /// Returns an empty ID that no other caller gets, or `None` if the cluster has no keyspaces yet.
    pub(crate) async fn take(&self, handle: &Handle) -> Result<Option<u32>, pd::Error> {
        let deadline = runtime::now() + SEARCH_TIMEOUT;
        while let Some(id) = self.next_candidate(handle).await? {
            let mut cause = "the stores do not respond".to_owned();
            let probes = async {
                loop {
                    match self.has_data(handle, id).await {
                        Ok(has_data) => return has_data,
                        Err(error) => cause = format!("{error:#}"),
                    }
                    runtime::sleep(RETRY_PAUSE).await;
                }
            };
            match runtime::timeout(deadline.since(runtime::now()), probes).await {
                Ok(false) => return Ok(Some(id)),
                Ok(true) => {}
                Err(_) => {
                    self.give_back(id).await;
                    let reason = format!("cannot check that the keyspace ID {id} has no data ({cause}); repeat the command");
                    return Err(pd::Error::Invalid { reason });
                }
            }
        }
        Ok(None)
    }

    /// Keeps the IDs consecutive after a request has failed.
    pub(crate) async fn give_back(&self, id: u32) {
        let mut next = self.next.lock().await;
        if *next == id + 1 {
            *next = id;
        }
    }

    async fn next_candidate(&self, handle: &Handle) -> Result<Option<u32>, pd::Error> {
        let mut next = self.next.lock().await;
        match ask(handle, Request::Tenants(TenantRequest::FreeId { from: *next })).await? {
            Reply::FreeKeyspaceId(id) => Ok(id
                .filter(|id| *id <= pd::cluster::keyspaces::ID_MAX)
                .inspect(|id| *next = id + 1)),
            other => unreachable!("unexpected reply type: {other:?}"),
        }
    }

    async fn has_data(&self, handle: &Handle, id: u32) -> anyhow::Result<bool> {
        for (family, keys) in [Family::RawDefault, Family::Txn]
            .into_iter()
            .zip(net::tenants::keyspace_ranges(id))
        {
            let [mut start, end] = [keys.start, keys.end].map(|bound| Bytes::from(encode_bytes(&bound)));
            while start < end {
                let regions = Walk::new(handle.clone(), start.clone(), end.clone()).next().await?;
                let first = regions.first().filter(|info| info.region.start_key <= start);
                let info = first.context("PD does not know its region yet")?;
                let part = KeyRange::new(&start, &end).intersection(&KeyRange::new(&info.region.start_key, &info.region.end_key));
                let part = part.context("PD does not know its region yet")?;
                start = part.end.clone();
                if self.probe(handle, info, family, part).await? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    async fn probe(&self, handle: &Handle, info: &RegionInfo, family: Family, keys: KeyRange) -> anyhow::Result<bool> {
        let address = match ask(handle, ClusterRequest::Store(StoreId(info.leader.store_id))).await? {
            Reply::Store(view) => view.store.address,
            other => unreachable!("unexpected reply type: {other:?}"),
        };
        let request = RegionSpan {
            cluster_id: handle.cluster().0,
            region_id: info.region.id,
            epoch: info.region.region_epoch,
            span: Some(Span {
                family: family.into(),
                start: keys.start,
                end: keys.end,
            }),
            counts_history: true,
            ..RegionSpan::default()
        };
        let mut client = BackupStoreClient::new(self.dialer.channel(self.dialer.endpoint(&address)?));
        let response = client.probe(request).await;
        let response = response.map_err(|status| anyhow::anyhow!("store {address}: {}", status.message()))?;
        Ok(response.into_inner().has_data)
    }
}
