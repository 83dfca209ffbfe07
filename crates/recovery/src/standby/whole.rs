//! `migrate --all`: a standby of a whole cluster, which is one standby of its transactional keys and one of its raw keys.
//!
//! On API V2 the keys keep the prefixes of their keyspaces. So a new keyspace needs nothing of its own, the cost does not grow
//! with their number, and all have the same recovery point. The stores exempt these requests from states and quotas.

use anyhow::{Result, ensure};
use backup::Coverage;
use base::ClusterLevel;
use client::KeyRange;
use recovery::{Selection, tenants};
use storage::ApiVersion;

use crate::transfer::Cluster;
use crate::transfer::migrate::SourceArgs;
use crate::{Args, endpoints, options};

/// Returns the source and the target of each kind of data.
pub(in crate::transfer) async fn connect(global: &Args, args: &SourceArgs) -> Result<Vec<(Cluster, Cluster)>> {
    ensure!(global.keyspace.is_none(), "--all covers every keyspace; omit --keyspace");
    let (target, source) = (crate::connect_for_job(global).await?, args.connect_for_job(global).await?);
    ensure!(
        source.pd().cluster_id() != target.pd().cluster_id(),
        "the source and the target are the same: --from names the source, and --pd-addr the target"
    );
    let (api, keys, mut pairs) = (source.api(), Coverage::default(), Vec::new());
    ensure!(
        api == target.api(),
        "--all requires a target with the source's --api-version {}",
        api.name()
    );
    if api == ApiVersion::V2 {
        source
            .level()
            .await?
            .require(ClusterLevel::V0_5, "the source of a standby of all keyspaces")?;
        target
            .level()
            .await?
            .require(ClusterLevel::V0_5, "a standby of all keyspaces")?;
        check_no_other_keys(&source).await?;
    }
    for is_txn in [true, false].into_iter().filter(|is_txn| !is_txn || api != ApiVersion::V1Ttl) {
        let from = super::connect(&args.endpoints(), args.options(global), api, &keys, is_txn).await?;
        pairs.push((
            from,
            super::connect(&endpoints(global), options(global), api, &keys, is_txn).await?,
        ));
    }
    Ok(pairs)
}

/// Fails if a source with API V2 has keys outside of keyspaces, which only TiDB writes.
pub(super) async fn check_no_other_keys(source: &recovery::Cluster) -> Result<()> {
    let keys = [
        (KeyRange::prefix("x"), true),
        (KeyRange::prefix("r"), true),
        (KeyRange::default(), false),
    ];
    let copied = keys.map(|(range, is_txn)| Selection::client_span(None, &range, is_txn));
    ensure!(
        !tenants::has_data_outside(source, &copied).await?,
        "the source has TiDB's keys outside of any keyspace, which --all does not copy; run a standby for each keyspace instead"
    );
    Ok(())
}
