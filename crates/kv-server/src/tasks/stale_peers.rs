//! Checks whether a leaderless peer is still a member of its region. When the peers that it knows do not respond, PD supplies the
//! current peers or stores to query.

use std::sync::Arc;

use base::{RegionId, StoreId};
use raftstore::{RaftMessage, Transport, store};
use tracing::debug;

use crate::pd_client::deadline;
use crate::pd_client::{Error, PdLink};
use crate::tasks::region_tasks::RegionTasks;

/// The regions that are looked up in PD at once.
const CONCURRENT_LOOKUPS_MAX: usize = 16;

/// Sends membership queries for the peers of one store.
pub struct StalePeers {
    link: Arc<dyn PdLink>,
    transport: Arc<dyn Transport>,
    lookups: RegionTasks,
}

impl StalePeers {
    /// Requires a Tokio runtime.
    pub fn new(link: Arc<dyn PdLink>, transport: Arc<dyn Transport>) -> StalePeers {
        StalePeers {
            link,
            transport,
            lookups: RegionTasks::new(CONCURRENT_LOOKUPS_MAX),
        }
    }

    /// Sends the query in the background. Another store notifies the peer if it was removed. Without a response, the peer retries
    /// later.
    pub fn ask(&self, query: RaftMessage) {
        let (link, transport) = (self.link.clone(), self.transport.clone());
        self.lookups.submit(RegionId(query.region_id), async move {
            match membership_queries(&*link, &query).await {
                Ok(membership_queries) => transport.send(membership_queries),
                Err(error) => {
                    debug!(region_id = query.region_id, error = %base::log::chain(&error), "failed to look up a region's current peers");
                }
            }
        });
    }
}

async fn membership_queries(link: &dyn PdLink, query: &RaftMessage) -> Result<Vec<RaftMessage>, Error> {
    let region = link.region(RegionId(query.region_id), deadline()).await?;
    let membership_queries = store::membership_queries(query, region.as_ref());
    if membership_queries.is_empty() {
        let stores = link.stores(deadline()).await?;
        Ok(store::membership_queries_to(
            query,
            stores.iter().map(|store| StoreId(store.id)),
        ))
    } else {
        Ok(membership_queries)
    }
}
