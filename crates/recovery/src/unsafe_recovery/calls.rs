//! The calls of an unsafe recovery, none of which needs a region's majority.

use std::time::Duration;

use backup::retry::{Limit, Retry};
use base::{StoreId, runtime};
use client::Pd;
use futures::future::BoxFuture;
use proto::ferrite_pd::pd_peers_client::PdPeersClient;
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{Schedule, ScheduleRequest};
use proto::ferrite_rescue::ReportRequest;
use proto::ferrite_rescue::rescue_client::RescueClient;
use proto::metapb::Store;
use raftstore::offline::Facts;
use raftstore::offline::wire::from_wire;
use raftstore::region::quarantine::Quarantine;
use tls::{Channel, Handshake};
use tonic::{Code, Response, Status};

use super::{Error, PAUSE, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a client of a store's recovery service, which connects at its first call.
pub fn dial(pd: &Pd, store: &Store) -> Result<RescueClient<Channel>> {
    let endpoint = pd
        .dialer()
        .endpoint(&store.address)
        .map_err(|_| bad_address(&store.address))?;
    Ok(RescueClient::new(
        pd.dialer().channel(endpoint.connect_timeout(CONNECT_TIMEOUT)),
    ))
}

/// Returns the state of all replicas on a store, and its quarantine.
pub async fn report(pd: &Pd, store: &Store, time: Duration) -> Result<(Vec<Facts>, Quarantine)> {
    let mut link = dial(pd, store)?;
    let (cluster_id, mut facts, mut after_region) = (pd.cluster_id(), Vec::<Facts>::new(), 0);
    loop {
        let request = ReportRequest {
            cluster_id,
            after_region,
        };
        let answer = within(time, link.report(request)).await?;
        if answer.store_id != store.id {
            return Err(Error::OtherStore(answer.store_id));
        }
        facts.extend(answer.regions.into_iter().map(|one| from_wire(StoreId(store.id), one)));
        match facts.last().map(|last| last.region.id).filter(|&last| last > after_region) {
            Some(last) => after_region = last,
            None => return Ok((facts, Quarantine(answer.quarantine))),
        }
    }
}

/// Like [`report`], but an error gives `advice` for a lost store only if the store also fails to answer an empty request.
pub async fn survey(pd: &Pd, store: &Store, time: Duration, advice: &'static str) -> Result<(Vec<Facts>, Quarantine)> {
    let source = match report(pd, store, time).await {
        Ok(report) => return Ok(report),
        Err(error) => Box::new(error),
    };
    let request = ReportRequest {
        cluster_id: pd.cluster_id(),
        after_region: u64::MAX,
    };
    let is_running = match within(time, dial(pd, store)?.report(request)).await {
        Ok(answer) => answer.store_id == store.id,
        Err(Error::Rpc(status)) if is_from_store(&status) => true,
        Err(_) => matches!(pd.dialer().probe(&store.address).await, Handshake::Rejected(_)),
    };
    let store = store.id;
    Err(if is_running {
        Error::Unreported(store, source)
    } else {
        Error::Silent { store, advice, source }
    })
}

/// Returns false for an error of the connection, of an entry port, or of another cluster's store at that address.
fn is_from_store(status: &Status) -> bool {
    std::error::Error::source(status).is_none() && !matches!(status.code(), Code::Unavailable | Code::FailedPrecondition)
}

/// Has PD's leader record that a store is lost.
pub fn change_store(pd: &Pd, kind: Kind, timeout: Duration) -> BoxFuture<'static, Result<()>> {
    let pd = pd.clone();
    let attempt = move || try_change_store(pd.clone(), kind.clone(), timeout);
    Box::pin(Retry::every(PAUSE, Limit::Time(timeout)).run(attempt, |error| matches!(error, Error::NoPdLeader)))
}

async fn try_change_store(pd: Pd, kind: Kind, timeout: Duration) -> Result<()> {
    let leader = pd.members().await?.leader.unwrap_or_default();
    let url = leader.client_urls.first().ok_or(Error::NoPdLeader)?;
    let endpoint = pd.leader_endpoint(url).map_err(|_| bad_address(url))?;
    let mut link = PdPeersClient::new(pd.dialer().channel(endpoint.connect_timeout(CONNECT_TIMEOUT)));
    let request = ScheduleRequest {
        cluster_id: pd.cluster_id(),
        change: Some(Schedule { kind: Some(kind) }),
    };
    match within(timeout, link.change_schedule(request)).await {
        Err(Error::Rpc(status)) if status.code() == Code::Unavailable => Err(Error::NoPdLeader),
        Err(Error::Rpc(status)) => Err(Error::Rejected(status.message().to_owned())),
        outcome => outcome.map(drop),
    }
}

pub async fn within<T>(timeout: Duration, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T> {
    let response = runtime::timeout(timeout, call).await.map_err(|_| Error::Timeout(timeout))?;
    Ok(response?.into_inner())
}

fn bad_address(address: &str) -> client::Error {
    let address = address.to_owned();
    client::Error::BadAddress { address }
}
