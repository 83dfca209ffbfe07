//! Peers that nobody leads, and whom no peer that they know tells whether they are members still: the placement driver knows whom to ask.

use std::sync::Arc;

use base::{RegionId, StoreId};
use raftstore::{RaftMessage, Transport, store};
use tokio::runtime::Handle;
use tracing::debug;

use crate::pd_client::deadline;
use crate::pd_client::{Error, PdLink};

/// Asks for peers of one store.
pub struct StalePeers {
    link: Arc<dyn PdLink>,
    transport: Arc<dyn Transport>,
    runtime: Handle,
}

impl StalePeers {
    /// Call it on the runtime.
    pub fn new(link: Arc<dyn PdLink>, transport: Arc<dyn Transport>) -> StalePeers {
        StalePeers {
            link,
            transport,
            runtime: Handle::current(),
        }
    }

    /// Asks in the background. Who was removed hears it from another store; who hears nothing asks again a little later.
    pub fn ask(&self, question: RaftMessage) {
        let (link, transport) = (self.link.clone(), self.transport.clone());
        self.runtime.spawn(async move {
            match questions(&*link, &question).await {
                Ok(questions) => transport.send(questions),
                Err(error) => {
                    debug!(region_id = question.region_id, error = %base::log::chain(&error), "look up a region's current peers");
                }
            }
        });
    }
}

async fn questions(link: &dyn PdLink, question: &RaftMessage) -> Result<Vec<RaftMessage>, Error> {
    let region = link.region(RegionId(question.region_id), deadline()).await?;
    let questions = store::questions(question, region.as_ref());
    if questions.is_empty() {
        let stores = link.stores(deadline()).await?;
        Ok(store::membership_queries_to(
            question,
            stores.iter().map(|store| StoreId(store.id)),
        ))
    } else {
        Ok(questions)
    }
}
