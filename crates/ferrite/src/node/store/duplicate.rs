//! Stops a copy of a store's data from taking the place of the running store.

use std::time::Duration;

use base::ClusterId;
use pd::stores::has_address;
use proto::ferrite_rescue::ReportRequest;
use proto::ferrite_rescue::rescue_client::RescueClient;
use proto::metapb::Store;
use tls::Dialer;

use super::prepared::PreparedStore;
use crate::failure::Failure;

/// A store that does not respond within this time counts as stopped.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Fails if `store` is `registered` under another address, and the same store responds there.
pub async fn check(store: &PreparedStore, cluster: ClusterId, registered: &Store, dialer: &Dialer) -> Result<(), Failure> {
    if registered.address == store.address || !has_address(registered) {
        return Ok(());
    }
    let probe = async {
        let channel = dialer.connect(dialer.endpoint(&registered.address).ok()?).await.ok()?;
        let request = ReportRequest {
            cluster_id: cluster.0,
            after_region: u64::MAX,
        };
        Some(RescueClient::new(channel).report(request).await.ok()?.into_inner().store_id)
    };
    if tokio::time::timeout(PROBE_TIMEOUT, probe).await == Ok(Some(registered.id)) {
        return Err(Failure::OriginalRunning {
            dir: store.dir.clone(),
            address: registered.address.clone(),
        });
    }
    Ok(())
}
