//! Asks PD whether the cluster has stores that keep no history for change feeds. See [`storage::feed::upgrade`].

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use base::StoreId;
use engine::Engine;
use storage::feed::{Feeds, upgrade};
use tracing::{info, warn};

use crate::pd_client::{self, PdLink, deadline};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns a store that keeps neither a raw journal nor range events.
pub(crate) async fn find_old_store(link: &dyn PdLink) -> Result<Option<StoreId>, pd_client::Error> {
    let stores = link.stores(deadline()).await?;
    let old = (stores.iter()).find(|store| pd::upgrade::store_level(store) < pd::upgrade::STORE_LEVEL_JOURNAL);
    Ok(old.map(|store| StoreId(store.id)))
}

/// Returns true if this store's feeds must [`wait`]. Call it before the store registers, while PD still has its earlier level.
pub async fn check(link: &dyn PdLink, engine: Arc<dyn Engine>) -> anyhow::Result<bool> {
    let has_old_store = find_old_store(link).await.context("list the stores")?.is_some();
    let check = move || {
        let is_pending = upgrade::is_pending(&*engine)?;
        if has_old_store && !is_pending {
            upgrade::begin(&*engine)?;
        }
        Ok::<_, engine::Error>(has_old_store || is_pending)
    };
    tokio::task::spawn_blocking(check).await?.context("record the upgrade")
}

/// Starts the feeds once no old store is left.
pub async fn wait(link: Arc<dyn PdLink>, feeds: Arc<Feeds>) {
    loop {
        if let Ok(None) = find_old_store(&*link).await
            && let Ok(now) = link.timestamp(deadline()).await
        {
            match feeds.finish_upgrade(now).await {
                Ok(()) => {
                    return info!(
                        oldest_checkpoint = now.0,
                        "all stores are upgraded; change feeds are available"
                    );
                }
                Err(error) => warn!(error = %base::log::chain(&error), "failed to record the end of the upgrade"),
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
