//! Asks a region's leader for one piece, and resolves the locks that are in the way.

use backup::remote::Route;
use backup::{Error, Result, span};
use base::Ts;
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{ExportRequest, Piece, RegionSpan, Span};

use crate::Cluster;
use crate::breaks::{self, Break, Cause};

/// Exports the beginning of the route's span. Sets the region and the span of `request`, and extends its `bypass_locks`.
pub(crate) async fn piece(cluster: &Cluster, route: &Route, request: &mut ExportRequest) -> Result<Piece> {
    request.source = Some(RegionSpan {
        reads_recovery_point: request.source.as_ref().is_some_and(|source| source.reads_recovery_point),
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

/// Like [`piece`]. The keys of the restores that `skips` selects, which the stores do not serve, get a piece without a file.
pub(crate) async fn piece_without_restores(
    cluster: &Cluster,
    route: &Route,
    request: &mut ExportRequest,
    skips: impl Fn(&Break) -> bool,
) -> Result<Piece> {
    let error = match piece(cluster, route, request).await {
        Err(error) if !error.is_transient() => error,
        exported => return exported,
    };
    let history = breaks::list(cluster, std::slice::from_ref(&route.span)).await?;
    let restores = history.breaks.iter().filter(|found| found.cause() == Cause::Restore);
    let skipped = restores.filter(|found| skips(found)).map(Break::span);
    let Some(keys) = skipped.min_by(|a, b| a.start.cmp(&b.start)) else {
        return Err(error);
    };
    let until = |end| Span {
        end,
        ..route.span.clone()
    };
    if keys.start > route.span.start {
        let before = Route {
            region: route.region.clone(),
            leader: route.leader,
            span: until(keys.start),
        };
        return piece(cluster, &before, request).await;
    }
    Ok(Piece {
        restored_keyspace: span::keyspace_of(std::slice::from_ref(&keys)),
        span: Some(until(keys.end)),
        ..Piece::default()
    })
}
