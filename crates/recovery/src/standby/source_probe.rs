//! Looks for signs that the source of a standby still works, in which case a promotion would leave two primaries.
//!
//! Finding none proves nothing, because a source behind a network partition looks like a lost one.

use std::time::Duration;

use base::{WallTime, runtime};
use pd::role::{Entry, Primary, Role};

use super::Standby;
use crate::transfer::standby_job::latest_checkpoint;
use crate::{Cluster, Selection, Site, lease};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The recovery point of a follower that keeps up is never this old.
const LAG_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the source if it works. A source that was lost a while ago costs only [`CONNECT_TIMEOUT`].
pub(super) async fn find_working(site: &Site, target: &Cluster, standby: &Standby) -> Option<Primary> {
    let source = Primary {
        cluster_id: standby.state.source_cluster_id,
        endpoints: standby.state.link.clone().unwrap_or_default().endpoints,
    };
    let started = WallTime::now();
    let asked = async || runtime::timeout(CONNECT_TIMEOUT, Box::pin(responds(site, &source, standby))).await;
    let watched = async || runtime::timeout(LAG_MAX, Box::pin(advances(target, standby, started))).await;
    let works = matches!(asked().await, Ok(Ok(true))) || matches!(watched().await, Ok(Ok(true)));
    works.then_some(source)
}

/// Asks the source's PD, with the target's certificates. A source that is a standby itself takes no writes, and does not count.
async fn responds(target: &Site, source: &Primary, standby: &Standby) -> backup::Result<bool> {
    if source.endpoints.is_empty() {
        return Ok(false);
    }
    let site = Site {
        endpoints: source.endpoints.clone(),
        ..target.clone()
    };
    let cluster = site.connect().await?;
    let span = Selection::client_span(standby.state.source_keyspace_id, &standby.keys.range, standby.is_txn());
    let follows =
        |entry: &Entry| entry.role == Role::Standby && backup::span::is_within(&span, std::slice::from_ref(&entry.span));
    Ok(cluster.id() == source.cluster_id && !lease::roles(&cluster).await?.entries().iter().any(follows))
}

/// Returns true once a running follower has a new recovery point after `since`. It may reach a source that this process cannot.
async fn advances(target: &Cluster, standby: &Standby, since: WallTime) -> backup::Result<bool> {
    loop {
        let running = lease::list(target).await?.running;
        let state = latest_checkpoint(&running, &standby.span).unwrap_or_default();
        if state.source_ts > standby.state.source_ts && state.source_time_ms > since.0 {
            return Ok(true);
        }
        if Duration::from_millis(WallTime::now().0.saturating_sub(state.source_time_ms)) > LAG_MAX {
            return Ok(false);
        }
        runtime::sleep(POLL_INTERVAL).await;
    }
}
