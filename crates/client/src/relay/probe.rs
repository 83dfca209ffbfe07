//! Checks the paths to PD's leader and to stores. Each probe opens a new connection.

use std::time::Duration;

use base::runtime;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use proto::kvrpcpb::GetHealthFeedbackRequest;
use proto::metapb::Store;
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{GetMembersRequest, GetMembersResponse};
use proto::tikvpb::tikv_client::TikvClient;
use tls::Dialer;

use super::{HEAD_START, PROBE_TIMEOUT, Path};
use crate::net;

/// Runs `probe` on the candidates of `path`, and returns its first success.
pub async fn race<'a, T>(path: &Path, nodes: &[String], probe: impl Fn(Path) -> BoxFuture<'a, Option<T>>) -> Option<T> {
    let (mut rounds, mut pending) = (path.candidates(nodes).into_iter(), FuturesUnordered::new());
    loop {
        pending.extend(rounds.next()?.into_iter().map(&probe));
        let success = async {
            loop {
                if let Some(found) = pending.next().await? {
                    return Some(found);
                }
            }
        };
        let time = if rounds.len() > 0 { HEAD_START } else { Duration::MAX };
        if let Ok(Some(found)) = runtime::timeout(time, success).await {
            return Some(found);
        }
    }
}

/// Returns the best path to the PD leader of `cluster`, which may no longer be the target of `path`, and its member list.
pub async fn check_pd(dialer: &Dialer, cluster: u64, path: &Path, members: &[String]) -> Option<(Path, GetMembersResponse)> {
    let (found, response) = race(path, members, |path| Box::pin(pd(dialer, cluster, path))).await?;
    if found.is_relayed() && found.target != path.target {
        // The direct path to the new leader has not had its turn.
        return race(&found, &[], |path| Box::pin(pd(dialer, cluster, path))).await;
    }
    Some((found, response))
}

/// Sends one probe along `path`. If a leader responds, returns the path to it and its member list.
pub async fn pd(dialer: &Dialer, cluster: u64, path: Path) -> Option<(Path, GetMembersResponse)> {
    let mut client = PdClient::new(net::to_pd(dialer, path.first_hop(), path.is_relayed()).ok()?);
    let asked = runtime::timeout(PROBE_TIMEOUT, client.get_members(GetMembersRequest::default()));
    let (metadata, response, _) = asked.await.ok()?.ok()?.into_parts();
    let leader = response.leader.as_ref()?.client_urls.first()?;
    let found = Path::through(path.first_hop().clone(), leader.clone());
    // A follower that does not relay responds itself, which says nothing about the leader.
    let is_from_leader = !found.is_relayed() || metadata.contains_key(tls::RELAYED_HEADER);
    (is_from_leader && response.header.as_ref()?.cluster_id == cluster).then_some((found, response))
}

/// Returns the best path to the store at the target of `path`. The relays are other `stores`.
pub async fn check_store(dialer: &Dialer, path: &Path, stores: Vec<Store>) -> Option<Path> {
    race(path, &relays_among(stores), |path| Box::pin(store(dialer, path))).await
}

/// Returns the addresses of `stores`, from the latest heartbeat to the earliest. The first ones are then up, and vary over time.
pub fn relays_among(mut stores: Vec<Store>) -> Vec<String> {
    stores.sort_by_key(|store| std::cmp::Reverse(store.last_heartbeat));
    stores.into_iter().map(|store| store.address).collect()
}

async fn store(dialer: &Dialer, path: Path) -> Option<Path> {
    let mut client = TikvClient::new(net::to_store(dialer, path.first_hop(), Default::default()).ok()?);
    let request = tls::forwarded_to(path.is_relayed().then_some(&path.target), GetHealthFeedbackRequest::default());
    let response = runtime::timeout(PROBE_TIMEOUT, client.get_health_feedback(request)).await;
    matches!(response, Ok(Ok(_))).then_some(path)
}
