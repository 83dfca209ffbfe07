//! Stops a copy of a store's data from taking the place of the running store.

use std::path::Path;
use std::time::Duration;

use base::StoreId;
use kv_server::pd_client::{self, PdLink, deadline};
use pd::stores::has_address;
use proto::ferrite_rescue::ReportRequest;
use proto::ferrite_rescue::rescue_client::RescueClient;
use proto::metapb::Store;
use tls::Dialer;

use crate::failure::Failure;

/// A store that does not respond within this time counts as stopped.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Fails if PD knows `store` under another address, and the same store responds there.
pub(super) async fn check(link: &dyn PdLink, dialer: &Dialer, store: &Store, dir: &Path) -> anyhow::Result<()> {
    let registered = link.store(StoreId(store.id), deadline()).await;
    link.forget_store(StoreId(store.id));
    let address = match registered {
        Ok(registered) if registered.address != store.address && has_address(&registered) => registered.address,
        Err(error @ pd_client::Error::Unreachable { .. }) => return Err(error.into()),
        _ => return Ok(()),
    };
    let probe = async {
        let channel = dialer.connect(dialer.endpoint(&address).ok()?).await.ok()?;
        let request = ReportRequest {
            cluster_id: link.cluster().0,
            after_region: u64::MAX,
        };
        Some(RescueClient::new(channel).report(request).await.ok()?.into_inner().store_id)
    };
    if tokio::time::timeout(PROBE_TIMEOUT, probe).await == Ok(Some(store.id)) {
        return Err(Failure::OriginalRunning {
            dir: dir.to_owned(),
            address,
        }
        .into());
    }
    Ok(())
}
