//! Asks a region's leader for one piece, and resolves the locks that are in the way.

use backup::remote::Route;
use backup::{Error, Result};
use base::Ts;
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{ExportRequest, Piece, RegionSpan};

use crate::Cluster;

/// Exports the beginning of the route's span. Sets the region and the span of `request`, and extends its `bypass_locks`.
pub(crate) async fn piece(cluster: &Cluster, route: &Route, request: &mut ExportRequest) -> Result<Piece> {
    let RegionSpan {
        reads_recovery_point,
        skips_restores,
        ..
    } = request.source.take().unwrap_or_default();
    request.source = Some(RegionSpan {
        reads_recovery_point,
        skips_restores,
        ..cluster.region_span(route)
    });
    let mut previous_locks = Vec::new();
    loop {
        let call = async |channel| BackupStoreClient::new(channel).export(request.clone()).await;
        let response = cluster.call_store(route.leader.store_id, call).await?;
        if let Some(piece) = response.piece {
            return Ok(piece);
        }
        if response.locks == previous_locks {
            return Err(Error::Region {
                region: route.region.id,
                reason: "an unfinished transaction holds locks".into(),
            });
        }
        previous_locks = response.locks.clone();
        let pushed = cluster.resolve_locks(response.locks, Ts(request.snapshot_ts)).await?;
        request.bypass_locks.extend(pushed.iter().map(|ts| ts.0));
    }
}
