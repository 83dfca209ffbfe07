//! Finds PD's leader and a path to it, for clients and for stores.

use std::time::Duration;

use base::runtime;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{GetMembersRequest, GetMembersResponse};
use tls::Dialer;
use tonic::{Code, Status};

use super::response::check_header;
use crate::error::PdError;
use crate::relay::{PROBE_TIMEOUT, Path, probe};
use crate::{Error, net};

/// The leader, as one member has named it.
pub struct Leader {
    pub cluster_id: u64,
    /// `None` if none of its advertised URLs is reachable, directly or through that member.
    pub path: Option<Path>,
    /// The address of that member.
    pub named_by: String,
    pub reply: GetMembersResponse,
}

/// Why one endpoint has named no leader.
#[derive(Debug)]
pub enum Miss {
    TimedOut { address: String },
    NoLeader,
    Failed(Error),
}

impl Leader {
    /// Returns its advertised URLs. There is at least one.
    pub fn urls(&self) -> &[String] {
        leader_urls(&self.reply).expect("the reply names the leader")
    }
}

impl From<Miss> for Error {
    fn from(miss: Miss) -> Error {
        match miss {
            Miss::TimedOut { address } => Error::rpc(
                &address,
                Status::deadline_exceeded("timed out while asking for the PD leader"),
            ),
            Miss::NoLeader => Error::Pd {
                kind: PdError::Other,
                message: "PD has no leader: a majority of its members must be up and connected".into(),
            },
            Miss::Failed(error) => error,
        }
    }
}

/// Asks all `candidates` at once for the leader of cluster `expected` (0 for any), and gives each this much `time`. Returns the
/// first leader that is named, or else the miss of each candidate.
pub async fn find_leader(dialer: &Dialer, candidates: &[String], expected: u64, time: Duration) -> Result<Leader, Vec<Miss>> {
    let mut asked = FuturesUnordered::new();
    for address in candidates {
        asked.push(async move {
            let members = fetch_members(dialer, address, expected, time).await?;
            if leader_urls(&members).is_none()
                && let Some(leader) = ask_other_members(dialer, &members, candidates, time).await
            {
                return Ok(leader);
            }
            locate(dialer, address, members).await
        });
    }
    let mut misses = Vec::new();
    while let Some(outcome) = asked.next().await {
        match outcome {
            Ok(leader) => return Ok(leader),
            Err(miss) => misses.push(miss),
        }
    }
    Err(misses)
}

/// Fetches the member list from one member.
pub(super) async fn fetch_members(
    dialer: &Dialer,
    address: &str,
    expected: u64,
    time: Duration,
) -> Result<GetMembersResponse, Miss> {
    let mut client = PdClient::new(net::to_pd(dialer, address, false).map_err(Miss::Failed)?);
    let asked = client.get_members(GetMembersRequest {
        header: Some(Default::default()),
    });
    let Ok(response) = runtime::timeout(time, asked).await else {
        let address = address.to_owned();
        return Err(Miss::TimedOut { address });
    };
    let explain = |status: Status| match status.code() {
        Code::Unimplemented => Miss::Failed(Error::not_pd(address)),
        _ => Miss::Failed(Error::rpc(address, status)),
    };
    let response = response.map_err(explain)?.into_inner();
    let expected = if expected == 0 { cluster_id(&response) } else { expected };
    match check_header(response.header.as_ref(), address, expected) {
        Ok(()) => Ok(response),
        // A member that is starting has no cluster ID yet.
        Err(Error::WrongCluster { actual: 0, .. }) => Err(Miss::NoLeader),
        Err(error) => Err(Miss::Failed(error)),
    }
}

/// Returns the leader's URLs, if there is a leader.
pub(super) fn leader_urls(reply: &GetMembersResponse) -> Option<&[String]> {
    Some(&reply.leader.as_ref()?.client_urls[..]).filter(|urls| !urls.is_empty())
}

/// Looks for a path to the leader that the member at `address` has named in `reply`.
pub(super) async fn locate(dialer: &Dialer, address: &str, reply: GetMembersResponse) -> Result<Leader, Miss> {
    let (urls, cluster_id) = (leader_urls(&reply).ok_or(Miss::NoLeader)?, cluster_id(&reply));
    Ok(Leader {
        cluster_id,
        path: path_to_leader(dialer, cluster_id, urls, address).await,
        named_by: address.to_owned(),
        reply,
    })
}

/// Asks the members in `reply` that are not among the `asked`. Its sender knows no leader, but may only be cut off from it.
async fn ask_other_members(dialer: &Dialer, reply: &GetMembersResponse, asked: &[String], time: Duration) -> Option<Leader> {
    let mut pending = FuturesUnordered::new();
    for member in &reply.members {
        if let Some(address) = member.client_urls.first().filter(|url| !asked.contains(url)) {
            pending.push(async move {
                let members = fetch_members(dialer, address, cluster_id(reply), time.min(PROBE_TIMEOUT)).await?;
                locate(dialer, address, members).await
            });
        }
    }
    loop {
        if let Ok(leader) = pending.next().await? {
            return Some(leader);
        }
    }
}

/// Returns the path to the first advertised URL that is reachable, directly or through `answered`, which has just responded.
async fn path_to_leader(dialer: &Dialer, cluster_id: u64, advertised: &[String], answered: &str) -> Option<Path> {
    let attempt = |path: Path| {
        let found = async move {
            if path.is_relayed() {
                return Some(probe::pd(dialer, cluster_id, path).await?.0);
            }
            (path.target == answered || net::reachable(dialer, &path.target).await).then_some(path)
        };
        found.boxed()
    };
    for url in advertised {
        if let Some(path) = probe::race(&Path::direct(url.clone()), &[answered.to_owned()], attempt).await {
            return Some(path);
        }
    }
    None
}

fn cluster_id(reply: &GetMembersResponse) -> u64 {
    reply.header.as_ref().map_or(0, |header| header.cluster_id)
}
