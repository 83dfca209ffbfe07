//! A standby of a whole cluster, which is one standby of its transactional keys and one of its raw keys.
//!
//! On API V2 the keys keep the prefixes of their keyspaces. So a new keyspace needs nothing of its own, the cost does not grow
//! with their number, and all have the same recovery point. The stores exempt these requests from states and quotas.

use backup::Coverage;
use client::{Api, KeyRange};
use storage::ApiVersion;

use super::Route;
use crate::transfer::{Error, Result};
use crate::{Cluster, Selection, Site, tenants};

/// Returns the source and the target of each kind of data.
pub(super) async fn connect(source_site: &Site, target_site: &Site) -> Result<Vec<Route>> {
    if matches!(target_site.options.api, Api::V2(_)) {
        return Err(Error::AllWithKeyspace);
    }
    let target = target_site.connect().await?;
    let source = source_site.connect().await.map_err(Error::unreachable_source)?;
    if source.pd().cluster_id() == target.pd().cluster_id() {
        return Err(Error::SameCluster);
    }
    let (api, keys, mut routes) = (source.api(), Coverage::default(), Vec::new());
    if api != target.api() {
        return Err(Error::OtherApi { api: api.name() });
    }
    if api == ApiVersion::V2 {
        check_no_other_keys(&source).await?;
    }
    for is_txn in [true, false].into_iter().filter(|is_txn| !is_txn || api != ApiVersion::V1Ttl) {
        let from = super::connect(source_site, api, &keys, is_txn).await?;
        let to = super::connect(target_site, api, &keys, is_txn).await?;
        routes.push(Route::new(from, to, KeyRange::default()));
    }
    Ok(routes)
}

/// Fails if a source with API V2 has keys outside of keyspaces, which only TiDB writes.
pub(super) async fn check_no_other_keys(source: &Cluster) -> Result<()> {
    let keys = [
        (KeyRange::prefix("x"), true),
        (KeyRange::prefix("r"), true),
        (KeyRange::default(), false),
    ];
    let copied = keys.map(|(range, is_txn)| Selection::client_span(None, &range, is_txn));
    if tenants::has_data_outside(source, &copied).await? {
        return Err(Error::KeysOutsideKeyspaces);
    }
    Ok(())
}
